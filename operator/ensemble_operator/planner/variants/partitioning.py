"""Planning for members that are partitioned over two devices: a GPU or other device, and a CPU set.

A pair is planned as one device of a composite type such as `A100:cpu-1`. It has the first device's memory, and a batch
conservatively occupies both devices until it completes. A partitioned cell thus trades time for memory, and competes
with unpartitioned cells on the quality of the whole plan. The problem is solved with no member partitioned, then with
all eligible members, and then with one fewer at a time while the plan improves.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.model.plan import Plan, worth
from ensemble_operator.planner.model.problem import PlanMember, Problem
from ensemble_operator.profiles.profile import Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

Solve = Callable[[Problem], list[Plan]]


def pair_type(first: str, second: str) -> str:
    """Return the composite device type that keys the profiles of a pair."""
    return f"{first}:{second}"


def is_pair(type_: str) -> bool:
    """Return whether a device type is the composite type of a pair."""
    return ":cpu-" in type_


def pair_types(devices: Sequence[Device]) -> tuple[str, ...]:
    """Return the types of the pairs that these devices form."""
    return tuple(dict.fromkeys(pair_type(a.type, b.type) for a, b in _form_pairs(devices)))


def possible_pair_types(devices: Sequence[Device]) -> tuple[str, ...]:
    """Return the pair types that these device types could form, ignoring nodes."""
    cores = [device.type for device in devices if device.kind is DeviceKind.CPU]
    scarce = [device.type for device in devices if device.kind is not DeviceKind.CPU]
    return tuple(dict.fromkeys(pair_type(a, b) for a in scarce or cores for b in cores))


def pair_of(devices: Sequence[Device], type_: str) -> tuple[Device, Device]:
    """Return the first pair of the given type."""
    return next(pair for pair in _form_pairs(devices) if pair_type(pair[0].type, pair[1].type) == type_)


def compete(problem: Problem, solve: Solve) -> list[Plan]:
    """Plan with and without partitioning and return the plans, best first.

    Args:
        problem: A problem whose partitionable members have profiles for pair types.
        solve: Solves a problem in which pairs are ordinary devices.

    Raises:
        EnsembleError: The members do not fit, or no plan meets the objective.
    """
    eligible = [member.name for member in problem.members if member.pairs]
    unpartitioned = dataclasses.replace(problem, members=tuple(_without_pairs(member) for member in problem.members))
    failure: EnsembleError | None = None
    found: list[Plan] = []
    try:
        found += solve(unpartitioned)
    except EnsembleError as error:
        failure = error
    split = frozenset(eligible)
    best = _solve_partitioned(problem, split, solve)
    found += best
    while best and len(split) > 1:
        fewer = [(_solve_partitioned(problem, split - {name}, solve), split - {name}) for name in sorted(split)]
        plans, rest = max(((p, s) for p, s in fewer if p), key=lambda pair: worth(pair[0][0]), default=([], split))
        if not plans or worth(plans[0]) <= worth(best[0]):
            break
        best, split = plans, rest
        found += best
    if not found:
        assert failure is not None, "a problem without a plan has an error"
        raise failure
    bound = max(plan.bound for plan in found)
    ranked = sorted(found, key=lambda plan: (tuple(-x for x in worth(plan)), bool(plan.problem.companions)))
    return [dataclasses.replace(plan, bound=bound) for plan in ranked]


def _solve_partitioned(problem: Problem, split: frozenset[str], solve: Solve) -> list[Plan]:
    """Return the plans with the `split` members partitioned; empty if they do not fit or miss the objective."""
    paired = with_pairs(problem, split)
    if paired is None:
        return []
    try:
        return [plan for plan in solve(paired) if _fits_second_devices(plan)]
    except EnsembleError:
        return []


def with_pairs(problem: Problem, split: frozenset[str]) -> Problem | None:
    """Return the problem with pairs as devices, or None if no `split` member has a profile for any pair."""
    wanted = {type_ for member in problem.members if member.name in split for type_ in member.pairs}
    pairs = {
        (first.node, first.name): (first, second)
        for first, second in _form_pairs(problem.devices)
        if pair_type(first.type, second.type) in wanted
    }
    if not pairs:
        return None
    taken = {(second.node, second.name) for _, second in pairs.values()}
    devices = tuple(
        dataclasses.replace(device, type=pair_type(device.type, pairs[key][1].type)) if key in pairs else device
        for device in problem.devices
        if (key := (device.node, device.name)) not in taken
    )
    whole_type = {pair_type(first.type, second.type): first.type for first, second in pairs.values()}
    interference = dict(problem.interference)
    for type_, first in whole_type.items():
        interference |= {(type_, a, b): f for (t, a, b), f in problem.interference.items() if t == first}
    return dataclasses.replace(
        problem,
        devices=devices,
        members=tuple(_with_pair_profiles(member, member.name in split, whole_type) for member in problem.members),
        interference=interference,
        companions={key: second for key, (_, second) in pairs.items()},
        split=split,
    )


def _form_pairs(devices: Sequence[Device]) -> Iterator[tuple[Device, Device]]:
    """Pair each accelerator with a CPU set on its node. On a node without accelerators, pair CPU sets."""
    for node in dict.fromkeys(device.node for device in devices):
        here = [device for device in devices if device.node == node]
        cores = [device for device in here if device.kind is DeviceKind.CPU]
        scarce = [device for device in here if device.kind is not DeviceKind.CPU]
        if not scarce:
            scarce, cores = cores[::2], cores[1::2]
        yield from zip(scarce, cores, strict=False)


def _without_pairs(member: PlanMember) -> PlanMember:
    return dataclasses.replace(member, pairs={})


def _with_pair_profiles(member: PlanMember, split: bool, whole_type: Mapping[str, str]) -> PlanMember:
    """Give a member profiles for the pair types: partitioned ones if `split`, else those of the first device."""
    profiles: dict[str, Profile] = dict(member.profiles)
    for type_, first in whole_type.items():
        if split and type_ in member.pairs:
            profiles[type_] = member.pairs[type_]
        elif first in member.profiles:
            profiles[type_] = dataclasses.replace(member.profiles[first], device_type=type_)
    return dataclasses.replace(member, profiles=profiles, pairs={})


def _fits_second_devices(plan: Plan) -> bool:
    """Return whether each second device has enough memory for its partitioned cells."""
    problem = plan.problem
    members = {member.name: member for member in problem.members}
    for key, second in problem.companions.items():
        cells = [(d, members[m], b) for d, m, b in plan.cells if (d.node, d.name) == key and m in problem.split]
        points = [member.profiles[device.type].at(batch) for device, member, batch in cells]
        if sum(point.second_bytes for point in points if point) > second.memory_bytes:
            return False
    return True
