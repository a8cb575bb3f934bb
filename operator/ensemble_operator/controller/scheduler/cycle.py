"""One scheduling cycle: computes the devices and plans of every ensemble from the observed state.

The previous allocation is kept only to bridge the time between a decision and its pods. After a restart, the scheduler
recovers the allocation from pod annotations. `_SchedulingCycle.run` has the order of the steps, and
`allocation.allocator` the invariants of the devices.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.remedies import UPGRADE_REMEDY
from ensemble_operator.api.rollout import Mode
from ensemble_operator.controller.decision import (
    Blocker,
    BlockReason,
    ClusterIndex,
    ClusterOverview,
    ClusterState,
    Decision,
    Decisions,
    DeviceSupply,
    InvalidSpec,
    MissingProfile,
    ObjectKey,
    Outcome,
    PlacementDecision,
    ProfilingDecision,
    ScalingDecision,
    Shortage,
    Shortfall,
)
from ensemble_operator.controller.kube.records import EnsembleRecord, SpecRevisionRecord
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.rollout.history import find_last_good
from ensemble_operator.controller.rollout.runtimes import has_unsupported_runtime
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.rollout.versions import Selection, SpecHashes, VersionSelector
from ensemble_operator.controller.scheduler.allocation import Allocation, Grant, allocate
from ensemble_operator.controller.scheduler.allocation.unpinned import can_be_unpinned
from ensemble_operator.controller.scheduler.avoidance import (
    cancel_failed_moves,
    exclude_failed_cpu_pods,
    find_avoided_nodes,
    find_broken_nodes,
    find_slow_replicas,
    find_stuck_replicas,
    find_suspect_nodes,
)
from ensemble_operator.controller.scheduler.cache import SchedulerCache
from ensemble_operator.controller.scheduler.demand import (
    Demand,
    allocate_rolling,
    build_constraints,
    build_request,
    can_replan,
    describe_default_size,
    find_held_devices,
    find_movable_replicas,
    find_replicas_of_pods,
    find_replicas_with_predecessor,
    find_scheduled_replicas,
    find_stage_ratios,
    find_stranded_replicas,
    get_stated_memory,
    has_default_size,
    has_modest_default,
    leave_other_versions,
    list_ready_pods,
)
from ensemble_operator.controller.scheduler.draft import (
    WAKING,
    Draft,
    DraftRequest,
    Frozen,
    cannot_wake,
    count_replicas,
    explain_frozen,
    explain_lack_of_capacity,
    is_unproven,
    should_wake_first,
    split_pending_plans,
)
from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.controller.scheduler.pod_index import PodIndex
from ensemble_operator.controller.scheduler.profiler_requests import (
    ProfilingDemand,
    apply_profiler_grants,
    list_profiler_requests,
    list_running_profilers,
    list_uncollected_devices,
)
from ensemble_operator.controller.scheduler.profiles import (
    AvailableDevices,
    DeviceCatalog,
    RowSizes,
    add_candidate_profiles,
    add_estimates,
    find_incomplete_profiles,
    find_missing_profiles,
    is_servable,
    list_free_pair_types,
    list_planning_devices,
    profiles_for_scale_up,
    should_wait_for_profiles,
)
from ensemble_operator.controller.scheduler.quota import compute_quota_left
from ensemble_operator.controller.scheduler.ranking import Ranker
from ensemble_operator.controller.scheduler.request import (
    DeviceRequest,
    Holdings,
    LivePod,
    Replica,
    Surroundings,
    index_cells,
)
from ensemble_operator.controller.scheduler.scaling import ReplicaScaler, keep_scale
from ensemble_operator.controller.scheduler.shortfall import (
    explain_no_devices,
    explain_profiling_obstacle,
    explain_skipped_gpus,
)
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.controller.scheduler.transforms import (
    assign_transform_cores,
    estimate_transform_profile,
    find_missing_transform_profile,
)
from ensemble_operator.controller.scheduler.trust import distrust_foreign_pods
from ensemble_operator.inventory.builder import LINUX
from ensemble_operator.inventory.constraints import NodeConstraints, is_draining, restrict_to_nodes
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_platforms import list_usable_builds
from ensemble_operator.inventory.prices import compute_node_prices
from ensemble_operator.inventory.slices import DRIVERS, DriverSchema
from ensemble_operator.inventory.unpinned import ANY_NODE
from ensemble_operator.manifests.model_volumes import list_ensemble_claims
from ensemble_operator.manifests.prediction_log import list_log_claims
from ensemble_operator.manifests.preflight import make_admission_key
from ensemble_operator.manifests.revision import SpecRevision
from ensemble_operator.planner import Problem
from ensemble_operator.profiles.table import ProfileTable
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.capacity.gpu_support import CudaBuild
from ensemble_runtime.errors import EnsembleError

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Context:
    """The devices and profiles that the effective spec may be planned with."""

    record: EnsembleRecord
    """The record, with the effective spec."""
    constraints: NodeConstraints
    offer: AvailableDevices
    table: ProfileTable
    needed: tuple[MissingProfile, ...]
    """The missing profiles that a plan may need."""

    @property
    def is_profiling(self) -> bool:
        """Whether one of them is still to be measured."""
        return any(profile.last_error is None for profile in self.needed)

    def describe_error(self, error: EnsembleError) -> str:
        """Return a planning error, unless its advice to add a profile by hand would hide why profiling fails."""
        return "waiting for profiles" if any(profile.last_error for profile in self.needed) else str(error)


class _SchedulingCycle:
    """The working state of one scheduling cycle."""

    def __init__(self, scheduler: Scheduler, cluster: ClusterIndex) -> None:
        cache = scheduler.cache
        self._scheduler = scheduler
        self._cache = cache
        self._scaler = scheduler.scaler
        self._cluster = cluster
        self._names = {"/".join(key) for key, record in cluster.state.ensembles.items() if not record.deleting}
        self._decisions: dict[ObjectKey, Decision] = {}
        self._profiling_demands: dict[ObjectKey, ProfilingDemand] = {}
        self._skipped_gpus: dict[Hashable, Shortfall | None] = {}
        self._pods = PodIndex(cluster.state, cache)
        leaving_nodes = frozenset(node for node, name in self._pods.leaving_slots if name.startswith("cpu")) - {
            ANY_NODE
        }
        self._freed_nodes = leaving_nodes | cache.leaving_nodes
        self._needs_cycle = self._freed_nodes != leaving_nodes
        cache.leaving_nodes = leaving_nodes
        self._ranker = Ranker(cluster, self._pods, trust_spec_priority=scheduler.trust_spec_priority)

        if cluster.static_error is None:
            cache.static_inventory = cluster.static
        self._has_inventory = cluster.static_error is None or cache.static_inventory is not None
        """False if the static inventory has been invalid since the start. Otherwise its last valid state applies."""
        cluster.static = cache.static_inventory or cluster.static
        self._inventory = cache.build_inventory(cluster, self._pods.all, self._find_top_priority())
        occupants = (occupant for node in self._inventory.nodes for occupant in node.occupants)
        self._lowest_occupant = min((occupant.priority for occupant in occupants), default=math.inf)
        self._draining = frozenset(node.name for node in self._inventory.nodes if is_draining(node))
        self._capacity = Ledger(self._inventory, cluster.usages)
        self._quota_left = compute_quota_left(cluster, {**DRIVERS, **scheduler.dra_drivers})
        self._rows = RowSizes(cluster, cache.parse_spec)
        self._offers = DeviceCatalog(self._inventory, self._capacity, self._pods.held_devices)
        self._scaler.begin_cycle(self._capacity, _list_autoscaled(cluster, cache))
        cache.retain({record.uid for record in cluster.state.ensembles.values()}, self._pods.uids)

    def _find_top_priority(self) -> int | None:
        """Return the highest priority with which any ensemble's pods preempt other pods."""
        specs = (self._cache.parse_spec(record) for record in self._cluster.state.ensembles.values())
        classes = {self._ranker.get_priority_class(spec) for spec in specs if not isinstance(spec, InvalidSpec)}
        return max((priority.value for priority in classes if priority.preempts), default=None)

    def run(self) -> Decisions:
        """Return the decision for each ensemble, and the cluster overview."""
        # 1. Select each ensemble's spec, and derive the requests for its replicas and its profiling pods.
        records = sorted(self._cluster.state.ensembles.items())
        drafts = {key: self._prepare_isolated(record) for key, record in records if not record.deleting}
        for key, draft in drafts.items():
            if (demand := self._build_profiling_demand(key, draft.decision)) is not None:
                self._profiling_demands[key] = demand

        # 2. Allocate devices. Where a new spec has too little capacity, try the last good one.
        allocation, frozen = self._allocate(drafts)
        drafts, allocation, frozen = self._fall_back_for_capacity(drafts, allocation, frozen)

        # 3. Complete the decisions.
        for key, draft in drafts.items():
            decision = self._complete(key, draft, allocation, frozen)
            decision = self._record_vacated(key, decision, allocation)
            decision = replace(
                decision, has_modest_default=self._has_modest_default(self._cluster.state.ensembles[key].uid)
            )
            self._decisions[key] = self._complete_profiling(key, decision, allocation)
        return Decisions(self._decisions, self._build_overview())

    def _prepare_isolated(self, record: EnsembleRecord) -> Draft:
        """Prepare the desired spec, or the last good one if that is blocked. An error affects no other ensemble."""
        try:
            draft = self._prepare(record)
        except Exception as error:
            logger.exception("unexpected error", extra={"ensemble": f"{record.namespace}/{record.name}"})
            draft = Draft(Decision()).block(BlockReason.WAITING, f"unexpected error: {error!r}")
        decision = draft.decision
        if decision.outcome is Outcome.FREEZE and not decision.scaling.is_sizing:  # sizing ends within a few cycles
            return self._prepare_fallback(record, draft) or draft
        if decision.shortage.message is not None and is_unproven(draft):
            blocked = draft.block_for_capacity(decision.shortage.message, decision.shortage.remedy)
            return self._prepare_fallback(record, blocked) or draft
        if should_wake_first(draft):
            return self._prepare_wake(record, draft) or draft
        return draft

    def _prepare_wake(self, record: EnsembleRecord, desired: Draft) -> Draft | None:
        """Prepare the last good spec for a start from zero, or return None if it cannot be planned."""
        # The desired spec lacks only optional profiles, which a blocker would make urgent.
        blocked = desired.block(BlockReason.WAITING, WAKING).update(profiling=ProfilingDecision())
        fallback = self._prepare_fallback(record, blocked)
        return fallback and replace(fallback, deferred=desired)

    def _prepare(self, record: EnsembleRecord) -> Draft:
        """Prepare the desired spec."""
        # 1. Accept the spec.
        spec = self._cache.parse_spec(record)
        if isinstance(spec, InvalidSpec):
            return Draft(Decision()).block(BlockReason.INVALID, spec.message)
        if spec.suspend:
            self._cache.ensembles[record.uid].release()
            return Draft(Decision(Outcome.SUSPEND))
        if violation := self._scheduler.policy.find_violation(record.namespace, spec):
            return Draft(Decision()).block(violation.reason, violation.message)
        if self._cluster.static_error is not None and not spec.devices.simulated:
            # A typo in the static inventory must not cost an ensemble its devices.
            return Draft(Decision()).block(BlockReason.WAITING, self._cluster.static_error)

        # 2. Select the version to serve.
        digests = self._resolve_digests(record.namespace, spec)
        hashes = self._cache.get_hashes(record, spec, digests) if len(digests) == len(spec.members) else None
        selector = self._build_selector(record)
        if blocker := _check_against_served(selector, spec, hashes):
            return Draft(Decision()).block(blocker.reason, blocker.message)
        selection = selector.select(spec, digests, hashes)
        if problem := selector.check_runtime_support(selection):
            return _block_for_old_runtime(selection, problem)
        selection = selector.defer_until_woken(selection, self._cluster.node_faults.get(record.uid, {}).values())

        # 3. Find its devices and profiles.
        outcome = Outcome.PLAN_ONLY if spec.mode is Mode.PLAN_ONLY else Outcome.SERVE
        draft, context = self._survey(record, selection, outcome)
        if selection.rollout.pod_revision is None:
            return draft.block(BlockReason.WAITING, _describe_unknown_digests(spec, digests))
        if context.is_profiling and self._should_wait_for_profiles(context, selection):
            return draft.block(BlockReason.WAITING, "waiting for profiles")
        if self._should_wait_for_profilers(record.uid, selection):
            # Background profiling would take the device that the rollout waits for.
            draft = draft.update(profiling=replace(draft.decision.profiling, background=()))
            return draft.block(BlockReason.WAITING, "waiting for profiling pods to terminate")

        # 4. Request devices.
        return self._request_devices(draft, context, self._build_demand(context, selection))

    def _should_wait_for_profiles(self, context: _Context, selection: Selection) -> bool:
        """Return whether a spec for real devices has never served, and lacks profiles that are worth waiting for."""
        uid = context.record.uid
        is_running = selection.has_served or any(pod.serving for pod in self._pods.by_owner[uid])
        if is_running or selection.spec.devices.simulated:
            return False
        is_stalled = self._cache.ensembles[uid].is_profiling_stalled
        may_move = can_replan(selection.spec)
        return should_wait_for_profiles(context.needed, context.offer, is_stalled=is_stalled, can_replan=may_move)

    def _should_wait_for_profilers(self, uid: str, selection: Selection) -> bool:
        """Return whether a rollout is about to start while its profiling pods are still freeing their devices.

        The last profile arrives before its pod has ended. If that pod holds the only spare device, a rollout that
        started now could not surge, and would stop a serving pod first.
        """
        profilers = self._pods.exiting_profilers.get(uid)
        if not profilers or selection.has_served:
            return False
        revisions = {pod.pod_revision for pod in self._pods.by_owner[uid] if pod.serving}
        starts_rollout = bool(revisions) and selection.rollout.pod_revision not in revisions
        # A pod on a lost node may never end.
        return starts_rollout and not self._find_unavailable_nodes(profilers)

    def _prepare_fallback(self, record: EnsembleRecord, blocked: Draft) -> Draft | None:
        """Prepare the last good spec in place of a blocked one, or return None if that cannot be planned either."""
        memory = self._cache.ensembles[record.uid]
        if memory.is_resuming and blocked.decision.profiling.missing:
            return None  # no pod was lost, and the old version would take the device that profiling needs
        pods = self._pods.by_owner[record.uid]
        present = memory.replica_indices
        if not present:
            present = frozenset(pod.replica for pod in pods if pod.serving)
        try:
            selection = self._build_selector(record).select_fallback(blocked.selection, max(1, len(present)))
            if selection is None or not (self._has_inventory or selection.spec.devices.simulated):
                return None
            draft, context = self._survey(record, selection, Outcome.FALL_BACK)
            demand = self._build_demand(context, selection, is_fallback=True)
            # The plans of an unsupported runtime may differ from today's, so its pods are left alone too.
            is_supported = not has_unsupported_runtime(self._cluster.spec_revisions.get(record.uid, ()))
            planned_revision = selection.rollout.pod_revision if is_supported else None
            demand, others = leave_other_versions(demand, pods, planned_revision)
            draft = self._request_devices(draft, context, demand)
        except Exception:
            logger.exception("unexpected error", extra={"ensemble": f"{record.namespace}/{record.name}"})
            return None
        if draft.request is None and not draft.decision.placement.plans:
            return None
        replicas = selection.spec.replicas if selection.spec.autoscaling else None
        return draft.update(
            blocker=blocked.decision.blocker,
            profiling=blocked.decision.profiling,
            shortage=Shortage(supply=blocked.decision.shortage.supply, stranded=others),
            scaling=replace(blocked.decision.scaling, replicas=replicas, options=None),
        )

    def _is_allowed(self, namespace: str, spec: EnsembleSpec) -> bool:
        return self._scheduler.policy.find_violation(namespace, spec) is None

    def _resolve_digests(self, namespace: str, spec: EnsembleSpec) -> dict[str, str]:
        """Return the model digests that are known: pinned in the spec, or recorded by a profile of the same URI."""
        by_uri = self._cluster.digests_by_uri.get(namespace, {})
        digests = {member.name: member.digest or by_uri.get(member.model.uri) for member in spec.members}
        return {name: digest for name, digest in digests.items() if digest is not None}

    def _build_selector(self, record: EnsembleRecord) -> VersionSelector:
        def parse(document: str) -> EnsembleSpec | None:
            spec = self._cache.parse_restored(record, document)
            return None if isinstance(spec, InvalidSpec) or not self._is_allowed(record.namespace, spec) else spec

        pods = self._pods.by_owner[record.uid]
        history = self._cluster.spec_revisions.get(record.uid, ())
        return VersionSelector(record, history, pods, self._find_unavailable_nodes(pods), parse)

    def _survey(self, record: EnsembleRecord, selection: Selection, outcome: Outcome) -> tuple[Draft, _Context]:
        """Find the devices that the effective spec may use, and the profiles that it has and lacks on them."""
        spec = selection.spec
        rollout = selection.rollout
        namespace = record.namespace
        pods = self._pods.by_owner[record.uid]
        if rollout.effective_spec is not None:
            record = replace(record, document=rollout.effective_spec)
        constraints = self._build_constraints((namespace, record.name), spec)
        offer = self._find_offer(record.uid, spec, constraints)
        rows = self._rows.get(namespace, spec, rollout.digests.values())
        measured, extensible = self._cache.get_profiles(namespace, self._cluster.profiles.get(namespace, ()), rows)
        table = add_estimates(measured, rollout.state.estimates)
        needed, missing = self._find_missing_profiles(record, spec, rollout.digests, offer, constraints, table)
        missing += find_missing_transform_profile(spec, table, self._cluster, namespace)
        background: tuple[MissingProfile, ...] = ()
        if rollout.pod_revision is not None and not spec.devices.simulated:
            background = find_incomplete_profiles(
                spec, rollout.digests, offer.kinds, extensible, self._cluster, namespace
            )
        decision = Decision(
            outcome,
            rollout=rollout,
            profiling=ProfilingDecision(rows, missing, background),
            placement=PlacementDecision(
                unavailable_nodes=self._find_unavailable_nodes(pods),
                draining_nodes=self._draining.intersection(d.node for pod in pods for d in pod.devices),
                node_faults=self._cluster.node_faults.get(record.uid, {}),
            ),
            shortage=Shortage(supply=offer.supply),
        )
        if missing and (
            obstacle := explain_profiling_obstacle(get_stated_memory(spec), constraints, offer.kinds, self._capacity)
        ):
            decision = replace(decision, profiling=replace(decision.profiling, obstacle=obstacle))
        if rollout.candidate is not None or table is not measured:
            serving = (pod for pod in pods if pod.serving)
            held = (device for pod in serving for device in pod.devices)
            decision = self._add_new_models(namespace, decision, spec, (*held, *offer.kinds), measured)
        return Draft(decision, selection), _Context(record, constraints, offer, table, needed)

    def _find_offer(self, uid: str, spec: EnsembleSpec, constraints: NodeConstraints) -> AvailableDevices:
        has_devices = any(pod.serving and pod.bound for pod in self._pods.by_owner[uid])
        if has_devices or spec.mode is Mode.PLAN_ONLY or not can_be_unpinned(spec, constraints, self._cluster):
            return self._offers.get(spec, constraints)
        return self._offers.get_with_future_nodes(spec, constraints)

    def _add_new_models(
        self, namespace: str, draft: Decision, spec: EnsembleSpec, devices: tuple[Device, ...], measured: ProfileTable
    ) -> Decision:
        """Profile the models of an in-place update in the background, and note which have only an estimate."""
        rollout = draft.rollout
        candidate = rollout.candidate
        if candidate is not None and candidate.obstacle is not None:
            return replace(draft, profiling=replace(draft.profiling, background=()))
        serving = spec
        spec, digests = (spec, rollout.digests) if candidate is None else (candidate.spec, candidate.digests)
        blocking = {profile.key for profile in draft.profiling.missing}
        missing = find_missing_profiles(spec, digests, devices, measured, self._cluster, namespace)
        background = tuple(profile for profile in missing if profile.key not in blocking)
        estimated = tuple(dict.fromkeys(profile.member for profile in background))
        if candidate is not None:
            candidate = add_candidate_profiles(candidate, rollout, estimated, measured)
            candidate = estimate_transform_profile(candidate, serving, rollout.state.estimates, measured)
            rollout = replace(rollout, pending=candidate)
        elif not any(profile.is_transform for profile in draft.profiling.missing):
            background += find_missing_transform_profile(spec, measured, self._cluster, namespace)
        profiling = replace(draft.profiling, background=background, estimated=estimated)
        return replace(draft, rollout=rollout, profiling=profiling)

    def _request_devices(self, draft: Draft, context: _Context, demand: Demand) -> Draft:
        """Return the draft with its device request, or with its plans if the devices are simulated."""
        offer = context.offer
        is_fallback = draft.decision.outcome is Outcome.FALL_BACK
        is_at_zero = demand.spec.replicas == 0 and demand.spec.autoscaling is None
        if is_at_zero:
            draft = draft.update(placement=replace(draft.decision.placement, warm_nodes=demand.warm_nodes))
        if is_at_zero and not is_fallback:
            return self._release_devices(draft, demand)
        kinds = list_planning_devices((d for replica in demand.held.values() for d in replica.devices), offer)
        if not kinds:
            return draft.wait(*explain_no_devices(context.constraints, self._capacity))
        try:
            problem = self._cache.get_problem(demand, kinds, context.table, is_fallback=is_fallback)
        except EnsembleError as error:
            return draft.block_for_capacity(context.describe_error(error))
        if demand.spec.transforms and problem.transform is None:  # it has their cost and the digests of their files
            return draft.block(BlockReason.WAITING, "waiting for the profile of the transforms")
        autoscaling = demand.spec.autoscaling
        if autoscaling is not None and not is_fallback:
            return self._request_autoscaled(draft, demand, problem, offer)
        if demand.spec.devices.simulated:
            return self._plan_simulated(draft, demand, problem)
        request = self._build_request(demand, problem)
        if autoscaling is not None:
            request = keep_scale(demand, request, autoscaling)
        return replace(draft, request=DraftRequest(demand, request))

    def _release_devices(self, draft: Draft, demand: Demand) -> Draft:
        """Return the draft of an ensemble with zero replicas. It lacks nothing, even if its nodes have been removed."""
        memory = self._cache.ensembles[demand.record.uid]
        memory.store_replicas(demand.spec_revision, {})
        memory.is_waiting = False
        memory.preemptor = ""
        return draft.update(shortage=Shortage())

    def _request_autoscaled(self, draft: Draft, demand: Demand, problem: Problem, offer: AvailableDevices) -> Draft:
        """Request the size and the number of replicas that the autoscaler chose."""
        uid = demand.record.uid
        target = self._cluster.state.scale_targets.get(uid)
        is_simulated = bool(demand.spec.devices.simulated)

        def build(sized: Demand, max_devices: int | None) -> DeviceRequest:
            return self._build_request(sized, problem, max_devices)

        is_sizing = not self._scaler.size_replicas(demand, build, offer, target)
        needs_new_plans = not demand.replica_indices or bool(demand.replica_indices - demand.up_to_date) or is_simulated
        if is_sizing and needs_new_plans and not self._scaler.has_sizes(uid):
            draft = draft.update(scaling=ScalingDecision(is_sizing=True))
            return draft.block(BlockReason.WAITING, "solving the replica sizes")
        demand, request = self._scaler.apply_target(demand, build, self._pods.by_owner[uid], target)
        self._cache.ensembles[uid].replica_indices = demand.replica_indices  # in case autoscaling is turned off
        is_unreachable = not is_sizing and not self._scaler.has_sizes(uid)
        scaling = ScalingDecision(len(demand.replica_indices), None, is_sizing, is_unreachable)
        if not is_simulated:
            return replace(draft.update(scaling=scaling), request=DraftRequest(demand, request))
        draft = self._plan_simulated(draft, demand, problem)
        options = self._scaler.list_options(demand, draft.decision.placement.plans)
        return draft.update(scaling=replace(scaling, options=options))

    def _allocate(self, drafts: Mapping[ObjectKey, Draft]) -> tuple[Allocation, Frozen]:
        requests = {key: draft.request for key, draft in drafts.items() if draft.request is not None}
        profiling = self._profiling_demands.values()
        taken = (*self._pods.held_devices, *list_uncollected_devices(profiling))
        profilers = list_profiler_requests(profiling)
        surroundings = Surroundings(
            running_profilers=list_running_profilers(profiling),
            leaving=frozenset(self._pods.leaving_slots),
            suspect_nodes=find_suspect_nodes(self._cluster),
            freed_nodes=self._freed_nodes,
        )

        def allocate_once(attempt: list[DeviceRequest], busy: tuple[Device, ...]) -> Allocation:
            return allocate(attempt, self._capacity, self._cache.solve, busy, profilers, surroundings)

        return allocate_rolling(requests, taken, allocate_once)

    def _fall_back_for_capacity(
        self, drafts: dict[ObjectKey, Draft], allocation: Allocation, frozen: Frozen
    ) -> tuple[dict[ObjectKey, Draft], Allocation, Frozen]:
        """Allocate again, with the other spec of each ensemble for which that keeps more replicas running."""
        fallbacks: dict[ObjectKey, Draft] = {}
        for key, draft in drafts.items():
            shortfall = explain_lack_of_capacity(key, draft, allocation, frozen)
            if draft.deferred is not None and cannot_wake(draft, allocation):
                fallbacks[key] = draft.deferred
            elif shortfall is not None:
                record = self._cluster.state.ensembles[key]
                fallback = self._prepare_fallback(record, draft.block_for_capacity(*shortfall))
                if fallback is not None:
                    fallbacks[key] = fallback
        if not fallbacks:
            return drafts, allocation, frozen
        trial, still_frozen = self._allocate(drafts | fallbacks)
        better = {}
        for key, fallback in fallbacks.items():
            if key in frozen or count_replicas(fallback, trial) > count_replicas(drafts[key], allocation):
                better[key] = fallback
        if not better:
            return drafts, allocation, frozen
        if len(better) < len(fallbacks):
            trial, still_frozen = self._allocate(drafts | better)
        return drafts | better, trial, still_frozen

    def _complete(self, key: ObjectKey, draft: Draft, allocation: Allocation, frozen: Frozen) -> Decision:
        """Return an ensemble's decision with the result of the allocation."""
        if draft.request is None:
            self._forget_unclaimed_grant(key)
            return draft.decision
        demand, request = draft.request
        self._record_waiting(demand, allocation.grants.get(request.key), draft.decision.profiling)
        if key in frozen:
            shortage = replace(draft.decision.shortage, nomination=frozen[key].nomination)
            return draft.block_for_capacity(*explain_frozen(frozen[key])).update(shortage=shortage).decision
        grant = allocation.grants[request.key]
        decision = self._apply_grant(draft.decision, demand, grant)
        if demand.spec.autoscaling is None or decision.outcome is Outcome.FALL_BACK:
            return decision
        options = self._scaler.list_options(demand, grant.plans, request, allocation.left)
        if options is not None and grant.declined_rate is not None:
            options = replace(options, placed=len(grant.plans), declined_goodput=grant.declined_rate)
        return replace(decision, scaling=replace(decision.scaling, options=options))

    def _forget_unclaimed_grant(self, key: ObjectKey) -> None:
        """Drop the last grant of an ensemble that has neither a request nor pods, since others may take its devices."""
        uid = self._cluster.state.ensembles[key].uid
        if not any(pod.serving for pod in self._pods.by_owner[uid]):
            self._cache.ensembles[uid].replicas = {}

    def _build_request(self, demand: Demand, problem: Problem, max_devices: int | None = None) -> DeviceRequest:
        """Build an ensemble's request, with its rank among tenants and the state of its pods."""
        uid = demand.record.uid
        spec = demand.spec
        pods = self._pods.by_owner[uid]
        rank = self._ranker.build_rank(demand.record, spec, demand.constraints)
        serving = [pod for pod in pods if pod.serving]
        admitted = {pod.replica for pod in serving if not pod.gated}
        holdings = Holdings(
            replicas={} if spec.mode is Mode.PLAN_ONLY else demand.held,
            up_to_date=demand.up_to_date,
            starting=frozenset(demand.held) - demand.scheduled,
            gated=frozenset(demand.held.keys() - admitted if rank.is_queued else ()),
            rejected=demand.stuck,
            broken=demand.broken,
            without_image=self._cache.ensembles[uid].update_without_image(demand.held, pods),
            live_pods=self._index_live_pods(serving),
            ready_pods=demand.ready_pods,
            pod_slots=frozenset((d.node, d.name) for pod in pods for d in pod.devices),
        )
        problem = assign_transform_cores(demand, problem, max_devices, self._inventory.nodes, pods)
        common = self._cluster.state.defaults.with_metadata(demand.record.common_metadata)
        movable = find_movable_replicas(spec, common.annotations or {}, pods, self._capacity.nodes)
        compute_memory = partial(self._cache.get_host_memory, demand)
        return build_request(demand, problem, rank, holdings, movable, compute_memory, max_devices)

    def _index_live_pods(self, pods: Iterable[AdoptedPod]) -> dict[Slot, LivePod]:
        by_slot = {}
        for pod in pods:
            _, name = self._pods.keys[pod.uid]
            live_pod = LivePod(name, pod.uid)
            for device in pod.devices:
                by_slot[device.node, device.name] = live_pod
        return by_slot

    def _find_missing_profiles(
        self,
        record: EnsembleRecord,
        spec: EnsembleSpec,
        digests: Mapping[str, str],
        offer: AvailableDevices,
        constraints: NodeConstraints,
        table: ProfileTable,
    ) -> tuple[tuple[MissingProfile, ...], tuple[MissingProfile, ...]]:
        """Return the profiles that block planning, and the same plus those to measure ahead on pool nodes."""
        pairs = self._list_free_pair_types(record, spec, constraints)

        def find_missing(devices: tuple[Device, ...]) -> tuple[MissingProfile, ...]:
            return find_missing_profiles(spec, digests, devices, table, self._cluster, record.namespace, pairs)

        waiting, served = self._cache.ensembles[record.uid].is_waiting, is_servable(spec, offer)
        ahead: tuple[MissingProfile, ...] = ()
        if offer.ahead and (waiting or not served):
            dry_types = self._offers.find_dry_types(constraints, self._find_avoided_nodes(record.uid))
            ahead = profiles_for_scale_up(offer, find_missing, dry_types, waiting=waiting)
        needed = find_missing(offer.kinds) if served else (*find_missing(offer.kinds), *ahead)
        return needed, tuple({one.key: one for one in (*needed, *ahead)}.values())

    def _build_demand(self, context: _Context, selection: Selection, *, is_fallback: bool = False) -> Demand:
        """Build an ensemble's demand from its effective spec and the devices that it holds."""
        record = context.record
        spec = selection.spec
        rollout = selection.rollout
        pod_revision = rollout.pod_revision
        assert pod_revision is not None
        memory = self._cache.ensembles[record.uid]
        _, spec_revision = self._cache.get_hashes(record, spec, rollout.digests)
        pods = self._list_pods(record.uid, selection, spec_revision)
        if spec.autoscaling is None or is_fallback:
            replica_indices = memory.get_replica_indices(spec.replicas, pods)
        else:
            replica_indices = self._scaler.get_indices(record.uid, pods)

        no_surge = record.uid in self._cluster.state.rejected_surges
        is_granted = memory.spec_revision == spec_revision and not (no_surge and pods)
        history = self._cluster.spec_revisions.get(record.uid, ())
        faults = self._cluster.node_faults.get(record.uid, {})
        avoid = self._find_avoided_nodes(record.uid)
        is_unpinnable = can_be_unpinned(spec, context.constraints, self._cluster)
        if is_unpinnable and rollout.rollback is not None and not no_surge:
            pods, innocent_nodes = exclude_failed_cpu_pods(pods, faults, pod_revision)
            avoid -= innocent_nodes
        holding = find_held_devices(
            pods,
            memory.replicas if is_granted else None,
            pod_revision,
            spec_revision,
            prefer_ready=rollout.rollback is not None or no_surge or is_fallback,
            replicas=() if context.is_profiling else replica_indices,  # running pods are not replaced while profiling
        )
        broken_nodes = find_broken_nodes(faults, self._inventory.nodes)
        # A move to a node that has since begun to drain has failed too.
        stuck = find_stuck_replicas(holding.replicas, pods, avoid, faults)
        stuck |= find_stuck_replicas(holding.replicas, pods, self._draining, faults)
        holding = cancel_failed_moves(holding, pods, stuck, avoid, self._draining, (pod_revision, spec_revision))
        held = self._drop_unusable(record.namespace, holding.replicas)
        recovered = {} if is_granted else held  # the cache already covers granted replicas
        seen = self._cluster.state.reached.get(record.uid, ())
        reached, ratios_drifted = find_stage_ratios(pods, spec_revision, held, seen)
        return Demand(
            key=(record.namespace, record.name),
            record=record,
            spec=spec,
            digests=rollout.digests,
            spec_revision=spec_revision,
            replica_indices=replica_indices,
            constraints=self._add_quota(record.namespace, context.constraints),
            held=held,
            outdated=holding.outdated & replica_indices,  # the others are scaled down
            scheduled=find_scheduled_replicas(pods, pod_revision),
            up_to_date=holding.up_to_date,
            updated_pod_revision=pod_revision if rollout.state.is_promoted_in_place else None,
            accelerated=memory.update_gpu_members(recovered, history),
            avoid=avoid,
            stuck=find_stuck_replicas(held, pods, avoid, faults),
            broken_nodes=broken_nodes,
            broken=find_stuck_replicas(held, pods, broken_nodes, faults),
            warm_nodes=memory.update_warm_nodes(pods, history),
            slow=find_slow_replicas(held, pods, faults),
            evicted=find_replicas_of_pods(held, pods, self._cluster.state.evicted_pods),
            injected=self._pods.injected[record.namespace],
            reached=reached,
            ratios_drifted=ratios_drifted,
            no_surge=no_surge,
            observed_rate=self._cluster.state.traffic.get(record.uid) if context.constraints.sharing else None,
            peak_rate=self._cluster.state.peak_rates.get(record.uid),
            vacated=memory.vacated - self._pods.stuck_slots,
            ready_pods=list_ready_pods(pods, pod_revision),
            with_predecessor=find_replicas_with_predecessor(pods, pod_revision),
            is_update=_is_update(selection, history),
            default_cpu_devices=self._get_default_cpu_devices(record.uid, spec),
            can_be_unpinned=is_unpinnable,
        )

    def _list_pods(self, uid: str, selection: Selection, spec_revision: SpecRevision) -> list[AdoptedPod]:
        """Return an ensemble's pods. The plans of those that were updated in place count as up to date."""
        rollout = selection.rollout
        pods = []
        for pod in self._pods.by_owner[uid]:
            is_updated = rollout.state.is_promoted_in_place and pod.pod_revision == rollout.pod_revision
            pods.append(replace(pod, spec_revision=spec_revision) if is_updated else pod)
        return pods

    def _get_default_cpu_devices(self, uid: str, spec: EnsembleSpec) -> int:
        return self._scheduler.default_cpu_devices if has_default_size(spec) and self._has_modest_default(uid) else 0

    def _has_modest_default(self, uid: str) -> bool:
        limit = self._scheduler.default_cpu_devices
        history = self._cluster.spec_revisions.get(uid, ())
        return limit > 0 and has_modest_default(history, self._pods.by_owner[uid], limit)

    def _add_quota(self, namespace: str, constraints: NodeConstraints) -> NodeConstraints:
        quota = self._quota_left.get(namespace)
        return constraints if quota is None else replace(constraints, gpu_quotas=quota.gpus, millis=quota.millis)

    def _drop_unusable(self, namespace: str, replicas: Mapping[int, Replica]) -> dict[int, Replica]:
        """Return the replicas without those that need other devices than they hold.

        A pod that stays Terminating keeps its name and its devices, and a pod beyond a DRA quota never gets them.
        """
        quota = self._quota_left.get(namespace)
        unclaimable = frozenset() if quota is None else quota.unclaimable

        def is_unusable(device: Device) -> bool:
            return (device.node, device.name) in self._pods.stuck_slots or device.gpu_slot in unclaimable

        return {index: replica for index, replica in replicas.items() if not any(map(is_unusable, replica.devices))}

    def _find_avoided_nodes(self, uid: str, *, is_profiling: bool = False) -> frozenset[str]:
        return find_avoided_nodes(uid, self._cluster, self._pods, self._inventory.nodes, is_profiling=is_profiling)

    def _find_unavailable_nodes(self, pods: Iterable[AdoptedPod]) -> frozenset[str]:
        """Return the nodes of these pods that are deleted or NotReady."""
        unavailable = set()
        for name in _collect_nodes(pods):
            node = self._capacity.nodes.get(name)
            if node is None or not node.ready:
                unavailable.add(name)
        return frozenset(unavailable)

    def _plan_simulated(self, draft: Draft, demand: Demand, problem: Problem) -> Draft:
        """Plan on simulated devices. They are unlimited, so each replica gets all of them."""
        before = demand.held.get(0, Replica((), {}))
        pods = self._pods.by_owner[demand.record.uid]
        problem = assign_transform_cores(demand, problem, len(problem.devices), self._inventory.nodes, pods)
        try:
            plan = self._cache.solve(replace(problem, running=dict(before.running)))
        except EnsembleError as error:
            return draft.wait(str(error))
        plans = dict.fromkeys(sorted(demand.replica_indices), plan)
        replicas = dict.fromkeys(plans, Replica((), index_cells(plan.cells)))
        self._cache.ensembles[demand.record.uid].store_replicas(demand.spec_revision, replicas)
        return draft.update(placement=replace(draft.decision.placement, plans=plans), shortage=Shortage())

    def _record_waiting(self, demand: Demand, grant: Grant | None, profiling: ProfilingDecision) -> None:
        """Record whether an ensemble waits. The next cycle then profiles it on other types, even on new nodes."""
        memory, waiting = self._cache.ensembles[demand.record.uid], grant is not None and grant.waiting is not None
        if waiting and not memory.is_waiting:
            self._needs_cycle |= bool(profiling.missing or self._offers.get(demand.spec, demand.constraints).ahead)
        memory.is_waiting = waiting

    def _record_vacated(self, key: ObjectKey, decision: Decision, allocation: Allocation) -> Decision:
        """Record the devices that another ensemble is leaving for this one, and return the decision with that fact."""
        grant = allocation.grants.get("/".join(key))
        memory = self._cache.ensembles[self._cluster.state.ensembles[key].uid]
        memory.vacated = frozenset() if grant is None else grant.vacated
        return replace(decision, shortage=replace(decision.shortage, awaits_move=True)) if memory.vacated else decision

    def _apply_grant(self, draft: Decision, demand: Demand, grant: Grant) -> Decision:
        memory = self._cache.ensembles[demand.record.uid]
        stranded = frozenset[int]()
        taken = frozenset[Slot]()
        if draft.outcome is not Outcome.PLAN_ONLY:
            stranded, taken = find_stranded_replicas(demand, grant, self._pods.by_owner[demand.record.uid])
            memory.store_grant(demand.spec_revision, grant)
        plans, pending = split_pending_plans(demand, grant)
        kinds = {device.kind for plan in plans.values() for device in plan.devices}
        is_on_cpu = kinds == {DeviceKind.CPU}
        placement = replace(
            draft.placement,
            plans=plans,
            pending=pending,
            is_surge_rejected=demand.no_surge,
            skipped_gpus=self._explain_skipped_gpus(demand.constraints) if is_on_cpu else None,
            size_note=describe_default_size(demand) if is_on_cpu else None,
            gpu_members=memory.update_gpu_members({}) if demand.spec.devices.kinds is None else {},
            sharing_note=grant.sharing_note,
            notices=grant.notices,
        )
        is_waiting = grant.waiting is not None or draft.blocker is not None
        shortage = Shortage(
            message=grant.waiting,
            remedy=grant.remedy,
            supply=draft.shortage.supply if is_waiting else DeviceSupply(),
            preempted_by=memory.update_preemptor(demand.record, grant, self._names),
            nomination=grant.nomination,
            stranded=draft.shortage.stranded | stranded,
            taken=taken,
        )
        return replace(draft, placement=placement, shortage=shortage)

    def _explain_skipped_gpus(self, constraints: NodeConstraints) -> Shortfall | None:
        if constraints.key not in self._skipped_gpus:
            self._skipped_gpus[constraints.key] = explain_skipped_gpus(constraints, self._inventory.nodes)
        return self._skipped_gpus[constraints.key]

    def _build_profiling_demand(self, key: ObjectKey, decision: Decision) -> ProfilingDemand | None:
        """Return None if the ensemble has nothing to profile."""
        if not (decision.profiling.missing or decision.profiling.background):
            return None
        record = self._cluster.state.ensembles[key]
        spec = self._cache.parse_spec(record)
        if isinstance(spec, InvalidSpec) or spec.devices.simulated:
            return None
        constraints = self._add_quota(record.namespace, self._build_constraints(key, spec))
        faults = self._cluster.node_faults.get(record.uid, {})
        return ProfilingDemand(
            key="/".join(key),
            profiling=decision.profiling,
            rank=self._ranker.build_rank(record, spec, constraints, is_profiling=True),
            constraints=constraints,
            avoided_nodes=self._find_avoided_nodes(record.uid, is_profiling=True),
            broken_nodes=find_broken_nodes(faults, self._inventory.nodes),
            faults=faults,
            vacated=self._cache.ensembles[record.uid].vacated - self._pods.stuck_slots,
            injected=self._pods.injected[record.namespace],
            pods=self._cluster.managed_pods.get(record.namespace, {}),
            is_blocked=decision.blocker is not None,
            is_waiting=self._cache.ensembles[record.uid].is_waiting,
            has_serving_pods=any(pod.serving for pod in self._pods.by_owner[record.uid]),
            is_plan_only=spec.mode is Mode.PLAN_ONLY,
            stated_bytes=get_stated_memory(spec),
            can_be_unpinned=can_be_unpinned(spec, constraints, self._cluster),
        )

    def _complete_profiling(self, key: ObjectKey, decision: Decision, allocation: Allocation) -> Decision:
        """Return a decision with the devices of its profiling pods, and record whether profiling has stalled."""
        uid = self._cluster.state.ensembles[key].uid
        memory = self._cache.ensembles[uid]
        demand = self._profiling_demands.get(key)
        if demand is None:
            memory.is_profiling_stalled = False
            return decision
        decision = apply_profiler_grants(decision, demand, allocation)
        awaits_device = decision.shortage.is_ending or uid in self._pods.exiting_profilers
        is_stalled = not awaits_device and not any(profile.is_advancing for profile in decision.profiling.missing)
        if is_stalled and demand.is_blocked and not memory.is_profiling_stalled:
            self._needs_cycle = True  # it may start with the profiles that it has
        memory.is_profiling_stalled = is_stalled
        return decision

    def _list_free_pair_types(
        self, record: EnsembleRecord, spec: EnsembleSpec, constraints: NodeConstraints
    ) -> set[str]:
        """Return the types of the pairs that are free for profiling, or that this ensemble is profiling on."""
        if spec.devices.simulated or not any(member.partition for member in spec.members):
            return set()
        left = self._capacity.clone()
        reusable: set[Slot] = set()
        for pod in self._pods.by_owner[record.uid]:
            if not pod.serving:
                reusable.update((device.node, device.name) for device in pod.devices)
        left.claim(device for device in self._pods.held_devices if (device.node, device.name) not in reusable)
        return list_free_pair_types(left, constraints)

    def _build_constraints(self, key: ObjectKey, spec: EnsembleSpec) -> NodeConstraints:
        """Return an ensemble's node constraints, from its spec and the volumes that its pods mount."""
        claims = {*list_ensemble_claims(spec), *list_log_claims(spec.serving), self._scheduler.cache_claim} - {""}
        claims.update(spec.placement.claims)
        namespace, _ = key
        volumes = []
        for claim in sorted(claims):
            if volume := self._cluster.volumes.get((namespace, claim)):
                volumes.append(volume)
        reaches = [volume.reach for volume in volumes if volume.reach is not None]
        uid = self._cluster.state.ensembles[key].uid
        pods = self._pods.by_owner[uid]
        ready_nodes = sorted(_collect_nodes(pod for pod in pods if pod.is_available))
        if ready_nodes:  # a single-node volume is attached there already
            reaches += [restrict_to_nodes(volume.name, ready_nodes) for volume in volumes if volume.one_node]
        constraints, priority_class = build_constraints(spec, tuple(reaches)), self._ranker.get_priority_class(spec)
        constraints = replace(
            constraints,
            gpu_images=list_usable_builds(spec.placement, self._scheduler.gpu_images),
            tolerations=constraints.tolerations + self._cluster.state.defaults.tolerations,
        )
        if admission := self._cluster.state.admissions.get((uid, make_admission_key(spec))):
            constraints = replace(constraints, admission=admission)
        preempts = priority_class.preempts and priority_class.value > self._lowest_occupant
        if preempts and DeviceKind.GPU in constraints.kinds:
            return replace(constraints, priority=priority_class.value)
        return constraints

    def _build_overview(self) -> ClusterOverview:
        used = {d.gpu_slot for d in self._pods.held_devices}
        tally: dict[tuple[str, str], int] = defaultdict(int)
        for node in self._inventory.nodes:
            if node.pool is not None:
                continue  # it does not exist yet
            for device in node.devices:
                if (device.node, device.name) in used:
                    tally[device.type, "used"] += 1
                elif not node.occupants or not self._capacity.get_occupant(device):
                    tally[device.type, "free"] += 1
        needs_cycle = self._needs_cycle or any(decision.scaling.is_sizing for decision in self._decisions.values())
        prices = compute_node_prices(self._inventory.nodes)
        spot_nodes = frozenset(node.name for node in self._inventory.nodes if node.spot)
        return ClusterOverview(dict(tally), self._cache.pool_shapes, needs_cycle, prices, spot_nodes)


def _is_update(selection: Selection, history: Iterable[SpecRevisionRecord]) -> bool:
    """Return the value of `MovePolicy.is_update`."""
    return not selection.has_served and find_last_good(history) is not None


def _collect_nodes(pods: Iterable[AdoptedPod]) -> set[str]:
    """Return the nodes of these pods' devices, apart from simulated ones."""
    nodes = set()
    for pod in pods:
        for device in pod.devices:
            if device.kind is not DeviceKind.SIMULATED:
                nodes.add(device.node)
    return nodes - {ANY_NODE}


def _check_against_served(selector: VersionSelector, spec: EnsembleSpec, hashes: SpecHashes | None) -> Blocker | None:
    """Return why a valid spec cannot follow the one that has served."""
    if unsupported := selector.check_pinned_image(spec, hashes):
        return Blocker(BlockReason.OLD_RUNTIME, unsupported)
    if change := selector.find_breaking_change(spec, hashes.spec_revision if hashes else None):
        message = f"spec: {change}, which would break clients of the endpoint and needs another ensemble"
        return Blocker(BlockReason.INVALID, message)
    return None


def _block_for_old_runtime(selection: Selection, problem: str) -> Draft:
    """Return a draft whose fallback keeps the pods as they are. It reports a rollback, but offers no candidate."""
    draft = Draft(Decision(), None if selection.rollout.rollback is None else selection)
    is_pinned = selection.spec.placement.image is not None
    return draft.block(BlockReason.OLD_RUNTIME, problem, "" if is_pinned else UPGRADE_REMEDY)


def _describe_unknown_digests(spec: EnsembleSpec, digests: Mapping[str, str]) -> str:
    unknown = ", ".join(member.name for member in spec.members if member.name not in digests)
    return f"the digest of {unknown} is not known yet"


def _list_autoscaled(cluster: ClusterIndex, cache: SchedulerCache) -> set[str]:
    """Return the UIDs of the ensembles whose scaling state is kept. An invalid edit does not discard it."""
    uids = set()
    for record in cluster.state.ensembles.values():
        spec = cache.parse_spec(record)
        if isinstance(spec, InvalidSpec) or (spec.autoscaling is not None and not spec.suspend):
            uids.add(record.uid)
    return uids


@dataclass
class Scheduler:
    """Computes the decisions for all ensembles, once per call."""

    gpu_reserve_bytes: int
    """Memory of each GPU that is not available to members."""
    dra_drivers: Mapping[str, DriverSchema]
    """DRA drivers that publish GPUs, besides the built-in ones."""
    platforms: Collection[str] = LINUX
    """Platforms of the runtime images."""
    cache_claim: str = ""
    """The model cache's PersistentVolumeClaim, which every pod mounts, or an empty string."""
    _: KW_ONLY
    trust_spec_priority: bool = False
    """Whether `spec.priority` counts across namespaces, instead of PriorityClasses."""
    policy: TenantPolicy = field(default_factory=TenantPolicy)
    default_cpu_devices: int = 2
    """See `ReplicaDemand.default_cpu_devices`."""
    gpu_images: tuple[CudaBuild, ...] = ()
    """See `NodeConstraints.gpu_images`."""

    def __post_init__(self) -> None:
        self.cache = SchedulerCache(self.gpu_reserve_bytes, self.dra_drivers, self.platforms)
        self.scaler = ReplicaScaler(self.cache.solve)

    def __call__(self, state: ClusterState, deadline: float) -> Decisions:
        """Run one cycle. Planning stops at `deadline`, on the monotonic clock."""
        self.cache.solve.deadline = deadline
        return _SchedulingCycle(self, ClusterIndex(distrust_foreign_pods(state))).run()
