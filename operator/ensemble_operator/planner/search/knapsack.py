"""Chooses batch sizes for the members on one device, minimizing time within its memory.

This multiple-choice knapsack problem is solved over the Pareto frontier of (bytes, time).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Matrix

_MAX_FRONTIER = 48
"""Longer frontiers are subsampled, so the result is exact for a few members and near-optimal for many."""


def best_options(instance: Instance, kind: int, members: Sequence[int], work: Floats) -> list[int] | None:
    """Choose an option for each member on one device.

    Args:
        kind: The device's type.
        work: (M,) rows of each member that the device processes per ensemble row.

    Returns:
        An option for each of `members`, or None if they do not fit or the type cannot run one of them.
    """
    capacity = instance.capacity[kind]
    bytes_, time = np.zeros(1, np.int64), np.zeros(1)
    min_bytes = instance.memory[kind, members, 0]
    if not instance.options[kind, members].all() or min_bytes.sum() > capacity:
        return None
    rest = int(min_bytes.sum())
    steps: list[tuple[np.ndarray, int]] = []
    for m, own_min in zip(members, min_bytes.tolist(), strict=True):
        rest -= own_min
        n = int(instance.options[kind, m])
        total = (bytes_[:, None] + instance.memory[kind, m, :n]).ravel()
        spent = (time[:, None] + work[m] * instance.seconds[kind, m, :n]).ravel()
        order = np.argsort(total, kind="stable")
        order = order[: int(np.searchsorted(total[order], capacity - rest, side="right"))]
        falling = spent[order]
        order = order[np.concatenate([[True], falling[1:] < np.minimum.accumulate(falling)[:-1]])]
        if len(order) > _MAX_FRONTIER:
            order = order[np.linspace(0, len(order) - 1, _MAX_FRONTIER).astype(np.int64)]
        bytes_, time = total[order], spent[order]
        steps.append((order, n))
    at = len(time) - 1
    chosen: list[int] = []
    for order, n in reversed(steps):
        at, option = divmod(int(order[at]), n)
        chosen.append(option)
    return chosen[::-1]


def refit(instance: Instance, matrix: Matrix, device: int, work: Floats) -> bool:
    """Re-optimize one device's batch sizes in place. Return False, changing nothing, if its members do not fit."""
    members = np.flatnonzero(matrix[device])
    options = best_options(instance, int(instance.type_of[device]), members.tolist(), work)
    if options is None:
        return False
    matrix[device, members] = np.asarray(options, np.int16) + 1
    return True
