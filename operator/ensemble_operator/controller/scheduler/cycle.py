"""One scheduling cycle: computes the devices and plans of every ensemble from the observed state.

The previous allocation is kept only to bridge the time between a decision and its pods. After a restart, the scheduler
recovers the allocation from pod annotations.
"""

from __future__ import annotations

import json
import logging
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.rollout import Mode, Preemption, Strategy
from ensemble_operator.api.status import PROMOTE, UNDECIDED_PHASES
from ensemble_operator.controller.decision import (
    Candidate,
    ClusterIndex,
    ClusterOverview,
    ClusterState,
    Decision,
    Decisions,
    DeviceSupply,
    MissingProfile,
    ObjectKey,
    Rollback,
    have_ratios_drifted,
)
from ensemble_operator.controller.kube.records import EnsembleRecord, PodRecord, SpecRevisionRecord
from ensemble_operator.controller.rollout.history import find_failure, find_last_good, find_valid_record
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.allocation import Grant
from ensemble_operator.controller.scheduler.cache import SchedulerCache
from ensemble_operator.controller.scheduler.demand import (
    AdoptedPod,
    Demand,
    allocate_rolling,
    build_constraints,
    build_request,
    find_held_devices,
    find_movable_replicas,
    find_scheduled_replicas,
    find_stranded_replicas,
)
from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.controller.scheduler.profiles import (
    AvailableDevices,
    DeviceCatalog,
    DevicePair,
    ProfilingDevices,
    RowSizes,
    find_free_pairs,
    find_missing_fusion_costs,
    find_missing_profiles,
    is_servable,
    profiles_for_scale_up,
)
from ensemble_operator.controller.scheduler.quota import compute_quota_left
from ensemble_operator.controller.scheduler.rejections import NO_SURGE, QUEUED
from ensemble_operator.controller.scheduler.request import DeviceRequest, Holdings, Rank, Replica, index_cells
from ensemble_operator.controller.scheduler.scaling import ReplicaScaler
from ensemble_operator.controller.scheduler.shortfall import explain_no_devices
from ensemble_operator.controller.scheduler.versions import ServedSpec, add_estimates, begin_rollout, choose_revision
from ensemble_operator.inventory.builder import LINUX
from ensemble_operator.inventory.constraints import NodeConstraints, is_draining, restrict_to_nodes
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import make_pool_wildcard
from ensemble_operator.inventory.slices import DRIVERS, DriverSchema
from ensemble_operator.inventory.usage import ClaimUsage, PriorityClass
from ensemble_operator.manifests.model_volumes import list_ensemble_claims
from ensemble_operator.manifests.prediction_log import list_log_claims
from ensemble_operator.manifests.revision import hash_pod_revision, hash_spec_revision, restore_spec
from ensemble_operator.planner.problem import Problem
from ensemble_operator.profiles.table import ProfileTable
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.gpu_support import CudaBuild
from ensemble_runtime.errors import EnsembleError

logger = logging.getLogger(__name__)


class _SchedulingCycle:
    """The working state of one scheduling cycle."""

    def __init__(self, scheduler: Scheduler, cluster: ClusterIndex) -> None:
        cache, scaler = scheduler.cache, scheduler.scaler
        self._scheduler, self._cache, self._scaler, self._cluster = scheduler, cache, scaler, cluster
        self._names = {"/".join(key) for key, record in cluster.state.ensembles.items() if not record.deleting}
        self._decisions: dict[ObjectKey, Decision] = {}
        self._needs_cycle = False
        pods = {key: pod.own for key, pod in cluster.state.pods.items() if pod.own is not None}
        self._pods: dict[ObjectKey, AdoptedPod] = {
            key: adopted for key, pod in pods.items() if (adopted := cache.adopt(pod.uid, pod)) is not None
        }
        self._pod_keys = {pod.uid: key for key, pod in self._pods.items()}
        self._classes = {name: found for (_, name), found in cluster.state.priority_classes.items()}
        defaults = [found for found in self._classes.values() if found.is_default]
        self._default_class = min(defaults, key=lambda found: found.value, default=PriorityClass())
        specs = (cache.parse_spec(record) for record in cluster.state.ensembles.values())
        classes = {self._get_priority_class(spec) for spec in specs if not isinstance(spec, str)}
        top_priority = max((found.value for found in classes if found.preempts), default=None)
        self._inventory = cache.build_inventory(cluster, self._pods.values(), top_priority)
        occupants = (occupant for node in self._inventory.nodes for occupant in node.occupants)
        self._lowest_occupant = min((occupant.priority for occupant in occupants), default=math.inf)
        self._capacity = Ledger(self._inventory, cluster.usages)
        self._quota_left = compute_quota_left(cluster, {**DRIVERS, **scheduler.dra_drivers})
        self._pods_by_owner: dict[str | None, list[AdoptedPod]] = defaultdict(list)
        for _, pod in sorted(self._pods.items()):
            self._pods_by_owner[pod.owner].append(pod)
        in_namespace: dict[str, list[AdoptedPod]] = defaultdict(list)
        for (namespace, _), pod in self._pods.items():
            in_namespace[namespace].append(pod)
        self._injected = {
            namespace: cache.get_injected(namespace, in_namespace.get(namespace, ()))
            for namespace in {namespace for namespace, _ in cluster.state.ensembles}
        }
        self._held_devices = [device for _, pod in sorted(self._pods.items()) for device in pod.devices]
        self._draining = frozenset(node.name for node in self._inventory.nodes if is_draining(node))
        stuck = cluster.state.stuck_pods
        self._stuck_slots = {
            (d.node, d.name)
            for key, pod in self._pods.items()
            for d in pod.devices
            if pods[key].uid in stuck and d.kind is not DeviceKind.SIMULATED
        }
        self._rows = RowSizes(cluster, cache.parse_spec)
        self._offers = DeviceCatalog(self._inventory, self._capacity, self._held_devices)
        scaler.begin_cycle(self._capacity, _list_autoscaled(cluster, cache))
        cache.retain({r.uid for r in cluster.state.ensembles.values()}, {pod.uid for pod in pods.values()})

    def run(self) -> Decisions:
        """Return the decision for each ensemble, and the cluster overview."""
        requests: dict[ObjectKey, tuple[Demand, DeviceRequest]] = {}
        for key, record in sorted(self._cluster.state.ensembles.items()):
            if record.deleting:
                continue
            try:
                decision, desired = self._prepare(key, record)
            except Exception as error:  # an error in one ensemble must not affect the others
                logger.exception("unexpected error", extra={"ensemble": "/".join(key)})
                decision, desired = Decision(frozen=True, waiting=f"unexpected error: {error!r}"), None
            self._decisions[key] = decision
            if desired is not None:
                requests[key] = desired
        allocation, frozen = allocate_rolling(requests, self._capacity, self._cache.solve, self._held_devices)
        for key, (demand, request) in requests.items():
            grant = None if key in frozen else allocation.grants[request.key]
            self._record_waiting(demand, allocation.grants.get(request.key))
            if grant is None:
                blocked = "no capacity for the new revision; the current one keeps serving"
                decision = replace(self._decisions[key], frozen=True, waiting=blocked, nomination=frozen[key])
            else:
                decision = self._apply_grant(self._decisions[key], demand, grant)
                if demand.spec.autoscaling is not None:
                    options = self._scaler.list_options(demand, grant.plans, request, allocation.left)
                    decision = replace(decision, scaling=options)
            self._decisions[key] = decision
        self._assign_profiling_devices(allocation.left)
        return Decisions(self._decisions, self._build_overview())

    def _prepare(self, key: ObjectKey, record: EnsembleRecord) -> tuple[Decision, tuple[Demand, DeviceRequest] | None]:
        """Return a preliminary decision, and the ensemble's demand and request if it needs devices."""
        spec = self._cache.parse_spec(record)
        if isinstance(spec, str):
            return Decision(spec_error=spec, frozen=True), None
        if spec.suspend:
            self._cache.ensembles[record.uid].release()
            return Decision(suspended=True), None
        if not self._scheduler.allow_custom_code and (fields := spec.custom_code_fields):
            message = f"{fields[0]}: this cluster does not allow custom code"
            return Decision(spec_error=message, spec_error_reason="CustomCodeNotAllowed", frozen=True), None
        if self._cluster.static_error is not None and not spec.devices.simulated:
            # A typo in the static inventory must not cost an ensemble its devices.
            return Decision(frozen=True, waiting=self._cluster.static_error), None
        by_uri = self._cluster.digests_by_uri.get(key[0], {})
        found = ((m.name, m.digest or by_uri.get(m.model.uri)) for m in spec.members)
        digests: Mapping[str, str] = {name: known for name, known in found if known is not None}
        draft, before = self._choose_version(record, spec, digests)
        if before is not None:
            spec, digests = before.spec, before.record.digests
            record = replace(record, document=before.document)
        constraints = self._build_constraints(key, spec)
        offer = self._offers.get(spec, constraints)
        rows = self._rows.get(key[0], spec, digests.values())
        measured, without_folds = self._cache.get_profiles(key[0], self._cluster.profiles.get(key[0], ()), rows)
        table = add_estimates(measured, draft.state.estimates)
        needed, missing = self._find_missing_profiles(record, spec, digests, offer, constraints, table)
        unknown = [m.name for m in spec.members if m.name not in digests]
        own, pods = draft.revision, self._pods_by_owner[record.uid]
        draft = replace(
            draft,
            digests=digests,
            rows=rows,
            missing=missing,
            supply=offer.supply,
            effective_spec=before.document if before else None,
            unavailable_nodes=self._find_unavailable_nodes(pods),
            draining_nodes=self._draining.intersection(d.node for pod in pods for d in pod.devices),
        )
        if own is not None and not spec.devices.simulated:
            background = find_missing_fusion_costs(spec, digests, offer.kinds, without_folds, self._cluster, key[0])
            draft = replace(draft, background=background)
        if draft.candidate is not None or table is not measured:
            held = (device for pod in pods if pod.serving for device in pod.devices)
            draft = self._add_new_models(key[0], draft, spec, (*held, *offer.kinds), measured)
        if own is None:
            return replace(draft, frozen=True, waiting=f"the digest of {', '.join(unknown)} is not known yet"), None
        measuring = any(m.last_error is None for m in needed)
        if measuring and not spec.devices.simulated and not any(pod.serving for pod in pods):
            return replace(draft, frozen=True, waiting="waiting for profiles"), None
        demand = self._build_demand(record, spec, draft, constraints, measuring=measuring)
        devices = (*(d for replica in demand.held.values() for d in replica.devices), *offer.kinds, *offer.ahead)
        # for duplicate names, the current inventory wins
        kinds = tuple({(d.node, d.name): d for d in devices}.values())
        if not kinds:
            return replace(draft, waiting=explain_no_devices(constraints, self._capacity)), None
        try:
            problem = self._cache.get_problem(demand, kinds, table)
        except EnsembleError as error:
            return replace(draft, frozen=True, waiting=str(error)), None
        if spec.autoscaling is not None:
            return self._prepare_autoscaled(draft, demand, problem, offer)
        if spec.devices.simulated:
            return self._plan_simulated(draft, demand, problem), None
        return draft, (demand, self._build_request(demand, problem))

    def _choose_version(
        self, record: EnsembleRecord, spec: EnsembleSpec, digests: Mapping[str, str]
    ) -> tuple[Decision, ServedSpec | None]:
        """Return a decision with the version to serve, and the earlier spec if that is not the desired one."""
        plan_only, pods = spec.mode is Mode.PLAN_ONLY, self._pods_by_owner[record.uid]
        rollback, before = self._find_rollback_target(record, spec, digests) if not plan_only else (None, None)
        draft = Decision(plan_only=plan_only, rollback=rollback)
        if before is None:
            if len(digests) < len(spec.members):
                return draft, None
            version, desired = self._cache.get_hashes(record, spec, digests)
            history = self._cluster.spec_revisions.get(record.uid, ())
            stored, good = find_valid_record(history, desired, spec), None
            if stored is None or stored.state.phase in UNDECIDED_PHASES:
                good = None if plan_only else self._restore(record, spec, find_last_good(history, desired))
                state, stored = begin_rollout(record, spec, digests, stored, good, pods), None
            else:
                state = stored.state
            if not isinstance(state, Candidate):
                revision = choose_revision(version, stored, good, pods)
                return replace(draft, revision=revision, version=state.version or version, state=state), None
            assert good is not None
            draft, before = replace(draft, candidate=state), good
        state, version = before.record.state, before.version
        revision = choose_revision(version, before.record, None, pods)
        return replace(draft, revision=revision, version=state.version or version, state=state), before

    def _add_new_models(
        self, namespace: str, draft: Decision, spec: EnsembleSpec, devices: tuple[Device, ...], measured: ProfileTable
    ) -> Decision:
        """Profile the models of an in-place update in the background, and note which have only an estimate."""
        candidate = draft.candidate
        if candidate is not None and candidate.obstacle is not None:
            return replace(draft, background=())
        spec, digests = (spec, draft.digests) if candidate is None else (candidate.spec, candidate.digests)
        missing = find_missing_profiles(spec, digests, devices, measured, self._cluster, namespace)
        missing = tuple(one for one in missing if all(one.key != other.key for other in draft.missing))
        draft = replace(draft, background=missing, estimated=tuple(dict.fromkeys(one.member for one in missing)))
        if candidate is None:
            return draft
        known = {key[0] for key in measured.profiles}
        old = {name: draft.digests[name] for name in draft.estimated if draft.digests[name] != digests[name]}
        estimates = {digests[n]: one if one in known else draft.state.estimates.get(one, one) for n, one in old.items()}
        profiles = {
            (member.name, key[1]): profile
            for member in spec.members
            if digests[member.name] != draft.digests[member.name]
            for key, profile in measured.profiles.items()
            if (key[0], key[2]) == (digests[member.name], member.precision.value)
        }
        return replace(draft, candidate=replace(candidate, profiles=profiles, estimates=estimates))

    def _prepare_autoscaled(
        self, draft: Decision, demand: Demand, problem: Problem, offer: AvailableDevices
    ) -> tuple[Decision, tuple[Demand, DeviceRequest] | None]:
        """Finish `_prepare` with the size and the number of replicas that the autoscaler chose."""
        uid, target = demand.record.uid, self._cluster.state.scale_targets.get(demand.record.uid)

        def build(one: Demand, max_devices: int | None) -> DeviceRequest:
            return self._build_request(one, problem, max_devices)

        if not self._scaler.size_replicas(demand, build, offer, target):
            draft = replace(draft, is_sizing=True)
            if not self._scaler.has_sizes(uid) and (
                not demand.replica_indices
                or demand.replica_indices - demand.up_to_date
                or demand.spec.devices.simulated
            ):
                return replace(draft, frozen=True, waiting="solving the replica sizes"), None
        demand, request = self._scaler.apply_target(demand, build, self._pods_by_owner[uid], target)
        self._cache.ensembles[uid].replica_indices = demand.replica_indices  # in case autoscaling is turned off
        draft = replace(draft, replicas=len(demand.replica_indices))
        if not demand.spec.devices.simulated:
            return draft, (demand, request)
        draft = self._plan_simulated(draft, demand, problem)
        return replace(draft, scaling=self._scaler.list_options(demand, draft.plans)), None

    def _build_request(self, demand: Demand, problem: Problem, max_devices: int | None = None) -> DeviceRequest:
        """Build an ensemble's request, with its rank among tenants and the state of its pods."""
        uid = demand.record.uid
        spec = demand.spec
        pods = self._pods_by_owner[uid]
        is_trusted = self._scheduler.trust_spec_priority
        rank = Rank(
            priority=spec.priority,
            tenant="" if is_trusted else demand.key[0],
            priority_class=PriorityClass() if is_trusted else self._get_priority_class(spec),
            pod_priority=demand.constraints.priority,
            created=demand.record.created,
            preempts=spec.preemption is Preemption.LOWER_PRIORITY,
            preemption_failures=self._cluster.preemption_failures.get(uid, {}),
            is_queued=QUEUED in self._cluster.rejections.get(uid, ()),
        )
        serving = [pod for pod in pods if pod.serving]
        admitted = {pod.replica for pod in serving if not pod.gated}
        holdings = Holdings(
            replicas={} if spec.mode is Mode.PLAN_ONLY else demand.held,
            up_to_date=demand.up_to_date,
            starting=frozenset(demand.held) - demand.scheduled,
            gated=frozenset(demand.held.keys() - admitted if rank.is_queued else ()),
            rejected=demand.stuck,
            live_pods={(d.node, d.name): (self._pod_keys[p.uid][1], p.uid) for p in serving for d in p.devices},
            ready_pods=demand.ready_pods,
            pod_slots=frozenset((d.node, d.name) for pod in pods for d in pod.devices),
        )
        movable = find_movable_replicas(spec, pods, self._capacity.nodes)
        compute_memory = partial(self._cache.get_host_memory, demand)
        return build_request(demand, problem, rank, holdings, movable, compute_memory, max_devices)

    def _get_priority_class(self, spec: EnsembleSpec) -> PriorityClass:
        """Return the PriorityClass of an ensemble's pods. One that is unknown preempts nothing."""
        name = spec.placement.priority_class_name
        return self._default_class if name is None else self._classes.get(name, PriorityClass(preempts=False))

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
        pairs = self._find_free_pairs(record, spec, constraints)

        def find_missing(devices: tuple[Device, ...]) -> tuple[MissingProfile, ...]:
            return find_missing_profiles(spec, digests, devices, table, self._cluster, record.namespace, pairs)

        waiting, served = self._cache.ensembles[record.uid].is_waiting, is_servable(spec, offer)
        ahead = profiles_for_scale_up(offer, find_missing, waiting=waiting) if waiting or not served else ()
        needed = find_missing(offer.kinds) if served else (*find_missing(offer.kinds), *ahead)
        return needed, tuple({one.key: one for one in (*needed, *ahead)}.values())

    def _build_demand(
        self,
        record: EnsembleRecord,
        spec: EnsembleSpec,
        draft: Decision,
        constraints: NodeConstraints,
        *,
        measuring: bool,
    ) -> Demand:
        """Build an ensemble's demand from its effective spec and the devices that it holds.

        `measuring` is true while a profile that a replacement plan may need is still being measured.
        """
        key, memory, revision = (record.namespace, record.name), self._cache.ensembles[record.uid], draft.revision
        assert revision is not None
        _, spec_revision = self._cache.get_hashes(record, spec, draft.digests)
        pods, rejected = self._pods_by_owner[record.uid], self._cluster.rejections.get(record.uid, {})
        if draft.state.is_promoted_in_place:  # the plans of pods that were updated in place count as up to date
            pods = [replace(pod, spec_revision=spec_revision) if pod.revision == revision else pod for pod in pods]
        # A pod for which kube-scheduler preempts others is Unschedulable until they have terminated.
        uses = (self._cluster.state.pods[self._pod_keys[pod.uid]].use for pod in pods) if rejected else ()
        nominated = {node for use in uses if use is not None and use.nominated for node, _ in use.holds or ()}
        avoid = self._expand_pools(frozenset(rejected) - {NO_SURGE, QUEUED} - nominated)
        no_surge = NO_SURGE in rejected
        last = memory.replicas if memory.spec_revision == spec_revision and not (no_surge and pods) else None
        if spec.autoscaling is None:
            replica_indices = memory.get_replica_indices(spec.replicas, pods)
        else:
            replica_indices = self._scaler.get_indices(record.uid, pods)
        lost = () if measuring else replica_indices  # running pods are not replaced while profiling
        holding = find_held_devices(
            pods,
            last,
            revision,
            spec_revision,
            prefer_ready=draft.rollback is not None or no_surge,
            prefer_existing=no_surge,
            replicas=lost,
        )
        # A pod that stays Terminating keeps its name and its devices, so the replica needs others.
        held = _without_devices(holding.replicas, self._stuck_slots)
        quota = self._quota_left.get(key[0])
        if quota is not None and quota.unclaimable:
            held = {i: one for i, one in held.items() if quota.unclaimable.isdisjoint(d.gpu_slot for d in one.devices)}
        recovered = held if last is None else {}  # the cache already covers granted replicas
        if quota is not None:
            constraints = replace(constraints, gpu_quotas=quota.gpus, millis=quota.millis)
        latest = sorted(pods, key=lambda pod: (pod.created, pod.reached))
        planned_by = {pod.replica: pod.reached for pod in latest if pod.serving and pod.spec_revision == spec_revision}
        seen = self._cluster.state.reached.get(record.uid, ())
        return Demand(
            key=key,
            record=record,
            spec=spec,
            digests=draft.digests,
            spec_revision=spec_revision,
            replica_indices=replica_indices,
            constraints=constraints,
            held=held,
            outdated=holding.outdated & replica_indices,  # the others are scaled down
            scheduled=find_scheduled_replicas(pods, revision),
            up_to_date=holding.up_to_date,
            accelerated=memory.update_gpu_members(recovered, self._cluster.spec_revisions.get(record.uid, ())),
            avoid=avoid,
            stuck=self._find_stuck_replicas(record, held, avoid) if avoid else frozenset(),
            injected=self._injected[key[0]],
            reached=seen or next((shares for _, shares in sorted(planned_by.items()) if shares), ()),
            ratios_drifted=bool(seen)
            and any(have_ratios_drifted(planned_by.get(replica, ()), seen) for replica in held),
            no_surge=no_surge,
            observed_rate=self._cluster.state.traffic.get(record.uid) if constraints.sharing else None,
            ready_pods=tuple(
                (pod.replica, pod.plan if pod.revision == revision else "", pod.devices)
                for pod in pods
                if pod.serving and pod.ready
            ),
        )

    def _find_rollback_target(
        self, record: EnsembleRecord, spec: EnsembleSpec, digests: Mapping[str, str]
    ) -> tuple[Rollback | None, ServedSpec | None]:
        """Return the earlier spec to keep serving, if the new one failed or waits for OnDelete.

        OnDelete waits until a user deletes pods. A replica that was lost with its node is therefore restored with its
        old spec.
        """
        spec_revisions = self._cluster.spec_revisions.get(record.uid, ())
        waiting = spec.rollout.strategy is Strategy.ON_DELETE and len(digests) == len(spec.members)
        pods = self._pods_by_owner[record.uid] if waiting else []
        replaced = {pod.replica for pod in pods if pod.serving and not self._find_unavailable_nodes([pod])}
        # A pod that Kubernetes evicted from its node stays Terminating, and counts until it has a successor.
        away = (pod for pod in pods if pod.revision and (pod.serving or pod.replica not in replaced))
        lost = {pod.version for pod in away if self._find_unavailable_nodes([pod])}
        if not lost and not any(e.failure for e in spec_revisions):
            return None, None
        desired = hash_spec_revision(spec, digests)
        good = self._restore(record, spec, find_last_good(spec_revisions, desired))
        if good is None:
            return None, None
        undecided = (e for e in spec_revisions if e.state.phase in UNDECIDED_PHASES)
        is_promoted = any(record.command == f"{PROMOTE}:{e.state.id}" for e in undecided)
        if not is_promoted and (failure := find_failure(spec_revisions, desired, spec)) is not None:
            return Rollback(desired, failure.message), good
        # If pods of the new revision exist, a user has already started the rollout.
        return None, good if lost and lost == {good.version} != {hash_pod_revision(spec, digests)} else None

    def _restore(
        self, record: EnsembleRecord, spec: EnsembleSpec, good: SpecRevisionRecord | None
    ) -> ServedSpec | None:
        """Return the spec of a stored revision, or None if it is incompatible with this operator or not allowed."""
        if good is None:
            return None
        document = restore_spec(json.loads(good.content), spec)
        before = self._cache.parse_restored(record, document)
        if isinstance(before, str) or (not self._scheduler.allow_custom_code and before.custom_code_fields):
            return None
        return ServedSpec(document, before, good)

    def _find_unavailable_nodes(self, pods: Iterable[AdoptedPod]) -> frozenset[str]:
        """Return the nodes of these pods that are deleted or NotReady."""
        nodes = {d.node for pod in pods for d in pod.devices if d.kind is not DeviceKind.SIMULATED}
        existing = self._capacity.nodes
        return frozenset(name for name in nodes if name not in existing or not existing[name].ready)

    def _expand_pools(self, rejected: frozenset[str]) -> frozenset[str]:
        """Add the planned nodes of every pool that failed to scale up to the rejecting nodes."""
        if not any(name.endswith("/*") for name in rejected):
            return rejected
        return rejected | {
            n.name for n in self._inventory.nodes if n.pool is not None and make_pool_wildcard(n.pool) in rejected
        }

    def _find_stuck_replicas(
        self, record: EnsembleRecord, held: Mapping[int, Replica], avoid: frozenset[str]
    ) -> frozenset[int]:
        """Return the replicas that are planned on a rejecting node and have no ready pod there."""
        runs = {(pod.replica, d.node) for pod in self._pods_by_owner[record.uid] if pod.ready for d in pod.devices}
        return frozenset(
            i for i, replica in held.items() for d in replica.devices if d.node in avoid and (i, d.node) not in runs
        )

    def _plan_simulated(self, draft: Decision, demand: Demand, problem: Problem) -> Decision:
        """Plan on simulated devices. They are unlimited, so each replica gets all of them."""
        before = demand.held.get(0, Replica((), {}))
        try:
            plan = self._cache.solve(replace(problem, running=dict(before.running)))
        except EnsembleError as error:
            return replace(draft, waiting=str(error))
        plans = dict.fromkeys(sorted(demand.replica_indices), plan)
        replicas = dict.fromkeys(plans, Replica((), index_cells(plan.cells)))
        self._cache.ensembles[demand.record.uid].store_replicas(demand.spec_revision, replicas)
        return replace(draft, plans=plans, supply=DeviceSupply())

    def _record_waiting(self, demand: Demand, grant: Grant | None) -> None:
        """Record whether an ensemble waits. The next cycle then profiles it on the types that only node pools have."""
        memory, waiting = self._cache.ensembles[demand.record.uid], grant is not None and grant.waiting is not None
        if waiting and not memory.is_waiting:
            self._needs_cycle |= bool(self._offers.get(demand.spec, demand.constraints).ahead)
        memory.is_waiting = waiting

    def _apply_grant(self, draft: Decision, demand: Demand, grant: Grant) -> Decision:
        memory, stranded, taken = self._cache.ensembles[demand.record.uid], frozenset[int](), frozenset[Slot]()
        if not draft.plan_only:
            stranded, taken = find_stranded_replicas(demand, grant, self._pods_by_owner[demand.record.uid])
            memory.store_grant(demand.spec_revision, grant)
        return replace(
            draft,
            plans=grant.plans,
            waiting=grant.waiting,
            supply=draft.supply if grant.waiting is not None else DeviceSupply(),
            accelerated=memory.update_gpu_members({}) if demand.spec.devices.kinds is None else {},
            preempted_by=memory.update_preemptor(demand.record, grant, self._names),
            stranded=stranded,
            taken=taken,
            replaceable=grant.replaceable,
            nomination=grant.nomination,
            sharing_note=grant.sharing_note,
        )

    def _assign_profiling_devices(self, left: Ledger) -> None:
        """Assign a free device, if there is one, to each missing profile."""
        missing = (one for decision in self._decisions.values() for one in decision.missing)
        assigner, desired = ProfilingDevices(left, missing), dict[ObjectKey, NodeConstraints]()
        for key, decision in self._decisions.items():
            spec = self._cache.parse_spec(self._cluster.state.ensembles[key])
            if isinstance(spec, str) or spec.devices.simulated or not (decision.missing or decision.background):
                continue
            constraints = desired[key] = self._build_constraints(key, spec)
            kinds = self._offers.get(spec, constraints).kinds
            found = []
            for one in decision.missing:
                pod_key = key[0], one.pod
                device = assigner.device_for(pod_key, one.key, kinds, constraints)
                first, second = (
                    (device, None) if device else assigner.pair_for(pod_key, one.key, constraints) or (None, None)
                )
                found.append(replace(one, device=first, second=second))
            self._decisions[key] = replace(decision, missing=tuple(found))
        # Background profiles are measured one at a time.
        pending = [(key, one) for key, d in self._decisions.items() for one in d.background if one.last_error is None]
        for key, one in () if any(one.measuring for _, one in pending) else pending:
            if (device := assigner.spare(one.key, desired[key])) is not None:
                background = (replace(m, device=device) if m is one else m for m in self._decisions[key].background)
                self._decisions[key] = replace(self._decisions[key], background=tuple(background))
                return

    def _find_free_pairs(
        self, record: EnsembleRecord, spec: EnsembleSpec, constraints: NodeConstraints
    ) -> dict[str, DevicePair]:
        """Return the device pairs that are free for profiling, or that this ensemble is profiling on."""
        if spec.devices.simulated or not any(member.partition for member in spec.members):
            return {}
        left = self._capacity.clone()
        own = {(d.node, d.name) for pod in self._pods_by_owner[record.uid] if not pod.serving for d in pod.devices}
        left.claim(d for d in self._held_devices if (d.node, d.name) not in own)
        return find_free_pairs(left, constraints)

    def _build_constraints(self, key: ObjectKey, spec: EnsembleSpec) -> NodeConstraints:
        """Return an ensemble's node constraints, from its spec and the volumes that its pods mount."""
        claims = {*list_ensemble_claims(spec), *list_log_claims(spec.serving), self._scheduler.cache_claim} - {""}
        found = [volume for claim in sorted(claims) if (volume := self._cluster.volumes.get((key[0], claim)))]
        reaches = [volume.reach for volume in found if volume.reach is not None]
        ready = [p for p in self._pods_by_owner[self._cluster.state.ensembles[key].uid] if p.serving and p.ready]
        if ready_nodes := sorted({d.node for pod in ready for d in pod.devices if d.kind is not DeviceKind.SIMULATED}):
            reaches += [restrict_to_nodes(volume.name, ready_nodes) for volume in found if volume.one_node]
        constraints, priority_class = build_constraints(spec, tuple(reaches)), self._get_priority_class(spec)
        constraints = replace(constraints, gpu_images=self._scheduler.gpu_images)
        preempts = priority_class.preempts and priority_class.value > self._lowest_occupant
        if preempts and DeviceKind.GPU in constraints.kinds:
            return replace(constraints, priority=priority_class.value)
        return constraints

    def _build_overview(self) -> ClusterOverview:
        used = {d.gpu_slot for d in self._held_devices}
        tally = Counter(
            (d.type, "used" if (d.node, d.name) in used else "free")
            for n in self._inventory.nodes
            for d in n.devices
            if n.pool is None and ((d.node, d.name) in used or not n.occupants or not self._capacity.get_occupant(d))
        )
        needs_cycle = self._needs_cycle or any(decision.is_sizing for decision in self._decisions.values())
        return ClusterOverview(dict(tally), self._cache.pool_shapes, needs_cycle)


def _without_devices(replicas: Mapping[int, Replica], slots: set[Slot]) -> dict[int, Replica]:
    return {i: one for i, one in replicas.items() if slots.isdisjoint((d.node, d.name) for d in one.devices)}


def _list_autoscaled(cluster: ClusterIndex, cache: SchedulerCache) -> set[str]:
    """Return the UIDs of the ensembles whose scaling state is kept. An invalid edit does not discard it."""
    specs = ((record.uid, cache.parse_spec(record)) for record in cluster.state.ensembles.values())
    return {uid for uid, spec in specs if isinstance(spec, str) or (spec.autoscaling is not None and not spec.suspend)}


def _distrust_foreign_pods(state: ClusterState) -> ClusterState:
    """Return the state in which only the pods of known ensembles hold devices. All others count by their requests.

    Anyone who may create a pod can copy the operator's labels and annotations onto it.
    """
    owners = {(namespace, record.uid) for (namespace, _), record in state.ensembles.items()}
    displaced = _find_displaced_shares(state)
    foreign = {
        key: PodRecord(pod.use and pod.use.as_foreign(), None)
        for key, pod in state.pods.items()
        if pod.own is not None
        and ((key[0], pod.own.owner) not in owners or (pod.use and not pod.use.consistent) or key in displaced)
    }
    claims = {
        key: replace(claim, ours=False)
        for key, claim in state.claims.items()
        if claim.ours and not _is_trusted_claim(state, claim, foreign)
    }
    if not foreign and not claims:
        return state
    return replace(state, pods={**state.pods, **foreign}, claims={**state.claims, **claims})


def _is_trusted_claim(state: ClusterState, claim: ClaimUsage, foreign: Collection[ObjectKey]) -> bool:
    """Return whether only the operator's pods use a claim that has its labels."""
    if not claim.shared and not claim.pod:
        return False
    keys = [(claim.namespace, name) for name in (claim.users if claim.shared else (claim.pod,))]
    return not any(key in foreign or (key in state.pods and state.pods[key].own is None) for key in keys)


def _find_displaced_shares(state: ClusterState) -> set[ObjectKey]:
    """Return the pods that claim a share of a GPU which Kubernetes has allocated to other namespaces only."""
    sharing = {key: pod.use for key, pod in state.pods.items() if pod.use is not None and pod.use.shares}
    if not sharing:
        return set()
    nodes = {(part.driver, part.pool, d.name): d.node for part in state.slices.values() for d in part.devices}
    holders: dict[tuple[str | None, str], set[str]] = defaultdict(set)
    for claim in state.claims.values():
        for device in claim.devices:
            holders[nodes.get(device), device[2]].add(claim.namespace)
    return {key for key, use in sharing.items() for slot in use.holds or () if key[0] not in holders.get(slot, key[:1])}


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
    allow_custom_code: bool = False
    """Whether ensembles with Python members or an image of their own get pods."""
    gpu_images: tuple[CudaBuild, ...] = ()
    """See `NodeConstraints.gpu_images`."""

    def __post_init__(self) -> None:
        self.cache = SchedulerCache(self.gpu_reserve_bytes, self.dra_drivers, self.platforms)
        self.scaler = ReplicaScaler(self.cache.solve)

    def __call__(self, state: ClusterState, deadline: float) -> Decisions:
        """Run one cycle. Planning stops at `deadline`, on the monotonic clock."""
        self.cache.solve.deadline = deadline
        return _SchedulingCycle(self, ClusterIndex(_distrust_foreign_pods(state))).run()
