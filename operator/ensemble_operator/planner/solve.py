"""The planner's entry point: finds a plan for a problem."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.evaluate import build_plan, build_predicted_plan, given_plan
from ensemble_operator.planner.model.instance import build_instance
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Problem
from ensemble_operator.planner.model.score import score_matrix
from ensemble_operator.planner.search.baseline import build_baseline
from ensemble_operator.planner.search.bound import solve_relaxation
from ensemble_operator.planner.search.budget import Budget, Progress
from ensemble_operator.planner.search.goals.context import SearchContext
from ensemble_operator.planner.search.goals.fewest_devices import DEVICE_GOALS, solve_for_fewest_devices
from ensemble_operator.planner.search.goals.latency import solve_for_latency
from ensemble_operator.planner.search.goals.throughput import solve_for_throughput
from ensemble_operator.planner.variants.cascades import choose_stages
from ensemble_operator.planner.variants.fusion import choose_fusion, solve_fused
from ensemble_operator.planner.variants.partitioning import choose_partitioning
from ensemble_operator.planner.variants.rows_in_flight import solve_without_slow_cells
from ensemble_operator.planner.variants.transforms import solve_with_transforms

EVALUATIONS = 2_000
"""The default number of matrices that a search evaluates."""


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
    plans = candidates(
        problem, 1, seed=seed, evaluations=evaluations, exact_nodes=exact_nodes, stop=stop, progress=progress
    )
    return plans[0]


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
    planner = _Planner(count, seed, evaluations, exact_nodes, stop, progress)
    if problem.transform is not None and not problem.fixed:
        return solve_with_transforms(problem, planner.solve, given_plan)
    return [dataclasses.replace(plan, posed=problem) for plan in planner.solve(problem)]


@dataclass(frozen=True)
class _Planner:
    """The arguments of `candidates`, which apply to every variant of the problem."""

    count: int
    seed: int
    evaluations: int
    exact_nodes: int
    stop: Callable[[], bool]
    progress: Callable[[Progress], None]

    def solve(self, problem: Problem) -> list[Plan]:
        """Make one open choice and recurse, until only the matrix remains to be found."""
        if problem.fixed:
            return [given_plan(problem, problem.running)]
        if problem.open_stages is not None:
            return choose_stages(problem, self.solve, _reevaluate_plan)[: self.count]
        if problem.folds:
            return choose_fusion(problem, self.solve)[: self.count]
        if problem.folded:
            return solve_fused(problem, self.solve)
        if any(member.pairs for member in problem.members):
            return choose_partitioning(problem, self.solve)[: self.count]
        return solve_without_slow_cells(problem, self._search_matrices, _reevaluate_plan)[: self.count]

    def _search_matrices(self, problem: Problem) -> list[Plan]:
        instance = build_instance(problem)

        # 1. Fit the members into memory by worst-fit decreasing, or report the shortfall.
        baseline = score_matrix(instance, build_baseline(instance))
        baseline_rate = baseline.steady.rate

        # 2. Bound the rate, so that the search knows when to stop.
        bound = solve_relaxation(instance).bound

        # 3. Improve the matrix for the objective, greedily and by local search.
        search = SearchContext(
            whole=instance,
            fine=build_instance(problem, every_batch=True),
            bound=bound,
            budget=Budget(self.evaluations, self.stop),
            random=np.random.default_rng(self.seed),
            progress=self.progress,
        )
        goal = problem.objective.goal
        if goal is Goal.THROUGHPUT:
            matrices, bound = solve_for_throughput(search, baseline, self.count, self.exact_nodes)
            return [build_plan(instance, scored, baseline_rate, bound) for scored in matrices]
        prediction = solve_for_fewest_devices(search) if goal in DEVICE_GOALS else solve_for_latency(search)
        return [build_predicted_plan(prediction, baseline_rate, bound)]


def _reevaluate_plan(problem: Problem, plan: Plan) -> Plan:
    cells = {(device.node, device.name, member): batch_size for device, member, batch_size in plan.cells}
    return given_plan(problem, cells)
