"""The reconcile loop: decides when a cycle runs, and receives what the pollers observe.

The loop is level-triggered. Every cycle recomputes from the observed state, and skips only work whose inputs are
unchanged. `reconcile.cycle` has the order of a cycle.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.evictions import EvictionRequests, must_leave_at_once
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeClient, KubeError, Listing
from ensemble_operator.controller.kube.leader_election import LeaderElection
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod, PodRecord
from ensemble_operator.controller.kube.resources import PODS, Resource
from ensemble_operator.controller.kube.writer import ObjectWriter
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.planning_process import DecisionError, PlanningProcess
from ensemble_operator.controller.reconcile.context import Context, build_pod_settings
from ensemble_operator.controller.reconcile.cycle import CycleRunner
from ensemble_operator.controller.reconcile.memory import Memory
from ensemble_operator.controller.reconcile.scope import Scope
from ensemble_operator.controller.rollout.in_place import PodReport
from ensemble_operator.controller.scheduler.node_faults import NodeFaults
from ensemble_operator.controller.scheduler.slow_replicas import PodLoad
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.status.conditions import RuntimeStats, ScalingReport
from ensemble_operator.manifests import labels

logger = logging.getLogger(__name__)


class Reconciler:
    """Reconciles all ensembles. `run` is the loop, and `trigger` requests a cycle."""

    def __init__(
        self,
        settings: Settings,
        kube: KubeClient,
        cache: ObjectCache,
        planning_process: PlanningProcess,
        metrics: Metrics,
        sources: Mapping[Resource, str],
        beat: Callable[[], None] = lambda: None,
        elections: Sequence[LeaderElection] = (),
        scopes: Mapping[Resource, Sequence[str]] | None = None,
    ) -> None:
        """Wire up the reconciler.

        Args:
            cache: The observed objects, filled by the watches.
            planning_process: Runs the scheduler.
            sources: The resources to list, each with its label selector.
            beat: Heartbeat callback.
            elections: The leader election of each scope.
            scopes: The namespaces in which to list each resource. An empty string stands for all.
        """
        for election in elections:
            election.on_change = self.trigger
        self._context = Context(
            settings=settings,
            pod_settings=build_pod_settings(settings, cache),
            kube=kube,
            cache=cache,
            writer=ObjectWriter(kube, cache, self.trigger, settings.defaults),
            metrics=metrics,
            trigger=self.trigger,
            now=lambda: datetime.now(UTC),
        )
        self._scope = Scope(sources, scopes or dict.fromkeys(sources, (settings.namespace,)), elections)
        evictions = EvictionRequests(settings.max_eviction_hold_seconds)
        self._memory = Memory(NodeFaults(settings.node_patience_seconds), evictions)
        self._cycles = CycleRunner(self._context, self._scope, self._memory, planning_process)
        metrics.export_usage(lambda: self._memory.compute_fleet_usage(time.monotonic()))
        self._beat = beat
        self._dirty = asyncio.Event()
        self._unlisted = {(resource, name) for resource, names in self._scope.namespaces.items() for name in names}
        """Each resource and namespace whose watch has not started yet."""
        self.reporter = self._cycles.ensembles.reporter

    def trigger(self) -> None:
        """Request a reconcile cycle."""
        self._dirty.set()

    def observe_list(self, resource: Resource, namespace: str, listing: Listing) -> None:
        """Replace the cached objects of a namespace, or of all, and trigger a cycle if they changed."""
        has_changed = self._context.cache.replace(resource, listing.items, listing.version, namespace)
        if has_changed or (resource, namespace) in self._unlisted:
            self.trigger()
        self._unlisted.discard((resource, namespace))
        self._beat()

    def update_stats(self, uid: str, observed: RuntimeStats) -> None:
        """Store the runtime statistics of an ensemble, and trigger a cycle if they changed."""
        state = self._memory.ensembles[uid]
        if state.stats != observed:
            state.stats = observed
            self.trigger()

    def update_scaling(self, reports: Mapping[str, ScalingReport]) -> None:
        """Store the autoscaler's reports by ensemble UID, and trigger a cycle if they changed."""
        if reports != self._memory.scaling:
            self._memory.scaling = reports
            self.trigger()

    def update_loads(self, uid: str, loads: Sequence[PodLoad]) -> None:
        """Store what the head pods of an ensemble have served since their last poll, and trigger a cycle if needed."""
        if self._memory.record_loads(uid, loads, time.monotonic()):
            self.trigger()

    def is_slow(self, pod: ManagedPod) -> bool:
        """Return whether a pod was much slower than its siblings in its last poll."""
        return self._memory.slow_replicas.is_suspect(pod)

    def should_hold_eviction(self, namespace: str, name: str) -> bool:
        """Return whether the eviction of a pod must wait, and trigger the move of its replica."""
        cached = self._context.cache.get(PODS, namespace, name)
        pod = cached.record.own if cached and isinstance(cached.record, PodRecord) else None
        if pod is None or not self.is_managed(namespace) or not _is_serving(pod):
            return False
        if self._memory.is_victim(pod):  # the operator's own eviction
            return False
        pods = self._context.cache.list_managed_pods().values()
        is_urgent = must_leave_at_once(pod, pods, self._memory.spot_nodes)
        is_held = self._memory.evictions.should_hold(pod, time.monotonic(), is_urgent=is_urgent)
        if is_held or is_urgent:
            self.trigger()
        return is_held

    def should_hold_own_eviction(self, node: str) -> bool:
        """Return whether the eviction of the operator's pod, which runs on this node, must wait."""
        pods = self._context.cache.list_managed_pods().values()
        has_neighbors = any(pod.node == node and _is_serving(pod) for pod in pods)
        return self._memory.evictions.should_hold_operator(time.monotonic(), has_neighbors=has_neighbors)

    def list_updating_pods(self) -> list[tuple[ManagedPod, float]]:
        """Return the pods that in-place updates wait for, each with its progress deadline in seconds."""
        return [pod for state in self._memory.ensembles.values() for pod in state.updating_pods]

    def update_reports(self, reports: Mapping[str, PodReport]) -> None:
        """Store the reports of those pods by UID, and trigger a cycle if they changed."""
        if reports != self._memory.reports:
            self._memory.reports = reports
            self.trigger()

    def get_observed_rate(self, uid: str) -> float | None:
        """Return the rows per second that an ensemble served in the last minute, if known."""
        return self._memory.ensembles[uid].stats.rate if uid in self._memory.ensembles else None

    def list_ensembles(self) -> list[tuple[EnsembleRecord, EnsembleSpec, Decision]]:
        """Return the valid ensembles of the last cycle that should serve, with their effective specs and decisions."""
        snapshots = (state.snapshot for state in self._memory.ensembles.values() if state.snapshot is not None)
        return [
            (one.record, self._cycles.ensembles.parse_effective_spec(one.record, one.decision).spec, one.decision)
            for one in snapshots
            if one.decision.is_accepted and one.decision.wants_pods
        ]

    async def run(self) -> None:
        """Run until cancelled. The first cycle waits until each watch has passed its list to `observe_list`."""
        while self._unlisted:
            await self._wait_for_work(math.inf)
        listed = time.monotonic()
        while True:
            self._beat()
            try:
                await self.cycle()
            except DecisionError as error:
                logger.error("scheduling failed: %s", error)
                self._context.record_failure("decision", "decision", error)
            except KubeError as error:
                logger.warning("reconcile cycle aborted: %s", error)
                self._context.record_failure("api", "cycle", error)
            self._beat()
            await self._wait_for_work(listed + self._context.settings.resync_seconds)
            if time.monotonic() >= listed + self._context.settings.resync_seconds:
                listed = time.monotonic()
                await self._resync()

    async def _resync(self) -> None:
        try:
            await self.list_all()
        except KubeError as error:  # the watches still work, and the next resync retries
            self._context.metrics.errors.labels("resync").inc()
            logger.warning("resync failed: %s", error)

    async def _wait_for_work(self, resync: float) -> None:
        """Sleep until a trigger, the end of a backoff, a progress deadline or the next resync."""
        while True:
            until = min(resync, self._cycles.next_due())
            timeout = max(0.0, min(until - time.monotonic(), 5.0))
            try:
                # In Python 3.11, `wait_for` loses a cancellation that coincides with a trigger.
                async with asyncio.timeout(timeout):
                    await self._dirty.wait()
            except TimeoutError:
                self._beat()
                if time.monotonic() < until:
                    continue
            break
        if self._dirty.is_set():
            await asyncio.sleep(self._context.settings.debounce_seconds)
        self._dirty.clear()

    async def list_all(self) -> None:
        """List every resource into the cache. This repairs whatever a watch has missed.

        Raises:
            KubeError: A resource cannot be listed.
        """
        for resource, selector in self._scope.selectors.items():
            for namespace in self._scope.namespaces[resource]:
                listing = await self._context.kube.list(resource, namespace=namespace, selector=selector)
                self.observe_list(resource, namespace, listing)

    async def cycle(self) -> None:
        """Run one reconcile cycle over all ensembles.

        Raises:
            DecisionError: Scheduling failed.
        """
        await self._cycles.run(self._beat)

    def is_managed(self, namespace: str) -> bool:
        """Return whether this operator manages the ensembles of a namespace."""
        return self._scope.is_managed(namespace)


def _is_serving(pod: ManagedPod) -> bool:
    return pod.is_available and pod.labels.get(labels.COMPONENT) == labels.SERVING
