"""Polls the pods of in-place updates for their version and the sums of their analysis."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

import aiohttp

from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.rollout.in_place import PodReport
from ensemble_operator.controller.status.observer import make_pod_url
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.runtime_config import PORT
from ensemble_runtime.config.updates import UpdateState

SILENCE_SECONDS = 30.0
"""The time without a valid response after which a pod counts as unreachable for in-place updates."""
_PERIOD_SECONDS = 0.25
_ANALYSIS_PERIOD_SECONDS = 2.0
"""Sums change with every poll, and each change causes a reconcile cycle and a status write."""
_TIMEOUT_SECONDS = 2.0
_MAX_CONCURRENT = 32
_MAX_RESPONSE_BYTES = 2**22
logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _PolledPod:
    """The last state of a pod, with times on the monotonic clock."""

    versions: tuple[str, str]
    """The versions that the pod was given."""
    responded: float
    changed: float
    state: UpdateState = field(default_factory=UpdateState)
    due: float = 0.0


class UpdateObserver:
    """Polls pods only while an update waits for them. Its timers start again when the operator does."""

    def __init__(
        self,
        list_pods: Callable[[], Iterable[tuple[ManagedPod, float]]],
        publish: Callable[[Mapping[str, PodReport]], None],
        port: int = PORT,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Poll the pods that `list_pods` returns with their progress deadlines, and `publish` reports by pod UID."""
        self._list_pods, self._publish, self._port, self._clock = list_pods, publish, port, clock
        self._known: dict[str, _PolledPod] = {}

    async def run(self) -> None:
        """Poll until cancelled."""
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_TIMEOUT_SECONDS)) as session:
            while True:
                await asyncio.sleep(_PERIOD_SECONDS)
                await self.poll_all(session)

    async def poll_all(self, session: aiohttp.ClientSession) -> None:
        """Poll each pod that is due, and publish the reports of those that have responded or are silent."""
        pods, now, free = list(self._list_pods()), self._clock(), asyncio.Semaphore(_MAX_CONCURRENT)
        before, self._known = self._known, {}
        for pod, _ in pods:
            known, versions = before.get(pod.uid), labels.parse_versions(pod.annotations)
            self._known[pod.uid] = known if known and known.versions == versions else _PolledPod(versions, now, now)
        await asyncio.gather(*(self._poll(session, pod, free) for pod, _ in pods if self._known[pod.uid].due <= now))
        reports = {}
        for pod, deadline in pods:
            known = self._known[pod.uid]
            is_silent = now - known.responded > SILENCE_SECONDS
            if is_silent or known.state != UpdateState():
                late_for = known.versions if now - known.changed > deadline else None
                reports[pod.uid] = PodReport(known.state, is_silent, late_for)
        self._publish(reports)

    async def _poll(self, session: aiohttp.ClientSession, pod: ManagedPod, free: asyncio.Semaphore) -> None:
        known = self._known[pod.uid]
        url = f"{make_pod_url(pod, self._port)}/models/{pod.labels.get(labels.ENSEMBLE, '')}/stats"
        try:
            async with free, session.get(url, allow_redirects=False) as reply:
                reply.raise_for_status()
                body = await reply.content.readexactly(min(reply.content_length or 0, _MAX_RESPONSE_BYTES))
            state = UpdateState.model_validate(json.loads(body)["model_stats"][0]["update"], extra="ignore")
            if state.current is None:
                raise ValueError("the runtime has not read an update")
        except Exception as error:  # whatever a pod responds must not stop the polling
            known.due = self._clock() + 1.0
            logger.debug("update request to %s failed: %r", pod.address, error)
            return
        now, before = self._clock(), known.state
        if (state.current, state.candidate, state.phase) != (before.current, before.candidate, before.phase):
            known.changed = now
        known.state, known.responded = state, now
        known.due = now + _ANALYSIS_PERIOD_SECONDS if state.analysis is not None else now
