"""Step 2 of the paper: the greedy improvement of a matrix, one cell at a time.

Neighbors are scored with the throughput model, in order of their upper bounds. A round ends as soon as no remaining
neighbor can beat the best one.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Matrix
from ensemble_operator.planner.model.score import ScoredMatrix, score_matrix
from ensemble_operator.planner.search.bound import bound_score
from ensemble_operator.planner.search.budget import Budget


def bounded_greedy(instance: Instance, start: Matrix, budget: Budget, *, max_neighbors: int = 512) -> ScoredMatrix:
    """Apply the best single-cell change until none raises the score.

    Args:
        start: A feasible matrix.
        max_neighbors: Maximum changes to evaluate per round, most promising first.

    Returns:
        The final matrix, which is never worse than `start`.
    """
    current = score_matrix(instance, start)
    while budget.can_continue():
        best = _find_best_neighbor(instance, current, budget, max_neighbors)
        if best is current:
            break
        current = best
    return current


def generate_neighbors(instance: Instance, matrix: Matrix) -> Iterator[Matrix]:
    """Yield every feasible matrix that differs in one cell: added, removed, or with another batch size."""
    free = instance.bytes_free(matrix)
    cells_of_member = np.count_nonzero(matrix, axis=0)
    for device, member in np.ndindex(*matrix.shape):
        type_ = instance.type_of[device]
        entry = matrix[device, member]
        option_bytes = instance.memory[type_, member, : instance.options[type_, member]]
        available = free[device] + (option_bytes[entry - 1] if entry else 0)
        new_entries = (np.flatnonzero(option_bytes <= available) + 1).tolist()
        can_remove = cells_of_member[member] > 1
        if can_remove:
            new_entries.insert(0, 0)
        for new_entry in new_entries:
            if new_entry != entry:
                neighbor = matrix.copy()
                neighbor[device, member] = new_entry
                yield neighbor


def _find_best_neighbor(instance: Instance, current: ScoredMatrix, budget: Budget, limit: int) -> ScoredMatrix:
    """Return the best of the `limit` most promising neighbors, or `current` if none beats it."""
    neighbors = generate_neighbors(instance, current.matrix)
    bounded = [(bound_score(instance, current, matrix), matrix) for matrix in neighbors]
    bounded.sort(key=lambda pair: -pair[0])
    best = current
    for bound, matrix in bounded[:limit]:
        if bound <= best.score or not budget.can_continue():
            break
        budget.spend()
        neighbor = score_matrix(instance, matrix)
        if neighbor.beats(best):
            best = neighbor
    return best
