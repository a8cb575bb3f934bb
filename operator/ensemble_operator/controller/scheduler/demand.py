"""Derives each ensemble's device request from its spec and its pods, and allocates with surge during rollouts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, islice

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.objective import Goal
from ensemble_operator.api.placement import DevicePinning
from ensemble_operator.api.rollout import Mode, Replan, Strategy
from ensemble_operator.controller.decision import ObjectKey, StageRatios, have_ratios_drifted
from ensemble_operator.controller.kube.records import EnsembleRecord, SpecRevisionRecord
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.allocation import Allocation, Grant
from ensemble_operator.controller.scheduler.relocation import resolve_planned_nodes
from ensemble_operator.controller.scheduler.request import (
    NO_OVERHEAD,
    DeviceRequest,
    Holdings,
    HostResources,
    MovePolicy,
    PodOverhead,
    Rank,
    ReadyPod,
    Replica,
    ReplicaDemand,
    ReplicaPlacement,
    index_cells,
)
from ensemble_operator.inventory.constraints import NodeAffinity, NodeConstraints
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS, GPU_MILLIS, MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Node, parse_quantity
from ensemble_operator.inventory.pools import get_pod_group
from ensemble_operator.inventory.unpinned import is_unscheduled
from ensemble_operator.manifests.download_sidecar import compute_download_requests, select_download_secrets
from ensemble_operator.manifests.fusion import has_single_gpu_process
from ensemble_operator.manifests.pod import SAFE_TO_EVICT, is_protected
from ensemble_operator.manifests.prediction_log import compute_uploader_requests, compute_writer_bytes
from ensemble_operator.manifests.resources import MIB, PROCESSES_BYTES, compute_extra_gateway_millis
from ensemble_operator.manifests.revision import PodRevision, SpecRevision
from ensemble_operator.planner import Problem, TransformStage
from ensemble_runtime.config import DeviceKind

_MAX_ATTEMPTS = 3


def find_scheduled_replicas(pods: Iterable[AdoptedPod], pod_revision: PodRevision) -> frozenset[int]:
    """Return the replicas whose pods of this revision are all scheduled."""
    replicas = set()
    unscheduled = set()
    for pod in pods:
        if pod.serving and pod.pod_revision == pod_revision:
            replicas.add(pod.replica)
            if not pod.bound:
                unscheduled.add(pod.replica)
    return frozenset(replicas) - unscheduled


def find_replicas_with_predecessor(pods: Iterable[AdoptedPod], pod_revision: PodRevision) -> frozenset[int]:
    """Return the replicas whose next pod would be a successor: they have a ready pod, or one of another revision."""
    replicas = set()
    for pod in pods:
        is_outdated = pod.serving and pod.bound and pod.pod_revision != pod_revision
        if is_outdated or pod.is_available:
            replicas.add(pod.replica)
    return frozenset(replicas)


def list_ready_pods(pods: Iterable[AdoptedPod], pod_revision: PodRevision) -> tuple[ReadyPod, ...]:
    """Return the value of `Holdings.ready_pods`."""
    ready = []
    for pod in pods:
        if pod.is_available:
            plan_digest = pod.plan if pod.pod_revision == pod_revision else ""
            ready.append(ReadyPod(pod.replica, plan_digest, pod.devices))
    return tuple(ready)


def find_stage_ratios(
    pods: Iterable[AdoptedPod], spec_revision: SpecRevision, replicas: Iterable[int], observed: StageRatios
) -> tuple[StageRatios, bool]:
    """Return a cascade's stage ratios, observed or else as planned, and whether they have drifted for any replica."""
    by_age = sorted(pods, key=lambda pod: (pod.created, pod.reached))
    planned = {}
    for pod in by_age:  # a replica's newest pod wins
        if pod.serving and pod.spec_revision == spec_revision:
            planned[pod.replica] = pod.reached
    if observed:
        return observed, any(have_ratios_drifted(planned.get(replica, ()), observed) for replica in replicas)
    return next((ratios for _, ratios in sorted(planned.items()) if ratios), ()), False


@dataclass(frozen=True, slots=True)
class Demand:
    """An ensemble that needs devices, and the state of its replicas."""

    key: ObjectKey
    record: EnsembleRecord
    """The record, with the effective spec."""
    spec: EnsembleSpec
    digests: Mapping[str, str]
    spec_revision: SpecRevision
    replica_indices: frozenset[int]
    """Indices of the desired replicas."""
    constraints: NodeConstraints
    held: Mapping[int, Replica]
    """The devices of each replica, under the current revision or an older one."""
    outdated: frozenset[int]
    """Replicas that hold their devices under an older revision."""
    scheduled: frozenset[int]
    """Replicas whose pods of the current revision are all scheduled."""
    up_to_date: frozenset[int] = frozenset()
    """Replicas that were planned for the current spec revision."""
    accelerated: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By replica, the members that last ran on GPUs."""
    avoid: frozenset[str] = frozenset()
    """See `DeviceRequest.avoided_nodes`."""
    stuck: frozenset[int] = frozenset()
    """Replicas that wait for one of those nodes."""
    broken_nodes: frozenset[str] = frozenset()
    """See `DeviceRequest.broken_nodes`."""
    broken: frozenset[int] = frozenset()
    """See `Holdings.broken`."""
    warm_nodes: frozenset[str] = frozenset()
    """The nodes on which it last served."""
    slow: frozenset[int] = frozenset()
    """See `MovePolicy.slow`."""
    evicted: frozenset[int] = frozenset()
    """See `MovePolicy.evicted`."""
    injected: PodOverhead = NO_OVERHEAD
    """Millicores and bytes that admission adds to a pod in its namespace."""
    reached: tuple[float, ...] = ()
    """The fraction of rows that reaches each cascade stage: observed, or else as planned."""
    ratios_drifted: bool = False
    """Whether the observed stage ratios have drifted from the planned ones."""
    no_surge: bool = False
    """Whether surging is disabled, because the API server has rejected an additional pod."""
    ready_pods: tuple[ReadyPod, ...] = ()
    with_predecessor: frozenset[int] = frozenset()
    """See `find_replicas_with_predecessor`."""
    is_update: bool = False
    """See `MovePolicy.is_update`."""
    observed_rate: float | None = None
    """See `ReplicaDemand.observed_rate`."""
    peak_rate: float | None = None
    """See `ClusterState.peak_rates`."""
    vacated: frozenset[Slot] = frozenset()
    """See `DeviceRequest.vacated`."""
    default_cpu_devices: int = 0
    """See `ReplicaDemand`, also for the next field."""
    can_be_unpinned: bool = False
    updated_pod_revision: PodRevision | None = None
    """The revision of its pods, if they were updated in place to the current spec."""

    @property
    def max_surge(self) -> int:
        """The number of replicas that may have a replacement starting beside them."""
        return 0 if self.no_surge else self.spec.rollout.surge_limit(self.spec.replicas)

    @property
    def wake_nodes(self) -> frozenset[str]:
        """The nodes to prefer for a start from zero. The replicas of a running ensemble are packed instead."""
        return frozenset() if self.ready_pods else self.warm_nodes


def build_constraints(spec: EnsembleSpec, volumes: tuple[NodeAffinity, ...] = ()) -> NodeConstraints:
    """Return an ensemble's node constraints. `volumes` holds the node affinities of its volumes."""
    return NodeConstraints(
        kinds=frozenset(spec.devices.effective_kinds),
        cores_per_device=spec.devices.cpu_cores_per_device,
        tolerations=spec.placement.tolerations,
        node_selector=spec.placement.node_selector,
        required=spec.placement.required_terms,
        preferred=spec.placement.preferred_terms,
        can_use_gpus=spec.can_use_gpus,
        spot=spec.placement.spot,
        pinned=spec.placement.device_pinning is DevicePinning.STRICT,
        volumes=volumes,
        frameworks=spec.gpu_frameworks,
        has_cuda=spec.placement.image_variant != "onnx",
        sharing=spec.devices.sharing is not None,
    )


def can_replan(spec: EnsembleSpec) -> bool:
    """Return whether a running replica may move to better devices.

    Recreate would stop it first. That is worth it only for a replica that may outgrow its share of a GPU.
    """
    rollout = spec.rollout
    if rollout.strategy is Strategy.RECREATE and spec.devices.sharing is None:
        return False
    return rollout.replan is Replan.WHEN_FREE and rollout.surge_limit(spec.replicas) > 0


def get_device_limit(spec: EnsembleSpec, problem: Problem, max_devices: int | None) -> int:
    """Return the most devices of a replica. `max_devices` overrides the spec's limit."""
    # The CPU device of a partitioned member counts as a device of the replica.
    default = len(spec.members) + sum(bool(member.pairs) for member in problem.members)
    return max_devices or spec.devices.max or default


def has_default_size(spec: EnsembleSpec) -> bool:
    """Return whether a spec states nothing from which the size of a replica follows."""
    return spec.devices.max is None and spec.objective.goal is Goal.THROUGHPUT and not spec.devices.simulated


def has_modest_default(history: Iterable[SpecRevisionRecord], pods: Iterable[AdoptedPod], limit: int) -> bool:
    """Return whether the default `limit` of CPU devices applies. An ensemble that began without one keeps its size."""
    latest = max(history, key=lambda stored: stored.ordinal, default=None)
    if latest is not None:
        return latest.has_modest_default
    return all(len(pod.devices) <= limit for pod in pods)


def describe_default_size(demand: Demand) -> str | None:
    """Return how to get larger CPU replicas, if their members or transforms could use more than the default."""
    limit = demand.default_cpu_devices
    could_use_more = limit < len(demand.spec.members) or bool(demand.spec.transforms)
    if not limit or not could_use_more:
        return None
    return f"a replica takes up to {limit} CPU devices by default; set spec.devices.max for more"


def get_stated_memory(spec: EnsembleSpec) -> int | None:
    """Return the bytes that `spec.placement.resources` requests for each pod, or None."""
    stated = spec.placement.resources.requests.get("memory")
    return parse_quantity(stated) if stated else None


def _get_least_pod_bytes(spec: EnsembleSpec) -> int:
    return min(PROCESSES_BYTES, get_stated_memory(spec) or PROCESSES_BYTES)


@dataclass(frozen=True, slots=True)
class MovableReplicas:
    """The ready replicas that may be moved for the sake of others."""

    for_waiting_pods: frozenset[int] = frozenset()
    for_consolidation: frozenset[int] = frozenset()
    """Those on an autoscaler's nodes, or marked as safe to evict."""


def find_movable_replicas(
    spec: EnsembleSpec, common_annotations: Mapping[str, str], pods: Sequence[AdoptedPod], nodes: Mapping[str, Node]
) -> MovableReplicas:
    """Return the replicas that are available, and that neither the spec nor an annotation keeps from moving."""
    annotations = {**common_annotations, **spec.placement.annotations}
    can_move = spec.rollout.replan is Replan.WHEN_FREE and spec.rollout.strategy is Strategy.ROLLING_UPDATE
    if is_protected(annotations) or not can_move:
        return MovableReplicas()
    anywhere = annotations.get(SAFE_TO_EVICT) == "true"
    protected = {pod.replica for pod in pods if pod.is_protected}
    movable = []
    removable = []
    for pod in pods:
        if pod.is_available and pod.replica not in protected:
            movable.append(pod.replica)
            if anywhere or _is_on_removable_nodes(pod, nodes):
                removable.append(pod.replica)
    return MovableReplicas(frozenset(movable), frozenset(removable))


def _is_on_removable_nodes(pod: AdoptedPod, nodes: Mapping[str, Node]) -> bool:
    return all(device.node in nodes and nodes[device.node].removable for device in pod.devices)


def build_request(
    demand: Demand,
    problem: Problem,
    rank: Rank,
    holdings: Holdings,
    movable: MovableReplicas,
    compute_memory: Callable[[ReplicaPlacement], Mapping[str, int]],
    max_devices: int | None = None,
) -> DeviceRequest:
    """Build the device request for a demand. `max_devices` overrides the spec's limit per replica."""
    spec = demand.spec
    # Pods report items, and shares of GPUs are planned in rows.
    rows_per_item = (problem.transform and problem.transform.rows) or 1
    has_process_per_member = demand.constraints.sharing and not has_single_gpu_process(spec)
    replicas = ReplicaDemand(
        max_devices=get_device_limit(spec, problem, max_devices),
        indices=demand.replica_indices,
        min_replicas=None if spec.autoscaling is None else spec.autoscaling.min_replicas,
        gpu_members=_gpu_only_members(demand) if spec.devices.kinds is None else {},
        observed_rate=demand.observed_rate and demand.observed_rate * rows_per_item,
        peak_rate=demand.peak_rate,
        default_cpu_devices=demand.default_cpu_devices,
        can_be_unpinned=demand.can_be_unpinned,
        gpu_processes=len(problem.members) if has_process_per_member else 1,
    )
    # A pod with a share requests the host cores for one GPU, whatever its replica may grow to.
    gpus_only = DeviceKind.CPU not in demand.constraints.kinds and not demand.constraints.sharing
    host = HostResources(
        pod_millis=GPU_MILLIS * replicas.max_devices if gpus_only else 0,
        pod_bytes=_get_least_pod_bytes(spec),
        gpu_millis=0 if gpus_only else GPU_MILLIS,
        gpu_exclusive_millis=0 if gpus_only else GPU_EXCLUSIVE_MILLIS,
        overhead=compute_pod_overhead(demand, problem.transform),
        compute_memory=compute_memory,
        stated_millis=parse_quantity(spec.placement.resources.requests.get("cpu", 0), per=MILLIS),
    )
    return DeviceRequest(
        key="/".join(demand.key),
        problem=problem,
        demand=replicas,
        constraints=replace(demand.constraints, priority=None),
        rank=rank,
        holdings=holdings,
        host=host,
        moves=_build_move_policy(demand, movable),
        avoided_nodes=demand.avoid,
        broken_nodes=demand.broken_nodes,
        warm_nodes=demand.wake_nodes,
        vacated=demand.vacated,
        plan_only=spec.mode is Mode.PLAN_ONLY,
    )


def _build_move_policy(demand: Demand, movable: MovableReplicas) -> MovePolicy:
    spec = demand.spec
    may_surge = spec.rollout.strategy is Strategy.ROLLING_UPDATE and demand.max_surge > 0
    return MovePolicy(
        surge=may_surge,
        must_surge=may_surge and spec.rollout.unavailable_limit(spec.replicas) == 0,
        max_surge=demand.max_surge,
        is_update=demand.is_update,
        replans=can_replan(spec) and demand.max_surge > 0,
        ratios_drifted=demand.ratios_drifted,
        movable=movable.for_consolidation,
        yielding=movable.for_waiting_pods if demand.max_surge > 0 else frozenset(),
        slow=demand.slow,
        evicted=demand.evicted,
    )


def compute_pod_overhead(demand: Demand, transform: TransformStage | None) -> PodOverhead:
    """Return the millicores and bytes that a pod requests for sidecars, logging, transforms and further gateways."""
    millis, size = demand.injected
    serving = demand.spec.serving
    upload_millis, upload_bytes = compute_uploader_requests(serving)
    writer_bytes = compute_writer_bytes(serving, has_transforms=bool(demand.spec.transforms))
    millis, size = millis + upload_millis, size + upload_bytes + writer_bytes
    secrets = select_download_secrets(demand.spec)
    download_millis, download_bytes = compute_download_requests(secrets)
    millis += download_millis
    size += download_bytes
    if transform is not None:
        millis += MILLIS * transform.cores
        size += transform.compute_memory(transform.count_workers(transform.cores))
    others = serving.gateway_count - 1
    millis += compute_extra_gateway_millis(serving.gateway_count)
    size += others * 2 * serving.max_body_mib * MIB
    return PodOverhead(millis, size)


def _gpu_only_members(demand: Demand) -> dict[int, frozenset[str]]:
    """Return, by replica, the members that must stay on GPUs, except those that the spec now restricts to CPU."""
    spec = demand.spec
    gpu_capable = {member.name for member in spec.members if DeviceKind.GPU in spec.get_device_kinds(member)}
    return {replica: members & gpu_capable for replica, members in demand.accelerated.items() if members & gpu_capable}


def _surge_request(demand: Demand, request: DeviceRequest) -> DeviceRequest:
    """Return the request with outdated replicas planned on other devices, without preemption."""
    held = request.holdings.replicas
    kept = {index: replica for index, replica in held.items() if index not in demand.outdated}
    replaced = {index: replica for index, replica in held.items() if index in demand.outdated}
    up_to_date = request.holdings.up_to_date - demand.outdated
    holdings = replace(request.holdings, replicas=kept, replaced=replaced, up_to_date=up_to_date)
    return replace(request, holdings=holdings, rank=replace(request.rank, preempts=False, reclaims=False))


def leave_other_versions(
    demand: Demand, pods: Iterable[AdoptedPod], pod_revision: PodRevision | None
) -> tuple[Demand, frozenset[int]]:
    """Return the demand without the replicas that only pods of another revision serve, and those replicas.

    A fallback must not undo the part of a rollout that works, so it leaves these pods as they are.
    """
    desired = (pod for pod in pods if pod.replica in demand.replica_indices)
    ready = [pod for pod in desired if pod.is_available]
    current = {pod.replica for pod in ready if pod.pod_revision == pod_revision}
    others = frozenset(pod.replica for pod in ready) - current
    held = {index: replica for index, replica in demand.held.items() if index not in others}
    # The remaining outdated pods do not serve, so there is nothing to surge beside or to protect.
    return replace(demand, replica_indices=demand.replica_indices - others, held=held, outdated=frozenset()), others


def choose_replica_indices(replicas: int, known: Collection[int], pods: Iterable[AdoptedPod]) -> frozenset[int]:
    """Scale the `known` indices to `replicas`. Scaling down removes unready replicas first, then the highest."""
    ready = {pod.replica for pod in pods if pod.is_available}
    stay = sorted(known, key=lambda replica: (replica not in ready, replica))[:replicas]
    more = islice((number for number in count() if number not in known), replicas - len(stay))
    return frozenset((*stay, *more))


def is_served_by_others(indices: Container[int], pods: Iterable[AdoptedPod]) -> bool:
    """Return whether only replicas that were scaled down are still ready. They must then become desired again."""
    ready = {pod.replica for pod in pods if pod.is_available}
    return bool(ready) and not any(replica in indices for replica in ready)


@dataclass(frozen=True, slots=True)
class HeldDevices:
    """The devices that each replica holds."""

    replicas: Mapping[int, Replica]
    outdated: frozenset[int]
    """Replicas that hold them under an older revision."""
    up_to_date: frozenset[int]
    """Replicas that were planned for the current spec revision."""


def find_held_devices(
    pods: Iterable[AdoptedPod],
    granted: Mapping[int, Replica] | None,
    pod_revision: PodRevision,
    spec_revision: SpecRevision,
    *,
    prefer_ready: bool,
    replicas: Container[int],
) -> HeldDevices:
    """Return the devices that each replica holds, by the last allocation or else by its pods.

    Args:
        granted: The last allocation for this spec revision, or None if there is none or it failed.
        pod_revision: The desired pod revision.
        spec_revision: The current spec revision.
        prefer_ready: Whether ready pod sets take precedence over newer ones, as in a rollback.
        replicas: The replicas that fall back to their pods' devices if `granted` lacks them.
    """
    pods = tuple(pods)
    held = resolve_planned_nodes(granted, pods, pod_revision) if granted is not None else {}
    outdated, up_to_date = set[int](), set(held)
    sets: dict[int, dict[tuple[str, str], list[AdoptedPod]]] = defaultdict(lambda: defaultdict(list))
    for pod in _exclude_obsolete_pending(pods, (pod_revision, spec_revision)):
        if pod.serving and pod.replica not in held and (granted is None or pod.replica in replicas):
            sets[pod.replica][pod.pod_revision, pod.plan].append(pod)
    for replica, by_replica in sets.items():
        own = max(by_replica.values(), key=partial(_rank_pod_set, pod_revision=pod_revision, prefer_ready=prefer_ready))
        cells = index_cells(cell for pod in own for cell in pod.running)
        held[replica] = Replica(tuple(d for pod in own for d in pod.devices), cells)
        if own[0].pod_revision != pod_revision:
            outdated.add(replica)
        elif all(pod.spec_revision in ("", spec_revision) for pod in own):
            up_to_date.add(replica)
    return HeldDevices(held, frozenset(outdated), frozenset(up_to_date))


def _exclude_obsolete_pending(
    pods: Sequence[AdoptedPod], revisions: tuple[PodRevision, SpecRevision]
) -> Iterator[AdoptedPod]:
    """Skip the unscheduled, unpinned pods that hold nothing: those of other revisions, or on a predecessor's cores."""
    taken: set[str] = set()
    for pod in pods:
        if pod.serving and pod.bound:
            taken.update(map(get_pod_group, pod.devices))
    for pod in pods:
        is_current = (pod.pod_revision, pod.spec_revision) == revisions
        is_pending = not pod.bound and is_unscheduled(pod.devices)
        if not is_pending or (is_current and get_pod_group(pod.devices[0]) not in taken):
            yield pod


def _rank_pod_set(
    pods: Sequence[AdoptedPod], pod_revision: PodRevision, *, prefer_ready: bool
) -> tuple[bool, bool, str, str, str]:
    """Return a key by which the last of a replica's pod sets is the one that holds its devices."""
    first = pods[0]
    is_ready = all(pod.ready for pod in pods)
    created = max(pod.created for pod in pods)
    return first.pod_revision == pod_revision, prefer_ready and is_ready, created, first.pod_revision, first.plan


def find_replicas_of_pods(
    held: Mapping[int, Replica], pods: Iterable[AdoptedPod], uids: Container[str]
) -> frozenset[int]:
    """Return the replicas that are still planned on the devices of one of the serving pods with these UIDs."""
    replicas = set()
    for pod in pods:
        if pod.uid in uids and pod.serving and pod.replica in held:
            planned = {(device.node, device.name) for device in held[pod.replica].devices}
            if any((device.node, device.name) in planned for device in pod.devices):
                replicas.add(pod.replica)
    return frozenset(replicas)


def find_stranded_replicas(
    demand: Demand, grant: Grant, pods: Iterable[AdoptedPod]
) -> tuple[frozenset[int], frozenset[Slot]]:
    """Return the replicas without a plan that keep some pods, and the devices that they must release.

    A replica in a rollout may lose the devices of its new pods while its old pods keep serving.
    """
    lost = demand.replica_indices.difference(grant.plans, grant.pending, grant.stranded)
    if not lost:
        return frozenset(grant.stranded), frozenset()
    taken = frozenset((d.node, d.name) for replica in lost & demand.held.keys() for d in demand.held[replica].devices)
    stay = set()
    for pod in pods:
        if pod.replica not in lost or not pod.is_available:
            continue
        if taken.isdisjoint((device.node, device.name) for device in pod.devices):
            stay.add(pod.replica)
    return frozenset(grant.stranded) | stay, taken


def allocate_rolling(
    requests: Mapping[ObjectKey, tuple[Demand, DeviceRequest]],
    taken: Iterable[Device],
    allocate: Callable[[list[DeviceRequest], tuple[Device, ...]], Allocation],
) -> tuple[Allocation, dict[ObjectKey, Grant]]:
    """Allocate devices, with surge for rollouts.

    Outdated replicas are first planned on other devices, then on their own. If neither fits, the ensemble is frozen,
    and keeps its devices.

    Args:
        taken: The devices of all the operator's pods.
        allocate: Runs one allocation for some requests, given the devices that none of them holds.

    Returns:
        The allocation, and the frozen ensembles, each with the result of its last attempt.
    """
    managed = {(d.node, d.name): d for d in taken if d.kind is not DeviceKind.SIMULATED}
    surge = {key for key, (demand, _) in requests.items() if _can_surge(demand)}
    frozen: dict[ObjectKey, Grant] = {}
    for _ in range(_MAX_ATTEMPTS):
        attempt = []
        for key, (demand, request) in requests.items():
            if key not in frozen:
                attempt.append(_surge_request(demand, request) if key in surge else request)
        allocation = allocate(attempt, _busy_devices(attempt, managed))

        needs_retry = False
        for key, (demand, request) in requests.items():
            if key in frozen:
                continue
            grant = allocation.grants[request.key]
            if demand.outdated <= {*grant.plans, *grant.pending, *grant.deferred}:
                continue
            if key in surge:
                surge.remove(key)
                needs_retry = True
            elif grant.preempted_by is None:  # freezing a preempted ensemble would give it its devices back
                frozen[key] = grant
                needs_retry = True
        if not needs_retry:
            break
    return allocation, frozen


def _can_surge(demand: Demand) -> bool:
    """Return whether there are outdated replicas, and all their replacements may start beside them."""
    return 0 < len(demand.outdated) <= demand.max_surge and demand.spec.rollout.strategy is not Strategy.RECREATE


def _busy_devices(attempt: Iterable[DeviceRequest], managed: Mapping[ObjectKey, Device]) -> tuple[Device, ...]:
    """Return the devices that no request holds: those of terminating, outdated and profiling pods.

    A GPU that has passed to another namespace, or between shared and exclusive use, belongs to its new holder.
    """
    held = {}
    for request in attempt:
        for replica in request.holdings.replicas.values():
            for device in replica.devices:
                held[device.node, device.name] = device
    tenants = {device.gpu_slot: device.tenant for device in held.values()}

    busy = []
    for slot, device in managed.items():
        if slot in held:
            continue
        has_new_holder = tenants.get(device.gpu_slot, device.tenant) != device.tenant
        if not has_new_holder:
            busy.append(device)
    return tuple(busy)
