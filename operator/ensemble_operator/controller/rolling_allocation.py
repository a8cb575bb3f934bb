"""Device allocation during rolling updates: beside what a copy holds (surge), else in its place."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ensemble_operator.api.rollout import Strategy
from ensemble_operator.controller.allocation import Allocation, allocate
from ensemble_operator.controller.cluster_state import ObjectKey
from ensemble_operator.controller.copy_placement import Solve
from ensemble_operator.controller.demand import Demand, _surge_request
from ensemble_operator.controller.ledger import Ledger
from ensemble_operator.controller.request import DeviceRequest
from ensemble_operator.inventory.device import Device
from ensemble_runtime.config import DeviceKind

_MAX_ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class RollingAllocation:
    """The allocation of all devices."""

    allocation: Allocation
    frozen: frozenset[ObjectKey]
    """Ensembles for whose new revision there is no room in any way: what they hold is theirs."""


def allocate_rolling(
    requests: Mapping[ObjectKey, tuple[Demand, DeviceRequest]],
    everything: Ledger,
    solve: Solve,
    taken: Iterable[Device],
) -> RollingAllocation:
    """Hand out the devices.

    Copies of an older revision are first planned beside what they hold; where there is no room, on what they hold;
    where that does not do either, what runs is left as it is.

    Args:
        requests: What each ensemble demands, and asks for.
        everything: What the cluster has, with nothing taken from it.
        solve: The planner.
        taken: The devices of all our pods.
    """
    ours = {(d.node, d.name): d for d in taken if d.kind is not DeviceKind.SIMULATED}
    aside = {
        key
        for key, (demand, _) in requests.items()
        if demand.changing and demand.spec.rollout.strategy is not Strategy.RECREATE and not demand.alone
    }
    frozen: set[ObjectKey] = set()
    for _ in range(_MAX_ATTEMPTS):
        asked = [
            _surge_request(demand, request) if key in aside else request
            for key, (demand, request) in requests.items()
            if key not in frozen
        ]
        allocation = allocate(asked, everything, solve, _busy_devices(asked, ours))
        short = {
            key
            for key, (demand, request) in requests.items()
            if key not in frozen and demand.changing - allocation.grants[request.key].plans.keys()
        }
        blocked = {k for k in short - aside if allocation.grants[requests[k][1].key].preempted_by is None}
        if not short & aside and not blocked:
            break
        aside -= short
        frozen |= blocked
    return RollingAllocation(allocation, frozenset(frozen))


def _busy_devices(asked: Iterable[DeviceRequest], ours: Mapping[ObjectKey, Device]) -> tuple[Device, ...]:
    """Devices of our pods that no copy is planned on: of pods that go away, that are replaced, that profile."""
    held = {(d.node, d.name) for request in asked for copy in request.held.values() for d in copy.devices}
    return tuple(device for slot, device in ours.items() if slot not in held)
