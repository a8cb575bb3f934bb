"""Candidate fused groups and their costs: all members of an architecture, or the fewest feasible subgroups."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise

from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.model.problem import Fold, PlanMember, Problem
from ensemble_operator.planner.variants.shared_layers import share_layers
from ensemble_operator.profiles.profile import Point, Profile

Columns = Mapping[str, frozenset[tuple[str, str, int]]]
"""The (node, device, batch size) of each cell, by member."""

_DISPATCH_SECONDS = 300e-6
"""Per-member overhead of a single-row request in seconds: wake-up, dequeue and completion.

`benchmarks/serving/folds.py` measures it as the CPU time of tiny unfused members.
"""
_MIN_SPLIT_RATE = 0.97
"""For the goal Throughput, smaller groups must reach this fraction of the whole group's rate on one device fewer."""


def group_cells_by_member(cells: Mapping[tuple[str, str, str], int]) -> Columns:
    """Group cells, given as (node, device, member) -> batch size, by member."""
    columns: dict[str, set[tuple[str, str, int]]] = {}
    for (node, device, member), batch_size in cells.items():
        columns.setdefault(member, set()).add((node, device, batch_size))
    return {member: frozenset(column) for member, column in columns.items()}


def list_candidate_groups(problem: Problem, running: Columns) -> list[list[Fold]]:
    """Return the candidate fused groups of each architecture. A group never spans cascade stages.

    Running groups are kept unless fewer groups suffice, so that adding or removing a member changes only one group.
    """
    candidates = [list(_split_architecture(problem, fold, running)) for fold in problem.folds]
    return [groups for groups in candidates if groups]


def select_members(problem: Problem, names: Collection[str]) -> list[PlanMember]:
    """Return the named members in the problem's order."""
    return [member for member in problem.members if member.name in names]


def fuse_members(members: Sequence[PlanMember]) -> Fold | None:
    """Return the fused group of members that share layers or an architecture, or None if its cost is unknown."""
    fused_profiles = {}
    shares_layers = any(profile.layers for member in members for profile in member.profiles.values())
    for type_, first_profile in members[0].profiles.items():
        profiles = [member.profiles.get(type_) for member in members]
        if shares_layers:
            if shared := share_layers(profiles):
                fused_profiles[type_] = shared
            continue
        points = [_fuse_points(profiles, point.batch_size) for point in first_profile.points]
        measured = tuple(point for point in points if point is not None)
        if measured:
            fused_profiles[type_] = dataclasses.replace(first_profile, points=measured)
    if len(members) < 2 or not fused_profiles:
        return None
    return Fold(tuple(member.name for member in members), fused_profiles)


def is_slower_for_single_rows(problem: Problem, members: Sequence[PlanMember], groups: Sequence[Fold]) -> bool:
    """Return whether a single row takes longer in these fused groups than with the members spread over the devices."""
    for type_ in groups[0].profiles:
        devices = sum(device.type == type_ for device in problem.devices)
        if not devices:
            continue
        fused_seconds = _estimate_single_row_seconds(_list_smallest_points(groups, type_), devices)
        unfused_seconds = _estimate_single_row_seconds(_list_smallest_points(members, type_), devices)
        # Shared layers may cost as much in latency as they gain in throughput.
        saved = min(group.profiles[type_].shared_time for group in groups if type_ in group.profiles)
        if (1 - saved) * fused_seconds > unfused_seconds:
            return True
    return False


def _fuse_points(profiles: Sequence[Profile | None], batch_size: int) -> Point | None:
    """Return the fused group's cost at a batch size, or None if a member's marginal time was not measured.

    A batch takes the first member's time plus the marginal time of each other member. Inputs are uploaded once, and the
    device context is shared.
    """
    points = []
    for profile in profiles:
        point = profile.at(batch_size) if profile else None
        if point is None or not point.further_seconds:
            return None
        points.append(point)
    context_bytes = min(point.context_bytes for point in points)
    return Point(
        batch_size,
        seconds=points[0].seconds + sum(point.further_seconds for point in points[1:]),
        memory_bytes=context_bytes + sum(point.memory_bytes - context_bytes for point in points),
        upload_seconds=max(point.upload_seconds for point in points),
        download_seconds=sum(point.download_seconds for point in points),
        context_bytes=context_bytes,
    )


def _split_architecture(problem: Problem, fold: Fold, running: Columns) -> Iterator[Fold]:
    """Yield the candidate itself if it is feasible, and otherwise subgroups of each of its stages."""
    members = select_members(problem, fold.members)
    loads = sorted({member.load for member in members}, reverse=True)
    if len(loads) == 1 and _is_feasible(problem, members, [fold]):
        yield fold
        return
    for load in loads:
        stage = [member for member in members if member.load == load]
        groups = _split_stage(problem, stage, running)
        whole = fold if len(loads) == 1 else fuse_members(stage)
        # Members that already run apart stay so, because an upgrade of the operator must restart no pod.
        runs_apart = len({running[member.name] for member in stage if member.name in running}) > 1
        if whole is not None and not runs_apart and _is_split_too_slow(problem, whole, groups):
            yield whole
        else:
            yield from groups


def _is_split_too_slow(problem: Problem, whole: Fold, groups: Sequence[Fold]) -> bool:
    """Return whether one more device would lower the throughput, if it made the planner split a group like this."""
    if problem.objective.goal is not Goal.THROUGHPUT:
        return False
    grouped = {name for group in groups for name in group.members}
    parts: list[PlanMember | Fold] = [*groups, *select_members(problem, set(whole.members) - grouped)]
    split_rate = sum(_estimate_device_rate(device, parts) for device in problem.devices)
    whole_rates = [_estimate_device_rate(device, [whole]) for device in problem.devices]
    return split_rate < _MIN_SPLIT_RATE * (sum(whole_rates) - min(whole_rates))


def _estimate_device_rate(device: Device, models: Sequence[PlanMember | Fold]) -> float:
    """Return the rows per second of a device that runs the models in turn, or 0 if one of them does not fit."""
    row_seconds = 0.0
    for model in models:
        profile = model.profiles.get(device.type)
        points = [point for point in profile.points if point.memory_bytes <= device.memory_bytes] if profile else []
        row_seconds += min((point.device_seconds / point.batch_size for point in points), default=math.inf)
    return 1 / row_seconds


def _split_stage(problem: Problem, members: Sequence[PlanMember], running: Columns) -> list[Fold]:
    """Return the running groups if they are as few as those of an even split, and otherwise the even split."""
    even_groups = _split_until_feasible(problem, [members])
    running_groups = _find_running_groups(members, running)
    if 1 < len(running_groups) <= len(even_groups):
        kept_groups = _split_until_feasible(problem, running_groups)
        if 0 < len(kept_groups) <= len(even_groups):
            return kept_groups
    return even_groups


def _find_running_groups(members: Sequence[PlanMember], running: Columns) -> list[list[PlanMember]]:
    """Group members that have identical running cells. A new member joins the smallest group."""
    groups: dict[object, set[str]] = {}
    for member in members:
        if member.name in running:
            groups.setdefault(running[member.name], set()).add(member.name)
    for member in members:
        if groups and member.name not in running:
            min(groups.values(), key=len).add(member.name)
    return [[member for member in members if member.name in names] for names in groups.values()]


def _split_until_feasible(problem: Problem, groups: Sequence[Sequence[PlanMember]]) -> list[Fold]:
    """Split the groups into the fewest feasible fused groups of at least two members; empty if there are none."""
    members = [member for group in groups for member in group]
    part_counts = [1] * len(groups)
    while True:
        parts = []
        for group, count in zip(groups, part_counts, strict=True):
            if len(group) < 2 * count:
                return []
            parts += _split_evenly(group, count)
        fused = [fuse_members(part) for part in parts]
        folds = [fold for fold in fused if fold is not None]
        if len(folds) == len(parts) and _is_feasible(problem, members, folds):
            return folds
        with_largest_parts = max(range(len(groups)), key=lambda index: len(groups[index]) / part_counts[index])
        part_counts[with_largest_parts] += 1


def _split_evenly(members: Sequence[PlanMember], count: int) -> list[Sequence[PlanMember]]:
    boundaries = [len(members) * index // count for index in range(count + 1)]
    return [members[start:end] for start, end in pairwise(boundaries)]


def _is_feasible(problem: Problem, members: Sequence[PlanMember], groups: Sequence[Fold]) -> bool:
    """Return whether each group fits on a device and, online, a single row is no slower than without fusion."""
    for type_ in groups[0].profiles:
        device_bytes = [device.memory_bytes for device in problem.devices if device.type == type_]
        if not device_bytes:
            continue
        group_bytes = [point.memory_bytes for point in _list_smallest_points(groups, type_)]
        has_all_profiles = len(group_bytes) == len(groups)
        if not has_all_profiles or max(group_bytes) > max(device_bytes):
            return False
    ignores_single_rows = problem.is_offline or problem.combiner_rate is not None
    return ignores_single_rows or not is_slower_for_single_rows(problem, members, groups)


def _list_smallest_points(models: Sequence[PlanMember | Fold], type_: str) -> list[Point]:
    """Return the point with the smallest batch size of each member or group that has a profile for the type."""
    return [model.profiles[type_].points[0] for model in models if type_ in model.profiles]


def _estimate_single_row_seconds(points: Sequence[Point], devices: int) -> float:
    """Return the seconds that `devices` devices need to run one batch of each point."""
    rounds = math.ceil(len(points) / devices)
    slowest_first = sorted((point.whole_seconds for point in points), reverse=True)
    return sum(slowest_first[:rounds]) + _DISPATCH_SECONDS * (rounds - 1)
