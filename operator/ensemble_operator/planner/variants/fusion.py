"""Planning with model fusion: members of one architecture are fused into a group (a fold) if the plan improves.

The search treats a fused group as one column, whose cells each serve all of its members on one device. The resulting
plan still has a column per member, with an equal share of the group's cost, so consumers of a plan can ignore fusion.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TypeVar

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.model.plan import Plan, rank_by_objective
from ensemble_operator.planner.model.problem import Fold, PlanMember, Problem
from ensemble_operator.planner.variants.fusion_groups import (
    Columns,
    fuse_members,
    group_cells_by_member,
    list_candidate_groups,
    select_members,
)
from ensemble_operator.planner.variants.solver import Solver, try_solve
from ensemble_operator.profiles.profile import Point, Profile

_Number = TypeVar("_Number", int, float)

_MIN_FUSED_RATE = 0.98
"""Fraction of the unfused rate at which fusion wins: it also saves queueing and wake-ups, which profiles omit."""


def choose_fusion(problem: Problem, solve: Solver) -> list[Plan]:
    """Plan with and without fusion and return the plans, best first.

    Args:
        problem: A problem with candidate fused groups.
        solve: Solves a problem that has no candidates.

    Raises:
        EnsembleError: The members do not fit, or no plan meets the objective.
    """
    architectures = list_candidate_groups(problem, group_cells_by_member(problem.running))
    return _compare_fusion(problem, architectures, solve)


def choose_fusion_for_cells(
    problem: Problem, cells: Mapping[tuple[str, str, str], int], evaluate: Callable[[Problem], Plan]
) -> Plan:
    """Evaluate given cells as a plan. Fusion is derived from the cells, so it does not need to be stored.

    Args:
        problem: A problem with candidate fused groups.
        cells: (node, device, member) -> batch size.
        evaluate: Evaluates the cells for a problem that has no candidates.
    """
    columns = group_cells_by_member(cells)
    architectures = []
    for groups in list_candidate_groups(problem, columns):
        colocated = [group for group in groups if _has_equal_columns(group, columns)]
        if colocated:
            architectures.append(colocated)
    return _compare_fusion(problem, architectures, lambda variant: [evaluate(variant)])[0]


def with_folds(problem: Problem, names: Collection[Sequence[str]] | None = None) -> Problem:
    """Return the problem with the groups fused, each member bearing an equal share of its group's cost.

    Args:
        problem: A problem with candidate fused groups.
        names: The members of each group to fuse, possibly a subset of a candidate. None selects all candidates.
    """
    groups = _select_groups(problem, names)
    group_of = {name: group for group in groups for name in group.members}
    members = []
    for member in problem.members:
        group = group_of.get(member.name)
        if group is None:
            members.append(member)
        else:
            profiles = _scale_profiles(group.profiles, 1 / len(group.members))
            members.append(dataclasses.replace(member, profiles=profiles))
    # Members of one fused group do not interfere with each other.
    interference = {
        (type_, first, second): factor
        for (type_, first, second), factor in problem.interference.items()
        if first not in group_of or group_of[first] is not group_of.get(second)
    }
    folded = tuple(group.members for group in groups)
    return dataclasses.replace(problem, members=tuple(members), interference=interference, folds=(), folded=folded)


def solve_fused(problem: Problem, solve: Solver) -> list[Plan]:
    """Solve a problem whose fused groups are already chosen, with one column for each group."""
    return [_expand_plan(plan, problem) for plan in solve(_collapse_problem(problem))]


def collapse_plan(plan: Plan) -> Plan:
    """Collapse each fused group into one column named after all its members, for sensitivity analysis."""
    collapsed = _collapse_problem(plan.problem)
    labels = {group[0]: ", ".join(group) for group in plan.problem.folded}
    members = [dataclasses.replace(member, name=labels.get(member.name, member.name)) for member in collapsed.members]
    interference = {
        (type_, labels.get(first, first), labels.get(second, second)): factor
        for (type_, first, second), factor in collapsed.interference.items()
    }
    names = [member.name for member in plan.problem.members]
    columns = [names.index(member.name) for member in collapsed.members]
    return dataclasses.replace(
        plan,
        problem=dataclasses.replace(collapsed, members=tuple(members), interference=interference),
        matrix=_take_columns(plan.matrix, columns),
    )


def _compare_fusion(problem: Problem, architectures: Sequence[Sequence[Fold]], solve: Solver) -> list[Plan]:
    """Return the unfused plans and those that fuse every architecture that benefits, best first.

    Args:
        architectures: The candidate fused groups of each architecture.
        solve: See `choose_fusion`.
    """
    unfused, error = try_solve(dataclasses.replace(problem, folds=()), solve)
    if error is not None:
        # Fused groups share memory and time, so they may succeed where separate members do not.
        fused = _try_fusing(problem, architectures, solve)
        if not fused:
            raise error
        return fused

    # Fusion may help one architecture and hurt another, so each is first tried alone.
    if len(architectures) > 1:
        architectures = [
            groups for groups in architectures if _is_fusion_better(_try_fusing(problem, [groups], solve), unfused)
        ]
    fused = _try_fusing(problem, architectures, solve)
    if not _is_fusion_better(fused, unfused):
        return [*unfused, *fused]
    bound = max(unfused[0].bound, fused[0].bound)
    fused = [dataclasses.replace(plan, baseline_rate=unfused[0].baseline_rate, bound=bound) for plan in fused]
    return [*fused, *unfused]


def _try_fusing(problem: Problem, architectures: Sequence[Sequence[Fold]], solve: Solver) -> list[Plan]:
    """Return the plans with all these groups fused; empty if there is no group or no plan."""
    folds = tuple(group for groups in architectures for group in groups)
    if not folds:
        return []
    plans, _ = try_solve(with_folds(dataclasses.replace(problem, folds=folds)), solve)
    return plans


def _is_fusion_better(fused: Sequence[Plan], unfused: Sequence[Plan]) -> bool:
    """Compare the best plan of each list."""
    if not fused:
        return False
    if fused[0].problem.objective.goal is Goal.THROUGHPUT:
        unfused_rate = min(unfused[0].rate, unfused[0].problem.combiner_rate or math.inf)
        return fused[0].rate >= _MIN_FUSED_RATE * unfused_rate
    return rank_by_objective(fused[0]) >= rank_by_objective(unfused[0])


def _has_equal_columns(group: Fold, columns: Columns) -> bool:
    return len({columns.get(name) for name in group.members}) == 1


def _select_groups(problem: Problem, names: Collection[Sequence[str]] | None) -> list[Fold]:
    """Return the groups with the given members, except those whose cost is unknown."""
    candidates = {fold.members: fold for fold in problem.folds}
    if names is None:
        return list(candidates.values())
    groups = [candidates.get(tuple(members)) or fuse_members(select_members(problem, members)) for members in names]
    return [group for group in groups if group is not None]


def _map_to_groups(problem: Problem) -> dict[str, tuple[str, ...]]:
    """Return the chosen group of each fused member."""
    return {name: group for group in problem.folded for name in group}


def _collapse_problem(problem: Problem) -> Problem:
    """Replace each fused group with its first member, which bears the whole cost."""
    group_of = _map_to_groups(problem)
    members: list[PlanMember] = []
    for member in problem.members:
        group = group_of.get(member.name)
        if group is None:
            members.append(member)
        elif member.name == group[0]:
            members.append(dataclasses.replace(member, profiles=_scale_profiles(member.profiles, len(group))))
    # The first member may be new, so it inherits the running cells of the others.
    running = {}
    for (node, device, name), batch_size in sorted(problem.running.items()):
        group = group_of.get(name, (name,))
        running[node, device, group[0]] = batch_size
    return dataclasses.replace(problem, members=tuple(members), running=running, folded=())


def _expand_plan(plan: Plan, problem: Problem) -> Plan:
    """Expand a plan of the collapsed problem to one column per member of `problem`."""
    group_of = _map_to_groups(problem)
    groups = [group_of.get(member.name, (member.name,)) for member in problem.members]
    collapsed_names = [member.name for member in plan.problem.members]
    columns = [collapsed_names.index(group[0]) for group in groups]
    shares = tuple(
        tuple(share / len(group) for share, group in zip(row, groups, strict=True))
        for row in _take_columns(plan.shares, columns)
    )
    return dataclasses.replace(
        plan,
        problem=problem,
        matrix=_take_columns(plan.matrix, columns),
        shares=shares,
        work=_take_columns(plan.work, columns),
    )


def _take_columns(rows: Sequence[Sequence[_Number]], columns: Sequence[int]) -> tuple[tuple[_Number, ...], ...]:
    return tuple(tuple(row[column] for column in columns) for row in rows)


def _scale_profiles(profiles: Mapping[str, Profile], factor: float) -> dict[str, Profile]:
    scaled = {}
    for type_, profile in profiles.items():
        points = tuple(_scale_point(point, factor) for point in profile.points)
        scaled[type_] = dataclasses.replace(profile, points=points)
    return scaled


def _scale_point(point: Point, factor: float) -> Point:
    """Multiply a point's time and memory, except for the device context, which all cells share."""
    return Point(
        point.batch_size,
        seconds=factor * point.seconds,
        memory_bytes=point.context_bytes + math.ceil(factor * (point.memory_bytes - point.context_bytes)),
        upload_seconds=factor * point.upload_seconds,
        download_seconds=factor * point.download_seconds,
        context_bytes=point.context_bytes,
    )
