"""Chooses batch sizes for the members on one device, minimizing time within its memory.

This multiple-choice knapsack problem is solved by dynamic programming over the Pareto frontier of (bytes, time).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix

_MAX_FRONTIER = 48
"""Longer frontiers are subsampled, so the result is exact for a few members and near-optimal for many."""


def fit_batch_sizes(instance: Instance, matrix: Matrix, device: int, work: Floats) -> bool:
    """Re-optimize one device's batch sizes in place. Return False, changing nothing, if its members do not fit."""
    members = np.flatnonzero(matrix[device])
    options = solve_knapsack(instance, int(instance.type_of[device]), members.tolist(), work)
    if options is None:
        return False
    matrix[device, members] = np.asarray(options, np.int16) + 1
    return True


def solve_knapsack(instance: Instance, type_: int, members: Sequence[int], work: Floats) -> list[int] | None:
    """Choose an option for each member on one device.

    Args:
        type_: The device's type.
        work: (M,) rows of each member that the device processes per ensemble row.

    Returns:
        An option for each of `members`, or None if they do not fit or the type cannot run one of them.
    """
    capacity = instance.capacity[type_]
    min_bytes = instance.memory[type_, members, 0]
    if not instance.options[type_, members].all() or min_bytes.sum() > capacity:
        return None

    # Extend the frontier by one member at a time, reserving memory for the smallest options of the others.
    frontier_bytes = np.zeros(1, np.int64)
    frontier_seconds = np.zeros(1)
    reserved = int(min_bytes.sum())
    steps: list[tuple[Ints, int]] = []
    for member, member_bytes in zip(members, min_bytes.tolist(), strict=True):
        reserved -= member_bytes
        options = int(instance.options[type_, member])
        total_bytes = (frontier_bytes[:, None] + instance.memory[type_, member, :options]).ravel()
        total_seconds = (frontier_seconds[:, None] + work[member] * instance.seconds[type_, member, :options]).ravel()
        frontier = _find_frontier(total_bytes, total_seconds, capacity - reserved)
        frontier_bytes = total_bytes[frontier]
        frontier_seconds = total_seconds[frontier]
        steps.append((frontier, options))

    # Trace the choices back from the last point, which is the fastest.
    point = len(frontier_seconds) - 1
    chosen = []
    for frontier, options in reversed(steps):
        point, option = divmod(int(frontier[point]), options)
        chosen.append(option)
    return chosen[::-1]


def _find_frontier(sizes: Ints, seconds: Floats, max_size: int) -> Ints:
    """Return the indices of the Pareto-optimal points within `max_size`, from the smallest to the fastest."""
    by_size = np.argsort(sizes, kind="stable")
    fitting = by_size[: int(np.searchsorted(sizes[by_size], max_size, side="right"))]
    fitting_seconds = seconds[fitting]
    beats_smaller = fitting_seconds[1:] < np.minimum.accumulate(fitting_seconds)[:-1]
    frontier: Ints = fitting[np.concatenate([[True], beats_smaller])]
    if len(frontier) > _MAX_FRONTIER:
        return frontier[np.linspace(0, len(frontier) - 1, _MAX_FRONTIER).astype(np.int64)]
    return frontier
