"""Moves running replicas to the devices that are left. A replica keeps its old devices until the new pods serve."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from ensemble_operator.controller.decision import Notice
from ensemble_operator.controller.scheduler.allocation.snapshot import Snapshot
from ensemble_operator.controller.scheduler.allocation.state import MIN_GAIN, EnsembleState
from ensemble_operator.controller.scheduler.placement import can_improve, restrict_to_gpus, warm_started
from ensemble_operator.controller.scheduler.request import DeviceRequest, Replica, ReplicaPlacement
from ensemble_operator.controller.scheduler.sharing import get_share, has_outgrown, is_alone, place_share
from ensemble_operator.inventory.constraints import is_draining
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.unpinned import is_unpinned
from ensemble_runtime.config import DeviceKind

_NOT_SHARED = "a replica has its own devices: it is too large or too busy for a share, or no shareable GPU has capacity"
_OVERLOADED = "a replica has outgrown its share or its devices and cannot move: add a GPU, and allow replanning"


class Mover:
    """Moves the replicas of one allocation."""

    def __init__(self, snapshot: Snapshot, busy: Iterable[Device], suspect_nodes: frozenset[str]) -> None:
        """Take the devices of the operator's pods that belong to no replica. See `Surroundings` for the nodes."""
        self.snapshot = snapshot
        self.suspect_nodes = suspect_nodes
        self.draining_nodes = frozenset(name for name, node in snapshot.capacity.nodes.items() if is_draining(node))
        self.busy_nodes = {device.node for device in busy}
        """The nodes with such a pod, or with a replica that is about to leave."""

    def restrict_optional_move(self, request: DeviceRequest) -> DeviceRequest:
        """Return a request for a move that need not happen, and so skips the nodes that any ensemble suspects."""
        if not self.suspect_nodes:
            return request
        return replace(request, avoided_nodes=request.avoided_nodes | self.suspect_nodes)

    def move(self, state: EnsembleState, index: int, placed: ReplicaPlacement, cause: str) -> None:
        """Start a replica on other devices, while it keeps its current ones. An Event reports the `cause`."""
        source = _describe_devices(state.placed[index])
        message = f"replica {index} moves from {source} to {_describe_devices(placed)}, because {cause}"
        state.notices.append(Notice("MovingReplica", message))
        self.busy_nodes |= state.placed[index].nodes
        self.snapshot.start(state.request, placed)
        state.placed[index] = placed
        state.kept.discard(index)
        if self.suspect_nodes:
            state.pinned.add(index)

    def surge(self, state: EnsembleState) -> None:
        """Move replicas to free devices, within `max_surge`, if they must be replaced.

        That applies if their node drains, an eviction waits, an update would stop their pods, or they are slow. An
        update with one spare device thus proceeds replica by replica: each takes the devices of the previous one.
        """
        request = state.request
        replacing, surging = _split_changing_replicas(state)
        draining = self._list_draining_replicas(state)
        leaving = draining | (request.moves.evicted & (state.kept | replacing))
        surging -= replacing | leaving
        updated = replacing - leaving if request.moves.surge else set()
        slow = (request.moves.slow & state.kept) - leaving - replacing - surging
        for index in (*sorted(leaving), *sorted(updated), *sorted(slow)):
            if len(surging) >= request.moves.max_surge:
                return
            if index in draining:
                placed, cause = self._place_required(state, index), "its node is being drained"
            elif index in leaving:
                placed, cause = self._place_required(state, index), "its pod is being evicted"
            elif index in updated:
                placed, cause = self._place_update(state, index), "an update on its own devices would interrupt it"
            else:
                placed, cause = self._place_instead_of_slow(state, index), "it is much slower than its siblings"
            if placed is not None:
                self.move(state, index, placed, cause)
                surging.add(index)

    def _place_required(self, state: EnsembleState, index: int) -> ReplicaPlacement | None:
        """Return a placement on any free devices. An avoided node is the last choice, but better than a gap."""
        failed_pools = self.snapshot.list_planned_nodes(state.request.avoided_nodes)
        for attempt in state.request.list_attempts(failed_pools, self.suspect_nodes):
            placed = self._place_successor(state, index, attempt.avoided_nodes)
            if placed is not None:
                return placed
        return None

    def _place_update(self, state: EnsembleState, index: int) -> ReplicaPlacement | None:
        """Return a placement beside an outdated replica. Only the last one that serves accepts worse devices."""
        serving = {pod.replica for pod in state.request.holdings.ready_pods}
        if serving == {index}:
            return self._place_required(state, index)
        placed = self._place_successor(state, index, state.request.avoided_nodes | self.suspect_nodes)
        return placed if is_comparable(placed, state.placed[index]) else None

    def _place_instead_of_slow(self, state: EnsembleState, index: int) -> ReplicaPlacement | None:
        """Return an equal placement for a slow replica: on another node, or else on another GPU of its own."""
        before = state.placed[index]
        avoided = state.request.avoided_nodes | self.suspect_nodes
        for skipped in (avoided, avoided - before.nodes):
            placed = self._place_successor(state, index, skipped)
            if placed is not None and is_comparable(placed, before) and not is_slower(placed, before):
                return placed
        return None

    def _list_draining_replicas(self, state: EnsembleState) -> set[int]:
        if not self.draining_nodes:
            return set()
        return {index for index, placed in state.placed.items() if placed.nodes & self.draining_nodes}

    def _place_successor(self, state: EnsembleState, index: int, avoided: frozenset[str]) -> ReplicaPlacement | None:
        """Return a replica's placement on free devices, with its present cells as far as they suit those."""
        before = state.placed[index]
        if index in state.request.moves.evicted:  # the cordon or the taint may not have been observed yet
            avoided |= before.nodes
        request = restrict_to_gpus(state.request, index)
        request = replace(request, avoided_nodes=avoided | self.draining_nodes)
        solve = warm_started(Replica(before.devices, before.running), self.snapshot.solve)
        snapshot = self.snapshot
        if dropped_cores := _list_dropped_cores(state, index):
            # The old pod keeps these cores until its successor is ready, so a successor on them would stay Pending.
            snapshot = snapshot.copy()
            snapshot.free.claim(dropped_cores)
        return snapshot.try_place(request, state.siblings - Counter(before.nodes), solve)

    def improve(self, state: EnsembleState) -> None:
        """Replan one replica on free devices if it gains enough."""
        request = state.request
        snapshot = self.snapshot
        if not request.moves.replans or request.holdings.starting:
            return
        if request.holdings.without_image:  # a successor would probably only hold another device
            return
        for index in sorted(state.kept & request.holdings.up_to_date):
            placed = state.placed[index]
            may_gain = request.moves.ratios_drifted or can_improve(snapshot.quota.limit(request), snapshot.free, placed)
            if not may_gain:
                continue
            optional = self.restrict_optional_move(restrict_to_gpus(request, index))
            better = snapshot.try_place(optional, state.siblings, scale_up=False)
            if better is not None and better.score >= MIN_GAIN * placed.score:
                self.move(state, index, better, "its objective gains there")
                return

    def rebalance(self, state: EnsembleState) -> None:
        """Move one replica of an ensemble that shares GPUs, if it has outgrown its devices or could free a GPU."""
        request = state.request
        if request.demand.on_cpu:
            return
        if any(get_share(placed.devices) is None for placed in state.placed.values()):
            state.sharing_note = _NOT_SHARED
        is_settled = len(request.holdings.live_pods) <= sum(len(placed.devices) for placed in state.placed.values())
        if request.holdings.starting or not is_settled:
            return
        for index in sorted(state.kept):
            if (placed := state.placed[index]).running != request.holdings.replicas[index].running:
                continue
            outgrown = has_outgrown(request, self.snapshot.free, placed, self.snapshot.solve)
            if request.moves.replans and (moved := self._find_move(state, index, outgrown=outgrown)) is not None:
                self.move(state, index, moved, "it has outgrown its devices" if outgrown else "that frees a GPU")
                return
            if outgrown:
                state.sharing_note = _OVERLOADED

    def _find_move(self, state: EnsembleState, index: int, *, outgrown: bool) -> ReplicaPlacement | None:
        """Return larger devices for a replica that has outgrown its own, or a share for one that is alone on a GPU."""
        request = self.restrict_optional_move(state.request)
        snapshot = self.snapshot
        placed = state.placed[index]
        siblings = state.siblings - Counter(placed.nodes)
        _, shares = snapshot.free.shared_gpus.get(placed.devices[0].gpu_slot, (None, ()))
        alone = is_alone(request, shares)
        if not outgrown:
            if request.demand.observed_rate is None or not alone:
                return None
            limited = snapshot.quota.limit(request)
            return place_share(limited, snapshot.free, siblings, {}, snapshot.solve, join_only=bool(shares))
        if (better := snapshot.try_place(restrict_to_gpus(request, index), siblings)) is None:
            return None
        gain = MIN_GAIN if alone else 1 / MIN_GAIN  # leaving neighbours behind is a gain in itself
        return better if get_share(better.devices) or better.plan.rate >= gain * placed.plan.rate else None


def is_comparable(placed: ReplicaPlacement | None, before: ReplicaPlacement) -> bool:
    """Return whether a placement meets the objective about as well as the present one."""
    return placed is not None and placed.score >= before.score / MIN_GAIN


def is_slower(placed: ReplicaPlacement, before: ReplicaPlacement) -> bool:
    """Return whether a placement serves a clearly lower rate than the present one, whatever the objective."""
    return placed.capacity < before.capacity / MIN_GAIN


def _describe_devices(placed: ReplicaPlacement) -> str:
    types = " and ".join(sorted({device.type for device in placed.devices}))
    return f"{types} on {', '.join(sorted(placed.nodes))}"


def _split_changing_replicas(state: EnsembleState) -> tuple[set[int], set[int]]:
    """Return the ready replicas whose new plan needs their present devices, and those whose plan has others.

    An unpinned pod needs no particular devices; see `rollout.surge`.
    """
    replacing: set[int] = set()
    surging: set[int] = set()
    for index, digest, devices in state.request.holdings.ready_pods:
        placed = state.placed.get(index)
        if placed is not None and digest != placed.plan.digest:
            overlaps = {(d.node, d.name) for d in devices} & {(d.node, d.name) for d in placed.devices}
            (replacing if overlaps and not is_unpinned(placed.devices) else surging).add(index)
    return replacing, surging


def _list_dropped_cores(state: EnsembleState, index: int) -> list[Device]:
    """Return the CPU devices that a replica's running pods hold, but its new plan does not use."""
    holdings = state.request.holdings
    held = holdings.replicas.get(index)
    if held is None:
        return []
    planned_slots = {(device.node, device.name) for device in state.placed[index].devices}
    dropped_slots = holdings.live_pods.keys() - planned_slots
    cores = [device for device in held.devices if device.kind is DeviceKind.CPU]
    return [device for device in cores if (device.node, device.name) in dropped_slots]
