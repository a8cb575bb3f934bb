"""Keeps running replicas on their devices, and replans them there if they must change."""

from __future__ import annotations

from ensemble_operator.controller.scheduler.allocation.snapshot import Snapshot
from ensemble_operator.controller.scheduler.allocation.state import MIN_GAIN, EnsembleState
from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.controller.scheduler.placement import (
    HostMemoryError,
    find_extra_devices,
    find_memory_shortfall,
    fit_host_memory,
    has_cpu_pod_on_gpu_node,
    plan_as_running,
    plan_on_devices,
    restrict_to_gpus,
    trim_to_limit,
)
from ensemble_operator.controller.scheduler.request import DeviceRequest, Replica, ReplicaPlacement
from ensemble_operator.controller.scheduler.sharing import get_share, keep_share, place_share, update_share
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable, must_leave
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Node
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError


def claim_held_devices(snapshot: Snapshot, state: EnsembleState) -> None:
    """Let replicas claim their current devices if still usable. If two claim the same one, the first call wins."""
    request = state.request
    for index, held in sorted(request.holdings.replicas.items()):
        if index not in request.demand.indices:
            continue
        up_to_date = index in request.holdings.up_to_date
        usable = [d for d in held.devices if _can_stay(snapshot.free, request, d, up_to_date=up_to_date)]
        if get_share(usable):
            is_closed = usable[0].whole.name in snapshot.free.nodes[usable[0].node].closed_gpus
            usable = [] if is_closed and index in request.holdings.starting else [update_share(request, usable[0])]
        claimed = snapshot.claim(request, usable)
        # The inventory may describe a claimed device differently, for example with more memory.
        claimed_slots = {(device.node, device.name) for device in claimed}
        lost = [device for device in usable if (device.node, device.name) not in claimed_slots]
        if any(snapshot.capacity.is_free(device) for device in lost):
            state.preempted.add(index)
        state.held[index] = Replica(claimed, held.running, held.plan)


def claim_released_shares(snapshot: Snapshot, request: DeviceRequest) -> None:
    """Keep a released share in use until its pod is gone, since no scheduler would protect its memory."""
    for replica in request.holdings.replicas.values():
        for device in replica.devices:
            if device.share is not None and (device.node, device.name) in request.holdings.pod_slots:
                snapshot.free.claim([device])


def _can_stay(free: Ledger, request: DeviceRequest, device: Device, *, up_to_date: bool) -> bool:
    node = free.nodes.get(device.node)
    constraints = request.constraints
    is_claimable = device.uuid is not None or device.kind is not DeviceKind.GPU or not constraints.pinned
    if node is None or device.kind not in constraints.kinds or not is_claimable:
        return False
    if device.slots and device.share is None and not constraints.sharing:
        return False
    occupant = free.get_occupant(device) if node.occupants else None
    if occupant is not None and not request.preempting_constraints.can_preempt(occupant):
        return False
    running = (device.node, device.name) in request.holdings.live_pods
    return not must_leave(node, constraints, chosen=up_to_date, running=running)


def plan_on_own_devices(snapshot: Snapshot, state: EnsembleState, index: int, held: Replica) -> ReplicaPlacement | None:
    """Plan a replica on its current devices, adding free ones on the same nodes if needed, or return None.

    An up-to-date replica with all its devices keeps its plan even if a better one exists, to avoid a restart.
    """
    request = state.request
    is_intact = state.is_intact(index, held)
    is_starting = index in request.holdings.starting
    if get_share(held.devices):
        return _plan_on_share(snapshot, state, index, held)
    if request.constraints.sharing and not (is_intact or request.demand.on_cpu or is_starting):
        limited = snapshot.quota.limit(request)
        if (placed := place_share(limited, snapshot.free, state.siblings, {}, snapshot.solve)) is not None:
            return placed
        released = snapshot.free.clone()
        released.release(held.devices)
        if place_share(limited, released, state.siblings, {}, snapshot.solve) is not None:
            return None
    unchanged = _plan_unchanged(snapshot, request, index, held) if is_intact else None
    return unchanged or _replan_on_own_nodes(snapshot, state, index, held)


def _plan_unchanged(snapshot: Snapshot, request: DeviceRequest, index: int, held: Replica) -> ReplicaPlacement | None:
    placed = plan_as_running(request, held, snapshot.solve)
    if placed is None or not _can_run(snapshot.free, request, index, held, placed):
        return None
    is_starting = index in request.holdings.starting
    if is_starting and find_memory_shortfall(request, snapshot.free, placed, held.devices):
        return None
    return placed


def _replan_on_own_nodes(
    snapshot: Snapshot, state: EnsembleState, index: int, held: Replica
) -> ReplicaPlacement | None:
    request = state.request
    is_starting = index in request.holdings.starting
    if not all(snapshot.free.has_stated_cpu(request, device.node, held.devices) for device in held.devices):
        return None
    devices = trim_to_limit(request, held.devices)
    restricted = restrict_to_gpus(request, index)
    for extra in ((), find_extra_devices(snapshot.quota.limit(restricted), snapshot.free, devices)):
        try:
            placed = plan_on_devices(restricted, (*devices, *extra), held.running, snapshot.solve)
            if is_starting or placed.running != held.running:
                placed = fit_host_memory(restricted, snapshot.free, placed, snapshot.solve, held.devices)
        except EnsembleError as error:
            if isinstance(error, HostMemoryError) and is_starting:
                state.oversized[index] = error
            continue
        if _can_run(snapshot.free, request, index, held, placed):
            return placed
    return None


def _plan_on_share(snapshot: Snapshot, state: EnsembleState, index: int, held: Replica) -> ReplicaPlacement | None:
    """Keep a replica on its share or, if it no longer fits or may not share, plan it beside it, or return None."""
    request = state.request
    if request.constraints.sharing:
        # A new pod gets its memory limits from the current profiles, so those must still fit the share.
        is_unchanged = state.is_intact(index, held) and index not in request.holdings.starting
        plan = plan_as_running if is_unchanged else keep_share
        placed = plan(request, held, snapshot.solve)
        if placed is not None and _can_run(snapshot.free, request, index, held, placed):
            return placed
    return snapshot.try_place(restrict_to_gpus(request, index), state.siblings)


def plan_surge(
    snapshot: Snapshot, state: EnsembleState, index: int, held: Replica, kept: ReplicaPlacement
) -> ReplicaPlacement | None:
    """Return a comparable plan on free devices, if changing the replica on its own devices would interrupt it."""
    request = state.request
    if not request.moves.surge or index in request.holdings.starting or kept.running == held.running:
        return None
    if 0 < request.moves.max_surge < request.demand.replicas:  # `Mover.surge` keeps within the limit
        return None
    placed = snapshot.try_place(restrict_to_gpus(request, index), state.siblings)
    return placed if placed is not None and placed.score >= kept.score / MIN_GAIN else None


def _can_run(free: Ledger, request: DeviceRequest, index: int, held: Replica, placed: ReplicaPlacement) -> bool:
    """Return whether the placement needs no new pod, or a new pod could start on its devices once they are free."""
    keeps_pods = index not in request.holdings.starting and placed.running.items() <= held.running.items()
    if keeps_pods:
        return True
    if has_cpu_pod_on_gpu_node(request, free, placed):
        return False
    return all(accepts_new_pod(free.nodes[device.node], device, request.constraints) for device in placed.devices)


def accepts_new_pod(node: Node, device: Device, constraints: NodeConstraints) -> bool:
    """Return whether a new pod could start on a device once it is free."""
    if explain_unschedulable(node, constraints) is not None:
        return False
    _, name = device.gpu_slot
    return name not in node.closed_gpus and device.type not in constraints.explain_unsupported_gpus(node)
