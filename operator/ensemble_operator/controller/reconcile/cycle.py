"""The order of one reconcile cycle.

Invariants:

- Cycles never overlap, and only a cycle writes pods, their dependencies and statuses.
- A cycle decides from the observed objects. What it remembers may delay a retry or steer it to another node, and losing
  that is safe.
- One scheduler call decides for all ensembles, so no two are given the same device.
- Serving comes first: the pods of ensembles are written before any other step can fail or use up the deletion budget.
- The first cycle after a start deletes nothing.
- An error with one ensemble affects no other.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import ClusterState, EnsembleParser, Nomination, ObjectKey
from ensemble_operator.controller.kube import resources
from ensemble_operator.controller.kube.cache import namespace_pod_settings
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod, PodRecord
from ensemble_operator.controller.kube.resources import CONFIG_MAPS, ENSEMBLES, PODS, TEMPLATES
from ensemble_operator.controller.planning_process import PlanningProcess
from ensemble_operator.controller.preemption import Preemptor
from ensemble_operator.controller.profiling import (
    ProfilingManager,
    ProfilingRequest,
    build_nominated_objects,
    list_profiling_requests,
)
from ensemble_operator.controller.reconcile.admission import AdmissionProber
from ensemble_operator.controller.reconcile.context import Context
from ensemble_operator.controller.reconcile.ensembles import EnsembleSyncer
from ensemble_operator.controller.reconcile.inventory_store import InventoryStore
from ensemble_operator.controller.reconcile.memory import EnsembleSnapshot, Memory
from ensemble_operator.controller.reconcile.new_nodes import NewNodeReader
from ensemble_operator.controller.reconcile.orphans import adopt_orphans
from ensemble_operator.controller.reconcile.pod_warnings import PodWarnings
from ensemble_operator.controller.reconcile.profiling_errors import ProfilingErrors
from ensemble_operator.controller.reconcile.scope import Scope
from ensemble_operator.controller.reconcile.snapshots import OWNED_RESOURCES, take_snapshots
from ensemble_operator.controller.rollout.diff import select_runtimes
from ensemble_operator.controller.rollout.runtimes import apply_runtime
from ensemble_operator.controller.rollout.strategy import DeletionBudget
from ensemble_operator.controller.runtime_upgrader import RuntimeUpgrader
from ensemble_operator.controller.shared_claims import SharedClaims
from ensemble_operator.manifests.objects import Object
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.settings import PodSettings

logger = logging.getLogger(__name__)


class CycleRunner:
    """Runs reconcile cycles, and knows when the next one is due."""

    def __init__(self, context: Context, scope: Scope, memory: Memory, planning_process: PlanningProcess) -> None:
        """Create the steps. `planning_process` runs the scheduler."""
        kube = context.kube
        cache = context.cache
        self._context = context
        self._scope = scope
        self._memory = memory
        self._planning_process = planning_process
        self._started = -math.inf
        """When the last cycle began, on the monotonic clock."""
        self._is_first = True
        parser = EnsembleParser()
        self.ensembles = EnsembleSyncer(context, memory, parser)
        self._inventory = InventoryStore(context)
        self._new_nodes = NewNodeReader(context)
        self._admission = AdmissionProber(context, scope, parser)
        self._warnings = PodWarnings(context)
        self._profiling_errors = ProfilingErrors()
        self._profiling = ProfilingManager()
        self._preemptor = Preemptor(kube, cache)
        self._claims = SharedClaims(kube, cache, context.pod_settings)
        self._upgrader = RuntimeUpgrader(
            kube, cache, self.ensembles.reporter, context.pod_settings.images, context.settings.max_runtime_upgrades
        )

    async def run(self, beat: Callable[[], None]) -> None:
        """Run one cycle over all ensembles, and call `beat` once they are scheduled.

        Raises:
            DecisionError: Scheduling failed.
        """
        context = self._context
        self._started = time.monotonic()
        for backoff in self._list_backoffs():
            backoff.advance(self._started)

        # 1. Observe.
        await adopt_orphans(context, self._scope)
        await self._admission.refresh()
        await self._new_nodes.refresh_nodes()
        state = self._collect_state(self._started)

        # 2. Decide.
        with context.metrics.planning.time():
            result = await self._planning_process.decide(state, context.settings.plan_seconds)
        beat()
        self._memory.spot_nodes = result.overview.spot_nodes
        decisions = self._claims.with_errors(self._profiling.with_errors(result.ensembles))
        decisions = self._profiling_errors.add_to(decisions, state, self._warnings, time.monotonic())
        snapshots = take_snapshots(context, self._memory, state, decisions, self._scope.contested, self._warnings)

        # 3. Write the objects of each ensemble.
        budget = DeletionBudget(0 if self._is_first else context.settings.max_pod_changes)
        await self.ensembles.sync(snapshots, None if self._is_first else budget)
        if await self._claims.sync(self._scope.is_managed):
            context.trigger()

        # 4. Remove the victims of preemptions. After step 3, no victim is recreated in this cycle.
        await self._run_preemptions(snapshots, budget)

        # 5. Profile, and upgrade runtimes.
        try:
            await self._run_profiling(snapshots, budget)
        except Exception as error:  # a profiling failure must not affect serving ensembles
            context.record_failure("unexpected", "profiling", error)
            logger.exception("unexpected error while profiling")
        if context.settings.upgrade_runtimes and await self._upgrader.start_upgrades(state.ensembles, context.now()):
            context.trigger()

        # 6. Record the results.
        if self._is_first or budget.exhausted or result.overview.needs_cycle:
            context.trigger()
        self._is_first = False
        self._prune()
        self._admission.schedule(snapshots)
        await self._warnings.refresh()
        await self._inventory.store_pool_shapes(result.overview.pool_shapes)
        self._memory.prices = result.overview.prices
        context.metrics.show_devices(result.overview.devices)
        context.metrics.show_ensembles(self.ensembles.reporter.states.values())
        context.metrics.cycles.observe(time.monotonic() - self._started)
        context.metrics.last_cycle.set_to_current_time()

    def next_due(self) -> float:
        """Return the earliest deadline that the last cycle may not have handled, or infinity. It may have passed."""
        deadlines = (progress.due for progress in self._memory.ensembles.values() if progress.due > self._started)
        retries = (backoff.next_due() for backoff in self._list_backoffs())
        timers = (self._memory.faults, self._warnings, self._profiling_errors, self._admission)
        return min(*(timer.next_due() for timer in timers), *retries, *deadlines)

    def _list_backoffs(self) -> tuple[Backoff[Any], ...]:
        return (
            self._context.backoff,
            self.ensembles.applier.backoff,
            self._profiling.backoff,
            self._profiling.write_backoff,
            self._preemptor.backoff,
            self._claims.backoff,
            self._upgrader.backoff,
            self._memory.rejected_surges,
            self._memory.slow_replicas.replacements,
        )

    def _collect_state(self, now: float) -> ClusterState:
        """Collect the scheduler's input."""
        records = self._context.cache.all
        memory = self._memory
        pods = records(PODS)
        ensembles = {key: record for key, record in records(ENSEMBLES).items() if self._scope.is_managed(key[0])}
        owned = _list_owned_pods(pods, ensembles.values())
        return ClusterState(
            ensembles=ensembles,
            profiles=records(resources.PROFILES),
            revisions=records(resources.REVISIONS),
            nodes=records(resources.NODES),
            pods=pods,
            volumes=records(resources.VOLUMES),
            quotas=records(resources.QUOTAS),
            slices=records(resources.SLICES),
            taint_rules={key: rule for version in resources.TAINT_RULES for key, rule in records(version).items()},
            priority_classes=records(resources.PRIORITY_CLASSES),
            preemption_failures=self._preemptor.backoff.active_errors(now),
            claims=records(resources.CLAIMS),
            static_inventory=self._inventory.read_static_inventory(),
            profiling_failures=self._profiling.backoff.active_errors(now),
            node_faults=memory.faults.update(owned, now, memory.slow_replicas.list_symptoms(owned, now)),
            rejected_surges=memory.list_rejected_surges(ensembles.values(), now),
            stuck_pods=frozenset().union(*(progress.stuck_pods for progress in memory.ensembles.values())),
            evicted_pods=memory.evictions.update(owned, now),
            reached={
                uid: progress.stats.reached for uid, progress in memory.ensembles.items() if progress.stats.reached
            },
            scale_targets={uid: report.target for uid, report in memory.scaling.items() if report.target is not None},
            traffic={uid: report.rate for uid, report in memory.scaling.items() if report.rate is not None},
            peak_rates=memory.list_peak_rates(now),
            pool_shapes=self._inventory.read_pool_shapes(),
            admissions=self._admission.list_results(),
            defaults=self._context.pod_settings.defaults,
        )

    async def _run_preemptions(self, snapshots: list[EnsembleSnapshot], budget: DeletionBudget) -> None:
        context = self._context
        for snapshot in snapshots:
            nomination = snapshot.decision.shortage.nomination
            if nomination is None:
                continue
            settings = namespace_pod_settings(snapshot.record.namespace, context.pod_settings, context.cache)
            build_objects = partial(self._build_preemptor, snapshot, nomination, settings)
            await self._preemptor.preempt(snapshot.record, nomination, build_objects, settings, budget)
            context.trigger()

    def _build_preemptor(
        self, snapshot: EnsembleSnapshot, nomination: Nomination, settings: PodSettings
    ) -> list[Object]:
        """Build the objects of the replica or of the profiling pod that a nomination is for."""
        if nomination.profiling_pod is not None:
            objects = build_nominated_objects(self._list_profiling_requests(snapshot), nomination, settings)
        else:
            objects = self._build_nominated_replica(snapshot, nomination, settings)
        return [self._context.writer.add_common_metadata(body) for body in objects]

    def _build_nominated_replica(
        self, snapshot: EnsembleSnapshot, nomination: Nomination, settings: PodSettings
    ) -> list[Object]:
        decision = snapshot.decision
        ensemble = self.ensembles.get_effective_ensemble(snapshot.record, decision)
        runtimes = select_runtimes(ensemble.spec, decision, snapshot.existing, settings)
        return build_replica_objects(
            ensemble,
            snapshot.record.uid,
            nomination.replica,
            nomination.plan,
            decision.rollout.digests,
            apply_runtime(settings, runtimes.effective),
            decision.rollout.pod_revision,
        )

    async def _run_profiling(self, snapshots: list[EnsembleSnapshot], budget: DeletionBudget) -> None:
        """Start profiling pods, and collect the results of finished ones."""
        context = self._context
        await self._new_nodes.refresh_nodes()
        waiting = [request for snapshot in snapshots for request in self._list_profiling_requests(snapshot)]
        self._record_failed_profilers()
        namespaces = {key[0] for resource in (PODS, CONFIG_MAPS, TEMPLATES) for key in context.cache.all(resource)}
        foreign = {namespace for namespace in namespaces if not self._scope.is_managed(namespace)}
        actions = self._profiling.next_actions(waiting, context.cache, context.pod_settings, time.monotonic(), foreign)
        if errors := await self._profiling.execute(actions, context.writer, budget):
            context.metrics.errors.labels("profiling").inc(errors)
            context.trigger()  # the status reports a rejected pod only while it is in backoff

    def _record_failed_profilers(self) -> None:
        """Record the profiling pods that have failed since the scheduler's input, because this step deletes them."""
        records = self._context.cache.all
        ended = {key: pod for key, pod in records(PODS).items() if pod.own is not None and pod.own.done}
        if ended:
            pods = _list_owned_pods(ended, records(ENSEMBLES).values())
            self._memory.faults.observe_ended(pods, time.monotonic())

    def _list_profiling_requests(self, snapshot: EnsembleSnapshot) -> list[ProfilingRequest]:
        decision = snapshot.decision
        if not (decision.profiling.missing or decision.profiling.background):
            return []
        ensemble = self.ensembles.get_effective_ensemble(snapshot.record, decision)
        runtimes = select_runtimes(ensemble.spec, decision, snapshot.existing, self._context.pod_settings)
        return list_profiling_requests(snapshot.record, ensemble, decision, runtimes)

    def _prune(self) -> None:
        """Drop the state of deleted objects."""
        records = self._context.cache.all
        alive = {record.uid for record in records(ENSEMBLES).values()}
        self._memory.retain(alive)
        self.ensembles.retain(alive)
        self._context.writer.retain({(resource, *key) for resource in OWNED_RESOURCES for key in records(resource)})


def _list_owned_pods(pods: Mapping[ObjectKey, PodRecord], ensembles: Iterable[EnsembleRecord]) -> list[ManagedPod]:
    """Return the pods that belong to one of the ensembles. An owner in another namespace is forged."""
    owners = {(record.namespace, record.uid) for record in ensembles}
    return [pod.own for key, pod in pods.items() if pod.own is not None and (key[0], pod.own.owner) in owners]
