"""The reconcile loop: collect changes, schedule, apply, and write statuses. Cycles never overlap.

The loop is level-triggered. Every cycle recomputes from the observed state, and skips only work whose inputs are
unchanged.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.controller.applier import ApplyResult, ChangeApplier
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import ClusterState, Decision, EnsembleParser, InvalidSpec, ObjectKey
from ensemble_operator.controller.kube import resources
from ensemble_operator.controller.kube.cache import ObjectCache, namespace_pod_settings
from ensemble_operator.controller.kube.client import FORBIDDEN, KubeClient, KubeError, retry_until_available
from ensemble_operator.controller.kube.leader_election import LeaderElection
from ensemble_operator.controller.kube.records import ChildRecord, EnsembleRecord, ManagedPod, SpecRevisionRecord
from ensemble_operator.controller.kube.resources import CONFIG_MAPS, ENSEMBLES, PODS, REVISIONS, TEMPLATES, Resource
from ensemble_operator.controller.kube.writer import ObjectWriter
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.planning_process import DecisionError, PlanningProcess
from ensemble_operator.controller.preemption import Preemptor
from ensemble_operator.controller.profiling import ProfilingManager, ProfilingRequest, list_profiling_requests
from ensemble_operator.controller.rollout.diff import (
    Changes,
    ChildKey,
    ObservedObjects,
    compute_changes,
    select_runtimes,
)
from ensemble_operator.controller.rollout.history import RejectedPod
from ensemble_operator.controller.rollout.in_place import PodReport
from ensemble_operator.controller.rollout.runtimes import apply_runtime
from ensemble_operator.controller.rollout.strategy import DeletionBudget
from ensemble_operator.controller.runtime_upgrader import RuntimeUpgrader
from ensemble_operator.controller.scheduler.rejections import NodeRejections
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.shared_claims import SharedClaims
from ensemble_operator.controller.status.conditions import RuntimeStats, ScalingReport, StatusInput
from ensemble_operator.controller.status.events import StatusReporter
from ensemble_operator.inventory.slices import DRIVERS
from ensemble_operator.inventory.static import NODES_KEY
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.settings import USER, NetworkSettings, PodSettings

_OWNED_RESOURCES = (CONFIG_MAPS, resources.SERVICES, resources.BUDGETS, resources.POLICIES, TEMPLATES)
"""The child resources other than pods, which are checked for drift."""
_POOL_STORE_KEY = "learnt.json"
logger = logging.getLogger(__name__)
_MAX_CONCURRENT = 16
"""Maximum number of ensembles that are reconciled concurrently."""
_APPLY_SECONDS = 2.0
"""Time limit per cycle for starting to reconcile further ensembles."""
_QUOTA_ERROR = "exceeded quota"
"""Substring of the API server's ResourceQuota error."""
_NO_SCALING = ScalingReport()


async def _run_bounded(limit: int, jobs: Iterable[Awaitable[None]]) -> None:
    """Run all jobs, at most `limit` at a time."""
    free = asyncio.Semaphore(limit)

    async def one(job: Awaitable[None]) -> None:
        async with free:
            await job

    async with asyncio.TaskGroup() as group:
        for job in jobs:
            group.create_task(one(job))


@dataclass(frozen=True, slots=True)
class EnsembleSnapshot:
    """All inputs for reconciling one ensemble. An unchanged snapshot needs no further work."""

    record: EnsembleRecord
    decision: Decision
    existing: ObservedObjects
    observed: RuntimeStats
    contested: str | None
    """Names a second operator that would manage the ensemble."""
    scaling: ScalingReport


@dataclass(slots=True)
class _EnsembleState:
    """What the reconciler remembers about one ensemble between cycles."""

    snapshot: EnsembleSnapshot | None = None
    """The latest snapshot."""
    reconciled: EnsembleSnapshot | None = None
    """The snapshot that needs no further work before `due`."""
    reconciled_at: float = 0.0
    due: float = math.inf
    """The monotonic time of the next progress deadline or retry."""
    stuck_pods: frozenset[str] = frozenset()
    """The UIDs of the pods that are still terminating after their deadline."""
    updating_pods: list[tuple[ManagedPod, float]] = field(default_factory=list)
    """The pods that an in-place update waits for, each with the progress deadline."""
    rejected_pods: Mapping[str, RejectedPod] = field(default_factory=dict)
    """See `ObservedObjects.rejected_pods`."""
    stats: RuntimeStats = field(default_factory=RuntimeStats)


class Reconciler:
    """Reconciles all ensembles. `run` is the loop, and `trigger` requests a cycle."""

    def __init__(
        self,
        settings: Settings,
        kube: KubeClient,
        cache: ObjectCache,
        worker: PlanningProcess,
        metrics: Metrics,
        sources: Mapping[Resource, str],
        beat: Callable[[], None] = lambda: None,
        elections: Sequence[LeaderElection] = (),
        scopes: Mapping[Resource, Sequence[str]] | None = None,
    ) -> None:
        """Wire up the reconciler.

        Args:
            cache: The observed objects, filled by the watches.
            worker: Runs the scheduler.
            sources: The resources to list, each with its label selector.
            beat: Heartbeat callback.
            elections: The leader election of each scope.
            scopes: The namespaces in which to list each resource. An empty string stands for all.
        """
        self._elections = elections
        self._scopes = scopes or dict.fromkeys(sources, (settings.namespace,))
        for election in elections:
            election.on_change = self.trigger
        self._settings, self._kube, self._cache = settings, kube, cache
        self._worker, self._metrics, self._sources, self._beat = worker, metrics, sources, beat
        self._pod_settings = PodSettings(
            image_onnx=settings.runtime_image_onnx,
            image_full=settings.runtime_image_full,
            gpu_images=settings.gpu_images,
            find_gpu_platform=cache.find_gpu_platform,
            platforms=settings.platforms,
            network=NetworkSettings(
                ca_certificates=settings.runtime_ca_certificates,
                http_proxy=settings.runtime_http_proxy,
                https_proxy=settings.runtime_https_proxy,
                no_proxy=settings.runtime_no_proxy,
            ),
            pull_policy=settings.image_pull_policy,
            model_cache_claim=settings.model_cache_claim or None,
            model_cache_mib=settings.model_cache_mib,
            drivers={**DRIVERS, **settings.dra_drivers},
            network_peers=settings.network_peers,
            user=USER if settings.user_ids == "Fixed" else None,
        )
        self._dirty = asyncio.Event()
        self._is_first_cycle, self._stale = True, False
        self._states: defaultdict[str, _EnsembleState] = defaultdict(_EnsembleState)
        """By ensemble UID."""
        self._cycle_started = -math.inf
        self._writer = ObjectWriter(kube, cache, self.trigger)
        self._applier = ChangeApplier(
            self._writer, cache, self.trigger, lambda: metrics.errors.labels("ensemble").inc()
        )
        self._inventory_namespace = settings.static_namespace or settings.namespace
        self._pool_store = f"{settings.static_inventory}-learnt"
        """The ConfigMap that persists the node shapes of pools, since a pool scaled to zero has no node to inspect."""
        self._tried_shapes = ""
        self.reporter = StatusReporter(kube, cache, self.trigger)
        self._parsed, self._profiling = EnsembleParser(), ProfilingManager()
        self._backoff, self._rejections = Backoff[Hashable](), NodeRejections(settings.node_patience_seconds)
        self._scaling: Mapping[str, ScalingReport] = {}
        self._reports: Mapping[str, PodReport] = {}
        self._preemptor = Preemptor(kube, cache)
        self._claims = SharedClaims(kube, cache, self._pod_settings)
        self._upgrader = RuntimeUpgrader(
            kube, cache, self.reporter, self._pod_settings.images, settings.max_runtime_upgrades
        )
        self._backoffs: tuple[Backoff[Any], ...] = (
            self._backoff,
            self._applier.backoff,
            self._profiling.backoff,
            self._profiling.write_backoff,
            self._preemptor.backoff,
            self._claims.backoff,
            self._upgrader.backoff,
        )

    def trigger(self) -> None:
        """Request a reconcile cycle."""
        self._dirty.set()

    def relist(self) -> None:
        """Request a full relist, after a watch was interrupted."""
        self._stale = True
        self.trigger()

    def update_stats(self, uid: str, observed: RuntimeStats) -> None:
        """Store the runtime statistics of an ensemble, and trigger a cycle if they changed."""
        state = self._states[uid]
        if state.stats != observed:
            state.stats = observed
            self.trigger()

    def update_scaling(self, reports: Mapping[str, ScalingReport]) -> None:
        """Store the autoscaler's reports by ensemble UID, and trigger a cycle if they changed."""
        if reports != self._scaling:
            self._scaling = reports
            self.trigger()

    def list_updating_pods(self) -> list[tuple[ManagedPod, float]]:
        """Return the pods that in-place updates wait for, each with its progress deadline in seconds."""
        return [pod for state in self._states.values() for pod in state.updating_pods]

    def update_reports(self, reports: Mapping[str, PodReport]) -> None:
        """Store the reports of those pods by UID, and trigger a cycle if they changed."""
        if reports != self._reports:
            self._reports = reports
            self.trigger()

    def get_observed_rate(self, uid: str) -> float | None:
        """Return the rows per second that an ensemble served in the last minute, if known."""
        return self._states[uid].stats.rate if uid in self._states else None

    def list_ensembles(self) -> list[tuple[EnsembleRecord, EnsembleSpec, Decision]]:
        """Return the valid ensembles of the last cycle that should serve, with their effective specs and decisions."""
        snapshots = (state.snapshot for state in self._states.values() if state.snapshot is not None)
        return [
            (one.record, self._parse_effective_spec(one.record, one.decision).spec, one.decision)
            for one in snapshots
            if one.decision.is_accepted and one.decision.wants_pods
        ]

    async def run(self) -> None:
        """Run until cancelled."""
        await retry_until_available(self.list_all)
        listed = time.monotonic()
        while True:
            self._beat()
            try:
                await self.cycle()
            except DecisionError as error:
                logger.error("scheduling failed: %s", error)
                self._record_failure("decision", "decision", error)
            except KubeError as error:
                logger.warning("reconcile cycle aborted: %s", error)
                self._record_failure("api", "cycle", error)
            self._beat()
            await self._wait_for_work(listed + self._settings.resync_seconds)
            if self._stale or time.monotonic() >= listed + self._settings.resync_seconds:
                self._stale, listed = False, time.monotonic()
                try:
                    await self.list_all()
                except KubeError as error:  # the watches still work, and the next resync retries
                    self._metrics.errors.labels("resync").inc()
                    logger.warning("resync failed: %s", error)

    def _record_failure(self, step: str, key: Hashable, error: Exception) -> None:
        """Count the error of a step, and start the backoff of `key`."""
        self._metrics.errors.labels(step).inc()
        self._backoff.record_failure(key, str(error), time.monotonic())

    async def _wait_for_work(self, resync: float) -> None:
        """Sleep until a trigger, the end of a backoff, a progress deadline or the next resync."""
        while True:
            backoffs = (backoff.next_due() for backoff in self._backoffs)
            until = min(resync, self._next_deadline(), self._rejections.next_due(), *backoffs)
            timeout = max(0.0, min(until - time.monotonic(), 5.0))
            try:
                await asyncio.wait_for(self._dirty.wait(), timeout)
            except TimeoutError:
                self._beat()
                if time.monotonic() < until:
                    continue
            break
        if self._dirty.is_set():
            await asyncio.sleep(self._settings.debounce_seconds)
        self._dirty.clear()

    def _next_deadline(self) -> float:
        """Return the earliest deadline that the last cycle may not have handled, or infinity. It may have passed."""
        return min((state.due for state in self._states.values() if state.due > self._cycle_started), default=math.inf)

    async def list_all(self) -> None:
        """List every resource into the cache. The first cycle waits for this, regardless of watch events.

        Raises:
            KubeError: A resource cannot be listed.
        """
        for resource, selector in self._sources.items():
            for namespace in self._scopes[resource]:
                found = await self._kube.list(resource, namespace=namespace, selector=selector)
                if self._cache.replace(resource, found.items, found.version, namespace):
                    self.trigger()
                self._beat()

    async def cycle(self) -> None:
        """Run one reconcile cycle over all ensembles.

        Raises:
            DecisionError: Scheduling failed.
        """
        started = self._cycle_started = time.monotonic()
        for backoff in self._backoffs:
            backoff.advance(started)
        await self._adopt_orphans()
        state = self._collect_state(started)
        with self._metrics.planning.time():
            result = await self._worker.decide(state, self._settings.plan_seconds)
        self._beat()
        snapshots = self._take_snapshots(self._claims.with_errors(self._profiling.with_errors(result.ensembles)), state)
        for snapshot in snapshots:
            self._states[snapshot.record.uid].snapshot = snapshot
        budget = DeletionBudget(0 if self._is_first_cycle else self._settings.max_pod_changes)
        waiting = [snapshot for snapshot in snapshots if self._needs_reconcile(snapshot)]
        waiting.sort(key=lambda snapshot: self._states[snapshot.record.uid].reconciled_at)
        until = time.monotonic() + _APPLY_SECONDS
        await _run_bounded(_MAX_CONCURRENT, (self._reconcile_isolated(snapshot, budget, until) for snapshot in waiting))
        if await self._claims.sync(self.is_managed):
            self.trigger()
        await self._run_preemptions(snapshots, budget)
        try:
            await self._run_profiling(snapshots, budget)
        except Exception as error:  # a profiling failure must not affect serving ensembles
            self._record_failure("unexpected", "profiling", error)
            logger.exception("unexpected error while profiling")
        if self._settings.upgrade_runtimes and await self._upgrader.start_upgrades(state.ensembles, datetime.now(UTC)):
            self.trigger()
        if self._is_first_cycle or budget.exhausted or result.overview.needs_cycle:
            self.trigger()
        self._is_first_cycle = False
        self._prune()
        await self._store_pool_shapes(result.overview.pool_shapes)
        self._metrics.show_devices(result.overview.devices)
        self._metrics.show_ensembles(self.reporter.states.values())
        self._metrics.cycles.observe(time.monotonic() - started)
        self._metrics.last_cycle.set_to_current_time()

    def is_managed(self, namespace: str) -> bool:
        """Return whether this operator manages the ensembles of a namespace."""
        scope = self._scopes[ENSEMBLES]
        is_watched = "" in scope or namespace in scope
        return is_watched and not any(namespace in election.foreign_namespaces for election in self._elections)

    async def _adopt_orphans(self) -> None:
        """Adopt objects that have lost their owner, so that their ensemble keeps them or replaces them as usual.

        Objects whose ensemble does not exist are left alone: it may still be restored or applied again.
        """
        by_ensemble: dict[ObjectKey, list[tuple[Resource, str]]] = defaultdict(list)
        for (resource, namespace, name), ensemble in self._cache.orphans.items():
            if self.is_managed(namespace):
                by_ensemble[namespace, ensemble].append((resource, name))
        claimed = sorted(key for key in by_ensemble if self._cache.get(ENSEMBLES, *key) is not None)
        await _run_bounded(_MAX_CONCURRENT, (self._adopt(key, by_ensemble[key]) for key in claimed))
        left = (found for key, found in by_ensemble.items() if self._cache.get(ENSEMBLES, *key) is None)
        self._metrics.orphans.set(sum(resource is PODS for found in left for resource, _ in found))

    async def _adopt(self, key: ObjectKey, orphans: Iterable[tuple[Resource, str]]) -> None:
        if self._backoff.is_waiting(("adoption", *key), time.monotonic()):
            return
        namespace, fields = key[0], {"ensemble": "/".join(key)}
        try:
            # The cache may not show yet that the ensemble is being deleted with `--cascade=orphan`.
            body = await self._kube.find_by_name(ENSEMBLES, *key)
            if body is None:
                if (cached := self._cache.get(ENSEMBLES, *key)) is not None:
                    self._cache.drop(ENSEMBLES, *key, cached.uid)
                return
            self._cache.observe(ENSEMBLES, body)
            if "deletionTimestamp" in body["metadata"]:
                return
            for resource, name in orphans:
                if (seen := self._cache.get(resource, namespace, name)) is not None:
                    logger.info("adopting %s %s", resource.kind, name, extra=fields)
                    await self._writer.adopt(
                        resource, name, seen.uid, Owner(key[1], namespace, body["metadata"]["uid"])
                    )
        except KubeError as error:
            self._record_failure("ensemble", ("adoption", *key), error)
            logger.warning("cannot adopt an object: %s", error, extra=fields)

    def _collect_state(self, now: float) -> ClusterState:
        """Collect the scheduler's input."""
        records = self._cache.all
        pods, ensembles = records(PODS), {key: r for key, r in records(ENSEMBLES).items() if self.is_managed(key[0])}
        owners = {(record.namespace, record.uid) for record in ensembles.values()}
        owned = (pod.own for key, pod in pods.items() if pod.own is not None and (key[0], pod.own.owner) in owners)
        return ClusterState(
            ensembles=ensembles,
            profiles=records(resources.PROFILES),
            revisions=records(REVISIONS),
            nodes=records(resources.NODES),
            pods=pods,
            volumes=records(resources.VOLUMES),
            quotas=records(resources.QUOTAS),
            slices=records(resources.SLICES),
            taint_rules={key: rule for version in resources.TAINT_RULES for key, rule in records(version).items()},
            priority_classes=records(resources.PRIORITY_CLASSES),
            preemption_failures=self._preemptor.backoff.active_errors(now),
            claims=records(resources.CLAIMS),
            static_inventory=self._read_static_inventory(),
            profiling_failures=self._profiling.backoff.active_errors(now),
            rejections=self._rejections.update(owned, now),
            stuck_pods=frozenset().union(*(state.stuck_pods for state in self._states.values())),
            reached={uid: state.stats.reached for uid, state in self._states.items() if state.stats.reached},
            scale_targets={uid: one.target for uid, one in self._scaling.items() if one.target is not None},
            traffic={uid: one.rate for uid, one in self._scaling.items() if one.rate is not None},
            pool_shapes=self._read_pool_shapes(),
        )

    def _read_static_inventory(self) -> dict[ObjectKey, Mapping[str, str]]:
        settings = self._settings
        if not settings.static_inventory:
            return {}
        key = self._inventory_namespace, settings.static_inventory
        data = self._read_config_map(*key)
        # A namespaced operator cannot read nodes, so it would never see a scale-up finish. It ignores pools.
        return {key: {NODES_KEY: data.get(NODES_KEY, "")} if settings.namespace else data}

    def _read_config_map(self, namespace: str, name: str) -> Mapping[str, str]:
        cached = self._cache.get(CONFIG_MAPS, namespace, name)
        return cached.record.data if cached is not None and isinstance(cached.record, ChildRecord) else {}

    def _read_pool_shapes(self) -> str:
        return self._read_config_map(self._inventory_namespace, self._pool_store).get(_POOL_STORE_KEY, "")

    async def _store_pool_shapes(self, shapes: str) -> None:
        """Store the node shapes of the pools if they changed. A failed write is not retried until they change again."""
        if not shapes or not self._inventory_namespace or shapes in (self._read_pool_shapes(), self._tried_shapes):
            return
        self._tried_shapes = shapes
        part_of = {"app.kubernetes.io/part-of": "ensembles"}
        metadata = {"name": self._pool_store, "namespace": self._inventory_namespace, "labels": part_of}
        try:
            await self._writer.apply(CONFIG_MAPS.build_object(metadata, data={_POOL_STORE_KEY: shapes}))
        except KubeError as error:
            logger.warning("cannot store the node shapes of the pools: %s", error)

    def _take_snapshots(self, decisions: Mapping[ObjectKey, Decision], state: ClusterState) -> list[EnsembleSnapshot]:
        """Return one snapshot per ensemble, sorted by name. Those edited since `state` wait for the next cycle."""
        # A pod that disappeared during scheduling still counts: the decision could not use its devices yet.
        terminating = {key: pod.own for key, pod in state.pods.items() if pod.own is not None and pod.own.deleting}
        pods: dict[tuple[str, str], dict[str, ManagedPod]] = defaultdict(dict)
        for (namespace, name), pod in (terminating | self._cache.list_managed_pods()).items():
            if pod.labels.get(labels.COMPONENT) == labels.SERVING and pod.owner:
                pods[namespace, pod.owner][name] = pod
        nominations = filter(None, (decision.shortage.nomination for decision in decisions.values()))
        victims = {victim.ensemble for nomination in nominations for victim in nomination.victims}
        children: dict[str, dict[ChildKey, ChildRecord]] = defaultdict(dict)
        edited: dict[str, set[ChildKey]] = defaultdict(set)
        for resource in _OWNED_RESOURCES:
            for (namespace, name), child in self._cache.all(resource).items():
                if child.owner is None or child.component != labels.SERVING:
                    continue
                children[child.owner][resource, name] = child
                if self._writer.is_edited((resource, namespace, name), child):
                    edited[child.owner].add((resource, name))
        history: dict[str, list[SpecRevisionRecord]] = defaultdict(list)
        for _, spec_revision in sorted(self._cache.all(REVISIONS).items()):
            history[spec_revision.owner].append(spec_revision)
        contested = next(filter(None, (election.contested for election in self._elections)), None)
        snapshots = []
        for key, record in sorted(self._cache.all(ENSEMBLES).items()):
            if (decision := decisions.get(key)) is None or record != state.ensembles.get(key) or record.deleting:
                continue
            if victims and "/".join(key) in victims:  # a budget that waits for a drain must not block a preemption
                decision = replace(decision, placement=replace(decision.placement, replaceable=False))
            uid, own = record.uid, pods[record.namespace, record.uid]
            reports = {name: self._reports[pod.uid] for name, pod in own.items() if pod.uid in self._reports}
            rejected = self._states[uid].rejected_pods
            stats = self._states[uid].stats
            existing = ObservedObjects(
                own, children[uid], frozenset(edited[uid]), tuple(history[uid]), reports, rejected, stats.decisions
            )
            scaling = self._scaling.get(uid, _NO_SCALING)
            snapshots.append(EnsembleSnapshot(record, decision, existing, stats, contested, scaling))
        return snapshots

    def _needs_reconcile(self, snapshot: EnsembleSnapshot) -> bool:
        """Return whether the snapshot changed, or a progress deadline or a retry is due.

        An earlier failure never delays a changed snapshot, which may show a lost pod.
        """
        state = self._states[snapshot.record.uid]
        return state.reconciled != snapshot or state.due <= time.monotonic()

    async def _reconcile_isolated(self, snapshot: EnsembleSnapshot, budget: DeletionBudget, until: float) -> None:
        """Reconcile one ensemble, and isolate the others from its errors.

        After `until`, defer it to the next cycle, so that a burst of a thousand new ensembles does not delay later
        ones.
        """
        if time.monotonic() > until:
            self.trigger()
            return
        uid = snapshot.record.uid
        state = self._states[uid]
        state.reconciled_at = time.monotonic()
        try:
            await self._reconcile(snapshot, budget)
        except Exception as error:
            self._record_failure("unexpected", uid, error)
            logger.exception("unexpected error while reconciling", extra=_log_fields(snapshot))
            state.reconciled = snapshot
            state.due = self._backoff.get_end(uid)
        else:
            self._backoff.reset(uid)

    async def _reconcile(self, snapshot: EnsembleSnapshot, budget: DeletionBudget) -> None:
        """Advance one ensemble by one rollout step, and write its status."""
        record = snapshot.record
        state = self._states[record.uid]
        ensemble = self._effective_ensemble(record, snapshot.decision) if snapshot.decision.has_effective_spec else None
        settings = namespace_pod_settings(record.namespace, self._pod_settings, self._cache)
        changes = compute_changes(record, ensemble, snapshot.decision, snapshot.existing, settings, datetime.now(UTC))
        progress_due = math.inf if changes.due is None else time.monotonic() + changes.due
        deadline = ensemble.spec.rollout.progress_timeout_seconds if ensemble else 0
        state.updating_pods = [(snapshot.existing.pods[name], deadline) for name in changes.update.polled]
        self._record_missed_deadlines(snapshot, changes)
        # The snapshot is newer than the scheduler's input, and the changes delete its failed pods.
        self._rejections.record_admission_failures(snapshot.existing.pods.values(), time.monotonic())

        deletions = None if self._is_first_cycle else budget
        result = await self._applier.apply(record, snapshot.existing, changes, deletions, _log_fields(snapshot))
        state.rejected_pods = _find_rejected_pods(changes, result, state.rejected_pods)
        if _is_surge_rejected(changes, result):
            self._rejections.block_surge(record.uid, str(result.creation_error), time.monotonic())

        status = StatusInput(
            record,
            ensemble,
            snapshot.decision,
            snapshot.existing,
            changes,
            result.problem,
            snapshot.observed,
            snapshot.contested,
            self._parsed.unknown_fields(record.uid),
            snapshot.scaling,
        )
        status_due = await self._write_status(snapshot, status)
        # An edit or a deletion that is repeated right after its repair gives an equal snapshot, which must not be
        # skipped. Failed writes have a retry time instead.
        has_applied = any(not result.is_unwritten(body) for body in changes.apply)
        is_settled = result.is_complete and not has_applied and not snapshot.existing.edited
        state.reconciled = snapshot if is_settled else None
        state.due = min(progress_due, result.retry_at, status_due)

    def _record_missed_deadlines(self, snapshot: EnsembleSnapshot, changes: Changes) -> None:
        """Pass the pods that stay terminating or unready on to the scheduler's next cycle."""
        uid = snapshot.record.uid
        state = self._states[uid]
        stuck = frozenset(snapshot.existing.pods[name].uid for name in changes.stuck)
        if stuck != state.stuck_pods:
            state.stuck_pods = stuck
            self.trigger()
        if changes.unready is not None:
            node = snapshot.existing.pods[changes.unready.name].node
            self._rejections.avoid_node(uid, node, changes.progress.late or "", time.monotonic())
        # unproven revisions are rolled back instead
        if changes.progress.late is not None and changes.steps.ready_replicas and changes.proven:
            self._rejections.block_surge(uid, changes.progress.late, time.monotonic())
            self.trigger()

    async def _write_status(self, snapshot: EnsembleSnapshot, status: StatusInput) -> float:
        """Write the status unless that is in backoff. Return the time of the retry, or infinity after a success."""
        key = ("status", snapshot.record.uid)
        if self._backoff.is_waiting(key, time.monotonic()):
            return self._backoff.get_end(key)
        try:
            if await self.reporter.report(status):
                self._backoff.reset(key)
                return math.inf
            # Usually the ensemble was deleted, but a conflict can have other causes.
            self._backoff.record_failure(key, "the status was not written", time.monotonic())
        except KubeError as error:
            self._record_failure("status", key, error)
            logger.warning("cannot write the status: %s", error, extra=_log_fields(snapshot))
        return self._backoff.get_end(key)

    async def _run_preemptions(self, snapshots: list[EnsembleSnapshot], budget: DeletionBudget) -> None:
        """Remove the nominated victims. This follows the other writes, so that no victim is recreated in this cycle."""
        for snapshot in snapshots:
            record, decision = snapshot.record, snapshot.decision
            if decision.shortage.nomination is not None:
                ensemble = self._effective_ensemble(record, decision)
                settings = namespace_pod_settings(record.namespace, self._pod_settings, self._cache)
                runtimes = select_runtimes(ensemble.spec, decision, snapshot.existing, settings)
                settings = apply_runtime(settings, runtimes.effective)
                await self._preemptor.preempt(record.uid, ensemble, decision, settings, budget)
                self.trigger()

    async def _run_profiling(self, snapshots: list[EnsembleSnapshot], budget: DeletionBudget) -> None:
        """Start profiling pods, and collect the results of finished ones."""
        waiting: list[ProfilingRequest] = []
        for snapshot in snapshots:
            record, decision = snapshot.record, snapshot.decision
            if decision.profiling.missing or decision.profiling.background:
                ensemble = self._effective_ensemble(record, decision)
                runtimes = select_runtimes(ensemble.spec, decision, snapshot.existing, self._pod_settings)
                waiting += list_profiling_requests(record, ensemble, decision, runtimes)
        namespaces = {key[0] for resource in (PODS, CONFIG_MAPS, TEMPLATES) for key in self._cache.all(resource)}
        foreign_namespaces, now = {name for name in namespaces if not self.is_managed(name)}, time.monotonic()
        actions = self._profiling.next_actions(waiting, self._cache, self._pod_settings, now, foreign_namespaces)
        if errors := await self._profiling.execute(actions, self._writer, budget):
            self._metrics.errors.labels("profiling").inc(errors)
            self.trigger()  # the status reports a rejected pod only while it is in backoff

    def _parse_effective_spec(self, record: EnsembleRecord, decision: Decision) -> InferenceEnsemble:
        ensemble = self._parsed.parse(record, decision.rollout.effective_spec)
        assert not isinstance(ensemble, InvalidSpec), "the scheduler has validated this spec"
        return ensemble

    def _effective_ensemble(self, record: EnsembleRecord, decision: Decision) -> InferenceEnsemble:
        """Return the ensemble to apply: the desired one or the last good one, with the autoscaler's replicas."""
        ensemble = self._parse_effective_spec(record, decision)
        if ensemble.spec.autoscaling is None:
            return ensemble
        replicas = decision.scaling.replicas
        if replicas is None:
            replicas = ensemble.spec.autoscaling.min_replicas
        return ensemble.model_copy(update={"spec": ensemble.spec.model_copy(update={"replicas": replicas})})

    def _prune(self) -> None:
        """Drop the state of deleted ensembles."""
        alive = {record.uid for record in self._cache.all(ENSEMBLES).values()}
        for uid in self._states.keys() - alive:
            del self._states[uid]
        self._parsed.retain(alive)
        self.reporter.retain(alive)
        self._writer.retain({(r, *key) for r in _OWNED_RESOURCES for key in self._cache.all(r)})


def _find_rejected_pods(
    changes: Changes, result: ApplyResult, before: Mapping[str, RejectedPod]
) -> dict[str, RejectedPod]:
    """Return the new pods that were not created, each with its first failure."""
    failure = RejectedPod(datetime.now(UTC), result.problem or "")
    return {name: before.get(name, failure) for name in changes.steps.create if (PODS, name) in result.unwritten}


def _is_surge_rejected(changes: Changes, result: ApplyResult) -> bool:
    """Return whether the API server has rejected an additional pod, so that the old one has to stop first."""
    error = result.creation_error
    if error is None:
        return False
    exceeds_quota = error.status == FORBIDDEN and _QUOTA_ERROR in str(error)
    return exceeds_quota or (changes.evacuating and not error.is_transient)


def _log_fields(snapshot: EnsembleSnapshot) -> dict[str, str]:
    """Return the structured log fields of an ensemble."""
    hashes = sorted({plan.digest for plan in snapshot.decision.placement.plans.values()})
    return {"ensemble": f"{snapshot.record.namespace}/{snapshot.record.name}", "plan": ",".join(hashes)}
