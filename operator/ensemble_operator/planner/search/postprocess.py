"""Tidies a matrix after the search: removes cells that do not help, and chooses among identical devices."""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Ints, Matrix
from ensemble_operator.planner.model.score import ScoredMatrix, score_matrix

MAX_PRUNING_LOSS = 1e-3
"""Total fraction of the rate that pruning may cost."""
MAX_PRUNING_DEVICES = 32
"""Device count above which only idle cells are pruned."""
_MIN_BUSY_TIME = 1e-6


def prune_cells(instance: Instance, scored: ScoredMatrix) -> ScoredMatrix:
    """Remove idle cells, then cells that contribute almost nothing to the rate.

    An idle cell is harmful: cells pull their own work, so it would take device time from the other cells.
    """
    state = scored.steady
    is_idle = state.busy < _MIN_BUSY_TIME
    matrix = scored.matrix.copy()
    matrix[state.cell_device[is_idle], state.cell_member[is_idle]] = 0
    current = score_matrix(instance, matrix)
    if len(matrix) > MAX_PRUNING_DEVICES:
        return current
    while True:
        pruned = _remove_one_cell(instance, current, min_score=scored.score - MAX_PRUNING_LOSS)
        if pruned is None:
            return current
        current = pruned


def permute_if_no_worse(instance: Instance, scored: ScoredMatrix) -> ScoredMatrix:
    """Return the result of `permute_devices`, unless it lowers the score."""
    permuted = score_matrix(instance, permute_devices(instance, scored.matrix))
    return permuted if permuted.score >= scored.score - 1e-12 else scored


def permute_devices(instance: Instance, matrix: Matrix) -> Matrix:
    """Permute rows among devices of one type to minimize changes to the running cells, or else the node count."""
    if not instance.problem.running:
        return _consolidate_nodes(instance, matrix)
    permuted = np.zeros_like(matrix)
    for type_ in range(len(instance.capacity)):
        devices = np.flatnonzero(instance.type_of == type_)
        rows = matrix[devices]
        permuted[devices] = rows[_match_running_rows(rows, instance.running[devices])]
    return permuted


def _remove_one_cell(instance: Instance, current: ScoredMatrix, min_score: float) -> ScoredMatrix | None:
    """Remove the least busy cell without which the score is at least `min_score`; None if there is no such cell."""
    state = current.steady
    is_replicated = np.count_nonzero(current.matrix, axis=0) > 1
    removable = np.flatnonzero(is_replicated[state.cell_member])
    for cell in removable[np.argsort(state.busy[removable], kind="stable")]:
        matrix = current.matrix.copy()
        matrix[state.cell_device[cell], state.cell_member[cell]] = 0
        pruned = score_matrix(instance, matrix)
        if pruned.score >= min_score:
            return pruned
    return None


def _match_running_rows(rows: Matrix, running: Matrix) -> Ints:
    """Solve the assignment problem that changes the fewest cells, and return the row for each device."""
    from scipy.optimize import linear_sum_assignment

    changes = np.array([((rows != 0) & (rows != running_row)).sum(axis=1) for running_row in running])
    # Break ties in favor of leaving a row where the search put it.
    cost = changes * (len(rows) + 1) - np.eye(len(rows), dtype=np.int64)
    _, assignment = linear_sum_assignment(cost)
    return np.asarray(assignment)


def _consolidate_nodes(instance: Instance, matrix: Matrix) -> Matrix:
    """Fill nodes greedily, starting with the one that holds the most rows. Rows with equal members stay together."""
    pending: dict[int, list[Matrix]] = {}  # type -> rows that have no device yet
    vacant: dict[int, dict[int, list[int]]] = {}  # node -> type -> devices that have no row yet
    for device, row in enumerate(matrix):
        type_ = int(instance.type_of[device])
        node = int(instance.node_of[device])
        vacant.setdefault(node, {}).setdefault(type_, []).append(device)
        pending.setdefault(type_, [])
        if row.any():
            pending[type_].append(row)
    for rows in pending.values():
        rows.sort(key=_rank_row)

    def count_rows_held(node: int) -> int:
        return sum(min(len(pending[type_]), len(devices)) for type_, devices in vacant[node].items())

    consolidated = np.zeros_like(matrix)
    while any(pending.values()):
        node = max(sorted(vacant), key=count_rows_held)
        for type_, devices in vacant.pop(node).items():
            for device in devices[: len(pending[type_])]:
                consolidated[device] = pending[type_].pop(0)
    return consolidated


def _rank_row(row: Matrix) -> tuple[list[int], list[int]]:
    """Return a sort key that makes rows with the same members adjacent."""
    members = np.flatnonzero(row)
    return members.tolist(), row[members].tolist()
