"""The order of one allocation.

Invariants:

- A device is booked once, whether for a serving or a profiling pod. All bookings go through one `Snapshot`.
- A pod keeps its devices unless another ensemble fits nowhere else, and either has a higher priority with preemption
  enabled, or is down and reclaims a surplus. Even then it is only nominated, and keeps them until it terminates.
- A replica that lost devices and finds no others is stranded, and its remaining pods are kept.
- A waiting ensemble reserves free devices, so that lower ranks cannot starve it, but only if it would fit once they
  released theirs.
- A move gets only devices that no waiting replica can use, and starts the new pods before it stops the old ones.
- An optional move lands on no node that is the likely cause of any ensemble's fault.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from ensemble_operator.controller.scheduler.allocation.consolidation import consolidate
from ensemble_operator.controller.scheduler.allocation.moves import Mover
from ensemble_operator.controller.scheduler.allocation.profilers import ProfilerPlacer
from ensemble_operator.controller.scheduler.allocation.replicas import ReplicaPlacer
from ensemble_operator.controller.scheduler.allocation.running import claim_held_devices, claim_released_shares
from ensemble_operator.controller.scheduler.allocation.snapshot import Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState, Grant
from ensemble_operator.controller.scheduler.allocation.turns import list_turns
from ensemble_operator.controller.scheduler.allocation.unpinned import unpin_cpu_pods
from ensemble_operator.controller.scheduler.allocation.vacating import vacate_devices
from ensemble_operator.controller.scheduler.allocation.victims import VictimSelector
from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.controller.scheduler.placement import Solve
from ensemble_operator.controller.scheduler.request import DeviceRequest, ProfilerRequest, Surroundings, rank_requests
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory

_NO_SURROUNDINGS = Surroundings()


@dataclass(frozen=True, slots=True)
class Allocation:
    """The allocation result for the cluster."""

    grants: Mapping[str, Grant]
    """Grant by ensemble key."""
    left: Ledger
    """Devices that are neither used nor reserved."""


def allocate(
    requests: Iterable[DeviceRequest],
    inventory: Inventory | Ledger,
    solve: Solve,
    busy: Iterable[Device] = (),
    profilers: Iterable[ProfilerRequest] = (),
    surroundings: Surroundings = _NO_SURROUNDINGS,
) -> Allocation:
    """Allocate devices. The result does not depend on the order of the requests.

    Args:
        requests: One per ensemble. Suspended and deleted ensembles are absent and hold nothing.
        inventory: All devices, including those of the operator's pods, or a ledger of them, which is not modified.
        busy: Devices of the operator's other pods, such as profiling or terminating ones.
        profilers: The profiling pods that need devices. Their ensembles get a grant even without a request.
    """
    capacity = Ledger(inventory) if isinstance(inventory, Inventory) else inventory
    busy = tuple(busy)
    snapshot = Snapshot.create(capacity, solve, busy)
    states = _rank_ensembles(requests, profilers, surroundings)
    serving = [state for state in states if not state.request.plan_only]

    # 1. Running replicas claim their devices, so that none counts as free.
    for state in serving:
        claim_held_devices(snapshot, state)
        state.assign_tiers()

    # 2. In its turn, each replica keeps its devices, gets others, or waits. So do the profiling pods that it needs.
    victims = VictimSelector(snapshot, states, surroundings)
    placer = ReplicaPlacer(snapshot, victims)
    profiler_placer = ProfilerPlacer(snapshot, victims)
    for turn in list_turns(states):
        for index in turn.indices:
            placer.place(turn.state, index)
        claim_released_shares(snapshot, turn.state.request)
        if turn.has_profilers:
            profiler_placer.place_blocking(turn.state, turn.tier)

    # 3. Running replicas move to the devices that are left: those that must be replaced, one that is in the way of a
    # waiting pod, those that gain from it, and those of a half-empty node.
    mover = Mover(snapshot, busy, surroundings.suspect_nodes)
    for state in serving:
        mover.surge(state)
    vacate_devices(mover, serving, victims.unplaced, busy)
    for state in serving:
        (mover.rebalance if state.request.constraints.sharing else mover.improve)(state)
    consolidate(mover, serving)

    # 4. PlanOnly ensembles are planned on the rest, and the other profiling pods get it.
    for state in states:
        if state.request.plan_only:
            placer.plan_without_allocating(state)
    profiler_placer.place_on_spare_devices(states)

    # 5. kube-scheduler chooses the nodes of CPU pods.
    unpin_cpu_pods(snapshot, serving, busy, surroundings)
    return Allocation({state.request.key: state.to_grant() for state in states}, snapshot.free)


def _rank_ensembles(
    requests: Iterable[DeviceRequest], profilers: Iterable[ProfilerRequest], surroundings: Surroundings
) -> list[EnsembleState]:
    by_key = {request.key: request for request in requests}
    profilers_by_key: dict[str, list[ProfilerRequest]] = defaultdict(list)
    for profiler in profilers:
        request = profiler.request
        profilers_by_key[request.key].append(profiler)
        if request.key not in by_key:  # it cannot be planned yet, so it has a rank but no replicas
            by_key[request.key] = replace(request, demand=replace(request.demand, indices=frozenset()))
    profiling_keys = {profiler.request.key for profiler in surroundings.running_profilers}
    return [
        EnsembleState(
            request, profilers_by_key.get(request.key, ()), has_running_profiler=request.key in profiling_keys
        )
        for request in rank_requests(by_key.values())
    ]
