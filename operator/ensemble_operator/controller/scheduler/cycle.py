"""One scheduling cycle: computes the devices and plans of every ensemble from the observed state.

The previous allocation is kept only to bridge the time between a decision and its pods. After a restart, the scheduler
recovers the allocation from pod annotations.
"""

from __future__ import annotations

import json
import logging
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.rollout import Mode, Strategy
from ensemble_operator.controller.decision import (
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
from ensemble_operator.controller.kube.records import EnsembleRecord
from ensemble_operator.controller.rollout.history import find_failure, find_last_good
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.allocation import Grant, explain_no_devices
from ensemble_operator.controller.scheduler.cache import SchedulerCache
from ensemble_operator.controller.scheduler.demand import (
    AdoptedPod,
    Demand,
    allocate_rolling,
    build_constraints,
    build_request,
    find_held_devices,
    find_scheduled_replicas,
    find_stranded_replicas,
)
from ensemble_operator.controller.scheduler.ledger import DeviceRequest, Ledger, Replica
from ensemble_operator.controller.scheduler.profiles import (
    AvailableDevices,
    DeviceCatalog,
    DevicePair,
    ProfilingDevices,
    RowSizes,
    assign_fusion_profiling,
    find_free_pairs,
    find_missing_fusion_costs,
    find_missing_profiles,
    is_servable,
    profiles_for_scale_up,
)
from ensemble_operator.controller.scheduler.rejections import NO_SURGE
from ensemble_operator.inventory.builder import LINUX
from ensemble_operator.inventory.constraints import NodeConstraints, restrict_to_nodes
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.pools import make_pool_wildcard
from ensemble_operator.inventory.slices import DriverSchema
from ensemble_operator.manifests.model_volumes import list_ensemble_claims
from ensemble_operator.manifests.revision import hash_pod_revision, hash_spec_revision, restore_spec
from ensemble_operator.planner.problem import Problem
from ensemble_operator.profiles.table import ProfileTable
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _RollbackTarget:
    """An earlier spec that has served."""

    document: str
    """The spec as canonical JSON."""
    spec: EnsembleSpec
    digests: Mapping[str, str]


class _SchedulingCycle:
    """The working state of one scheduling cycle."""

    def __init__(self, memory: SchedulerCache, cluster: ClusterIndex) -> None:
        """Index the cluster state. `cache` holds the results of earlier cycles."""
        self._memory, self._cluster = memory, cluster
        self._names = {"/".join(key) for key, record in cluster.state.ensembles.items() if not record.deleting}
        self._decisions: dict[ObjectKey, Decision] = {}
        pods = {key: pod.own for key, pod in cluster.state.pods.items() if pod.own is not None}
        self._pods: dict[ObjectKey, AdoptedPod] = {
            key: adopted for key, pod in pods.items() if (adopted := memory.adopted(pod.uid, pod)) is not None
        }
        self._inventory = memory.survey(cluster, self._pods.values())
        self._everything = Ledger(self._inventory)
        self._of_owner: dict[str | None, list[AdoptedPod]] = defaultdict(list)
        for _, pod in sorted(self._pods.items()):
            self._of_owner[pod.owner].append(pod)
        in_namespace: dict[str, list[AdoptedPod]] = defaultdict(list)
        for (namespace, _), pod in self._pods.items():
            in_namespace[namespace].append(pod)
        self._added = {
            namespace: memory.added(namespace, in_namespace.get(namespace, ()))
            for namespace in {namespace for namespace, _ in cluster.state.ensembles}
        }
        self._held_devices = [device for _, pod in sorted(self._pods.items()) for device in pod.devices]
        self._rows = RowSizes(cluster, memory.spec_of)
        self._offers = DeviceCatalog(self._inventory, self._everything, self._held_devices)
        memory.forget_all_but({r.uid for r in cluster.state.ensembles.values()}, {pod.uid for pod in pods.values()})

    def run(self) -> Decisions:
        """Return the decision for each ensemble, and the cluster overview."""
        requests: dict[ObjectKey, tuple[Demand, DeviceRequest]] = {}
        for key, record in sorted(self._cluster.state.ensembles.items()):
            if record.deleting:
                continue
            try:
                decision, asked = self._considered(key, record)
            except Exception as error:  # an error in one ensemble must not affect the others
                logger.exception("an unexpected failure", extra={"ensemble": "/".join(key)})
                decision, asked = Decision(frozen=True, waiting=f"an unexpected failure: {error!r}"), None
            self._decisions[key] = decision
            if asked is not None:
                requests[key] = asked
        allocated = allocate_rolling(requests, self._everything, self._memory.solve, self._held_devices)
        for key, (demand, request) in requests.items():
            grant = allocated.allocation.grants.get(request.key)
            self._decided(demand, request, grant, frozen=key in allocated.frozen)
        self._find_devices_to_measure_on(allocated.allocation.left)
        return Decisions(self._decisions, self._overview())

    def _considered(
        self, key: ObjectKey, record: EnsembleRecord
    ) -> tuple[Decision, tuple[Demand, DeviceRequest] | None]:
        """Return a preliminary decision, and the ensemble's demand and request if it needs devices."""
        spec = self._memory.spec_of(record)
        if isinstance(spec, str):
            return Decision(fault=spec, frozen=True), None
        if spec.suspend:
            self._memory.release(record.uid)
            return Decision(suspended=True), None
        if self._cluster.static_error is not None and not spec.devices.simulated:
            # A typo in the static inventory must not cost an ensemble its devices.
            return Decision(frozen=True, waiting=self._cluster.static_error), None
        by_uri = self._cluster.digests_by_uri.get(key[0], {})
        found = ((m.name, m.digest or by_uri.get(m.model.uri)) for m in spec.members)
        digests: Mapping[str, str] = {name: known for name, known in found if known is not None}
        dry = spec.mode is Mode.PLAN_ONLY
        rollback, before = self._instead(record, spec, digests) if not dry else (None, None)
        if before is not None:
            spec, digests = before.spec, before.digests
            record = replace(record, document=before.document)
        terms = self._terms(key, spec)
        offer = self._offers.of(spec, terms)
        rows = self._rows.of(key[0], spec, digests.values())
        table, without_folds = self._memory.profiles_of(key[0], self._cluster.profiles.get(key[0], ()), rows)
        needed, missing = self._missing(record, spec, digests, offer, terms, table, key[0])
        unknown = [m.name for m in spec.members if m.name not in digests]
        own, edition = self._memory.hashes(record, spec, digests) if not unknown else (None, "")
        pods = self._of_owner[record.uid]
        so_far = Decision(
            dry=dry,
            digests=digests,
            rows=rows,
            revision=own,
            missing=missing,
            supply=offer.supply,
            carried=before.document if before else None,
            away=self._away(pods),
            rollback=rollback,
        )
        if own is not None and not spec.devices.simulated:
            so_far = replace(so_far, beside=self._beside(key[0], spec, digests, offer, without_folds))
        if own is None:
            return replace(so_far, frozen=True, waiting=f"the digest of {', '.join(unknown)} is not known yet"), None
        measuring = any(m.given_up is None for m in needed)
        if measuring and not spec.devices.simulated and not any(pod.serving for pod in pods):
            return replace(so_far, frozen=True, waiting="waits for profiles"), None
        demand = self._demand(
            key,
            record,
            spec,
            digests,
            terms,
            revision=own,
            edition=edition,
            back=rollback is not None,
            measuring=measuring,
        )
        devices = (*(d for copy in demand.held.values() for d in copy.devices), *offer.kinds, *offer.ahead)
        # for duplicate names, the current inventory wins
        kinds = tuple({(d.node, d.name): d for d in devices}.values())
        if not kinds:
            return replace(so_far, waiting=explain_no_devices(terms, self._everything)), None
        try:
            problem = self._memory.problem_of(demand, kinds, table)
        except EnsembleError as error:
            return replace(so_far, frozen=True, waiting=str(error)), None
        if spec.devices.simulated:
            return self._simulated(so_far, demand, problem), None
        return so_far, (demand, build_request(demand, problem))

    def _missing(
        self,
        record: EnsembleRecord,
        spec: EnsembleSpec,
        digests: Mapping[str, str],
        offer: AvailableDevices,
        terms: NodeConstraints,
        table: ProfileTable,
        namespace: str,
    ) -> tuple[tuple[MissingProfile, ...], tuple[MissingProfile, ...]]:
        """Return the profiles that block planning, and the same plus those to measure ahead on pool nodes."""
        unmeasured = self._cluster.profiling_failures.get(namespace, {})
        there, pairs = self._cluster.managed_pods.get(namespace, {}), self._pairs(record, spec, terms)

        def lacking(devices: tuple[Device, ...]) -> tuple[MissingProfile, ...]:
            return find_missing_profiles(spec, digests, devices, table, unmeasured, there, pairs)

        waits, served = self._memory.waits(record.uid), is_servable(spec, offer)
        ahead = profiles_for_scale_up(offer, lacking, waits=waits) if waits or not served else ()
        needed = lacking(offer.kinds) if served else (*lacking(offer.kinds), *ahead)
        return needed, tuple({one.want: one for one in (*needed, *ahead)}.values())

    def _beside(
        self,
        namespace: str,
        spec: EnsembleSpec,
        digests: Mapping[str, str],
        offer: AvailableDevices,
        known: ProfileTable,
    ) -> tuple[MissingProfile, ...]:
        """Return the fusion costs that the ensemble's profiles lack."""
        given_up, pods = (
            self._cluster.profiling_failures.get(namespace, {}),
            self._cluster.managed_pods.get(namespace, {}),
        )
        return find_missing_fusion_costs(spec, digests, offer.kinds, known, given_up, pods)

    def _demand(
        self,
        key: ObjectKey,
        record: EnsembleRecord,
        spec: EnsembleSpec,
        digests: Mapping[str, str],
        terms: NodeConstraints,
        *,
        revision: str,
        edition: str,
        back: bool,
        measuring: bool,
    ) -> Demand:
        """Build an ensemble's demand from its spec and the devices that it holds.

        Args:
            key: Its namespace and name.
            record: Its record, with the effective spec.
            spec: The effective spec.
            digests: Model digest by member.
            constraints: Its node constraints.
            revision: Hash of the pod template's inputs.
            spec_revision: Hash of the planning inputs.
            rolling_back: Whether a rollback is in effect.
            measuring: Whether a profile that a replacement plan may need is still being measured.
        """
        pods, refused = self._of_owner[record.uid], self._cluster.rejections.get(record.uid, {})
        avoid, alone = self._places(frozenset(refused) - {NO_SURGE}), NO_SURGE in refused
        granted = self._memory.granted(record.uid)
        last = granted[1] if granted is not None and granted[0] == edition and not (alone and pods) else None
        numbers = self._memory.numbers(record.uid, spec.replicas, pods)
        lost = () if measuring else numbers  # running pods are not replaced while profiling
        holding = find_held_devices(pods, last, revision, edition, back=back or alone, anew=alone, copies=lost)
        held = holding.copies
        news = held if last is None else {}  # the cache already covers granted replicas
        left = self._cluster.quota_left.get(key[0], {})
        latest = sorted(pods, key=lambda pod: (pod.created, pod.reached))
        planned_by = {pod.copy: pod.reached for pod in latest if pod.serving and pod.edition == edition}
        seen = self._cluster.state.reached.get(record.uid, ())
        return Demand(
            key=key,
            record=record,
            spec=spec,
            digests=digests,
            edition=edition,
            numbers=numbers,
            terms=replace(terms, gpus=left.get(GPU), millis=left.get("cpu")) if left else terms,
            held=held,
            changing=holding.changing & numbers,  # the others are scaled down
            settled=find_scheduled_replicas(pods, revision),
            steady=holding.steady,
            accelerated=self._memory.accelerated(record.uid, news, self._cluster.editions.get(record.uid, ())),
            avoid=avoid,
            stuck=self._stuck(record, held, avoid) if avoid else frozenset(),
            added=self._added[key[0]],
            reached=seen or next((shares for _, shares in sorted(planned_by.items()) if shares), ()),
            shifted=bool(seen) and any(have_ratios_drifted(planned_by.get(copy, ()), seen) for copy in held),
            alone=alone,
        )

    def _instead(
        self, record: EnsembleRecord, spec: EnsembleSpec, digests: Mapping[str, str]
    ) -> tuple[Rollback | None, _RollbackTarget | None]:
        """Return the earlier spec to keep serving, if the new one failed or waits for OnDelete.

        OnDelete waits until a user deletes pods. A replica that was lost with its node is therefore restored with its
        old spec.
        """
        editions = self._cluster.editions.get(record.uid, ())
        waits = spec.rollout.strategy is Strategy.ON_DELETE and len(digests) == len(spec.members)
        lost = {p.revision for p in self._of_owner[record.uid] if p.serving and self._away([p])} if waits else set()
        if not lost and not any(e.failure for e in editions):
            return None, None
        asked = hash_spec_revision(spec, digests)
        failure, good = find_failure(editions, asked, spec), find_last_good(editions, asked)
        if good is None:
            return None, None
        document = restore_spec(json.loads(good.content), spec)
        before = self._memory.restored(record, document)
        if isinstance(before, str):  # written by an incompatible operator version
            return None, None
        edition = _RollbackTarget(document, before, good.digests)
        if failure is not None:
            return Rollback(asked, failure.message), edition
        # If pods of the new revision exist, a user has already started the rollout.
        return None, edition if lost == {hash_pod_revision(before, good.digests)} != {
            hash_pod_revision(spec, digests)
        } else None

    def _away(self, pods: Iterable[AdoptedPod]) -> frozenset[str]:
        """Return the nodes of these pods that are deleted or NotReady."""
        nodes = {d.node for pod in pods for d in pod.devices if d.kind is not DeviceKind.SIMULATED}
        there = self._everything.nodes
        return frozenset(name for name in nodes if name not in there or not there[name].ready)

    def _places(self, refused: frozenset[str]) -> frozenset[str]:
        """Add the planned nodes of every pool that failed to scale up to the rejecting nodes."""
        if not any(name.endswith("/*") for name in refused):
            return refused
        return refused | {
            n.name for n in self._inventory.nodes if n.pool is not None and make_pool_wildcard(n.pool) in refused
        }

    def _stuck(self, record: EnsembleRecord, held: Mapping[int, Replica], avoid: frozenset[str]) -> frozenset[int]:
        """Return the replicas that are planned on a rejecting node and have no ready pod there."""
        runs = {(pod.copy, d.node) for pod in self._of_owner[record.uid] if pod.ready for d in pod.devices}
        return frozenset(
            i for i, copy in held.items() for d in copy.devices if d.node in avoid and (i, d.node) not in runs
        )

    def _simulated(self, so_far: Decision, demand: Demand, problem: Problem) -> Decision:
        """Plan on simulated devices. They are unlimited, so each replica gets all of them."""
        before = demand.held.get(0, Replica((), {}))
        try:
            plan = self._memory.solve(replace(problem, running=dict(before.running)))
        except EnsembleError as error:
            return replace(so_far, waiting=str(error))
        plans = dict.fromkeys(sorted(demand.numbers), plan)
        running = {(device.node, device.name, member): size for device, member, size in plan.cells}
        self._memory.remember(demand.record.uid, demand.edition, {i: Replica((), running) for i in plans})
        return replace(so_far, plans=plans, supply=DeviceSupply())

    def _decided(self, demand: Demand, request: DeviceRequest, grant: Grant | None, *, frozen: bool) -> None:
        before = self._decisions[demand.key]
        self._memory.note(demand.record.uid, waits=grant is not None and grant.waiting is not None)
        if grant is None or frozen:
            blocked = "nothing can take the place of what runs; it goes on as it is"
            self._decisions[demand.key] = replace(before, frozen=True, waiting=blocked)
            return
        stranded, taken = frozenset[int](), frozenset[Slot]()
        if not request.dry:
            stranded, taken = find_stranded_replicas(demand, grant, self._of_owner[demand.record.uid])
            self._memory.grant(demand.record.uid, demand.edition, grant)
        self._decisions[demand.key] = replace(
            before,
            plans=grant.plans,
            waiting=grant.waiting,
            supply=before.supply if grant.waiting is not None else DeviceSupply(),
            accelerated=self._memory.accelerated(demand.record.uid) if demand.spec.devices.kinds is None else {},
            preempted_by=self._memory.taker(demand.record, grant, self._names),
            stranded=stranded,
            taken=taken,
        )

    def _find_devices_to_measure_on(self, left: Ledger) -> None:
        """Assign a free device, if there is one, to each missing profile."""
        bench, asked = ProfilingDevices(left), dict[ObjectKey, NodeConstraints]()
        for key, decision in self._decisions.items():
            spec = self._memory.spec_of(self._cluster.state.ensembles[key])
            if isinstance(spec, str) or spec.devices.simulated or not (decision.missing or decision.beside):
                continue
            terms = asked[key] = self._terms(key, spec)
            kinds = self._offers.of(spec, terms).kinds
            found = []
            for one in decision.missing:
                place = key[0], one.pod
                device = bench.device_for(place, one.want, kinds, terms)
                first, second = (device, None) if device else bench.pair_for(place, one.want, terms) or (None, None)
                found.append(replace(one, device=first, second=second))
            self._decisions[key] = replace(decision, missing=tuple(found))
        self._decisions |= assign_fusion_profiling(self._decisions, bench, asked)

    def _pairs(self, record: EnsembleRecord, spec: EnsembleSpec, terms: NodeConstraints) -> dict[str, DevicePair]:
        """Return the device pairs that are free for profiling, or that this ensemble is profiling on."""
        if spec.devices.simulated or not any(member.partition for member in spec.members):
            return {}
        left = self._everything.clone()
        own = {(d.node, d.name) for pod in self._of_owner[record.uid] if not pod.serving for d in pod.devices}
        left.claim(d for d in self._held_devices if (d.node, d.name) not in own)
        return find_free_pairs(left, terms)

    def _terms(self, key: ObjectKey, spec: EnsembleSpec) -> NodeConstraints:
        """Return an ensemble's node constraints, from its spec and the volumes that its pods mount."""
        claims = {*list_ensemble_claims(spec), *([self._memory.cache_claim] if self._memory.cache_claim else [])}
        found = [volume for claim in sorted(claims) if (volume := self._cluster.volumes.get((key[0], claim)))]
        reaches = [volume.reach for volume in found if volume.reach is not None]
        ready = [pod for pod in self._of_owner[self._cluster.state.ensembles[key].uid] if pod.serving and pod.ready]
        if homes := sorted({d.node for pod in ready for d in pod.devices if d.kind is not DeviceKind.SIMULATED}):
            reaches += [restrict_to_nodes(volume.name, homes) for volume in found if volume.one_node]
        return build_constraints(spec, tuple(reaches))

    def _overview(self) -> ClusterOverview:
        used = {(d.node, d.name) for d in self._held_devices}
        tally = Counter(
            (d.type, "used" if (d.node, d.name) in used else "free")
            for n in self._inventory.nodes
            for d in n.devices
            if n.pool is None
        )
        notes = [f"{node.name}: {note}" for node in self._inventory.nodes for note in node.notes]
        return ClusterOverview(
            dict(tally),
            (*([self._cluster.static_error] if self._cluster.static_error else []), *notes),
            self._memory.learnt,
        )


class Scheduler:
    """Computes the decisions for all ensembles, once per call."""

    def __init__(
        self,
        gpu_reserve_bytes: int,
        dra_drivers: Mapping[str, DriverSchema],
        platforms: Collection[str] = LINUX,
        cache_claim: str = "",
    ) -> None:
        """Create a scheduler with an empty cache.

        Args:
            gpu_reserve_bytes: Memory of each GPU that is not available to members.
            dra_drivers: DRA drivers that publish GPUs, besides the built-in ones.
            platforms: Platforms of the runtime images.
            cache_claim: The model cache's PersistentVolumeClaim, which every pod mounts, or an empty string.
        """
        self._memory = SchedulerCache(gpu_reserve_bytes, dra_drivers, platforms, cache_claim)

    def __call__(self, state: ClusterState, deadline: float) -> Decisions:
        """Run one cycle. Planning stops at `deadline`, on the monotonic clock."""
        self._memory.plan_until(deadline)
        return _SchedulingCycle(self._memory, ClusterIndex(state)).run()
