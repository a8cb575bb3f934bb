"""The planner's entry point: finds a plan for a problem."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial

import numpy as np

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner import objectives
from ensemble_operator.planner.evaluate import given_plan
from ensemble_operator.planner.finish import finish
from ensemble_operator.planner.model.instance import build
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Problem
from ensemble_operator.planner.model.score import Scored, prune, score
from ensemble_operator.planner.search.baseline import baseline
from ensemble_operator.planner.search.bound import exact, relaxed
from ensemble_operator.planner.search.local import Budget
from ensemble_operator.planner.search.multi_start import Progress, campaign, initialize_search, settle_if_no_worse
from ensemble_operator.planner.search.nodes import restrict, widen
from ensemble_operator.planner.search.worst_fit import pack
from ensemble_operator.planner.variants import fusion
from ensemble_operator.planner.variants.cascades import in_stages
from ensemble_operator.planner.variants.partitioning import compete

EVALUATIONS = 2_000


def make_plan(
    problem: Problem,
    *,
    seed: int = 0,
    evaluations: int = EVALUATIONS,
    exact_nodes: int = 0,
    stop: Callable[[], bool] = lambda: False,
    progress: Callable[[Progress], None] = lambda _: None,
) -> Plan:
    """Find the best matrix for a problem. The result is deterministic.

    Args:
        problem: Devices, members with their profiles, and the objective.
        evaluations: Maximum matrices to evaluate.
        exact_nodes: If positive, finish with the integer program, limited to this many branch-and-bound nodes. This
            solves small problems optimally and tightens the bound of larger ones.
        stop: Polled often. Once true, the best plan so far is returned (for a time limit or Ctrl-C).
        progress: Called after each descent.

    Returns:
        The plan.

    Raises:
        OutOfMemoryError: The members do not fit into the devices' memory; the message states the shortfall.
        ManifestError: A member has no profile on any of the devices.
        EnsembleError: No plan meets the objective's rate or p99.
    """
    return candidates(
        problem, 1, seed=seed, evaluations=evaluations, exact_nodes=exact_nodes, stop=stop, progress=progress
    )[0]


def candidates(
    problem: Problem,
    count: int,
    *,
    seed: int = 0,
    evaluations: int = EVALUATIONS,
    exact_nodes: int = 0,
    stop: Callable[[], bool] = lambda: False,
    progress: Callable[[Progress], None] = lambda _: None,
) -> list[Plan]:
    """Return up to `count` distinct plans, best first, for live measurement. See `make_plan` for the arguments."""
    plans = _search(
        problem, count, seed=seed, evaluations=evaluations, exact_nodes=exact_nodes, stop=stop, progress=progress
    )
    return [dataclasses.replace(plan, posed=problem) for plan in plans]


def _search(
    problem: Problem,
    count: int,
    *,
    seed: int,
    evaluations: int,
    exact_nodes: int,
    stop: Callable[[], bool],
    progress: Callable[[Progress], None],
) -> list[Plan]:
    if problem.fixed:
        return [given_plan(problem, problem.running)]
    recurse = partial(
        _search,
        count=count,
        seed=seed,
        evaluations=evaluations,
        exact_nodes=exact_nodes,
        stop=stop,
        progress=progress,
    )
    if problem.open_stages is not None:
        return in_stages(problem, recurse, _reevaluate)[:count]
    if problem.folds:
        return fusion.compete(problem, recurse)[:count]
    if problem.folded:
        return fusion.solve_with_folds(problem, recurse)
    if any(member.pairs for member in problem.members):
        return compete(problem, recurse)[:count]
    whole = build(problem)
    base = score(whole, baseline(whole, pack(whole)))
    bound = relaxed(whole).bound
    budget = Budget(evaluations, stop)
    random = np.random.default_rng(seed)
    search = objectives.Search(whole, build(problem, every_batch=True), bound, budget, random, progress)
    goal = problem.objective.goal
    if goal in objectives.SPARING:
        return [_to_plan(base, bound, objectives.fewest_devices(search))]
    if goal is not Goal.THROUGHPUT:
        return [_to_plan(base, bound, objectives.solve_for_latency(search))]
    devices, starts = initialize_search(whole)
    ends = campaign(restrict(whole, devices), starts, bound, budget, random, progress)
    found = [base, *(score(whole, widen(whole, devices, end.matrix)) for end in ends)]
    if exact_nodes:
        proven = exact(whole, node_limit=exact_nodes)
        bound = min(bound, proven.bound)
        found += [score(whole, proven.matrix)] if proven.matrix is not None else []
    likely = sorted(found, key=lambda s: (-s.score, -s.slack, s.matrix.tobytes()))[: 4 * count]
    pruned = (settle_if_no_worse(whole, prune(whole, end)) for end in likely)
    distinct = {end.matrix.tobytes(): end for end in (*pruned, base)}.values()
    best = sorted(distinct, key=lambda s: (-s.score, -s.slack, s.matrix.tobytes()))
    return [finish(whole, end, base.steady.rate, bound) for end in best[:count]]


def _to_plan(base: Scored, bound: float, result: objectives.Answer) -> Plan:
    plan = finish(result.instance, result.end, base.steady.rate, bound)
    return dataclasses.replace(
        plan, p99_seconds=result.p99_seconds, goodput=result.goodput, fewest_devices=result.fewest_devices
    )


def _reevaluate(problem: Problem, plan: Plan) -> Plan:
    return given_plan(problem, {(device.node, device.name, member): size for device, member, size in plan.cells})
