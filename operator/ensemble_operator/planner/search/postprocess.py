"""Assigns matrix rows to identical devices, minimizing the nodes used or the cells moved."""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Ints, Matrix


def settle(instance: Instance, matrix: Matrix) -> Matrix:
    """Permute rows among devices of one type to minimize moves from the running cells, or else the node count.

    On a cold start, nodes are filled greedily, starting with the one that holds the most remaining rows. Rows that
    serve the same members go to the same node.
    """
    settled = np.zeros_like(matrix)
    for kind in range(len(instance.capacity)):
        rows = np.flatnonzero(instance.type_of == kind)
        if instance.problem.running:
            settled[rows] = matrix[rows][_minimize_moves(matrix[rows], instance.running[rows])]
    return settled if instance.problem.running else _consolidate_nodes(instance, matrix)


def _minimize_moves(rows: Matrix, running: Matrix) -> Ints:
    """Solve the assignment problem and return the row for each device."""
    from scipy.optimize import linear_sum_assignment

    cost = np.array([((rows != 0) & (rows != now)).sum(axis=1) for now in running])
    # Break ties in favor of leaving a row where the search put it.
    cost = cost * (len(rows) + 1) - np.eye(len(rows), dtype=np.int64)
    return np.asarray(linear_sum_assignment(cost)[1])


def _consolidate_nodes(instance: Instance, matrix: Matrix) -> Matrix:
    used = np.flatnonzero((matrix != 0).any(axis=1))
    waiting = {
        kind: sorted((d for d in used if instance.type_of[d] == kind), key=lambda d: _row_key(matrix[d]))
        for kind in range(len(instance.capacity))
    }
    places: dict[int, dict[int, list[int]]] = {}
    for d in range(len(matrix)):
        places.setdefault(int(instance.node_of[d]), {}).setdefault(int(instance.type_of[d]), []).append(d)
    settled = np.zeros_like(matrix)
    while any(waiting.values()):
        taken = max(places, key=lambda n: (sum(min(len(waiting[t]), len(ds)) for t, ds in places[n].items()), -n))
        for kind, devices in places.pop(taken).items():
            for device in devices[: len(waiting[kind])]:
                settled[device] = matrix[waiting[kind].pop(0)]
    return settled


def _row_key(row: Matrix) -> tuple[int, ...]:
    """Return a sort key that makes rows with the same members adjacent."""
    return (*np.flatnonzero(row).tolist(), -1, *row[row != 0].tolist())
