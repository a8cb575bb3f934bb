"""Gives one replica its devices: those that it has, or else free ones, or else those of its victims."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial

from ensemble_operator.controller.decision import Nomination, Shortfall
from ensemble_operator.controller.scheduler.allocation.deferral import should_defer
from ensemble_operator.controller.scheduler.allocation.growth import SlowDevicesError, place_for_gain
from ensemble_operator.controller.scheduler.allocation.running import plan_on_own_devices, plan_surge
from ensemble_operator.controller.scheduler.allocation.snapshot import Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState
from ensemble_operator.controller.scheduler.allocation.unpinned import find_node_for_pending_pod
from ensemble_operator.controller.scheduler.allocation.victims import Preemption, VictimSelector
from ensemble_operator.controller.scheduler.placement import restrict_to_gpus, warm_started
from ensemble_operator.controller.scheduler.quota import refund_pod_quota
from ensemble_operator.controller.scheduler.request import DeviceRequest, Replica, ReplicaPlacement
from ensemble_operator.controller.scheduler.shortfall import explain_shortfall
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.unpinned import is_unpinned, is_unscheduled
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

_NO_CPU_FALLBACK = "; it ran on GPUs, and falls back to CPU only if spec.devices.kinds includes CPU"
_NOT_HELD = Replica((), {})


class ReplicaPlacer:
    """Places the replicas of one allocation."""

    def __init__(self, snapshot: Snapshot, victims: VictimSelector) -> None:
        self._snapshot = snapshot
        self._victims = victims

    def place(self, state: EnsembleState, index: int) -> None:
        """Move a replica from `state.held` to `state.placed`, or record why it waits."""
        request = state.request
        held = state.held.pop(index, _NOT_HELD)
        if index in request.holdings.rejected and self._leave_rejecting_node(state, index, held):
            return
        if index in request.holdings.broken and self._preempt_for_stuck_replica(state, index, held):
            return
        if held.devices and not _is_pinned_in_vain(request, index, held) and self._keep(state, index, held):
            return
        if (placed := find_node_for_pending_pod(self._snapshot, request, index)) is not None:
            self._start(state, index, placed)
            return
        is_new = index not in request.holdings.replicas
        if is_new and state.waiting is not None:
            return  # if one new replica does not fit, neither does the next
        self._move_to_free(state, index, held)

    def plan_without_allocating(self, state: EnsembleState) -> None:
        """Plan a PlanOnly ensemble on the remaining devices."""
        request = state.request
        trial = self._snapshot.copy()
        for index in sorted(request.demand.indices):
            try:
                placed = trial.place(request, state.siblings, {})
            except EnsembleError as error:
                state.waiting, state.remedy = _explain_waiting(trial, request, index, error)
                return
            state.placed[index] = placed
            trial.claim(request, placed.devices)

    def _keep(self, state: EnsembleState, index: int, held: Replica) -> bool:
        """Keep a replica on its nodes, or start its successor beside it. Return False if it cannot stay."""
        request = state.request
        kept = plan_on_own_devices(self._snapshot, state, index, held)
        if kept is None:
            return False
        state.kept.add(index)
        surged = plan_surge(self._snapshot, state, index, held, kept)
        if surged is not None:
            state.placed[index] = surged
            self._snapshot.start(request, surged)
            return True
        needs_memory = index in request.holdings.starting or kept.running != held.running
        self._snapshot.keep(request, held.devices, kept, needs_memory=needs_memory)
        state.placed[index] = kept
        self._victims.record_placement(request, kept)
        return True

    def _move_to_free(self, state: EnsembleState, index: int, held: Replica) -> None:
        """Start a replica on free devices. Otherwise it waits for its siblings' update, for victims or for capacity."""
        self._snapshot.release(state.request, held.devices)
        try:
            placed = self._place_on_free(state, index, held)
        except EnsembleError as error:
            if should_defer(self._snapshot, state, index, fits=False):
                self._defer(state, index, held)
            else:
                self._preempt_or_wait(state, index, held, error)
            return
        if should_defer(self._snapshot, state, index, fits=True):
            self._defer(state, index, held)
        else:
            self._start(state, index, placed)

    def _defer(self, state: EnsembleState, index: int, held: Replica) -> None:
        state.deferred.add(index)
        state.stranded[index] = state.request.holdings.replicas[index]
        self._snapshot.claim(state.request, held.devices)

    def _start(self, state: EnsembleState, index: int, placed: ReplicaPlacement) -> None:
        state.placed[index] = placed
        self._snapshot.start(state.request, placed)
        self._victims.record_placement(state.request, placed)

    def _leave_rejecting_node(self, state: EnsembleState, index: int, held: Replica) -> bool:
        """Replan a replica whose pod a node rejects or cannot run: elsewhere, or with fewer resources of that node.

        Return False if there is no alternative. The replica then keeps waiting, since the node may still accept it.
        """
        request = restrict_to_gpus(state.request, index)
        trial = self._snapshot.copy()
        trial.release(request, held.devices)
        is_starting = index in request.holdings.starting
        if not is_starting:
            request = refund_pod_quota(request, held.devices)  # a failed pod stops before the next one starts
        for candidate in request.list_attempts(trial.list_planned_nodes(request.avoided_nodes)):
            try:
                placed = place_for_gain(trial, state, index, candidate, held.running)
            except EnsembleError:
                continue
            # Each step leads to a better node or to a smaller pod, so the steps end.
            is_better_node = any(device.node in candidate.avoided_nodes for device in held.devices)
            is_smaller = is_starting and len(placed.devices) < len(held.devices)
            if is_better_node or is_smaller:
                self._restart(state, index, held, placed)
                return True
        return False

    def _preempt_for_stuck_replica(self, state: EnsembleState, index: int, held: Replica) -> bool:
        """Look for victims if an ensemble is down, and no healthy device is free. Return whether the replica has left.

        It keeps its devices until the victims have terminated.
        """
        if not (state.is_down and state.request.rank.reclaims):
            return False
        request = refund_pod_quota(restrict_to_gpus(state.request, index), held.devices)
        preemption = self._victims.preempt(state, state.request, lambda snapshot: snapshot.try_place(request, {}))
        if preemption is None:
            return False
        if preemption.pods:
            _nominate(state, index, preemption)
            return False
        self._restart(state, index, held, preemption.placed)
        return True

    def _restart(self, state: EnsembleState, index: int, held: Replica, placed: ReplicaPlacement) -> None:
        """Start a failed replica on other devices. Its old pods keep theirs until they are gone."""
        request = state.request
        self._snapshot.release(request, held.devices)
        self._start(state, index, placed)
        self._snapshot.claim(request, (d for d in held.devices if (d.node, d.name) in request.holdings.pod_slots))

    def _place_on_free(self, state: EnsembleState, index: int, held: Replica) -> ReplicaPlacement:
        """Return a placement on free devices, which are on an avoided node only if no others fit."""
        request = restrict_to_gpus(state.request, index)
        pending_devices = request.holdings.replicas.get(index, _NOT_HELD).devices
        if is_unscheduled(pending_devices):
            request = refund_pod_quota(request, pending_devices)
        solve = warm_started(request.holdings.replaced.get(index), self._snapshot.solve)
        # A rollout does not wait again for a pool that has failed to scale up. It replaces the pods on their devices.
        is_surge = index in request.holdings.replaced
        failed_pools = self._snapshot.list_planned_nodes(request.avoided_nodes) if is_surge else frozenset()
        *preferred, anywhere = request.list_attempts(failed_pools)
        for candidate in preferred:
            with suppress(EnsembleError):
                return place_for_gain(self._snapshot, state, index, candidate, held.running, solve)
        return place_for_gain(self._snapshot, state, index, anywhere, held.running, solve)

    def _preempt_or_wait(self, state: EnsembleState, index: int, held: Replica, error: EnsembleError) -> None:
        """Handle a replica that does not fit the free devices, for the reason `error`."""
        request = state.request
        preemption = self._victims.preempt(state, request, partial(_try_anywhere, state, index))
        if preemption is not None and not preemption.pods:
            self._start(state, index, preemption.placed)
            return
        if preemption is not None:
            _nominate(state, index, preemption)
        elif state.nomination is None:
            state.waiting, state.remedy = _explain_waiting(
                self._snapshot, request, index, state.oversized.get(index, error)
            )

        keeps_pods = index not in state.preempted and index not in state.oversized
        before = request.holdings.replicas.get(index)
        if before is not None and keeps_pods and not is_unscheduled(before.devices):
            state.stranded[index] = before
            self._snapshot.claim(request, _list_devices_to_keep(request, held))
        if isinstance(error, SlowDevicesError):
            state.declined_rate = error.rate
        elif state.nomination is None:
            self._victims.reserve(state)


def _list_devices_to_keep(request: DeviceRequest, held: Replica) -> tuple[Device, ...]:
    """Return what a stranded replica keeps. The cores of an unpinned pod that is gone would only use up its quota."""
    has_pod = any((device.node, device.name) in request.holdings.pod_slots for device in held.devices)
    return () if is_unpinned(held.devices) and not has_pod else tuple(held.devices)


def _is_pinned_in_vain(request: DeviceRequest, index: int, held: Replica) -> bool:
    """Return whether a CPU pod waits for a node that rejects it. Unpinned, it would make an autoscaler add another."""
    is_rejected = index in request.holdings.rejected and index in request.holdings.starting
    if not (is_rejected and request.demand.can_be_unpinned) or is_unpinned(held.devices):
        return False
    return not request.holdings.ready_pods and all(device.kind is DeviceKind.CPU for device in held.devices)


def _nominate(state: EnsembleState, index: int, preemption: Preemption) -> None:
    state.nomination = Nomination(index, preemption.placed.plan, preemption.pods)
    state.waiting = f"waiting for {len(preemption.pods)} preempted pod(s) to terminate"


def _try_anywhere(state: EnsembleState, index: int, snapshot: Snapshot) -> ReplicaPlacement | None:
    """Return a replica's placement, even on an avoided node, or None if it does not fit."""
    request = replace(restrict_to_gpus(state.request, index), avoided_nodes=frozenset())
    try:
        return place_for_gain(snapshot, state, index, request, {})
    except EnsembleError:
        return None


def _explain_waiting(snapshot: Snapshot, request: DeviceRequest, index: int, error: EnsembleError) -> Shortfall:
    request = snapshot.quota.limit(restrict_to_gpus(request, index))
    text, remedy = explain_shortfall(request, snapshot.free, snapshot.capacity, error)
    if index in request.demand.gpu_members and not request.demand.is_autoscaled:
        text += _NO_CPU_FALLBACK
    return Shortfall("; ".join([text, *sorted(set(request.rank.preemption_failures.values()))]), remedy)
