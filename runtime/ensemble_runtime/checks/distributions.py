"""Decides whether values are probabilities that sum to 1. Pure.

Most model files do not say whether they end with a softmax. `init`, `save`, `verify` and the server therefore look at
the values, and must reach the same result, or a member would get a second softmax in one of them.
"""

from __future__ import annotations

import numpy as np

from ensemble_runtime.checks.tolerances import DISTRIBUTION, ROUNDED_DISTRIBUTION
from ensemble_runtime.util.boxes import Array


def get_sum_tolerance(values: Array) -> float:
    """Return how far from 1 the sum of a softmax may be in the dtype of these values."""
    return ROUNDED_DISTRIBUTION if values.dtype == np.float16 else DISTRIBUTION


def is_distribution(values: Array, axis: int = -1, tolerance: float | None = None) -> bool:
    """Return whether all values are probabilities that sum to 1 along an axis. NaN is none."""
    tolerance = tolerance or get_sum_tolerance(values)
    sums = values.sum(axis=axis, dtype=np.float64)
    return bool((values >= -tolerance).all() and (abs(sums - 1) <= tolerance).all())


def list_distribution_axes(batch: Array, tolerance: float | None = None) -> list[int]:
    """Return the axes of a batch's rows that have several classes, and along which it `is_distribution`."""
    axes = []
    for axis in range(1, batch.ndim):
        has_several_classes = batch.shape[axis] > 1
        if has_several_classes and is_distribution(batch, axis, tolerance):
            axes.append(axis)
    return axes
