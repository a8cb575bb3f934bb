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
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import (
    ClusterState,
    Decision,
    EnsembleParser,
    ObjectKey,
)
from ensemble_operator.controller.kube.cache import ObjectCache, namespace_pod_settings
from ensemble_operator.controller.kube.client import FORBIDDEN, KubeClient, KubeError, retry_until_available
from ensemble_operator.controller.kube.leader_election import LeaderElection
from ensemble_operator.controller.kube.records import (
    COMPONENT,
    ChildRecord,
    EnsembleRecord,
    ManagedPod,
    SpecRevisionRecord,
)
from ensemble_operator.controller.kube.resources import (
    BUDGETS,
    CLAIMS,
    CONFIG_MAPS,
    ENSEMBLES,
    NODES,
    PODS,
    POLICIES,
    PRIORITY_CLASSES,
    PROFILES,
    QUOTAS,
    REVISIONS,
    SERVICES,
    SLICES,
    TAINT_RULES,
    TEMPLATES,
    VOLUMES,
    Resource,
)
from ensemble_operator.controller.kube.writer import ObjectWriter, ResourceKey
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.planning_process import DecisionError, PlanningProcess
from ensemble_operator.controller.preemption import Preemptor
from ensemble_operator.controller.profiling import (
    ProfilingManager,
    ProfilingRequest,
    apply_profiling_actions,
    with_api_errors,
)
from ensemble_operator.controller.rollout.diff import Changes, ObservedObjects, compute_changes
from ensemble_operator.controller.rollout.in_place import PodReport
from ensemble_operator.controller.rollout.strategy import DeletionBudget, select_removals
from ensemble_operator.controller.scheduler.rejections import NodeRejections
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.shared_claims import SharedClaims
from ensemble_operator.controller.status.conditions import RuntimeStats, ScalingReport, StatusInput
from ensemble_operator.controller.status.events import StatusReporter
from ensemble_operator.inventory.slices import DRIVERS
from ensemble_operator.inventory.static import NODES_KEY
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.settings import USER, PodSettings

_OWNED_RESOURCES = (CONFIG_MAPS, SERVICES, BUDGETS, POLICIES, TEMPLATES)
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


async def _run_all(jobs: Iterable[Awaitable[None]]) -> None:
    """Run all jobs concurrently to completion, then raise the first error."""
    outcomes = await asyncio.gather(*jobs, return_exceptions=True)
    for outcome in outcomes:
        if outcome is not None:
            raise outcome


@dataclass(frozen=True, slots=True)
class EnsembleSnapshot:
    """All inputs for reconciling one ensemble. An unchanged snapshot needs no further work."""

    record: EnsembleRecord
    decision: Decision
    existing: ObservedObjects
    observed: RuntimeStats
    contested: str | None = None
    """Names a second operator that would manage the ensemble."""
    scaling: ScalingReport = _NO_SCALING


def take_snapshots(
    cache: ObjectCache,
    decisions: Mapping[ObjectKey, Decision],
    scheduled: ClusterState,
    is_edited: Callable[[ResourceKey, ChildRecord], bool],
    observed: Mapping[str, RuntimeStats],
    contested: str | None,
    scaling: Mapping[str, ScalingReport],
    reports: Mapping[str, PodReport],
) -> list[EnsembleSnapshot]:
    """Return one snapshot per ensemble, sorted by name. Ensembles edited since scheduling wait for the next cycle.

    Args:
        cache: The observed objects.
        decisions: Decisions by ensemble.
        scheduled: The state that the decisions are based on.
        is_edited: Whether an object was edited since it was applied.
        observed: Runtime statistics by ensemble UID.
        contested: Names a second operator for these ensembles.
        scaling: The autoscaler's reports by ensemble UID.
        reports: The states of in-place updates by pod UID.
    """
    # A pod that disappeared during scheduling still counts: the decision could not use its devices yet.
    terminating = {key: pod for key, pod in scheduled.pods.items() if pod.own is not None and pod.own.deleting}
    pods: dict[tuple[str, str], dict[str, ManagedPod]] = defaultdict(dict)
    for (namespace, name), record in (terminating | cache.all(PODS)).items():
        if record.own is not None and record.own.labels.get(COMPONENT) == labels.SERVING and record.own.owner:
            pods[namespace, record.own.owner][name] = record.own
    nominations = (decision.nomination for decision in decisions.values() if decision.nomination is not None)
    victims = {victim.ensemble for nomination in nominations for victim in nomination.victims}
    children: dict[str, dict[tuple[Resource, str], ChildRecord]] = defaultdict(dict)
    edited: dict[str, set[tuple[Resource, str]]] = defaultdict(set)
    for resource in _OWNED_RESOURCES:
        for (namespace, name), child in cache.all(resource).items():
            if child.owner is None or child.component != labels.SERVING:
                continue
            children[child.owner][resource, name] = child
            if is_edited((resource, namespace, name), child):
                edited[child.owner].add((resource, name))
    spec_revisions: dict[str, list[SpecRevisionRecord]] = defaultdict(list)
    for _, spec_revision in sorted(cache.all(REVISIONS).items()):
        spec_revisions[spec_revision.owner].append(spec_revision)
    snapshots = []
    for key, record in sorted(cache.all(ENSEMBLES).items()):
        decision = decisions.get(key)
        fresh = record == scheduled.ensembles.get(key)
        if decision is not None and fresh and not record.deleting:
            uid = record.uid
            if victims and "/".join(key) in victims:  # a budget that waits for a drain must not block a preemption
                decision = replace(decision, replaceable=False)
            own = pods.get((record.namespace, uid), {}), children.get(uid, {}), frozenset(edited.get(uid, ()))
            states = {name: reports[pod.uid] for name, pod in own[0].items() if pod.uid in reports}
            existing = ObservedObjects(*own, tuple(spec_revisions.get(uid, ())), states)
            stats, report = observed.get(uid, RuntimeStats()), scaling.get(uid, _NO_SCALING)
            snapshots.append(EnsembleSnapshot(record, decision, existing, stats, contested, report))
    return snapshots


class PoolStore:
    """Persists the node shapes of pools in a ConfigMap, because a pool scaled to zero has no node to inspect."""

    def __init__(self, settings: Settings, cache: ObjectCache, writer: ObjectWriter) -> None:
        """Derive the ConfigMap's name from that of the static inventory."""
        self._namespace = settings.static_namespace or settings.namespace
        self._name = f"{settings.static_inventory}-learnt"
        self._cache, self._writer = cache, writer
        self._tried = ""

    @property
    def stored(self) -> str:
        """The stored shapes, or an empty string."""
        return _config_map_data(self._cache, self._namespace, self._name).get(_POOL_STORE_KEY, "")

    async def store(self, pool_shapes: str) -> None:
        """Store the shapes if they changed. A failed write is not retried until they change again."""
        if not pool_shapes or not self._namespace or pool_shapes in (self.stored, self._tried):
            return
        self._tried = pool_shapes
        metadata_labels = {"app.kubernetes.io/part-of": "ensembles"}
        metadata = {"name": self._name, "namespace": self._namespace, "labels": metadata_labels}
        try:
            await self._writer.apply(
                {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {_POOL_STORE_KEY: pool_shapes}}
            )
        except KubeError as error:
            logger.warning("cannot store the node shapes of the pools: %s", error)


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
            settings: The operator's settings.
            kube: The API client.
            cache: The observed objects, filled by the watches.
            worker: Runs the scheduler.
            metrics: The operator's metrics.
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
            pull_policy=settings.image_pull_policy,
            model_cache_claim=settings.model_cache_claim or None,
            model_cache_mib=settings.model_cache_mib,
            drivers={**DRIVERS, **settings.dra_drivers},
            user=USER if settings.user_ids == "Fixed" else None,
        )
        self._dirty = asyncio.Event()
        self._is_first_cycle, self._stale = True, False
        self._done: dict[str, EnsembleSnapshot] = {}
        self._reconciled_at: dict[str, float] = {}
        self._due: dict[str, float] = {}
        self._cycle_started = -math.inf
        self._stuck: dict[str, frozenset[str]] = {}
        """By ensemble, the UIDs of its pods that are still terminating after their deadline."""
        self._writer = ObjectWriter(kube, cache, self.trigger)
        self._pool_store = PoolStore(settings, cache, self._writer)
        self.reporter = StatusReporter(kube, cache, self.trigger)
        self._parsed, self._profiling = EnsembleParser(), ProfilingManager()
        self._backoff, self._rejections = Backoff(), NodeRejections(settings.node_patience_seconds)
        self._observed: dict[str, RuntimeStats] = {}
        self._scaling: Mapping[str, ScalingReport] = {}
        self._updating: dict[str, list[tuple[ManagedPod, float]]] = {}
        """By ensemble, the pods that an in-place update waits for, each with the progress deadline."""
        self._reports: Mapping[str, PodReport] = {}
        self._snapshots: dict[str, EnsembleSnapshot] = {}
        self._preemptor = Preemptor(kube, cache)
        self._claims = SharedClaims(kube, cache, self._pod_settings)
        backoffs = self._backoff, self._profiling.backoff, self._preemptor.backoff, self._claims.backoff
        self._timers = (*backoffs, self._rejections)

    def trigger(self) -> None:
        """Request a reconcile cycle."""
        self._dirty.set()

    def relist(self) -> None:
        """Request a full relist, after a watch was interrupted."""
        self._stale = True
        self.trigger()

    def update_stats(self, uid: str, observed: RuntimeStats) -> None:
        """Store the runtime statistics of an ensemble, and trigger a cycle if they changed."""
        if self._observed.get(uid) != observed:
            self._observed[uid] = observed
            self.trigger()

    def update_scaling(self, reports: Mapping[str, ScalingReport]) -> None:
        """Store the autoscaler's reports by ensemble UID, and trigger a cycle if they changed."""
        if reports != self._scaling:
            self._scaling = reports
            self.trigger()

    def list_updating_pods(self) -> list[tuple[ManagedPod, float]]:
        """Return the pods that in-place updates wait for, each with its progress deadline in seconds."""
        return [one for pods in self._updating.values() for one in pods]

    def update_reports(self, reports: Mapping[str, PodReport]) -> None:
        """Store the reports of those pods by UID, and trigger a cycle if they changed."""
        if reports != self._reports:
            self._reports = reports
            self.trigger()

    def get_observed_rate(self, uid: str) -> float | None:
        """Return the rows per second that an ensemble served in the last minute, if known."""
        return self._observed[uid].rate if uid in self._observed else None

    def list_ensembles(self) -> list[tuple[EnsembleRecord, EnsembleSpec, Decision]]:
        """Return the valid ensembles of the last cycle that should serve, with their effective specs and decisions."""
        return [
            (one.record, ensemble.spec, one.decision)
            for one in self._snapshots.values()
            if one.decision.spec_error is None and not (one.decision.suspended or one.decision.plan_only)
            if not isinstance(ensemble := self._parsed.parse(one.record, one.decision.effective_spec), str)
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
                self._metrics.errors.labels("decision").inc()
                logger.error("scheduling failed: %s", error)
                self._backoff.record_failure("decision", str(error), time.monotonic())
            except KubeError as error:
                self._metrics.errors.labels("api").inc()
                logger.warning("reconcile cycle aborted: %s", error)
                self._backoff.record_failure("cycle", str(error), time.monotonic())
            self._beat()
            await self._wait_for_work(listed + self._settings.resync_seconds)
            if self._stale or time.monotonic() >= listed + self._settings.resync_seconds:
                self._stale, listed = False, time.monotonic()
                try:
                    await self.list_all()
                except KubeError as error:  # the watches still work, and the next resync retries
                    self._metrics.errors.labels("resync").inc()
                    logger.warning("resync failed: %s", error)

    async def _wait_for_work(self, resync: float) -> None:
        """Sleep until a trigger, the end of a backoff, a progress deadline or the next resync."""
        while True:
            until = min(resync, self._next_deadline(), *(timer.next_due() for timer in self._timers))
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
        return min((due for due in self._due.values() if due > self._cycle_started), default=math.inf)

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
        self._backoff.advance(started)
        self._profiling.backoff.advance(started)
        await self._adopt_orphans()
        state = self._collect_state(started)
        with self._metrics.planning.time():
            result = await self._worker.decide(state, self._settings.plan_seconds)
        self._beat()
        decisions = with_api_errors(result.ensembles, lambda pod_key: self._backoff.last_error(("profiling", *pod_key)))
        decisions = self._claims.with_errors(decisions)
        contested = next(filter(None, (election.contested for election in self._elections)), None)
        snapshots = take_snapshots(
            self._cache,
            decisions,
            state,
            self._writer.is_edited,
            self._observed,
            contested,
            self._scaling,
            self._reports,
        )
        self._snapshots |= {snapshot.record.uid: snapshot for snapshot in snapshots}
        budget = DeletionBudget(0 if self._is_first_cycle else self._settings.max_pod_changes)
        waiting = [snapshot for snapshot in snapshots if self._needs_reconcile(snapshot)]
        waiting.sort(key=lambda snapshot: self._reconciled_at.get(snapshot.record.uid, 0.0))
        until = time.monotonic() + _APPLY_SECONDS
        await _run_bounded(_MAX_CONCURRENT, (self._reconcile_isolated(snapshot, budget, until) for snapshot in waiting))
        if await self._claims.sync(self.is_managed):
            self.trigger()
        await self._run_preemptions(snapshots, budget)
        try:
            await self._run_profiling(snapshots, budget)
        except Exception as error:  # a profiling failure must not affect serving ensembles
            self._metrics.errors.labels("unexpected").inc()
            self._backoff.record_failure("measuring", repr(error), time.monotonic())
            logger.exception("unexpected error while profiling")
        if self._is_first_cycle or budget.exhausted or result.overview.needs_cycle:
            self.trigger()
        self._is_first_cycle = False
        self._prune()
        await self._pool_store.store(result.overview.pool_shapes)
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
            self._metrics.errors.labels("ensemble").inc()
            self._backoff.record_failure(("adoption", *key), str(error), time.monotonic())
            logger.warning("cannot adopt an object: %s", error, extra=fields)

    def _collect_state(self, now: float) -> ClusterState:
        """Collect the scheduler's input."""
        records = self._cache.all
        pods, ensembles = records(PODS), {key: r for key, r in records(ENSEMBLES).items() if self.is_managed(key[0])}
        owners = {(record.namespace, record.uid) for record in ensembles.values()}
        owned = (pod.own for key, pod in pods.items() if pod.own is not None and (key[0], pod.own.owner) in owners)
        return ClusterState(
            ensembles=ensembles,
            profiles=records(PROFILES),
            revisions=records(REVISIONS),
            nodes=records(NODES),
            pods=pods,
            volumes=records(VOLUMES),
            quotas=records(QUOTAS),
            slices=records(SLICES),
            taint_rules={key: rule for version in TAINT_RULES for key, rule in records(version).items()},
            priority_classes=records(PRIORITY_CLASSES),
            preemption_failures=self._preemptor.failures(now),
            claims=records(CLAIMS),
            static_inventory=self._read_static_inventory(),
            profiling_failures=self._profiling.failures(now),
            rejections=self._rejections.update(owned, now),
            stuck_pods=frozenset().union(*self._stuck.values()),
            reached={uid: stats.reached for uid, stats in self._observed.items() if stats.reached},
            scale_targets={uid: one.target for uid, one in self._scaling.items() if one.target is not None},
            traffic={uid: one.rate for uid, one in self._scaling.items() if one.rate is not None},
            pool_shapes=self._pool_store.stored,
        )

    def _read_static_inventory(self) -> dict[ObjectKey, Mapping[str, str]]:
        settings = self._settings
        if not settings.static_inventory:
            return {}
        key = (settings.static_namespace or settings.namespace, settings.static_inventory)
        data = _config_map_data(self._cache, *key)
        # A namespaced operator cannot read nodes, so it would never see a scale-up finish. It ignores pools.
        return {key: {NODES_KEY: data.get(NODES_KEY, "")} if settings.namespace else data}

    def _needs_reconcile(self, snapshot: EnsembleSnapshot) -> bool:
        """Return whether the snapshot changed or a progress deadline passed, and the ensemble is not in backoff."""
        uid, now = snapshot.record.uid, time.monotonic()
        is_due = self._done.get(uid) != snapshot or self._due.get(uid, math.inf) <= now
        return is_due and not self._backoff.is_waiting(uid, now)

    async def _reconcile_isolated(self, snapshot: EnsembleSnapshot, budget: DeletionBudget, until: float) -> None:
        """Reconcile one ensemble, and isolate the others from its errors.

        After `until`, defer it to the next cycle, so that a burst of a thousand new ensembles does not delay later
        ones.
        """
        if time.monotonic() > until:
            self.trigger()
            return
        self._reconciled_at[snapshot.record.uid] = time.monotonic()
        try:
            await self._reconcile(snapshot, budget)
        except Exception as error:
            self._metrics.errors.labels("unexpected").inc()
            self._backoff.record_failure(snapshot.record.uid, repr(error), time.monotonic())
            logger.exception(
                "unexpected error while reconciling", extra=_log_fields(snapshot.record, snapshot.decision)
            )

    async def _reconcile(self, snapshot: EnsembleSnapshot, budget: DeletionBudget) -> None:
        """Advance one ensemble by one rollout step, and write its status."""
        record, uid = snapshot.record, snapshot.record.uid
        ensemble = self._effective_ensemble(record, snapshot.decision) if snapshot.decision.spec_error is None else None
        settings = namespace_pod_settings(record.namespace, self._pod_settings, self._cache)
        now = compute_changes(record, ensemble, snapshot.decision, snapshot.existing, settings, datetime.now(UTC))
        deadline = ensemble.spec.rollout.progress_timeout_seconds if ensemble else 0
        self._updating[uid] = [(snapshot.existing.pods[name], deadline) for name in now.update.polled]
        self._due[uid] = time.monotonic() + now.due if now.due is not None else math.inf
        stuck = frozenset(snapshot.existing.pods[name].uid for name in now.stuck)
        if stuck != self._stuck.get(uid, frozenset()):
            self._stuck[uid] = stuck
            self.trigger()
        if now.unready is not None:
            node = snapshot.existing.pods[now.unready.name].node
            self._rejections.avoid_node(uid, node, now.progress.late or "", time.monotonic())
        # unproven revisions are rolled back instead
        if now.progress.late is not None and now.steps.ready_replicas and now.proven:
            self._rejections.block_surge(uid, now.progress.late, time.monotonic())
            self.trigger()
        problem: str | None = None
        complete = written = True
        try:
            complete = await self._apply_changes(snapshot, now, budget)
        except KubeError as error:
            problem = str(error)
            if (error.status == FORBIDDEN and _QUOTA_ERROR in problem) or (now.evacuating and not error.is_transient):
                self._rejections.block_surge(uid, problem, time.monotonic())
            self._metrics.errors.labels("ensemble").inc()
            self._backoff.record_failure(uid, problem, time.monotonic())
            logger.warning("cannot apply changes: %s", problem, extra=_log_fields(record, snapshot.decision))
        try:
            await self.reporter.report(
                StatusInput(
                    record,
                    ensemble,
                    snapshot.decision,
                    snapshot.existing,
                    now,
                    problem,
                    snapshot.observed,
                    snapshot.contested,
                    self._parsed.unknown_fields(uid),
                    snapshot.scaling,
                )
            )
        except KubeError as error:
            self._metrics.errors.labels("status").inc()
            self._backoff.record_failure(uid, str(error), time.monotonic())
            logger.warning("cannot write the status: %s", error, extra=_log_fields(record, snapshot.decision))
            written = False
        self._done.pop(uid, None)
        if problem is None and written:
            self._backoff.reset(uid)
            if complete:
                self._done[uid] = snapshot

    async def _apply_changes(self, snapshot: EnsembleSnapshot, now: Changes, budget: DeletionBudget) -> bool:
        """Apply and delete objects, and return whether everything was done in this cycle."""
        record, complete = snapshot.record, True
        await _run_all(self._writer.apply(body) for body in now.apply if body["kind"] != "Pod")
        await _run_all(
            self._writer.annotate_pod(record.namespace, name, snapshot.existing.pods[name].uid, annotations)
            for name, annotations in now.update.annotations.items()
        )
        pods = {body["metadata"]["name"]: body for body in now.apply if body["kind"] == "Pod"}
        for name in [name for name in pods if self._backoff.is_waiting(("pod", record.uid, name), time.monotonic())]:
            del pods[name]
            complete = False
        for name in pods:
            logger.info("creating pod %s", name, extra=_log_fields(record, snapshot.decision))
        await _run_all(map(self._writer.apply, pods.values()))
        if self._is_first_cycle:
            return complete and not (now.remove or now.delete)
        granted = budget.take(len(now.remove))
        for removal in select_removals(granted, now.remove):
            pod = removal.pod
            if pod.ended:
                self._backoff.record_failure(("pod", record.uid, pod.name), "ended", time.monotonic())
            logger.info("deleting pod %s: %s", pod.name, removal.reason, extra=_log_fields(record, snapshot.decision))
            await self._writer.delete(PODS, record.namespace, pod.name, pod.uid)
        for deletion in now.delete:
            seen = self._cache.get(deletion.resource, record.namespace, deletion.name)
            if seen is not None:
                await self._writer.delete(deletion.resource, record.namespace, deletion.name, seen.uid)
        return complete and granted == len(now.remove)

    async def _run_preemptions(self, snapshots: list[EnsembleSnapshot], budget: DeletionBudget) -> None:
        """Remove the nominated victims. This follows the other writes, so that no victim is recreated in this cycle."""
        for snapshot in snapshots:
            record, decision = snapshot.record, snapshot.decision
            if decision.nomination is not None:
                ensemble = self._effective_ensemble(record, decision)
                settings = namespace_pod_settings(record.namespace, self._pod_settings, self._cache)
                await self._preemptor.preempt(record.uid, ensemble, decision, settings, budget)
                self.trigger()

    async def _run_profiling(self, snapshots: list[EnsembleSnapshot], budget: DeletionBudget) -> None:
        """Start profiling pods, and collect the results of finished ones."""
        waiting = []
        for record, decision in (
            (s.record, s.decision) for s in snapshots if s.decision.missing or s.decision.background
        ):
            ensemble, candidate = self._effective_ensemble(record, decision), decision.candidate
            waiting.append(
                ProfilingRequest(record, ensemble, replace(decision, background=()) if candidate else decision)
            )
            if candidate is not None:
                ensemble = ensemble.model_copy(update={"spec": candidate.spec})
                waiting.append(
                    ProfilingRequest(record, ensemble, replace(decision, digests=candidate.digests, missing=()))
                )
        namespaces = {key[0] for resource in (PODS, CONFIG_MAPS, TEMPLATES) for key in self._cache.all(resource)}
        foreign_namespaces, now = {name for name in namespaces if not self.is_managed(name)}, time.monotonic()
        actions = self._profiling.next_actions(waiting, self._cache, self._pod_settings, now, foreign_namespaces)
        await apply_profiling_actions(
            actions,
            self._writer,
            self._record_profiling_error,
            self._is_profiling_in_backoff,
            None if self._is_first_cycle else budget,
        )

    def _is_profiling_in_backoff(self, pod_key: ObjectKey) -> bool:
        """Return whether the writes for a profiling pod are in backoff."""
        return self._backoff.is_waiting(("profiling", *pod_key), time.monotonic())

    def _record_profiling_error(self, pod_key: ObjectKey, error: KubeError, *, pod: bool) -> None:
        """Record an API error of a profiling action. A failed pod creation gets the longer backoff."""
        self._metrics.errors.labels("profiling").inc()
        logger.warning("cannot profile: %s", error, extra={"pod": "/".join(pod_key)})
        if pod:
            self._profiling.record_failure(pod_key, str(error), time.monotonic())
            self.trigger()  # the status reports the error only while it is in backoff
        else:
            self._backoff.record_failure(("profiling", *pod_key), str(error), time.monotonic())

    def _effective_ensemble(self, record: EnsembleRecord, decision: Decision) -> InferenceEnsemble:
        """Return the ensemble to apply: the desired one, or the last good one during a rollback."""
        ensemble = self._parsed.parse(record, decision.effective_spec)
        assert not isinstance(ensemble, str), "the scheduler has validated this spec"
        if ensemble.spec.autoscaling is not None:
            replicas = ensemble.spec.autoscaling.min_replicas if decision.replicas is None else decision.replicas
            return ensemble.model_copy(update={"spec": ensemble.spec.model_copy(update={"replicas": replicas})})
        return ensemble

    def _prune(self) -> None:
        """Drop the state of deleted ensembles."""
        alive = {record.uid for record in self._cache.all(ENSEMBLES).values()}
        tables: tuple[dict[str, Any], ...] = self._done, self._reconciled_at, self._due, self._observed, self._stuck
        for table in (*tables, self._snapshots, self._updating):
            for uid in table.keys() - alive:
                del table[uid]
        self._parsed.retain(alive)
        self.reporter.retain(alive)
        self._writer.retain({(r, *key) for r in _OWNED_RESOURCES for key in self._cache.all(r)})


def _log_fields(record: EnsembleRecord, decision: Decision) -> dict[str, str]:
    """Return the structured log fields of an ensemble."""
    hashes = sorted({plan.digest for plan in decision.plans.values()})
    return {"ensemble": f"{record.namespace}/{record.name}", "plan": ",".join(hashes)}


def _config_map_data(cache: ObjectCache, namespace: str, name: str) -> Mapping[str, str]:
    cached = cache.get(CONFIG_MAPS, namespace, name)
    return cached.record.data if cached is not None and isinstance(cached.record, ChildRecord) else {}
