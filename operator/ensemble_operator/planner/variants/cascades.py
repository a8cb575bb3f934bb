"""Chooses cascade stages jointly with the matrix, if the manifest does not fix them.

The first stage should hold the cheapest members, but a member's cost depends on its placement, because time on an
underused device is free. Stages and matrix thus depend on each other, and a few combinations are compared by their
plans. The fraction of rows that reach the second stage is assumed to be independent of the first stage's members.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.model.instance import build_instance
from ensemble_operator.planner.model.plan import Plan, rank_by_objective
from ensemble_operator.planner.model.problem import Problem
from ensemble_operator.planner.model.throughput import solve_steady_state
from ensemble_operator.planner.variants.solver import Solver, try_solve
from ensemble_runtime.config.combining.combination import default_stages
from ensemble_runtime.errors import EnsembleError

Loads = tuple[float, ...]
"""Member loads, in the problem's order. They define the stages."""


def choose_stages(problem: Problem, solve: Solver, evaluate: Callable[[Problem, Plan], Plan]) -> list[Plan]:
    """Solve a problem with open stages and return the plans, best first.

    Args:
        problem: A problem with `open_stages`.
        solve: Solves a problem with fixed member loads.
        evaluate: Evaluates a plan's cells for another problem.

    Raises:
        EnsembleError: No choice of stages has a plan.
    """
    # 1. Plan for stages that follow from the profiles alone.
    plans = _solve_first_feasible(problem, solve)
    first = plans[0]

    # 2. Choose the best stages for that matrix. A fused group lies within one stage, so the groups are chosen again.
    reopened = problem if first.problem.folded else _reopen_stages(first, problem).problem
    restaged = choose_stages_for_cells(reopened, lambda staged: evaluate(staged, first))

    # 3. If those stages differ, plan for them too.
    if _get_loads(restaged) != _get_loads(first):
        more_plans, _ = try_solve(with_loads(problem, _get_loads(restaged)), solve)
        plans = [*plans, *more_plans]

    distinct: dict[str, Plan] = {}
    for plan in sorted(plans, key=rank_by_objective, reverse=True):
        distinct.setdefault(plan.digest, plan)
    return [_reopen_stages(plan, problem) for plan in distinct.values()]


def choose_stages_for_cells(problem: Problem, evaluate: Callable[[Problem], Plan]) -> Plan:
    """Choose the best stages for fixed cells. `evaluate` returns their plan for given member loads."""
    single_stage = evaluate(with_loads(problem, (1.0,) * len(problem.members)))
    stagings = [*_generate_stagings_from_plan(problem, single_stage), *_generate_initial_stagings(problem)]
    plans = [evaluate(with_loads(problem, loads)) for loads in dict.fromkeys(stagings)]
    within_p99 = [plan for plan in plans if _is_within_p99(plan, problem.objective.p99_ms)]
    best = max(within_p99 or plans, key=rank_by_objective)
    return _reopen_stages(best, problem)


def with_loads(problem: Problem, loads: Sequence[float]) -> Problem:
    """Return the problem with its stages fixed by the given member loads."""
    members = [dataclasses.replace(member, load=load) for member, load in zip(problem.members, loads, strict=True)]
    return dataclasses.replace(problem, members=tuple(members), open_stages=None)


def _solve_first_feasible(problem: Problem, solve: Solver) -> list[Plan]:
    """Return the plans of the first initial staging that has any, or raise the first error."""
    errors: list[EnsembleError] = []
    for loads in _generate_initial_stagings(problem):
        try:
            return solve(with_loads(problem, loads))
        except EnsembleError as error:
            errors.append(error)
    raise errors[0]


def _generate_initial_stagings(problem: Problem) -> Iterator[Loads]:
    """Yield the staging with the fastest members first and, if latency matters, a single stage."""
    row_seconds = {}
    for member in problem.members:
        profiles = [*member.profiles.values(), *member.pairs.values()]
        points = [point for profile in profiles for point in profile.points]
        row_seconds[member.name] = min(point.device_seconds / point.batch_size for point in points)
    yield _stage_cheapest_first(problem, row_seconds)
    if problem.objective.goal is Goal.LATENCY or problem.objective.p99_ms is not None:
        yield (1.0,) * len(problem.members)


def _generate_stagings_from_plan(problem: Problem, plan: Plan) -> Iterator[Loads]:
    """Yield stagings based on the members' costs in a plan: by device time, and by dual price."""
    yield _stage_cheapest_first(problem, plan.seconds_per_row)
    instance = build_instance(plan.problem, every_batch=True)
    prices = solve_steady_state(instance, instance.matrix(plan.matrix)).member_price
    names = [member.name for member in instance.members]
    yield _stage_cheapest_first(problem, dict(zip(names, prices.tolist(), strict=True)))


def _stage_cheapest_first(problem: Problem, costs: dict[str, float]) -> Loads:
    stages = problem.open_stages
    assert stages is not None
    names = [member.name for member in problem.members]
    weights = dict(zip(names, stages.weights, strict=True))
    first_stage = default_stages(stages.rule, weights, costs)[0]
    return tuple(1.0 if name in first_stage else stages.further for name in names)


def _is_within_p99(plan: Plan, p99_ms: float | None) -> bool:
    if p99_ms is None or plan.p99_seconds is None:
        return True
    return plan.p99_seconds * 1000 <= p99_ms


def _get_loads(plan: Plan) -> Loads:
    return tuple(member.load for member in plan.problem.members)


def _reopen_stages(plan: Plan, problem: Problem) -> Plan:
    """Return the plan with the open stages of `problem`, so that later planning chooses them again."""
    reopened = dataclasses.replace(plan.problem, open_stages=problem.open_stages)
    return dataclasses.replace(plan, problem=reopened)
