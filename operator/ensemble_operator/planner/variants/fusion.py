"""Planning with model fusion: members of one architecture are fused into a group (a fold) if the plan improves.

The search treats a fused group as one column, whose cells each serve all of its members on one device. The resulting
plan still has a column per member, with an equal share of the group's cost, so consumers of a plan can ignore fusion.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping, Sequence

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.model.plan import Plan, worth
from ensemble_operator.planner.model.problem import Fold, PlanMember, Problem
from ensemble_operator.planner.variants.fusion_groups import as_one, columns_of, members_named, to_try
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.errors import EnsembleError

Solve = Callable[[Problem], list[Plan]]

_MIN_FUSED_RATE = 0.98
"""Fraction of the unfused rate at which fusion wins: it also saves queueing and wake-ups, which profiles omit."""


def compete(problem: Problem, solve: Solve) -> list[Plan]:
    """Plan with and without fusion and return the plans, best first.

    Args:
        problem: A problem with candidate fused groups.
        solve: Solves a problem that has no candidates.

    Raises:
        EnsembleError: The members do not fit, or no plan meets the objective.
    """
    return _compare_fusion(problem, to_try(problem, columns_of(problem.running)), solve)


def _compare_fusion(problem: Problem, groups: Sequence[Sequence[Fold]], solve: Solve) -> list[Plan]:
    """Return the unfused plans and those that fuse every architecture that benefits, best first.

    Args:
        groups: The candidate fused groups of each architecture.
        solve: See `compete`.
    """

    def solve_fused(some: Sequence[Sequence[Fold]]) -> list[Plan]:
        folds = tuple(fold for group in some for fold in group)
        return _try_solve(with_folds(dataclasses.replace(problem, folds=folds)), solve)[0] if folds else []

    unfused, failure = _try_solve(dataclasses.replace(problem, folds=()), solve)
    if unfused and len(groups) > 1:  # fusion may help one architecture and hurt another
        groups = [
            group for group in groups if (alone := solve_fused([group])) and _is_fusion_better(alone[0], unfused[0])
        ]
    folded = solve_fused(groups)
    if not folded or (unfused and not _is_fusion_better(folded[0], unfused[0])):
        if failure is not None:
            raise failure
        return [*unfused, *folded]
    if unfused:
        base, bound = unfused[0].baseline_rate, max(unfused[0].bound, folded[0].bound)
        folded = [dataclasses.replace(plan, baseline_rate=base, bound=bound) for plan in folded]
    return [*folded, *unfused]


def with_folds(problem: Problem, names: Collection[Sequence[str]] | None = None) -> Problem:
    """Return the problem with the groups fused, each member bearing an equal share of its group's cost.

    Args:
        problem: A problem with candidate fused groups.
        names: The members of each group to fuse, possibly a subset of a candidate. None selects all candidates.
    """
    whole = {fold.members: fold for fold in problem.folds}
    parts = whole if names is None else map(tuple, names)
    chosen = [fold for part in parts if (fold := whole.get(part) or as_one(members_named(problem, part)))]
    of_member = {name: fold for fold in chosen for name in fold.members}
    return dataclasses.replace(
        problem,
        members=tuple(
            dataclasses.replace(member, profiles=_per_member_profiles(of_member[member.name]))
            if member.name in of_member
            else member
            for member in problem.members
        ),
        # Members of one fused group do not interfere with each other.
        interference={
            (kind, a, b): factor
            for (kind, a, b), factor in problem.interference.items()
            if a not in of_member or of_member[a] is not of_member.get(b)
        },
        folds=(),
        folded=tuple(fold.members for fold in chosen),
    )


def evaluate_cells(
    problem: Problem, cells: Mapping[tuple[str, str, str], int], judge: Callable[[Problem], Plan]
) -> Plan:
    """Evaluate given cells as a plan. Fusion is derived from the cells, so it does not need to be stored.

    Args:
        problem: A problem with candidate fused groups.
        cells: (node, device, member) -> batch size.
        judge: Evaluates the cells for a problem that has no candidates.
    """
    columns = columns_of(cells)
    like = [
        [fold for fold in group if all(columns.get(name) == columns.get(fold.members[0]) for name in fold.members)]
        for group in to_try(problem, columns)
    ]
    return _compare_fusion(problem, list(filter(None, like)), lambda one: [judge(one)])[0]


def solve_with_folds(problem: Problem, solve: Solve) -> list[Plan]:
    """Solve a problem whose fused groups are already chosen."""
    first = {name: fold[0] for fold in problem.folded for name in fold}
    joined = _collapse_groups(problem)
    columns = [member.name for member in joined.members]
    places = [columns.index(first.get(member.name, member.name)) for member in problem.members]
    size = [len(_group_of(problem, member.name) or (member,)) for member in problem.members]
    return [_expand_plan(plan, problem, places, size) for plan in solve(joined)]


def with_one_column_each(plan: Plan) -> Plan:
    """Collapse each fused group into one column named after all its members, for sensitivity analysis."""
    problem, named = _collapse_groups(plan.problem), {fold[0]: ", ".join(fold) for fold in plan.problem.folded}
    first = {member.name for member in problem.members}
    places = [i for i, member in enumerate(plan.problem.members) if member.name in first]
    members = (dataclasses.replace(member, name=named.get(member.name, member.name)) for member in problem.members)
    interference = {
        (kind, named.get(a, a), named.get(b, b)): factor for (kind, a, b), factor in problem.interference.items()
    }
    return dataclasses.replace(
        plan,
        problem=dataclasses.replace(problem, members=tuple(members), interference=interference),
        matrix=tuple(tuple(row[place] for place in places) for row in plan.matrix),
    )


def _collapse_groups(problem: Problem) -> Problem:
    """Collapse each fused group into one member, named after its first member."""
    absorbed = {name for fold in problem.folded for name in fold[1:]}
    members = (
        _group_as_member(problem, fold) if (fold := _group_of(problem, member.name)) else member
        for member in problem.members
        if member.name not in absorbed
    )
    return dataclasses.replace(problem, members=tuple(members), running=_collapse_running(problem), folded=())


def _collapse_running(problem: Problem) -> dict[tuple[str, str, str], int]:
    """Return the running cells, keying those of a fused group by its first member, which may be new."""
    first = {name: fold[0] for fold in problem.folded for name in fold}
    return {
        (node, device, first.get(name, name)): size for (node, device, name), size in sorted(problem.running.items())
    }


def _try_solve(problem: Problem, solve: Solve) -> tuple[list[Plan], EnsembleError | None]:
    try:
        return solve(problem), None
    except EnsembleError as error:
        return [], error


def _is_fusion_better(folded: Plan, unfused: Plan) -> bool:
    ours, theirs = worth(folded), worth(unfused)
    if folded.problem.objective.goal is Goal.THROUGHPUT:
        return ours[0] >= _MIN_FUSED_RATE * theirs[0]
    return ours >= theirs


def _group_of(problem: Problem, name: str) -> tuple[str, ...] | None:
    return next((fold for fold in problem.folded if name in fold), None)


def _per_member_profiles(fold: Fold) -> Mapping[str, Profile]:
    return {type_: _scale_profile(profile, 1 / len(fold.members)) for type_, profile in fold.profiles.items()}


def _scale_profile(profile: Profile, share: float) -> Profile:
    points = tuple(
        Point(
            point.batch_size,
            share * point.seconds,
            point.context_bytes + math.ceil(share * (point.memory_bytes - point.context_bytes)),
            upload_seconds=share * point.upload_seconds,
            download_seconds=share * point.download_seconds,
            context_bytes=point.context_bytes,
        )
        for point in profile.points
    )
    return dataclasses.replace(profile, points=points)


def _group_as_member(problem: Problem, fold: Sequence[str]) -> PlanMember:
    """Return a fused group as one member, named after its first member."""
    member = next(member for member in problem.members if member.name == fold[0])
    profiles = {type_: _scale_profile(own, len(fold)) for type_, own in member.profiles.items()}
    return dataclasses.replace(member, profiles=profiles)


def _expand_plan(plan: Plan, problem: Problem, places: Sequence[int], size: Sequence[int]) -> Plan:
    """Expand the plan to one column per member."""
    return dataclasses.replace(
        plan,
        problem=problem,
        matrix=tuple(tuple(row[place] for place in places) for row in plan.matrix),
        shares=tuple(tuple(row[p] / count for p, count in zip(places, size, strict=True)) for row in plan.shares),
        work=tuple(tuple(row[place] for place in places) for row in plan.work),
    )


# Released aliases.
judged = evaluate_cells
solved = solve_with_folds
