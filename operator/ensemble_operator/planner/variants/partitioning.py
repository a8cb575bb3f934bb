"""Planning for members that are partitioned over two devices: a GPU or other device, and a CPU set.

A pair is planned as one device of a composite type such as `A100:cpu-1`. It has the first device's memory, and a batch
conservatively occupies both devices until it completes. A partitioned cell thus trades time for memory, and competes
with unpartitioned cells on the quality of the whole plan. The problem is solved with no member partitioned, then with
all eligible members, and then with one fewer at a time while the plan improves.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.model.plan import Plan, rank_by_objective
from ensemble_operator.planner.model.problem import PlanMember, Problem
from ensemble_operator.planner.variants.solver import Solver, try_solve
from ensemble_runtime.config import DeviceKind


def choose_partitioning(problem: Problem, solve: Solver) -> list[Plan]:
    """Plan with and without partitioning and return the plans, best first.

    Args:
        problem: A problem whose partitionable members have profiles for pair types.
        solve: Solves a problem in which pairs are ordinary devices.

    Raises:
        EnsembleError: The members do not fit, or no plan meets the objective.
    """
    members = tuple(dataclasses.replace(member, pairs={}) for member in problem.members)
    unpartitioned, error = try_solve(dataclasses.replace(problem, members=members), solve)
    plans = [*unpartitioned, *_eliminate_backwards(problem, solve)]
    if not plans:
        assert error is not None, "a problem without a plan has an error"
        raise error
    # The sort is stable, so an unpartitioned plan wins a tie.
    plans.sort(key=rank_by_objective, reverse=True)
    bound = max(plan.bound for plan in plans)
    return [dataclasses.replace(plan, bound=bound) for plan in plans]


def with_pairs(problem: Problem, split: frozenset[str]) -> Problem | None:
    """Return the problem with pairs as devices, or None if no `split` member has a profile for any pair."""
    profiled_types = {type_ for member in problem.members if member.name in split for type_ in member.pairs}
    companions: dict[tuple[str, str], Device] = {}
    first_types: dict[str, str] = {}  # pair type -> type of its first device
    for first, second in _form_pairs(problem.devices):
        type_ = pair_type(first.type, second.type)
        if type_ in profiled_types:
            companions[first.node, first.name] = second
            first_types[type_] = first.type
    if not companions:
        return None
    return dataclasses.replace(
        problem,
        devices=_merge_paired_devices(problem.devices, companions),
        members=tuple(_add_pair_profiles(member, member.name in split, first_types) for member in problem.members),
        interference=_add_pair_interference(problem.interference, first_types),
        companions=companions,
        split=split,
    )


def pair_type(first: str, second: str) -> str:
    """Return the composite device type that keys the profiles of a pair."""
    return f"{first}:{second}"


def is_pair(type_: str) -> bool:
    """Return whether a device type is the composite type of a pair."""
    return ":cpu-" in type_


def split_pair_type(type_: str) -> tuple[str, ...]:
    """Return the types of the two devices of a pair, or else only the type itself."""
    first, _, second = type_.rpartition(":")
    return (first, second) if is_pair(type_) else (type_,)


def pair_types(devices: Sequence[Device]) -> tuple[str, ...]:
    """Return the types of the pairs that these devices form."""
    types = [pair_type(first.type, second.type) for first, second in _form_pairs(devices)]
    return tuple(dict.fromkeys(types))


def possible_pair_types(devices: Sequence[Device]) -> tuple[str, ...]:
    """Return the pair types that these device types could form, ignoring nodes."""
    accelerators, cpus = _split_by_kind(devices)
    types = [pair_type(first.type, second.type) for first in accelerators or cpus for second in cpus]
    return tuple(dict.fromkeys(types))


def find_pair(devices: Sequence[Device], type_: str) -> tuple[Device, Device]:
    """Return the first pair of the given type."""
    return next(
        (first, second) for first, second in _form_pairs(devices) if pair_type(first.type, second.type) == type_
    )


def _eliminate_backwards(problem: Problem, solve: Solver) -> list[Plan]:
    """Partition all eligible members, then one fewer at a time while the plan improves. Return every step's plans."""
    split = frozenset(member.name for member in problem.members if member.pairs)
    best = _solve_partitioned(problem, split, solve)
    plans = list(best)
    while best and len(split) > 1:
        smaller_splits = [split - {name} for name in sorted(split)]
        has_improved = False
        for smaller in smaller_splits:
            candidates = _solve_partitioned(problem, smaller, solve)
            if candidates and rank_by_objective(candidates[0]) > rank_by_objective(best[0]):
                best = candidates
                split = smaller
                has_improved = True
        if not has_improved:
            break
        plans += best
    return plans


def _solve_partitioned(problem: Problem, split: frozenset[str], solve: Solver) -> list[Plan]:
    """Return the plans with the `split` members partitioned; empty if they do not fit or miss the objective."""
    paired = with_pairs(problem, split)
    if paired is None:
        return []
    plans, _ = try_solve(paired, solve)
    return [plan for plan in plans if _has_memory_on_second_devices(plan)]


def _form_pairs(devices: Sequence[Device]) -> Iterator[tuple[Device, Device]]:
    """Pair each accelerator with a CPU set on its node. On a node without accelerators, pair CPU sets."""
    for node in dict.fromkeys(device.node for device in devices):
        accelerators, cpus = _split_by_kind([device for device in devices if device.node == node])
        if accelerators:
            yield from zip(accelerators, cpus, strict=False)
        else:
            yield from zip(cpus[::2], cpus[1::2], strict=False)


def _split_by_kind(devices: Sequence[Device]) -> tuple[list[Device], list[Device]]:
    """Return the accelerators and the CPU sets."""
    accelerators = [device for device in devices if device.kind is not DeviceKind.CPU]
    cpus = [device for device in devices if device.kind is DeviceKind.CPU]
    return accelerators, cpus


def _merge_paired_devices(
    devices: Sequence[Device], companions: Mapping[tuple[str, str], Device]
) -> tuple[Device, ...]:
    """Give the first device of each pair the composite type, and remove the second."""
    second_devices = {(second.node, second.name) for second in companions.values()}
    merged = []
    for device in devices:
        key = (device.node, device.name)
        if key in companions:
            merged.append(dataclasses.replace(device, type=pair_type(device.type, companions[key].type)))
        elif key not in second_devices:
            merged.append(device)
    return tuple(merged)


def _add_pair_profiles(member: PlanMember, is_split: bool, first_types: Mapping[str, str]) -> PlanMember:
    """Give a member profiles for the pair types: partitioned ones if it is split, else those of the first device."""
    profiles = dict(member.profiles)
    for type_, first_type in first_types.items():
        if is_split and type_ in member.pairs:
            profiles[type_] = member.pairs[type_]
        elif first_type in member.profiles:
            profiles[type_] = dataclasses.replace(member.profiles[first_type], device_type=type_)
    return dataclasses.replace(member, profiles=profiles, pairs={})


def _add_pair_interference(
    interference: Mapping[tuple[str, str, str], float], first_types: Mapping[str, str]
) -> dict[tuple[str, str, str], float]:
    """Let members interfere on a pair as they do on its first device."""
    extended = dict(interference)
    for type_, first_type in first_types.items():
        for (measured_type, member, other), factor in interference.items():
            if measured_type == first_type:
                extended[type_, member, other] = factor
    return extended


def _has_memory_on_second_devices(plan: Plan) -> bool:
    """Return whether each second device has enough memory for its partitioned cells."""
    members = {member.name: member for member in plan.problem.members}
    free_bytes = {key: second.memory_bytes for key, second in plan.problem.companions.items()}
    for device, name, batch_size in plan.cells:
        point = members[name].profiles[device.type].at(batch_size)
        if point is not None and plan.second(device, name) is not None:
            free_bytes[device.node, device.name] -= point.second_bytes
    return all(free >= 0 for free in free_bytes.values())
