"""Keeps the autoscaler from adding a replica that lowers the capacity of its Service.

A Service spreads requests evenly, so it starts to drop them at the number of replicas times the slowest one's rate.
"""

from __future__ import annotations

from collections import Counter

from ensemble_operator.controller.scheduler.allocation.snapshot import Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState, Tier
from ensemble_operator.controller.scheduler.placement import Solve, exclude_device_types
from ensemble_operator.controller.scheduler.request import DeviceRequest, ReplicaPlacement, RunningCells
from ensemble_runtime.errors import EnsembleError


class SlowDevicesError(EnsembleError):
    """A further replica would fit only on devices that are too slow for its share of the requests."""

    def __init__(self, placed: ReplicaPlacement) -> None:
        types = " and ".join(sorted({device.type for device in placed.devices}))
        self.rate = placed.capacity
        super().__init__(
            f"a replica on the free {types} would serve {self.rate:,.0f} {placed.plan.unit}/s and lower the capacity, "
            "because the Service gives all replicas an equal share"
        )


def place_for_gain(
    snapshot: Snapshot,
    state: EnsembleState,
    index: int,
    request: DeviceRequest,
    running: RunningCells,
    solve: Solve | None = None,
) -> ReplicaPlacement:
    """Call `Snapshot.place`. A replica beyond the minimum gets only devices on which it raises the capacity.

    Raises:
        EnsembleError: The replica does not fit, or only on slow devices.
    """
    placed = snapshot.place(request, state.siblings, running, solve)
    if state.tiers[index] is not Tier.GROWTH or request.constraints.sharing or request.demand.on_cpu:
        return placed
    # Replicas of another size are about to retire.
    peers = [other for other in state.placed.values() if len(other.devices) == len(placed.devices)]
    known_types = {device.type for peer in peers for device in peer.devices}
    best = placed
    while peers and not _raises_capacity(snapshot, state, request, peers, placed):
        # Existing nodes come first, so a pool may still have faster devices.
        slow_types = {device.type for device in placed.devices} - known_types
        known_types |= slow_types
        request = exclude_device_types(request, slow_types)
        faster = snapshot.try_place(request, state.siblings, solve) if slow_types else None
        if faster is None:
            raise SlowDevicesError(best)
        placed = faster
    return placed


def _raises_capacity(
    snapshot: Snapshot,
    state: EnsembleState,
    request: DeviceRequest,
    peers: list[ReplicaPlacement],
    placed: ReplicaPlacement,
) -> bool:
    """Return whether a replica raises the capacity, alone or together with those that are still to be placed."""
    slowest = min(peer.capacity for peer in peers)
    before = len(peers) * slowest
    trial = None
    siblings = state.siblings
    unplaced = request.demand.replicas - len(state.placed)
    for replicas in range(len(peers) + 1, len(peers) + unplaced + 1):
        slowest = min(slowest, placed.capacity)
        if replicas * slowest > before:
            return True
        trial = trial or snapshot.copy()
        trial.start(request, placed)
        siblings += Counter(placed.nodes)
        following = trial.try_place(request, siblings)
        if following is None:
            return False
        placed = following
    return False
