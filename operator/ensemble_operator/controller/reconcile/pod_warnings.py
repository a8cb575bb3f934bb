"""Reads the last warning of pods that do not start. The kubelet reports a missing Secret volume only as an Event."""

from __future__ import annotations

import logging
import math
import time
from dataclasses import dataclass, replace

from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.reconcile.context import Context, run_bounded

logger = logging.getLogger(__name__)

_POLL_SECONDS = 20.0
_MAX_POLLS = 16
"""The most pods whose Events one cycle reads."""
_MAX_LENGTH = 1024


@dataclass(slots=True)
class _StartingPod:
    namespace: str
    due: float
    warning: str | None = None


class PodWarnings:
    """Polls the Events of the scheduled pods that stay Pending without a cause in their status."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._pods: dict[str, _StartingPod] = {}
        """By UID."""

    async def refresh(self) -> None:
        """Poll the pods that are due, and request a cycle if a warning has changed."""
        now = time.monotonic()
        before = self._pods
        self._pods = {}
        for (namespace, _), pod in self._context.cache.list_managed_pods().items():
            if _is_silently_pending(pod):
                self._pods[pod.uid] = before.get(pod.uid) or _StartingPod(namespace, now + _POLL_SECONDS)
        due = sorted((pod.due, uid) for uid, pod in self._pods.items() if pod.due <= now)
        if due:
            await run_bounded(self._poll(uid) for _, uid in due[:_MAX_POLLS])

    def next_due(self) -> float:
        """Return the monotonic time of the next poll, or infinity."""
        return min((pod.due for pod in self._pods.values()), default=math.inf)

    def add_to(self, pod: ManagedPod) -> ManagedPod:
        """Return the pod with its last warning as its problem, if it has no other."""
        starting = self._pods.get(pod.uid)
        if starting is None or starting.warning is None or not _is_silently_pending(pod):
            return pod
        # Other warnings often pass, such as that of a volume which its previous node has yet to release.
        is_missing_object = starting.warning.startswith("FailedMount") and starting.warning.endswith("not found")
        return replace(pod, problem=starting.warning, is_backing_off=is_missing_object)

    async def _poll(self, uid: str) -> None:
        pod = self._pods[uid]
        pod.due = time.monotonic() + _POLL_SECONDS
        try:
            events = await self._context.kube.list_events(pod.namespace, uid)
        except KubeError as error:  # the role of an older chart lacks the permission
            logger.warning("cannot read the Events of a pod: %s", error)
            return
        last = max(events, key=lambda event: int(event["metadata"]["resourceVersion"]), default=None)
        warning = None
        if last is not None and last.get("type") == "Warning":
            warning = f"{last.get('reason')}: {last.get('message')}"[:_MAX_LENGTH]
        if warning != pod.warning:
            pod.warning = warning
            self._context.trigger()


def _is_silently_pending(pod: ManagedPod) -> bool:
    return bool(pod.node) and pod.phase == "Pending" and pod.problem is None and not pod.deleting
