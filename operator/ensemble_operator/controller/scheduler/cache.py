"""State that the scheduler keeps between cycles: memoized plans and inputs, and the last allocation."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Collection, Container, Hashable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Generic, NamedTuple, TypeVar

from ensemble_operator.api.ensemble import EnsembleMetadata, EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.objective import Goal
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.controller.decision import ClusterIndex, EnsembleParser, InvalidSpec, parse_ensemble
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod, ProfileRecord, SpecRevisionRecord
from ensemble_operator.controller.rollout.adoption import AdoptedPod, adopt_pod
from ensemble_operator.controller.rollout.history import find_last_good
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.rollout.versions import SpecHashes
from ensemble_operator.controller.scheduler.allocation import Grant
from ensemble_operator.controller.scheduler.demand import (
    Demand,
    choose_replica_indices,
    find_replicas_of_pods,
    is_served_by_others,
)
from ensemble_operator.controller.scheduler.profiles import select_extensible_profiles
from ensemble_operator.controller.scheduler.request import (
    NO_OVERHEAD,
    PodOverhead,
    Replica,
    ReplicaPlacement,
    index_cells,
)
from ensemble_operator.inventory.builder import build_inventory
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import list_gpu_resources
from ensemble_operator.inventory.node import Inventory
from ensemble_operator.inventory.pools import (
    NodeShapes,
    add_pool_gpu_labels,
    add_pool_prices,
    apply_node_shapes,
    dump_node_shapes,
    get_planned_node_number,
    list_planned_nodes,
    observe_node_shapes,
    parse_node_shapes,
    reserve_new_nodes,
)
from ensemble_operator.inventory.slices import DRIVERS, DriverSchema
from ensemble_operator.inventory.static import StaticInventory
from ensemble_operator.inventory.usage import collect_broken_devices, collect_held_devices
from ensemble_operator.manifests.planning_problem import build_problem, with_stage_ratios
from ensemble_operator.manifests.profiling import RowSize, is_measured, select_profiles
from ensemble_operator.manifests.replica import compute_pod_memory
from ensemble_operator.manifests.revision import SpecRevision, hash_spec_revision, hash_version
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.planner import Fold, Plan, Problem, with_folds, with_loads, with_pairs
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.planner.variants.partitioning import is_pair
from ensemble_operator.profiles.table import ProfileTable, parse_model_profiles
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

_MAX_CACHED_PLANS = 20_000
_MAX_CACHED_SPECS = 8
"""The number of earlier specs per ensemble that stay parsed."""
_MAX_CACHED_PLACEMENTS = 256
"""The number of placements per ensemble whose host memory is cached."""

_Result = TypeVar("_Result")


@dataclass(slots=True)
class _Cached(Generic[_Result]):
    """A result, and the inputs from which it was computed."""

    inputs: object
    result: _Result


class CachingSolver:
    """Memoizes the planner, so that problems which differ only in names are solved once.

    A thousand ensembles of the same models on identical nodes are one problem. After the deadline, the search returns
    its first feasible plan.
    """

    def __init__(self) -> None:
        self.deadline = 0.0
        """The planning deadline on the monotonic clock."""
        self._canonical: dict[Hashable, Plan | EnsembleError] = {}
        self._named: dict[Hashable, _Cached[Plan]] = {}

    def __call__(self, problem: Problem) -> Plan:
        """Return the plan for a problem.

        Raises:
            EnsembleError: The problem is infeasible. This result is cached too.
        """
        exact = _exact_key(problem)
        if (cached := self._named.pop(exact, None)) is not None:
            self._named[exact] = cached  # moves it to the end, so that the least recently used plan is evicted
            return cached.result
        found = self._solve_canonical(problem)
        places = {_device_name(i): device.name for i, device in enumerate(problem.devices)}
        members = {_member_name(i): member.name for i, member in enumerate(problem.members)}
        # With partitioned members, the rows of the plan are device pairs.
        split = frozenset(members[name] for name in found.problem.split)
        paired = with_pairs(problem, split) if found.problem.companions else problem
        assert paired is not None, "the available pairs do not depend on names"
        if problem.open_stages is not None:
            loads = [member.load for member in found.problem.members]
            paired = replace(with_loads(paired, loads), open_stages=problem.open_stages)
        if found.problem.folded:
            paired = with_folds(paired, [[members[name] for name in fold] for fold in found.problem.folded])
        plan = replace(
            found,
            problem=paired,
            bottleneck=places[found.bottleneck],
            bottleneck_member=members[found.bottleneck_member],
        )
        self._named[exact] = _Cached(problem, plan)
        while len(self._named) > _MAX_CACHED_PLANS:
            del self._named[next(iter(self._named))]
        return plan

    def _solve_canonical(self, problem: Problem) -> Plan:
        canonical = _canonicalize(problem)
        key = _canonical_key(canonical)
        known = self._canonical.pop(key, None)
        if known is None:
            known = self._search(canonical)
            if isinstance(known, Plan) and time.monotonic() >= self.deadline:
                return known  # not cached, since a complete search may find a better plan
        self._canonical[key] = known
        while len(self._canonical) > _MAX_CACHED_PLANS:
            del self._canonical[next(iter(self._canonical))]
        if isinstance(known, EnsembleError):
            raise known.with_traceback(None)
        return known

    def _search(self, problem: Problem) -> Plan | EnsembleError:
        try:
            return make_plan(problem, stop=lambda: time.monotonic() >= self.deadline)
        except EnsembleError as error:
            return error


def _canonicalize(problem: Problem) -> Problem:
    """Return the problem with canonical device, node and member names."""
    nodes: dict[str, str] = {}
    by_price = problem.objective.goal is Goal.LOWEST_COST
    devices = tuple(
        Device(
            _device_name(i),
            nodes.setdefault(d.node, f"n{len(nodes):04}"),
            d.kind,
            d.type,
            d.memory_bytes,
            price=d.price if by_price else 0.0,
        )
        for i, d in enumerate(problem.devices)
    )
    names = {m.name: _member_name(i) for i, m in enumerate(problem.members)}
    places = {(d.node, d.name): (p.node, p.name) for d, p in zip(problem.devices, devices, strict=True)}

    interference = {}
    for (device_type, member, other), factor in problem.interference.items():
        if member in names and other in names:
            interference[device_type, names[member], names[other]] = factor
    running = {}
    for (node, device, member), batch_size in problem.running.items():
        if (node, device) in places and member in names:
            running[*places[node, device], names[member]] = batch_size
    return replace(
        problem,
        devices=devices,
        members=tuple(replace(m, name=names[m.name]) for m in problem.members),
        folds=tuple(Fold(tuple(names[name] for name in fold.members), fold.profiles) for fold in problem.folds),
        interference=interference,
        running=running,
    )


def _canonical_key(problem: Problem) -> Hashable:
    """Return a cache key with every input that the planner uses."""
    devices = tuple((d.node, d.kind, d.type, d.memory_bytes, d.price) for d in problem.devices)
    members = tuple(
        (tuple(sorted(m.profiles.items())), tuple(sorted(m.pairs.items())), m.load) for m in problem.members
    )
    folds = tuple((fold.members, tuple(sorted(fold.profiles.items()))) for fold in problem.folds)
    return (
        devices,
        members,
        problem.objective,
        tuple(sorted(problem.interference.items())),
        tuple(sorted(problem.running.items())),
        problem.open_stages,
        folds,
        problem.combiner_rate,
        problem.fixed,
        problem.transform,
        problem.queue,
    )


def _exact_key(problem: Problem) -> Hashable:
    """Return a cache key that includes names. Members compare by identity, since repeated requests reuse them."""
    running = frozenset(problem.running.items())
    settings = problem.objective, problem.open_stages, problem.fixed, problem.transform, problem.queue
    return problem.devices, id(problem.members), running, settings


def _device_name(place: int) -> str:
    return f"d{place:04}"


def _member_name(place: int) -> str:
    return f"m{place:03}"


class ProfileTables(NamedTuple):
    """The profiles that an ensemble is planned with."""

    table: ProfileTable
    extensible: ProfileTable
    """The subset to which the operator may add fusion costs and layers."""


@dataclass
class EnsembleMemory:
    """The last allocation of one ensemble, and its memoized inputs."""

    spec_revision: SpecRevision | None = None
    """The spec revision that `replicas` were allocated for."""
    replicas: dict[int, Replica] = field(default_factory=dict)
    is_waiting: bool = False
    """Whether it was waiting for capacity."""
    is_profiling_stalled: bool = False
    """Whether it lacked profiles, and none of them was being measured."""
    vacated: frozenset[Slot] = frozenset()
    """See `Grant.vacated`."""
    is_resuming: bool = False
    """Whether it was suspended, and has not been planned since."""
    replica_indices: frozenset[int] | None = None
    """The desired replicas, or None until they are recovered from the pods."""
    gpu_members: dict[int, frozenset[str]] | None = None
    """By replica, the members that last ran on GPUs, or None until they are recovered from the history."""
    without_image: frozenset[int] = frozenset()
    """See `Holdings.without_image`."""
    warm_nodes: frozenset[str] = frozenset()
    """The nodes on which it last served."""
    preemptor: str | None = None
    """The ensemble that preempted it, or an empty string. None until it is recovered from the status."""
    hashes: _Cached[SpecHashes] | None = None
    """The inputs and the result of `get_hashes`."""
    restored: dict[str, EnsembleSpec | InvalidSpec] = field(default_factory=dict)
    """The results of `parse_restored`."""
    problems: dict[bool, _Cached[Problem]] = field(default_factory=dict)
    """The inputs and the result of `get_problem`, by whether it is for a fallback."""
    host_memory: dict[Hashable, dict[str, int]] = field(default_factory=dict)
    """The results of `get_host_memory` for those problems."""

    def get_replica_indices(self, replicas: int, pods: Collection[AdoptedPod]) -> frozenset[int]:
        """Return the indices of the desired replicas."""
        indices = self.replica_indices
        if indices and is_served_by_others(indices, pods):
            indices = None
        if indices is None:
            indices = frozenset(pod.replica for pod in pods if pod.serving)
        elif len(indices) == replicas:
            return indices
        self.replica_indices = choose_replica_indices(replicas, indices, pods)
        return self.replica_indices

    def store_grant(self, spec_revision: SpecRevision, grant: Grant) -> None:
        """Store a grant for the next cycle, reusing unchanged replicas."""
        replicas = dict(grant.stranded)
        for index, plan in {**grant.plans, **grant.pending}.items():
            before = self.replicas.get(index)
            is_unchanged = before is not None and before.plan is plan
            replicas[index] = (
                before if before and is_unchanged else Replica(plan.devices, index_cells(plan.cells), plan)
            )
        self.store_replicas(spec_revision, replicas)

    def store_replicas(self, spec_revision: SpecRevision, replicas: dict[int, Replica]) -> None:
        """Store the replicas for the next cycle."""
        if replicas.keys() != self.replicas.keys() or any(replicas[i] is not self.replicas[i] for i in replicas):
            self.update_gpu_members(replicas)
        self.spec_revision, self.replicas = spec_revision, replicas
        self.is_resuming = False

    def update_gpu_members(
        self, replicas: Mapping[int, Replica], history: Iterable[SpecRevisionRecord] = ()
    ) -> Mapping[int, frozenset[str]]:
        """Update `gpu_members` for these replicas, and return it.

        After a restart it starts from the `history`, because there may be neither a pod nor a GPU to recover it from.
        """
        if (known := self.gpu_members) is None:
            latest = max(history, key=lambda e: (e.ordinal, e.spec_revision), default=None)
            known = dict(latest.accelerated) if latest is not None else {}
        # A replica without devices keeps its entry.
        self.gpu_members = {index: known[index] for index in known.keys() - replicas.keys()}
        for index, replica in replicas.items():
            if members := _gpu_members(replica):
                self.gpu_members[index] = members
        return self.gpu_members

    def update_without_image(self, held: Mapping[int, Replica], pods: Collection[AdoptedPod]) -> frozenset[int]:
        """Update `without_image`, and return it. A replica keeps that state from its eviction until its next pod."""
        failing = {pod.uid for pod in pods if pod.cannot_pull}
        if failing or self.without_image:
            with_pods = find_replicas_of_pods(held, pods, {pod.uid for pod in pods})
            without_pods = self.without_image.intersection(held) - with_pods
            self.without_image = find_replicas_of_pods(held, pods, failing) | without_pods
        return self.without_image

    def update_warm_nodes(self, pods: Iterable[AdoptedPod], history: Iterable[SpecRevisionRecord]) -> frozenset[str]:
        """Update `warm_nodes` from the ready pods, and return it. After a restart at zero, the `history` has them."""
        ready = [pod for pod in pods if pod.is_available]
        nodes = frozenset(device.node for pod in ready for device in pod.devices)
        if nodes:
            self.warm_nodes = nodes
        elif not self.warm_nodes and (good := find_last_good(history)) is not None:
            self.warm_nodes = good.warm_nodes
        return self.warm_nodes

    def update_preemptor(self, record: EnsembleRecord, grant: Grant, present: Container[str]) -> str | None:
        """Return the ensemble that preempted this one, while this one waits and the other is in `present`.

        Pods do not record it, so after a restart it is read from the status. It does not influence planning.
        """
        if self.preemptor is None:
            self.preemptor = json.loads(record.status).get("preemptedBy", "")
        if grant.preempted_by:
            self.preemptor = grant.preempted_by
        elif grant.waiting is None or self.preemptor not in present:
            self.preemptor = ""
        return self.preemptor or None

    def release(self) -> None:
        """Drop the allocation."""
        self.spec_revision = None
        self.replicas = {}
        self.preemptor = ""
        self.is_resuming = True
        self.gpu_members = self.replica_indices = None


class SchedulerCache:
    """Results of earlier cycles, each valid while its inputs are unchanged."""

    def __init__(
        self, gpu_reserve_bytes: int, dra_drivers: Mapping[str, DriverSchema], platforms: Collection[str]
    ) -> None:
        """Create an empty cache. See `Scheduler` for the arguments."""
        self._reserve, self._drivers, self._platforms = gpu_reserve_bytes, {**DRIVERS, **dra_drivers}, platforms
        self.solve = CachingSolver()
        self.ensembles: dict[str, EnsembleMemory] = defaultdict(EnsembleMemory)
        """By UID."""
        self._shapes: NodeShapes | None = None
        self.static_inventory: StaticInventory | None = None
        """The last valid static inventory."""
        self.leaving_nodes: frozenset[str] = frozenset()
        """The nodes on which a pod was about to free cores in the previous cycle."""
        self._parsed = EnsembleParser()
        self._adopted: dict[str, _Cached[AdoptedPod | None]] = {}
        self._injected: dict[str, PodOverhead] = {}
        """Injected resource requests by namespace."""
        self._tables: dict[str, _Cached[dict[RowSize, ProfileTables]]] = {}

    def parse_spec(self, record: EnsembleRecord) -> EnsembleSpec | InvalidSpec:
        """Return the ensemble's spec, or its validation error."""
        found = self._parsed.parse(record)
        return found if isinstance(found, InvalidSpec) else found.spec

    def parse_restored(self, record: EnsembleRecord, document: str) -> EnsembleSpec | InvalidSpec:
        """Return the spec of an earlier spec revision, or its validation error."""
        specs = self.ensembles[record.uid].restored
        if document not in specs:
            if len(specs) >= _MAX_CACHED_SPECS:
                specs.clear()
            ensemble, _ = parse_ensemble(replace(record, document=document))
            specs[document] = ensemble if isinstance(ensemble, InvalidSpec) else ensemble.spec
        return specs[document]

    def adopt(self, uid: str, pod: ManagedPod) -> AdoptedPod | None:
        """Return the state in a managed pod's annotations, or None if they are malformed."""
        cached = self._adopted.get(uid)
        if cached is None or cached.inputs is not pod:
            cached = self._adopted[uid] = _Cached(pod, adopt_pod(pod))
        return cached.result

    def get_profiles(self, namespace: str, records: tuple[ProfileRecord, ...], rows: RowSize) -> ProfileTables:
        """Return the namespace's profiles that apply to this row size."""
        cached = self._tables.get(namespace)
        if cached is None or cached.inputs != records:
            cached = self._tables[namespace] = _Cached(records, {})
        tables = cached.result
        if rows not in tables:
            documents = select_profiles((record.document for record in records), rows)
            table = parse_model_profiles(document for document in documents if not _is_outdated(document))
            tables[rows] = ProfileTables(table, select_extensible_profiles(documents))
        return tables[rows]

    def get_problem(
        self, demand: Demand, devices: tuple[Device, ...], table: ProfileTable, *, is_fallback: bool
    ) -> Problem:
        """Return the planning problem for these device types. Unchanged inputs return the same object."""
        inputs = (demand.record.document, tuple(demand.digests.items()), devices, table, demand.reached)
        memory = self.ensembles[demand.record.uid]
        if is_fallback not in memory.problems or memory.problems[is_fallback].inputs != inputs:
            spec = with_stage_ratios(demand.spec, demand.reached)
            problem = build_problem(spec, demand.digests, devices, table, pairs=True, folds=True)
            memory.problems[is_fallback] = _Cached(inputs, problem)
            memory.host_memory.clear()
        return memory.problems[is_fallback].result

    def get_host_memory(self, demand: Demand, placed: ReplicaPlacement) -> Mapping[str, int]:
        """Return the bytes that a placement's pods request, by node."""
        record, key = demand.record, (demand.spec_revision, frozenset(placed.running.items()), placed.plan.transform)
        known = self.ensembles[record.uid].host_memory
        if len(known) > _MAX_CACHED_PLACEMENTS:
            known.clear()
        if key not in known:
            # The requests depend on the image's variant, but not on its name.
            settings = PodSettings("onnx", "full", drivers=self._drivers)
            metadata = EnsembleMetadata.model_construct(name=record.name, namespace=record.namespace)
            ensemble = InferenceEnsemble.model_construct(
                api_version="ensembles.dev/v1alpha1", kind="InferenceEnsemble", metadata=metadata, spec=demand.spec
            )
            try:
                known[key] = compute_pod_memory(ensemble, placed.plan, demand.digests, settings)
            except EnsembleError:  # the reconciler reports it when it renders the pods
                known[key] = {}
        return {node: size + demand.injected.memory_bytes for node, size in known[key].items()}

    def get_hashes(self, record: EnsembleRecord, spec: EnsembleSpec, digests: Mapping[str, str]) -> SpecHashes:
        """Return the version and the spec revision of a spec."""
        memory, inputs = self.ensembles[record.uid], (record.document, tuple(digests.items()))
        if memory.hashes is None or memory.hashes.inputs != inputs:
            hashes = SpecHashes(hash_version(spec, digests), hash_spec_revision(spec, digests))
            memory.hashes = _Cached(inputs, hashes)
        return memory.hashes.result

    def get_injected(self, namespace: str, pods: Iterable[AdoptedPod]) -> PodOverhead:
        """Return the millicores and bytes that admission injects into pods of a namespace.

        The value comes from the existing pods, and is kept while there are none.
        """
        found = [pod.injected for pod in pods]
        if found:
            self._injected[namespace] = PodOverhead(
                millis=max(millis for millis, _ in found), memory_bytes=max(size for _, size in found)
            )
        return self._injected.get(namespace, NO_OVERHEAD)

    def build_inventory(self, cluster: ClusterIndex, pods: Iterable[AdoptedPod], top_priority: int | None) -> Inventory:
        """Build the cluster's inventory, including planned nodes.

        `top_priority` is the highest priority with which any ensemble's pods preempt other pods.
        """
        broken = collect_broken_devices(cluster.usages)
        kept: dict[str, list[Device]] = defaultdict(list)
        labelled = {node.name for node in cluster.nodes if list_gpu_resources(node)}
        for pod in (pod for pod in pods if pod.healthy):
            for device in pod.devices:
                # On a new node, trust the node's labels over the planned GPU type until the pod is ready.
                is_assumed = not pod.ready and get_planned_node_number(device.name) and device.node in labelled
                if (
                    device.kind is DeviceKind.GPU
                    and not is_assumed
                    and device.whole.name not in broken.get(device.node, ())
                ):
                    kept[device.node].append(device)
        configured = cluster.static.pools if cluster.static else ()
        nodes = add_pool_gpu_labels(cluster.nodes, configured)
        before = parse_node_shapes(cluster.state.pool_shapes) if self._shapes is None else self._shapes
        self._shapes = observe_node_shapes(configured, nodes, cluster.usages, before)
        pools = apply_node_shapes(configured, self._shapes)  # those whose node shape is configured or was observed
        inventory = build_inventory(
            nodes,
            (*cluster.usages, *reserve_new_nodes(pools, nodes, cluster.usages)),
            tuple(cluster.state.slices.values()),
            tuple(cluster.state.claims.values()),
            cluster.static,
            collect_held_devices(cluster.usages),
            reserve_bytes=self._reserve,
            drivers=self._drivers,
            platforms=self._platforms,
            broken=broken,
            kept=kept,
            taint_rules=tuple(cluster.state.taint_rules.values()),
            preemptible_below=top_priority,
        )
        return Inventory(
            (*add_pool_prices(inventory.nodes, pools), *list_planned_nodes(pools, nodes, cluster.usages, self._reserve))
        )

    @property
    def pool_shapes(self) -> str:
        """The serialized node shapes of the pools, or an empty string."""
        return dump_node_shapes(self._shapes) if self._shapes else ""

    def retain(self, uids: set[str], pods: set[str]) -> None:
        """Drop the entries of all other ensembles and pods."""
        for uid in self.ensembles.keys() - uids:
            del self.ensembles[uid]
        self._parsed.retain(uids)
        for uid in self._adopted.keys() - pods:
            del self._adopted[uid]


def _gpu_members(replica: Replica) -> frozenset[str]:
    """Return the members of a replica that have a cell on a GPU of an existing node."""
    gpus = set()
    for gpu in replica.devices:
        if gpu.kind is DeviceKind.GPU and not gpu.awaits:
            gpus.add((gpu.node, gpu.name))
    return frozenset(member for node, device, member in replica.running if (node, device) in gpus)


def _is_outdated(document: ModelProfile) -> bool:
    """Return whether this is a measured pair profile from a release that did not record the partition objective."""
    return is_measured(document) and document.spec.partition is None and is_pair(document.spec.device_type)
