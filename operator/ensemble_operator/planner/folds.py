"""Members of one architecture that are planned as one, where that is better.

A fold is a single column: its cells stand on one device each, and serve all its members. In the plan each of these has
its column all the same, with its share of what the fold costs, so that whoever reads a plan need not know of folds.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping, Sequence

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.fold_parts import as_one, columns_of, members_named, to_try
from ensemble_operator.planner.plan import Plan, worth
from ensemble_operator.planner.problem import Fold, PlanMember, Problem
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.errors import EnsembleError

Solve = Callable[[Problem], list[Plan]]

_AS_GOOD = 0.98
"""A fold is preferred where it has so much of the rate: it also spares queues and wake-ups, which no profile has."""


def compete(problem: Problem, solve: Solve) -> list[Plan]:
    """Plans of the problem, folds against members on their own, the best first.

    Args:
        problem: With folds that are possible.
        solve: Plans a problem without.

    Raises:
        EnsembleError: Nothing fits, or no plan meets the objective.
    """
    return _better_of(problem, to_try(problem, columns_of(problem.running)), solve)


def _better_of(problem: Problem, groups: Sequence[Sequence[Fold]], solve: Solve) -> list[Plan]:
    """Plans without any fold, and with all that gain.

    Args:
        problem: The planner's question.
        groups: The folds of each architecture.
        solve: See `compete`.
    """

    def with_these(some: Sequence[Sequence[Fold]]) -> list[Plan]:
        folds = tuple(fold for group in some for fold in group)
        return _tried(with_folds(dataclasses.replace(problem, folds=folds)), solve)[0] if folds else []

    apart, refusal = _tried(dataclasses.replace(problem, folds=()), solve)
    if apart and len(groups) > 1:  # one architecture may lose what another gains
        groups = [group for group in groups if (alone := with_these([group])) and _better(alone[0], apart[0])]
    folded = with_these(groups)
    if not folded or (apart and not _better(folded[0], apart[0])):
        if refusal is not None:
            raise refusal
        return [*apart, *folded]
    if apart:
        base, bound = apart[0].baseline_rate, max(apart[0].bound, folded[0].bound)
        folded = [dataclasses.replace(plan, baseline_rate=base, bound=bound) for plan in folded]
    return [*folded, *apart]


def with_folds(problem: Problem, names: Collection[Sequence[str]] | None = None) -> Problem:
    """The problem with folds for a fact: each member has its share of the costs.

    Args:
        problem: With folds that are possible.
        names: The members of those that are wanted, which may be parts of these; None: all.
    """
    whole = {fold.members: fold for fold in problem.folds}
    parts = whole if names is None else map(tuple, names)
    chosen = [fold for part in parts if (fold := whole.get(part) or as_one(members_named(problem, part)))]
    of_member = {name: fold for fold in chosen for name in fold.members}
    return dataclasses.replace(
        problem,
        members=tuple(
            dataclasses.replace(member, profiles=_shares(of_member[member.name]))
            if member.name in of_member
            else member
            for member in problem.members
        ),
        # Members that are computed as one do not get into each other's way.
        interference={
            (kind, a, b): factor
            for (kind, a, b), factor in problem.interference.items()
            if a not in of_member or of_member[a] is not of_member.get(b)
        },
        folds=(),
        folded=tuple(fold.members for fold in chosen),
    )


def judged(problem: Problem, cells: Mapping[tuple[str, str, str], int], judge: Callable[[Problem], Plan]) -> Plan:
    """The plan that given cells are, computed as one or not: that follows from them, so that nobody has to remember it.

    Args:
        problem: With folds that are possible.
        cells: (node, device, member) -> batch size.
        judge: Gives the cells as a plan of a problem without.
    """
    columns = columns_of(cells)
    like = [
        [fold for fold in group if all(columns.get(name) == columns.get(fold.members[0]) for name in fold.members)]
        for group in to_try(problem, columns)
    ]
    return _better_of(problem, list(filter(None, like)), lambda one: [judge(one)])[0]


def solved(problem: Problem, solve: Solve) -> list[Plan]:
    """Plans of a problem in which some members are folded."""
    first = {name: fold[0] for fold in problem.folded for name in fold}
    joined = _with_one_member_each(problem)
    columns = [member.name for member in joined.members]
    places = [columns.index(first.get(member.name, member.name)) for member in problem.members]
    size = [len(_fold_of(problem, member.name) or (member,)) for member in problem.members]
    return [_expanded(plan, problem, places, size) for plan in solve(joined)]


def with_one_column_each(plan: Plan) -> Plan:
    """The plan with folds as single members, whose names are those of all: to see what depends on what."""
    problem, named = _with_one_member_each(plan.problem), {fold[0]: ", ".join(fold) for fold in plan.problem.folded}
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


def _with_one_member_each(problem: Problem) -> Problem:
    """The problem with each fold as one member, under the name of its first."""
    behind = {name for fold in problem.folded for name in fold[1:]}
    members = (
        _joined(problem, fold) if (fold := _fold_of(problem, member.name)) else member
        for member in problem.members
        if member.name not in behind
    )
    return dataclasses.replace(problem, members=tuple(members), running=_running(problem), folded=())


def _running(problem: Problem) -> dict[tuple[str, str, str], int]:
    """The cells that run, those of a fold under the name of its first, which may be new."""
    first = {name: fold[0] for fold in problem.folded for name in fold}
    return {
        (node, device, first.get(name, name)): size for (node, device, name), size in sorted(problem.running.items())
    }


def _tried(problem: Problem, solve: Solve) -> tuple[list[Plan], EnsembleError | None]:
    try:
        return solve(problem), None
    except EnsembleError as error:
        return [], error


def _better(folded: Plan, apart: Plan) -> bool:
    ours, theirs = worth(folded), worth(apart)
    if folded.problem.objective.goal is Goal.THROUGHPUT:
        return ours[0] >= _AS_GOOD * theirs[0]
    return ours >= theirs


def _fold_of(problem: Problem, name: str) -> tuple[str, ...] | None:
    return next((fold for fold in problem.folded if name in fold), None)


def _shares(fold: Fold) -> Mapping[str, Profile]:
    return {type_: _scaled(profile, 1 / len(fold.members)) for type_, profile in fold.profiles.items()}


def _scaled(profile: Profile, share: float) -> Profile:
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


def _joined(problem: Problem, fold: Sequence[str]) -> PlanMember:
    """The fold as one member again, under the name of its first."""
    member = next(member for member in problem.members if member.name == fold[0])
    profiles = {type_: _scaled(own, len(fold)) for type_, own in member.profiles.items()}
    return dataclasses.replace(member, profiles=profiles)


def _expanded(plan: Plan, problem: Problem, places: Sequence[int], size: Sequence[int]) -> Plan:
    """The plan with a column for each member."""
    return dataclasses.replace(
        plan,
        problem=problem,
        matrix=tuple(tuple(row[place] for place in places) for row in plan.matrix),
        shares=tuple(tuple(row[p] / count for p, count in zip(places, size, strict=True)) for row in plan.shares),
        work=tuple(tuple(row[place] for place in places) for row in plan.work),
    )
