"""Removes the victims of a preemption, after checking that the API server would admit the preemptor's objects.

The scheduler only nominates victims. They keep their devices until their pods terminate, so a rejected pod or a denied
eviction costs them nothing.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence

from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import Nomination, Victim
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeClient, KubeError
from ensemble_operator.controller.kube.records import EnsembleRecord
from ensemble_operator.controller.kube.resources import BY_KIND, CLAIMS, PODS, TEMPLATES
from ensemble_operator.controller.rollout.availability import would_leave_gap
from ensemble_operator.controller.rollout.strategy import DeletionBudget
from ensemble_operator.controller.scheduler.request import ALL_VICTIMS
from ensemble_operator.manifests.objects import Object
from ensemble_operator.manifests.pod import build_shared_claim
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.planner import Plan
from ensemble_runtime.errors import EnsembleError

logger = logging.getLogger(__name__)

_INITIAL_BACKOFF, _MAX_BACKOFF = 10.0, 600.0


class Preemptor:
    """Carries out nominations. Its only state is the backoff of those that failed."""

    def __init__(self, kube: KubeClient, cache: ObjectCache) -> None:
        """Send the requests through `kube`, and write their results through to `cache`."""
        self._kube, self._cache = kube, cache
        self.backoff = Backoff[tuple[str, str]](_INITIAL_BACKOFF, _MAX_BACKOFF)
        """By the preemptor's UID and the victim ensemble or `ALL_VICTIMS`."""

    async def preempt(
        self,
        record: EnsembleRecord,
        nomination: Nomination,
        build_objects: Callable[[], Sequence[Object]],
        settings: PodSettings,
        budget: DeletionBudget,
    ) -> None:
        """Remove the nominated victims if all dry runs succeed, and otherwise start a backoff.

        `build_objects` returns the preemptor's pods with their dependencies, or raises `EnsembleError`.
        """
        if self._would_reclaim_last_replica(nomination.victims) or not budget.take(len(nomination.victims)):
            return
        preemptor = f"{record.namespace}/{record.name}"
        victim: Victim | None = None
        try:
            objects = build_objects()
            for body in self._list_new_objects(objects, nomination.plan, settings):
                await self._kube.apply(body, dry_run=True)
            for victim in nomination.victims:
                if victim.evict:
                    await self._kube.evict(victim.namespace, victim.pod, victim.uid, dry_run=True)
            for victim in nomination.victims:
                logger.info("preempting pod %s/%s", victim.namespace, victim.pod, extra={"ensemble": preemptor})
                await self._remove(victim)
        except EnsembleError as error:
            logger.warning("preemption postponed: %s", error, extra={"ensemble": preemptor})
            key = record.uid, victim.ensemble if victim else ALL_VICTIMS
            self.backoff.record_failure(key, _describe_failure(victim, error), time.monotonic())

    def _would_reclaim_last_replica(self, victims: Sequence[Victim]) -> bool:
        """Return whether a surplus is no longer one, because its siblings have stopped since the nomination."""
        reclaimed = {victim.uid for victim in victims if not victim.is_outranked}
        if not reclaimed:
            return False
        pods = self._cache.list_managed_pods().values()
        owners = {pod.owner for pod in pods if pod.uid in reclaimed}
        for owner in owners:
            siblings = [pod for pod in pods if pod.owner == owner]
            if would_leave_gap(siblings, reclaimed):
                return True
        return False

    def _list_new_objects(self, objects: Sequence[Object], plan: Plan, settings: PodSettings) -> list[Object]:
        """Return what the API server must admit before a replica runs. A DRA quota applies to claims, not to pods."""
        namespace = objects[0]["metadata"]["namespace"]
        claims = [_build_claim(body) for body in objects if body["kind"] == TEMPLATES.kind]
        for device in plan.devices:
            if device.share is not None and device.driver is not None:
                claims.append(build_shared_claim(namespace, device, {}, settings))
        return [
            body
            for body in (*objects, *claims)
            if body["kind"] == PODS.kind
            or self._cache.get(BY_KIND[body["kind"]], namespace, body["metadata"]["name"]) is None
        ]

    async def _remove(self, victim: Victim) -> None:
        """Remove a pod and refresh its cache entry. With a stale entry, its own ensemble would recreate it."""
        if victim.evict:
            await self._kube.evict(victim.namespace, victim.pod, victim.uid)
        else:
            await self._kube.delete(PODS, victim.namespace, victim.pod, victim.uid)
        if (found := await self._kube.find_by_name(PODS, victim.namespace, victim.pod)) is not None:
            self._cache.observe(PODS, found)
        else:
            self._cache.drop(PODS, victim.namespace, victim.pod, victim.uid)


def _build_claim(template: Object) -> Object:
    """Build a ResourceClaim like the one that Kubernetes creates from a template for its pod."""
    metadata = {"name": template["metadata"]["name"], "namespace": template["metadata"]["namespace"]}
    return CLAIMS.build_object(metadata | template["spec"]["metadata"], spec=template["spec"]["spec"])


def _describe_failure(victim: Victim | None, error: EnsembleError) -> str:
    """Return the message for the preemptor's status. It leaves out the details of the victim's namespace."""
    if victim is None:
        return f"preemption is postponed because the new pod would be rejected: {error}"
    status = error.status if isinstance(error, KubeError) else 0
    kind = "lower-priority" if victim.is_outranked else "surplus"
    return f"the eviction of a {kind} pod was denied (HTTP {status}), usually by a PodDisruptionBudget"
