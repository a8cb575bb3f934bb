"""What the searches for all goals have in common."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Ints
from ensemble_operator.planner.model.score import ScoredMatrix, score_matrix
from ensemble_operator.planner.search.budget import Budget, Progress
from ensemble_operator.planner.search.multi_start import initialize_search, multi_start_search
from ensemble_operator.planner.search.nodes import embed_matrix, restrict_instance
from ensemble_runtime.errors import OutOfMemoryError

_MIN_EVALUATIONS = 50


@dataclass(frozen=True)
class SearchContext:
    """The inputs and shared state of a search for any goal."""

    whole: Instance
    """The instance with all devices, and the batch sizes that can raise throughput."""
    fine: Instance
    """The instance with all batch sizes, including those that only help latency."""
    bound: float
    """Upper bound on the rate, in rows per second."""
    budget: Budget
    random: np.random.Generator
    progress: Callable[[Progress], None]


def find_local_optima(search: SearchContext, devices: Ints, evaluations: int) -> list[ScoredMatrix]:
    """Maximize throughput on the given devices, with a separate budget. The list is empty if the members do not fit."""
    subset = restrict_instance(search.whole, devices)
    try:
        selected, starts = initialize_search(subset)
    except OutOfMemoryError:
        return []
    budget = Budget(max(evaluations, _MIN_EVALUATIONS), search.budget.stop)
    instance = restrict_instance(subset, selected)
    optima = multi_start_search(instance, starts, search.bound, budget, search.random, search.progress)
    matrices = [embed_matrix(search.whole, devices[selected], optimum.matrix) for optimum in optima]
    return [score_matrix(search.whole, matrix) for matrix in matrices]
