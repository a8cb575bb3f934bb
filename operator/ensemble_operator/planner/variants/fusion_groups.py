"""Candidate fused groups and their costs: all members of an architecture, or the fewest feasible subgroups."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise

from ensemble_operator.planner.model.problem import Fold, PlanMember, Problem
from ensemble_operator.profiles.profile import Point, Profile

Columns = Mapping[str, frozenset[tuple[str, str, int]]]
"""The (node, device, batch size) of each cell, by member."""

_DISPATCH_SECONDS = 300e-6
"""Per-member overhead of a single-row request in seconds: wake-up, dequeue and completion.

`benchmarks/folds.py` measures it as the CPU time of tiny unfused members.
"""


def columns_of(cells: Mapping[tuple[str, str, str], int]) -> Columns:
    """Group cells, given as (node, device, member) -> batch size, by member."""
    columns: dict[str, set[tuple[str, str, int]]] = {}
    for (node, device, member), size in cells.items():
        columns.setdefault(member, set()).add((node, device, size))
    return {member: frozenset(column) for member, column in columns.items()}


def to_try(problem: Problem, running: Columns) -> list[list[Fold]]:
    """Return the candidate fused groups of each architecture. A group never spans cascade stages.

    Running groups are kept unless fewer groups suffice, so that adding or removing a member changes only one group.
    """
    return [parts for fold in problem.folds if (parts := list(_split_group(problem, fold, running)))]


def members_named(problem: Problem, names: Collection[str]) -> list[PlanMember]:
    """Return the named members in the problem's order."""
    return [member for member in problem.members if member.name in names]


def as_one(members: Sequence[PlanMember]) -> Fold | None:
    """Return the fused group of same-architecture members, or None if no profile point gives its cost."""
    names, first = tuple(member.name for member in members), members[0]
    costs = {type_: _fused_points([member.profiles.get(type_) for member in members]) for type_ in first.profiles}
    known = {
        type_: dataclasses.replace(first.profiles[type_], points=points) for type_, points in costs.items() if points
    }
    return Fold(names, known) if known and len(names) > 1 else None


def _fused_points(profiles: Sequence[Profile | None]) -> tuple[Point, ...]:
    """Return the profile points of the fused group.

    A batch takes the first member's time plus the marginal time of each other member. Inputs are uploaded once, and the
    device context is shared.
    """
    points = []
    for point in profiles[0].points if profiles[0] else ():
        measured = [known for own in profiles if own and (known := own.at(point.batch_size)) and known.further_seconds]
        if len(measured) == len(profiles):
            seconds = point.seconds + sum(other.further_seconds for other in measured[1:])
            context = min(known.context_bytes for known in measured)
            points.append(
                Point(
                    point.batch_size,
                    seconds,
                    context + sum(known.memory_bytes - context for known in measured),
                    upload_seconds=max(known.upload_seconds for known in measured),
                    download_seconds=sum(known.download_seconds for known in measured),
                    context_bytes=context,
                )
            )
    return tuple(points)


def _split_group(problem: Problem, fold: Fold, running: Columns) -> Iterator[Fold]:
    members = members_named(problem, fold.members)
    for load in sorted({member.load for member in members}, reverse=True):
        stage = [member for member in members if member.load == load]
        if len(stage) == len(members) and _is_feasible(problem, members, [fold]):
            yield fold
            continue
        even, groups = _fewest_groups(problem, [stage]), _running_groups(stage, running)
        kept = _fewest_groups(problem, groups) if 1 < len(groups) <= len(even) else []
        yield from kept if 0 < len(kept) <= len(even) else even


def _running_groups(members: Sequence[PlanMember], running: Columns) -> list[list[PlanMember]]:
    """Group members that have identical running cells. A new member joins the smallest group."""
    groups: dict[object, set[str]] = {}
    for member in members:
        if member.name in running:
            groups.setdefault(running[member.name], set()).add(member.name)
    for member in members:
        if groups and member.name not in running:
            min(groups.values(), key=len).add(member.name)
    return [[member for member in members if member.name in names] for names in groups.values()]


def _fewest_groups(problem: Problem, groups: Sequence[Sequence[PlanMember]]) -> list[Fold]:
    """Split the groups into the fewest feasible fused groups of at least two members; empty if there are none."""
    members, counts = [member for group in groups for member in group], [1] * len(groups)
    while all(len(group) >= 2 * count for group, count in zip(groups, counts, strict=True)):
        parts = [
            as_one(group[begin:end])
            for group, count in zip(groups, counts, strict=True)
            for begin, end in pairwise(len(group) * i // count for i in range(count + 1))
        ]
        if _is_feasible(problem, members, parts):
            return list(filter(None, parts))
        counts[max(range(len(groups)), key=lambda i: len(groups[i]) / counts[i])] += 1
    return []


def _is_feasible(problem: Problem, members: Sequence[PlanMember], parts: Sequence[Fold | None]) -> bool:
    """Return whether each group fits on a device and, online, a single row is no slower than without fusion."""
    known = [part for part in parts if part is not None]
    if len(known) < len(parts):
        return False
    for type_ in known[0].profiles:
        devices = [device for device in problem.devices if device.type == type_]
        if not devices:
            continue
        least = [part.profiles[type_].points[0] for part in known if type_ in part.profiles]
        if len(least) < len(known) or max(p.memory_bytes for p in least) > max(d.memory_bytes for d in devices):
            return False
    return problem.is_offline or not slows_single_rows(problem, members, known)


def slows_single_rows(problem: Problem, members: Sequence[PlanMember], parts: Sequence[Fold]) -> bool:
    """Return whether a single row takes longer in these fused groups than with the members spread over the devices."""
    for type_ in parts[0].profiles:
        devices = sum(device.type == type_ for device in problem.devices)
        fused = [part.profiles[type_].points[0] for part in parts if type_ in part.profiles]
        own = [member.profiles[type_].points[0] for member in members if type_ in member.profiles]
        if devices and _single_row_seconds(fused, devices) > _single_row_seconds(own, devices):
            return True
    return False


def _single_row_seconds(points: Sequence[Point], devices: int) -> float:
    """Return the seconds that `devices` devices need to run one batch of each point."""
    turns = math.ceil(len(points) / devices)
    seconds = sorted((point.whole_seconds for point in points), reverse=True)
    return sum(seconds[:turns]) + _DISPATCH_SECONDS * (turns - 1)
