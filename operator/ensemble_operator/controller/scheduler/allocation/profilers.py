"""Gives profiling pods their devices. A pod that exists keeps them as `busy` devices, unless it becomes a victim."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial

from ensemble_operator.api.placement import Toleration, TolerationOperator
from ensemble_operator.controller.decision import Nomination
from ensemble_operator.controller.scheduler.allocation.snapshot import Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState, Tier
from ensemble_operator.controller.scheduler.allocation.victims import VictimSelector
from ensemble_operator.controller.scheduler.request import DeviceRequest, ProfilerRequest, ReplicaPlacement, Urgency
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_runtime.config import DeviceKind

_GPU_TOLERATION = Toleration(key=GPU, operator=TolerationOperator.EXISTS)


class ProfilerPlacer:
    """Places the profiling pods of one allocation."""

    def __init__(self, snapshot: Snapshot, victims: VictimSelector) -> None:
        self._snapshot = snapshot
        self._victims = victims
        self._placed: set[tuple[str, str]] = set()
        """The namespace and name of each placed pod. Ensembles with the same model share one."""

    def place_blocking(self, state: EnsembleState, tier: Tier) -> None:
        """Place the pods that an ensemble waits for, but only one in the first tier.

        If none finds a device, one of them may preempt.
        """
        blocking = state.list_profilers(Urgency.BLOCKING)
        if state.profiler_nomination is not None and any(profiler.request.broken_nodes for profiler in blocking):
            return  # a pod on a broken node would count as its first, and it would lose the victim's devices
        if self._preempt_instead_of_broken_nodes(state, blocking):
            return
        for profiler in blocking:
            if profiler.pod not in state.profiler_devices and self._place(state, profiler) and tier is Tier.FIRST:
                return
        if state.has_profiling_prospect:
            return
        for profiler in blocking:
            if profiler.may_displace and self._preempt(state, profiler):
                return

    def _preempt_instead_of_broken_nodes(self, state: EnsembleState, blocking: list[ProfilerRequest]) -> bool:
        """Look for victims if only broken nodes are free for a first pod. Return whether better devices are coming."""
        if state.has_profiling_prospect:
            return False
        candidates = []
        for profiler in blocking:
            request = profiler.request
            if not (request.broken_nodes and request.rank.reclaims):
                return False
            elsewhere = replace(profiler, is_move=True)
            if find_profiler_placement(elsewhere, self._snapshot) is not None:
                return False
            if profiler.may_displace:
                candidates.append(elsewhere)
        for profiler in candidates:
            if self._victims.fits_soon(partial(find_profiler_placement, profiler)) or self._preempt(state, profiler):
                return True
        return False

    def place_on_spare_devices(self, states: Iterable[EnsembleState]) -> None:
        """Place the pods that nothing waits for. Of those in the background, only one runs at a time."""
        has_background_pod = False
        for state in states:
            for profiler in state.list_profilers(Urgency.OPTIONAL):
                self._place(state, profiler)
            for profiler in state.list_profilers(Urgency.BACKGROUND):
                has_background_pod = has_background_pod or self._place(state, profiler)

    def _place(self, state: EnsembleState, profiler: ProfilerRequest) -> bool:
        if (state.request.namespace, profiler.pod) in self._placed:
            state.shared_profilers.add(profiler.pod)
            return True
        if profiler.lacks_image and state.profiler_devices:
            return False
        placed = find_profiler_placement(profiler, self._snapshot)
        if placed is not None:
            self._start(state, profiler, placed)
        return placed is not None

    def _preempt(self, state: EnsembleState, profiler: ProfilerRequest) -> bool:
        preemption = self._victims.preempt(state, profiler.request, partial(find_profiler_placement, profiler))
        if preemption is None:
            return False
        if preemption.pods:
            state.profiler_nomination = Nomination(0, preemption.placed.plan, preemption.pods, profiler.pod)
        else:
            self._start(state, profiler, preemption.placed)
        return True

    def _start(self, state: EnsembleState, profiler: ProfilerRequest, placed: ReplicaPlacement) -> None:
        self._snapshot.start(profiler.request, placed)
        self._victims.record_placement(profiler.request, placed)
        self._placed.add((state.request.namespace, profiler.pod))
        state.profiler_devices[profiler.pod] = placed.devices


def find_profiler_placement(profiler: ProfilerRequest, snapshot: Snapshot) -> ReplicaPlacement | None:
    """Return free devices for a pod. Only a blocking one may cause a scale-up or use an avoided node."""
    request = profiler.request
    if profiler.urgency is not Urgency.BLOCKING:
        return _place_anywhere(snapshot, request, scale_up=False) if _has_free_type(snapshot, request) else None
    for candidate in [request] if profiler.is_move else request.list_attempts():
        placed = _place_anywhere(snapshot, candidate, scale_up=True)
        if placed is not None:
            return placed
    return None


def _has_free_type(snapshot: Snapshot, request: DeviceRequest) -> bool:
    """Return False if a GPU type is fully used. Unlike a placement, this takes no time for each node."""
    first = request.problem.devices[0]
    if first.kind is not DeviceKind.GPU:
        return True
    return any(kind.type == first.type for kind in snapshot.free.count_all_free(request.constraints, 0, 0))


def _place_anywhere(snapshot: Snapshot, request: DeviceRequest, *, scale_up: bool) -> ReplicaPlacement | None:
    for may_scale_up in (False, True) if scale_up else (False,):
        for variant in _list_variants(request):
            placed = snapshot.try_place(variant, {}, scale_up=may_scale_up)
            if placed is not None:
                return placed
    return None


def _list_variants(request: DeviceRequest) -> Iterator[DeviceRequest]:
    """Yield the request, and then one for tainted GPU nodes. A pod with GPUs may use their cores as CPU devices."""
    yield request
    constraints = request.constraints
    if constraints.can_use_gpus and request.problem.devices[0].kind is DeviceKind.CPU:
        tolerations = (*constraints.tolerations, _GPU_TOLERATION)
        yield replace(request, constraints=replace(constraints, tolerations=tolerations))
