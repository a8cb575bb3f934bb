"""Fixed subsets of large outputs. A mask has millions of values, and a few thousand of them show a wrong model."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

MAX_VALUES = 2**16
"""The size of a subset. Samples files depend on it."""

_GOLDEN_RATIO = np.uint64(0x9E3779B97F4A7C15)
"""Its fractional part, in 64-bit fixed point."""
_HALF_WORD = np.uint64(32)


def spread_positions(size: int, count: int) -> NDArray[np.intp]:
    """Return `count` indices below `size`, which cover the range evenly. Samples files depend on them.

    Unlike a constant stride, multiples of the golden ratio do not fall on a few columns of an image. Unlike NumPy's
    random numbers, they are the same in every version.
    """
    fractions = (np.arange(count, dtype=np.uint64) * _GOLDEN_RATIO) >> _HALF_WORD
    return ((fractions * np.uint64(size)) >> _HALF_WORD).astype(np.intp)


def is_large_row(shape: tuple[int, ...]) -> bool:
    """Return whether a row of this shape has more values than its subset."""
    return math.prod(shape) > MAX_VALUES


def take_subset(batch: NDArray[Any]) -> NDArray[Any]:
    """Return the subset of each large row, as (rows, MAX_VALUES)."""
    rows = batch.reshape(len(batch), -1)
    return rows[:, spread_positions(rows.shape[1], MAX_VALUES)]


def match_subset(batch: NDArray[Any], full_shape: tuple[int, ...] | None) -> NDArray[Any]:
    """Return the counterpart of a stored output, which is a subset of rows of `full_shape` unless that is None.

    Rows of another shape are returned whole, so that the comparison reports their shape.
    """
    return take_subset(batch) if batch.shape[1:] == full_shape else batch
