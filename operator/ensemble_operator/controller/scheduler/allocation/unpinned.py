"""Leaves the node of a CPU replica with one pod to kube-scheduler.

The allocator still sizes such a replica, and books it on a node that has capacity, so that priorities and quotas hold.
That node is only an estimate, and the booking follows the pod once it is scheduled. If no node has capacity, the pod is
created all the same, because a Pending pod is what makes a node autoscaler add one.

A pod is pinned only for a reason that kube-scheduler cannot see: see `can_be_unpinned` and `EnsembleState.pinned`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count, product

from ensemble_operator.api.cpu_types import is_cpu_type
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.objective import Goal
from ensemble_operator.api.placement import Spot
from ensemble_operator.controller.decision import ClusterIndex
from ensemble_operator.controller.scheduler.allocation.snapshot import Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState
from ensemble_operator.controller.scheduler.placement import (
    doubling_sizes,
    find_memory_shortfall,
    plan_as_running,
    plan_on_devices,
    restrict_to_gpus,
)
from ensemble_operator.controller.scheduler.relocation import relocate_placement
from ensemble_operator.controller.scheduler.request import DeviceRequest, ReplicaPlacement, Surroundings, Urgency
from ensemble_operator.inventory.constraints import NodeConstraints
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import SLOTS_PER_NODE, get_planned_node_number
from ensemble_operator.inventory.unpinned import ANY_NODE_BYTES, build_unscheduled_device, is_unpinned, is_unscheduled
from ensemble_operator.manifests.resources import MAX_NODE_FRACTION
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError


def can_be_unpinned(spec: EnsembleSpec, constraints: NodeConstraints, cluster: ClusterIndex) -> bool:
    """Return whether kube-scheduler knows all that restricts the nodes of an ensemble's CPU pods."""
    if DeviceKind.CPU not in constraints.kinds or constraints.volumes:
        return False
    if not cluster.nodes:
        return False  # the operator may lack the permission to read the chosen node
    static = cluster.static
    if static is None:
        return True
    needs_pool_facts = spec.objective.goal is Goal.LOWEST_COST or constraints.spot is not Spot.ALLOWED
    return not static.nodes and not (static.pools and needs_pool_facts)


def find_node_for_pending_pod(snapshot: Snapshot, request: DeviceRequest, index: int) -> ReplicaPlacement | None:
    """Return the plan of a replica's unscheduled pod on an existing node that has capacity for it, or None.

    An avoided node is the last choice. A new pod would get the same one, but lose the place in a queue, and restart
    the deadline for which evictions wait.
    """
    pending = _recover_pending_plan(snapshot, request, index)
    if pending is None:
        return None
    # The quota has already counted the pod.
    unlimited = replace(request, constraints=replace(request.constraints, millis=None))
    for attempt in unlimited.list_attempts():
        placed = _book_on_first_node(snapshot, attempt, pending)
        if placed is not None:
            return placed
    return None


def _book_on_first_node(
    snapshot: Snapshot, request: DeviceRequest, pending: ReplicaPlacement
) -> ReplicaPlacement | None:
    for name, offer in sorted(snapshot.free.offers_for_new_pod(request).items()):
        node = snapshot.free.nodes[name]
        cores = sum(number for kind, number in offer if kind.type == pending.devices[0].type)
        if cores < len(pending.devices) or node.pool is not None or request.constraints.requires_gpu(node):
            continue
        placed = relocate_placement(pending, partial(replace, node=name))
        if find_memory_shortfall(request, snapshot.free, placed) is None:
            return placed
    return None


def _recover_pending_plan(snapshot: Snapshot, request: DeviceRequest, index: int) -> ReplicaPlacement | None:
    held = request.holdings.replicas.get(index)
    if held is None or not is_unscheduled(held.devices) or index not in request.holdings.up_to_date:
        return None
    return plan_as_running(request, held, snapshot.solve)


def unpin_cpu_pods(
    snapshot: Snapshot, states: Sequence[EnsembleState], busy: Iterable[Device], surroundings: Surroundings
) -> None:
    """Unpin the new CPU replicas, and add Pending pods for those that fit no node. This ends an allocation."""
    numbers = _list_unused_numbers(snapshot, states, busy)
    waiting = [state for state in states if state.waiting is not None or _list_starting_nodes(state)]
    for state in states:
        if not state.request.demand.can_be_unpinned:
            continue
        for index, placed in state.placed.items():
            if _should_unpin(state, index):
                state.placed[index] = _number_devices(placed, numbers)
        if state.waiting is None and not state.profilers:
            continue
        must_yield = any(_must_yield(state, other, surroundings) for other in waiting)
        _add_pending_replicas(snapshot, state, numbers, must_yield=must_yield)
        if not must_yield and not surroundings.freed_nodes:
            _add_pending_profiler(snapshot, state, numbers)


def _list_unused_numbers(snapshot: Snapshot, states: Iterable[EnsembleState], busy: Iterable[Device]) -> Iterator[int]:
    devices = list(busy)
    for state in states:
        for replica in state.request.holdings.replicas.values():
            devices += replica.devices
    used = {get_planned_node_number(device.name) for device in devices}
    used.update(node.first_slot // SLOTS_PER_NODE for node in snapshot.capacity.nodes.values())
    yield from (number for number in count(1) if number not in used)


def _should_unpin(state: EnsembleState, index: int) -> bool:
    placed = state.placed[index]
    if len(placed.nodes) > 1 or is_unpinned(placed.devices):
        return False
    if any(device.kind is not DeviceKind.CPU or device.awaits for device in placed.devices):
        return False
    if any(is_unpinned([device]) for device in placed.devices):
        return True  # an unpinned replica has got further devices
    holdings = state.request.holdings
    held = holdings.replicas[index].devices if index in holdings.replicas else ()
    own_slots = holdings.pod_slots.union((device.node, device.name) for device in held)
    is_new = own_slots.isdisjoint((device.node, device.name) for device in placed.devices)
    # A retry must land on another node than the pod that failed.
    return is_new and index not in state.pinned and not state.request.avoided_nodes


def _number_devices(placed: ReplicaPlacement, numbers: Iterator[int]) -> ReplicaPlacement:
    """Give all devices of a placement the names of one unpinned pod."""
    number = max(get_planned_node_number(device.name) for device in placed.devices) or next(numbers)
    names = {device.name: f"cpu{slot}" for slot, device in enumerate(placed.devices, number * SLOTS_PER_NODE)}
    return relocate_placement(placed, lambda device: replace(device, name=names.get(device.name, device.name)))


def _list_starting_nodes(state: EnsembleState) -> set[str]:
    """Return the nodes on which an ensemble has booked cores for pods that are not scheduled yet."""
    nodes: set[str] = set()
    for index, placed in state.placed.items():
        if index not in state.kept or index in state.request.holdings.starting:
            nodes.update(device.node for device in placed.devices if device.kind is DeviceKind.CPU)
    return nodes


def _must_yield(state: EnsembleState, other: EnsembleState, surroundings: Surroundings) -> bool:
    """Return whether a Pending pod could take cores that are meant for another ensemble."""
    if other is state or DeviceKind.CPU not in other.request.constraints.kinds:
        return False
    awaits_freed_cores = not surroundings.freed_nodes.isdisjoint(_list_starting_nodes(other))
    return (
        awaits_freed_cores or other.nomination is not None or other.request.rank.is_higher_in_tenant(state.request.rank)
    )


def _add_pending_replicas(
    snapshot: Snapshot, state: EnsembleState, numbers: Iterator[int], *, must_yield: bool
) -> None:
    request = state.request
    if state.nomination is not None or state.declined_rate is not None:
        return
    serving = {pod.replica for pod in request.holdings.ready_pods}
    may_replace = request.moves.surge or request.moves.is_update
    # A rollout first tries the cores of the pods that it replaces, so that it can fall back to them.
    for index in sorted(request.demand.indices.difference(state.placed, request.holdings.replaced, state.preempted)):
        may_wait = may_replace if index in serving else not must_yield
        if not may_wait or _is_stranded_across_nodes(state, index):
            continue
        placed = _recover_pending_plan(snapshot, request, index) or _plan_pending_pod(snapshot, state, index)
        if placed is None:
            continue
        if not is_unpinned(placed.devices):
            placed = _number_devices(placed, numbers)
        snapshot.quota.charge(request, placed.devices, 1, snapshot.capacity.is_used_by)
        state.pending[index] = placed.plan
        state.stranded.pop(index, None)


def _is_stranded_across_nodes(state: EnsembleState, index: int) -> bool:
    """Return whether a replica of several pods waits for a node.

    It spans nodes because no node fits it whole. One Pending pod would replace its plan, so that it would never get
    its lost shard back.
    """
    replica = state.stranded.get(index)
    if replica is None or index not in state.request.holdings.up_to_date:
        return False
    nodes = {device.node for device in replica.devices}
    # After a restart, the operator knows only the pods that remain.
    running_members = {member for _, _, member in replica.running}
    return len(nodes) > 1 or len(running_members) < len(state.request.members)


def _plan_pending_pod(snapshot: Snapshot, state: EnsembleState, index: int) -> ReplicaPlacement | None:
    """Plan a replica on a node like the existing ones, or else on one with any amount of memory."""
    request = restrict_to_gpus(state.request, index)
    samples = [device for device in request.problem.devices if device.kind is DeviceKind.CPU]
    shapes = [(device.type, int(MAX_NODE_FRACTION * device.memory_bytes)) for device in samples]
    shapes += [(device.type, ANY_NODE_BYTES) for device in samples]
    sizes = _list_sizes(state)
    if not request.moves.is_update:  # an update frees quota as it goes, so only the API server can reject its pods
        sizes = [size for size in sizes if _has_quota(snapshot, request, size)]
    for size, (cpu_type, memory) in product(sizes, dict.fromkeys(shapes)):
        devices = [build_unscheduled_device(slot, cpu_type, memory // size) for slot in range(size)]
        with suppress(EnsembleError):
            return plan_on_devices(request, devices, {}, snapshot.solve)
    return None


def _list_sizes(state: EnsembleState) -> list[int]:
    """Return the numbers of devices to try: as many as the ensemble's pods have, and then as few as possible.

    An autoscaler adds a node for the size of the pod, so a smaller replica might never grow again.
    """
    demand = state.request.demand
    device_sets = [replica.devices for replica in state.request.holdings.replicas.values()]
    device_sets += [placed.devices for placed in state.placed.values()]
    present = max(map(len, filter(is_unpinned, device_sets)), default=0)
    usual = [present] if demand.min_devices <= present <= demand.max_devices else []
    return [*usual, *doubling_sizes(demand.max_devices, demand.min_devices)]


def _has_quota(snapshot: Snapshot, request: DeviceRequest, devices: int) -> bool:
    constraints = snapshot.quota.limit(request).constraints
    needed = devices * constraints.cores_per_device * MILLIS + request.host.overhead.millis
    return constraints.millis is None or needed <= constraints.millis


def _add_pending_profiler(snapshot: Snapshot, state: EnsembleState, numbers: Iterator[int]) -> None:
    """Give an ensemble that cannot be planned, and has found no device, one Pending profiling pod."""
    # An existing pod would keep the ensemble from preempting.
    if state.has_profiling_prospect or state.pending or state.request.rank.preempts:
        return
    for profiler in state.list_profilers(Urgency.BLOCKING):
        first, *second = profiler.request.problem.devices
        is_first_pod = profiler.may_displace and not profiler.is_move
        is_on_one_cpu = is_cpu_type(first.type) and not second
        if is_first_pod and is_on_one_cpu and _has_quota(snapshot, profiler.request, 1):
            device = build_unscheduled_device(next(numbers) * SLOTS_PER_NODE, first.type)
            state.profiler_devices[profiler.pod] = (device,)
            return
