"""Multi-start search: initial matrices, the order of the improvement methods, and the stopping rule."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Ints, Matrix
from ensemble_operator.planner.model.score import ScoredMatrix, count_changed_cells, score_matrix
from ensemble_operator.planner.search.baseline import build_baseline
from ensemble_operator.planner.search.bound import solve_relaxation
from ensemble_operator.planner.search.budget import Budget, Progress
from ensemble_operator.planner.search.greedy import bounded_greedy
from ensemble_operator.planner.search.local import local_search, perturb
from ensemble_operator.planner.search.nodes import restrict_instance, select_nodes
from ensemble_operator.planner.search.price_guided import improve_by_prices
from ensemble_operator.planner.search.rounding import round_relaxation
from ensemble_operator.planner.search.worst_fit import place_unserved_members, worst_fit_decreasing
from ensemble_runtime.errors import OutOfMemoryError

MAX_NEIGHBORHOOD_DEVICES = 32
"""With more devices, only the price-guided improvement runs, because the other neighborhoods are too large."""
TARGET_GAP = 1e-3
"""The search ends when the rate is within this fraction of the bound."""
_MAX_PERTURBATION_MOVES = 4


def initialize_search(instance: Instance) -> tuple[Ints, list[Matrix]]:
    """Return the devices to search on, and the initial matrices for them.

    These are the devices of the nodes that justify their cost, or all devices if the members do not fit on those.
    """
    devices = select_nodes(instance)
    try:
        return devices, _list_initial_matrices(restrict_instance(instance, devices))
    except OutOfMemoryError:
        return np.arange(len(instance.type_of)), _list_initial_matrices(instance)


def multi_start_search(
    instance: Instance,
    starts: list[Matrix],
    bound: float,
    budget: Budget,
    random: np.random.Generator,
    progress: Callable[[Progress], None],
) -> list[ScoredMatrix]:
    """Run a descent from each start, then from perturbations of the best result, and return all local optima."""
    optima: list[ScoredMatrix] = []
    is_small = len(instance.type_of) <= MAX_NEIGHBORHOOD_DEVICES

    def get_best() -> ScoredMatrix:
        return max(optima, key=lambda optimum: (optimum.score, optimum.slack))

    def is_good_enough(scored: ScoredMatrix) -> bool:
        # With changes to a running plan, a slower matrix that changes less may still score higher.
        if instance.problem.running and count_changed_cells(instance, scored.matrix):
            return False
        return scored.steady.rate >= bound * (1 - TARGET_GAP)

    def record(optimum: ScoredMatrix) -> None:
        optima.append(optimum)
        progress(Progress(budget.spent, budget.evaluations, get_best().steady.rate, bound))

    # 1. Descend from each start, with the cheapest method first.
    for start in starts:
        current = improve_by_prices(instance, score_matrix(instance, start), budget, is_good_enough)
        if is_small and not is_good_enough(current):
            current = bounded_greedy(instance, current.matrix, budget)
            optima.append(current)
            current = local_search(instance, current, budget, random)
        record(current)
        if is_good_enough(get_best()) or not budget.can_continue():
            return optima

    # 2. Spend the rest of the budget on iterated local search.
    while is_small and budget.can_continue() and not is_good_enough(get_best()):
        budget.spend()
        strength = 1 + int(random.integers(_MAX_PERTURBATION_MOVES))
        perturbed = perturb(instance, get_best(), random, strength)
        record(local_search(instance, perturbed, budget, random))
    return optima


def _list_initial_matrices(instance: Instance) -> list[Matrix]:
    """Return the running plan, the rounded relaxation, the baseline, and a packing for each larger batch size."""
    # The baseline comes first, because it reports the shortfall if the members do not fit.
    baseline = build_baseline(instance)
    running = _repair_running_matrix(instance) if instance.problem.running else None
    rounded = round_relaxation(instance, solve_relaxation(instance))
    packings = [worst_fit_decreasing(instance, option=option) for option in range(1, int(instance.options.max()))]
    return [matrix for matrix in (running, rounded, baseline, *packings) if matrix is not None]


def _repair_running_matrix(instance: Instance) -> Matrix | None:
    """Return the running matrix with overcommitted devices cleared and their members placed again, if they fit."""
    matrix = np.maximum(instance.running, 0)
    matrix[instance.bytes_free(matrix) < 0] = 0
    return matrix if place_unserved_members(instance, matrix) else None
