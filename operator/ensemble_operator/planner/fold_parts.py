"""Which members of one architecture are tried as one, and what they cost then: all, or as few parts as will do."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise

from ensemble_operator.planner.problem import Fold, PlanMember, Problem
from ensemble_operator.profiles.profile import Point, Profile

Columns = Mapping[str, frozenset[tuple[str, str, int]]]
"""By member, the node, device and batch size of each of its cells."""

_HANDOVER = 300e-6
"""Seconds that a member takes for a lone row beside its model: to be woken, to take it and to report.

`benchmarks/folds.py` shows it: what members apart take of the processor's time, though their nets are tiny.
"""


def columns_of(cells: Mapping[tuple[str, str, str], int]) -> Columns:
    """`cells`: (node, device, member) -> batch size."""
    columns: dict[str, set[tuple[str, str, int]]] = {}
    for (node, device, member), size in cells.items():
        columns.setdefault(member, set()).add((node, device, size))
    return {member: frozenset(column) for member, column in columns.items()}


def to_try(problem: Problem, running: Columns) -> list[list[Fold]]:
    """The folds of each architecture; what a cascade asks apart is apart.

    Members that run together stay together unless fewer parts will do, so that one more or less changes one part.
    """
    return [parts for fold in problem.folds if (parts := list(_parts(problem, fold, running)))]


def members_named(problem: Problem, names: Collection[str]) -> list[PlanMember]:
    """In the problem's order."""
    return [member for member in problem.members if member.name in names]


def as_one(members: Sequence[PlanMember]) -> Fold | None:
    """What members of one architecture cost as one; None where that is known of no batch size on any device."""
    names, first = tuple(member.name for member in members), members[0]
    costs = {type_: _together([member.profiles.get(type_) for member in members]) for type_ in first.profiles}
    known = {
        type_: dataclasses.replace(first.profiles[type_], points=points) for type_, points in costs.items() if points
    }
    return Fold(names, known) if known and len(names) > 1 else None


def _together(profiles: Sequence[Profile | None]) -> tuple[Point, ...]:
    """The points of all as one: a batch takes what the first needs, and the further part of each of the others.

    Its rows cross to a device once, and the context there is one.
    """
    points = []
    for point in profiles[0].points if profiles[0] else ():
        of_all = [known for own in profiles if own and (known := own.at(point.batch_size)) and known.further_seconds]
        if len(of_all) == len(profiles):
            seconds = point.seconds + sum(other.further_seconds for other in of_all[1:])
            context = min(known.context_bytes for known in of_all)
            points.append(
                Point(
                    point.batch_size,
                    seconds,
                    context + sum(known.memory_bytes - context for known in of_all),
                    upload_seconds=max(known.upload_seconds for known in of_all),
                    download_seconds=sum(known.download_seconds for known in of_all),
                    context_bytes=context,
                )
            )
    return tuple(points)


def _parts(problem: Problem, fold: Fold, running: Columns) -> Iterator[Fold]:
    members = members_named(problem, fold.members)
    for load in sorted({member.load for member in members}, reverse=True):
        stage = [member for member in members if member.load == load]
        if len(stage) == len(members) and _does(problem, members, [fold]):
            yield fold
            continue
        even, groups = _fewest(problem, [stage]), _as_they_run(stage, running)
        kept = _fewest(problem, groups) if 1 < len(groups) <= len(even) else []
        yield from kept if 0 < len(kept) <= len(even) else even


def _as_they_run(members: Sequence[PlanMember], running: Columns) -> list[list[PlanMember]]:
    """Groups of members with the same cells; one that has none yet joins the smallest."""
    groups: dict[object, set[str]] = {}
    for member in members:
        if member.name in running:
            groups.setdefault(running[member.name], set()).add(member.name)
    for member in members:
        if groups and member.name not in running:
            min(groups.values(), key=len).add(member.name)
    return [[member for member in members if member.name in names] for names in groups.values()]


def _fewest(problem: Problem, groups: Sequence[Sequence[PlanMember]]) -> list[Fold]:
    """The fewest parts of these groups that will do, each of two members or more; none if there are no such."""
    members, counts = [member for group in groups for member in group], [1] * len(groups)
    while all(len(group) >= 2 * count for group, count in zip(groups, counts, strict=True)):
        parts = [
            as_one(group[begin:end])
            for group, count in zip(groups, counts, strict=True)
            for begin, end in pairwise(len(group) * i // count for i in range(count + 1))
        ]
        if _does(problem, members, parts):
            return list(filter(None, parts))
        counts[max(range(len(groups)), key=lambda i: len(groups[i]) / counts[i])] += 1
    return []


def _does(problem: Problem, members: Sequence[PlanMember], parts: Sequence[Fold | None]) -> bool:
    """Whether each part fits into a device, and all answer a lone row as soon as the members do side by side."""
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
        own = [member.profiles[type_].points[0] for member in members if type_ in member.profiles]
        if _lone(least, len(devices)) > _lone(own, len(devices)):
            return False
    return True


def _lone(points: Sequence[Point], devices: int) -> float:
    """Seconds in which so many devices compute a row of each."""
    turns = math.ceil(len(points) / devices)
    seconds = sorted((point.whole_seconds for point in points), reverse=True)
    return sum(seconds[:turns]) + _HANDOVER * (turns - 1)
