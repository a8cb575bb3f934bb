"""The stages of a cascade, chosen together with the matrix where the manifest leaves them open.

Who is asked first should cost the least, and what a member costs depends on where it is: the time of a device that has
some to spare is worth nothing. So stages follow from a matrix, and the matrix from the stages: a few of both are
compared by what their plans achieve. It is assumed that the same share of the rows goes on whoever is asked first.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.instance import build
from ensemble_operator.planner.plan import Plan, worth
from ensemble_operator.planner.problem import Problem
from ensemble_operator.planner.throughput import steady
from ensemble_runtime.config.combination import default_stages
from ensemble_runtime.errors import EnsembleError

Loads = tuple[float, ...]
"""Of the members, in the problem's order."""


def in_stages(
    problem: Problem, solve: Callable[[Problem], list[Plan]], evaluate: Callable[[Problem, Plan], Plan]
) -> list[Plan]:
    """Plans of a problem with open stages, the best first.

    Args:
        problem: With `open_stages`.
        solve: Plans a problem whose members have their loads.
        evaluate: Gives the cells of a plan as one of another problem.

    Raises:
        EnsembleError: There is no plan, whoever is asked first.
    """
    found: list[Plan] = []
    failure: EnsembleError | None = None
    for loads in _at_first(problem):
        try:
            found = found or solve(with_loads(problem, loads))
        except EnsembleError as error:
            failure = failure or error
    if not found:
        assert failure is not None, "a problem without a plan says why"
        raise failure
    first = found[0]
    # Folds are of one stage: with other stages they are others.
    open_ = problem if first.problem.folded else _open(first, problem)
    better = _loads(best_for(open_, lambda staged: evaluate(staged, first)))
    if better != _loads(first):
        found = [*found, *_attempt(with_loads(problem, better), solve)]
    distinct: dict[str, Plan] = {}
    for plan in sorted(found, key=worth, reverse=True):
        distinct.setdefault(plan.digest, plan)
    return [dataclasses.replace(plan, problem=_open(plan, problem)) for plan in distinct.values()]


def best_for(problem: Problem, evaluate: Callable[[Problem], Plan]) -> Plan:
    """Cells that are given, with the stages that suit them best; `evaluate` gives their plan for members' loads."""
    whole = evaluate(with_loads(problem, _everybody(problem)))
    stagings = dict.fromkeys((*_suited(problem, whole), *_at_first(problem)))
    plans = [evaluate(with_loads(problem, loads)) for loads in stagings]
    limit = problem.objective.p99_ms
    in_time = [plan for plan in plans if limit is None or (plan.p99_seconds or 0.0) * 1000 <= limit]
    best = max(in_time or plans, key=worth)
    return dataclasses.replace(best, problem=_open(best, problem))


def _attempt(problem: Problem, solve: Callable[[Problem], list[Plan]]) -> list[Plan]:
    try:
        return solve(problem)
    except EnsembleError:
        return []


def _loads(plan: Plan) -> Loads:
    return tuple(member.load for member in plan.problem.members)


def with_loads(problem: Problem, loads: Sequence[float]) -> Problem:
    """The problem with stages that are settled."""
    members = (dataclasses.replace(m, load=load) for m, load in zip(problem.members, loads, strict=True))
    return dataclasses.replace(problem, members=tuple(members), open_stages=None)


def _suited(problem: Problem, plan: Plan) -> Iterator[Loads]:
    """Stages by what members cost where a plan has them: in device time, and in what that time is worth."""
    yield _cheapest_first(problem, plan.seconds_per_row)
    instance = build(plan.problem, every_batch=True)
    prices = steady(instance, instance.matrix(plan.matrix)).member_price
    names = [plan.problem.members[i].name for i in instance.member_order]
    yield _cheapest_first(problem, dict(zip(names, prices.tolist(), strict=True)))


def _at_first(problem: Problem) -> Iterator[Loads]:
    """Stages before there is any plan: the quickest members first; where latency counts also all at once."""
    costs = {
        member.name: min(
            point.device_seconds / point.batch_size
            for profile in (*member.profiles.values(), *member.pairs.values())
            for point in profile.points
        )
        for member in problem.members
    }
    yield _cheapest_first(problem, costs)
    if problem.objective.goal is Goal.LATENCY or problem.objective.p99_ms is not None:
        yield _everybody(problem)


def _everybody(problem: Problem) -> Loads:
    return (1.0,) * len(problem.members)


def _cheapest_first(problem: Problem, costs: dict[str, float]) -> Loads:
    stages = problem.open_stages
    assert stages is not None
    weights = dict(zip((member.name for member in problem.members), stages.weights, strict=True))
    first = default_stages(stages.rule, weights, costs)[0]
    return tuple(1.0 if member.name in first else stages.further for member in problem.members)


def _open(plan: Plan, problem: Problem) -> Problem:
    """The problem of a plan, whose stages further plans may choose anew."""
    return dataclasses.replace(plan.problem, open_stages=problem.open_stages)
