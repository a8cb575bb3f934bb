"""The baseline allocation: one cell per member, placed by bin packing, at the best batch sizes."""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Matrix
from ensemble_operator.planner.search.knapsack import fit_batch_sizes
from ensemble_operator.planner.search.worst_fit import pack_members


def build_baseline(instance: Instance) -> Matrix:
    """Return the matrix against which a plan's gain is measured.

    Raises:
        OutOfMemoryError: The members do not fit.
    """
    return optimize_batch_sizes(instance, pack_members(instance))


def optimize_batch_sizes(instance: Instance, packed: Matrix) -> Matrix:
    """Keep the packed placement and choose the batch sizes that minimize each device's time per row."""
    matrix = packed.copy()
    for device in range(len(matrix)):
        fit_batch_sizes(instance, matrix, device, np.ones(matrix.shape[1]))
    return matrix
