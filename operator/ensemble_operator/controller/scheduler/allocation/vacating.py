"""Moves one replica out of the way of a waiting pod, if that harms no ensemble.

It moves to slower devices only for an ensemble that is down, and only if its own objective holds there.

Unlike a victim, the replica serves until its successor is ready. The waiting pod then gets the devices in its turn.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from ensemble_operator.api.objective import Goal
from ensemble_operator.controller.scheduler.allocation.moves import Mover, is_comparable, is_slower
from ensemble_operator.controller.scheduler.allocation.snapshot import Attempt, Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState, Holder
from ensemble_operator.controller.scheduler.placement import restrict_to_gpus
from ensemble_operator.controller.scheduler.request import DeviceRequest, ReplicaPlacement
from ensemble_operator.inventory.device import Device

_MAX_TRIALS = 32
"""The number of moves that one cycle tries, which keeps its cost linear in the number of nodes."""
_HEADROOM = 2.0
"""The multiple of its recent peak that a replica must sustain on slower devices."""


def vacate_devices(
    mover: Mover, states: Sequence[EnsembleState], waiting: Mapping[EnsembleState, Attempt], busy: Iterable[Device]
) -> None:
    """Start at most one move, for the first waiting ensemble that it helps.

    Args:
        waiting: The first pod of each ensemble that did not fit, in the order of their turns.
        busy: The devices of pods that belong to no replica, such as those of an earlier move.
    """
    if not waiting:
        return
    leaving = {(device.node, device.name) for device in busy}
    for state in waiting:
        state.vacated = state.request.vacated & leaving
    snapshot = mover.snapshot
    for state, holder in islice(_list_candidates(snapshot, states, waiting), _MAX_TRIALS):
        moved = _place_elsewhere(mover, holder, may_be_slower=state.is_down)
        if moved is not None and _fits_after_move(snapshot, holder, moved, waiting[state]):
            state.vacated = frozenset((device.node, device.name) for device in holder.devices)
            need = "has no replica" if state.is_down else "waits for devices"
            holder.state.pinned.add(holder.index)
            mover.move(holder.state, holder.index, moved, f"{state.request.key} {need}, and fits nowhere else")
            return


def _list_candidates(
    snapshot: Snapshot, states: Sequence[EnsembleState], waiting: Mapping[EnsembleState, Attempt]
) -> Iterator[tuple[EnsembleState, Holder]]:
    """Yield each waiting ensemble with each replica that may be in its way: the largest devices, then the youngest."""
    holders = [holder for state in reversed(states) for holder in _list_movable(snapshot, state)]
    if not holders:
        return
    holders.sort(key=lambda holder: -max(device.memory_bytes for device in holder.devices))
    empty_cluster = Snapshot(snapshot.capacity, snapshot.capacity, snapshot.solve)
    for state, attempt in waiting.items():
        if not state.vacated and attempt(empty_cluster) is not None:
            yield from ((state, holder) for holder in holders if _may_help(holder, state))


def _may_help(holder: Holder, waiting: EnsembleState) -> bool:
    """Return whether a replica does not outrank a waiting ensemble, and has a device type that the latter can use."""
    if waiting.request.rank.is_outranked_by(holder.state.request.rank):
        return False
    requests = (waiting.request, *(profiler.request for profiler in waiting.profilers))
    types: set[str] = set()
    for request in requests:
        for member in request.members:
            types.update(member.profiles)
    return any(device.type in types for device in holder.devices)


def _fits_after_move(snapshot: Snapshot, holder: Holder, moved: ReplicaPlacement, attempt: Attempt) -> bool:
    trial = snapshot.without([holder])
    trial.start(holder.state.request, moved)
    return attempt(trial) is not None


def _place_elsewhere(mover: Mover, holder: Holder, *, may_be_slower: bool) -> ReplicaPlacement | None:
    """Return a replica's placement on free devices of existing nodes, if its objective holds there."""
    state = holder.state
    before = state.placed[holder.index]
    request = mover.restrict_optional_move(restrict_to_gpus(state.request, holder.index))
    moved = mover.snapshot.try_place(request, state.siblings - Counter(before.nodes), scale_up=False)
    if moved is None or (is_slower(moved, before) and not may_be_slower):
        return None
    return moved if _meets_objective(request, before, moved) else None


def _list_movable(snapshot: Snapshot, state: EnsembleState) -> Iterator[Holder]:
    """Yield the replicas that allow a move, if nothing else changes in their ensemble and a free device may suit it."""
    request = state.request
    holdings = request.holdings
    movable = state.kept & holdings.up_to_date & request.moves.yielding
    if not movable or holdings.starting or state.waiting is not None or request.constraints.sharing:
        return
    host = request.host
    free = snapshot.free.count_all_free(request.constraints, host.pod_millis, host.pod_bytes, host.gpu_millis)
    free_kinds = {device_class.kind for device_class in free}
    if not free_kinds or not _is_settled(state):
        return
    for index in sorted(movable, reverse=True):
        if any(device.kind in free_kinds for device in state.placed[index].devices):
            yield Holder(state, index)


def _is_settled(state: EnsembleState) -> bool:
    """Return whether the ready pods are exactly those of the plans."""
    planned = {(index, placed.plan.digest) for index, placed in state.placed.items()}
    return planned == {(pod.replica, pod.plan_digest) for pod in state.request.holdings.ready_pods}


def _meets_objective(request: DeviceRequest, before: ReplicaPlacement, moved: ReplicaPlacement) -> bool:
    """Return whether a plan is as good as the present one, or meets the latency target at the observed load.

    The planner has already enforced a stated rate. Throughput and Latency state no bound that a slower plan could meet.
    """
    if is_comparable(moved, before):
        return True
    peak_rate = request.demand.peak_rate
    if request.objective.goal is not Goal.GOODPUT or peak_rate is None:
        return False
    return moved.capacity >= _HEADROOM * peak_rate / request.demand.replicas
