"""The baseline allocation: one worker per member, placed by bin packing, at the best batch sizes."""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Matrix
from ensemble_operator.planner.search.knapsack import refit


def baseline(instance: Instance, packed: Matrix) -> Matrix:
    """Keep the packed placement and choose the batch sizes that minimize each device's time per row."""
    matrix = packed.copy()
    for device in range(len(matrix)):
        refit(instance, matrix, device, np.ones(matrix.shape[1]))
    return matrix
