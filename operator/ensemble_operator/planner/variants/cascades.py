"""Chooses cascade stages jointly with the matrix, if the manifest does not fix them.

The first stage should hold the cheapest members, but a member's cost depends on its placement, because time on an
underused device is free. Stages and matrix thus depend on each other, and a few combinations are compared by their
plans. The fraction of rows that reach the second stage is assumed to be independent of the first stage's members.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.model.instance import build
from ensemble_operator.planner.model.plan import Plan, worth
from ensemble_operator.planner.model.problem import Problem
from ensemble_operator.planner.model.throughput import steady
from ensemble_runtime.config.combination import default_stages
from ensemble_runtime.errors import EnsembleError

Loads = tuple[float, ...]
"""Member loads, in the problem's order."""


def in_stages(
    problem: Problem, solve: Callable[[Problem], list[Plan]], evaluate: Callable[[Problem, Plan], Plan]
) -> list[Plan]:
    """Solve a problem with open stages and return the plans, best first.

    Args:
        problem: A problem with `open_stages`.
        solve: Solves a problem with fixed member loads.
        evaluate: Evaluates a plan's cells for another problem.

    Raises:
        EnsembleError: No choice of stages has a plan.
    """
    found: list[Plan] = []
    failure: EnsembleError | None = None
    for loads in _initial_stagings(problem):
        try:
            found = found or solve(with_loads(problem, loads))
        except EnsembleError as error:
            failure = failure or error
    if not found:
        assert failure is not None, "a problem without a plan has an error"
        raise failure
    first = found[0]
    # A fused group lies within one stage, so different stages need different groups.
    open_ = problem if first.problem.folded else _reopen_stages(first, problem)
    better = _loads(best_for(open_, lambda staged: evaluate(staged, first)))
    if better != _loads(first):
        found = [*found, *_try_solve(with_loads(problem, better), solve)]
    distinct: dict[str, Plan] = {}
    for plan in sorted(found, key=worth, reverse=True):
        distinct.setdefault(plan.digest, plan)
    return [dataclasses.replace(plan, problem=_reopen_stages(plan, problem)) for plan in distinct.values()]


def best_for(problem: Problem, evaluate: Callable[[Problem], Plan]) -> Plan:
    """Choose the best stages for fixed cells. `evaluate` returns their plan for given member loads."""
    whole = evaluate(with_loads(problem, _single_stage(problem)))
    stagings = dict.fromkeys((*_stagings_for_plan(problem, whole), *_initial_stagings(problem)))
    plans = [evaluate(with_loads(problem, loads)) for loads in stagings]
    limit = problem.objective.p99_ms
    within_p99 = [plan for plan in plans if limit is None or (plan.p99_seconds or 0.0) * 1000 <= limit]
    best = max(within_p99 or plans, key=worth)
    return dataclasses.replace(best, problem=_reopen_stages(best, problem))


def _try_solve(problem: Problem, solve: Callable[[Problem], list[Plan]]) -> list[Plan]:
    try:
        return solve(problem)
    except EnsembleError:
        return []


def _loads(plan: Plan) -> Loads:
    return tuple(member.load for member in plan.problem.members)


def with_loads(problem: Problem, loads: Sequence[float]) -> Problem:
    """Return the problem with its stages fixed by the given member loads."""
    members = (dataclasses.replace(m, load=load) for m, load in zip(problem.members, loads, strict=True))
    return dataclasses.replace(problem, members=tuple(members), open_stages=None)


def _stagings_for_plan(problem: Problem, plan: Plan) -> Iterator[Loads]:
    """Yield stagings based on the members' costs in a plan: by device time, and by dual price."""
    yield _cheapest_first(problem, plan.seconds_per_row)
    instance = build(plan.problem, every_batch=True)
    prices = steady(instance, instance.matrix(plan.matrix)).member_price
    names = [plan.problem.members[i].name for i in instance.member_order]
    yield _cheapest_first(problem, dict(zip(names, prices.tolist(), strict=True)))


def _initial_stagings(problem: Problem) -> Iterator[Loads]:
    """Yield the initial stagings: the fastest members first and, if latency matters, a single stage."""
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
        yield _single_stage(problem)


def _single_stage(problem: Problem) -> Loads:
    return (1.0,) * len(problem.members)


def _cheapest_first(problem: Problem, costs: dict[str, float]) -> Loads:
    stages = problem.open_stages
    assert stages is not None
    weights = dict(zip((member.name for member in problem.members), stages.weights, strict=True))
    first = default_stages(stages.rule, weights, costs)[0]
    return tuple(1.0 if member.name in first else stages.further for member in problem.members)


def _reopen_stages(plan: Plan, problem: Problem) -> Problem:
    """Return the plan's problem with its stages reopened for later planning."""
    return dataclasses.replace(plan.problem, open_stages=problem.open_stages)
