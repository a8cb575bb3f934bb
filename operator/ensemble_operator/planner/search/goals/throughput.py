"""The goal Throughput: the most rows per second."""

from __future__ import annotations

from collections.abc import Iterable

from ensemble_operator.planner.model.score import ScoredMatrix, score_matrix
from ensemble_operator.planner.search.bound import solve_integer_program
from ensemble_operator.planner.search.goals.context import SearchContext
from ensemble_operator.planner.search.multi_start import initialize_search, multi_start_search
from ensemble_operator.planner.search.nodes import embed_matrix, restrict_instance
from ensemble_operator.planner.search.postprocess import permute_if_no_worse, prune_cells
from ensemble_operator.planner.search.spread import spread_stages

_FINALISTS_PER_RESULT = 4
"""More matrices are tidied than returned, because tidying changes their order and makes some of them equal."""


def solve_for_throughput(
    search: SearchContext, baseline: ScoredMatrix, count: int, exact_nodes: int
) -> tuple[list[ScoredMatrix], float]:
    """Return up to `count` distinct matrices, best first, and an upper bound on the rate.

    If `exact_nodes` is positive, the integer program competes too, limited to that many branch-and-bound nodes.
    """
    instance = search.whole
    bound = search.bound

    # 1. Search on the nodes that justify their cost.
    devices, starts = initialize_search(instance)
    restricted = restrict_instance(instance, devices)
    candidates = [baseline]
    for optimum in multi_start_search(restricted, starts, bound, search.budget, search.random, search.progress):
        candidates.append(score_matrix(instance, embed_matrix(instance, devices, optimum.matrix)))

    # 2. Let the integer program tighten the bound and propose a matrix.
    if exact_nodes:
        solution = solve_integer_program(instance, node_limit=exact_nodes)
        bound = min(bound, solution.bound)
        if solution.matrix is not None:
            candidates.append(score_matrix(instance, solution.matrix))

    # 3. Tidy the finalists. The baseline competes unchanged, so that no plan scores below it.
    finalists = _sort_best_first(candidates)[: _FINALISTS_PER_RESULT * count]
    tidied = [permute_if_no_worse(instance, prune_cells(instance, finalist)) for finalist in finalists]
    distinct = {scored.matrix.tobytes(): scored for scored in (*tidied, baseline)}
    best = _sort_best_first(distinct.values())[:count]

    # 4. Keep the devices of a cascade busy. The score cannot see that gain, so this comes after the ranking.
    spread = [spread_stages(instance, scored) for scored in best]
    return list({scored.matrix.tobytes(): scored for scored in spread}.values()), bound


def _sort_best_first(matrices: Iterable[ScoredMatrix]) -> list[ScoredMatrix]:
    return sorted(matrices, key=lambda scored: (-scored.score, -scored.slack, scored.matrix.tobytes()))
