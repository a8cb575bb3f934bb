"""The extent of profiling, on which the profiler and the control plane must agree."""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import Enum

from ensemble_runtime.config.runtime_config import LONG_BATCH_SECONDS

PROVISIONAL_VARIABLE = "ENSEMBLES_PROVISIONAL"
"""Passes a `Tuning` to the interpreter of a server. Only its supervisor reads it."""

_MIN_FLAT_SECONDS = 0.02
"""Shorter batches still gain from a larger size, which spreads the cost of queues and wake-ups."""
_FLAT_SPAN, _FLAT_SPREAD = 4, 1.1
"""The cost per row is flat if it varies by at most 10% while the batch size quadruples.

With a fixed cost per batch and a constant cost per row, no larger batch then gains more than 4%.
"""


class Tuning(Enum):
    """The time at which a runtime autotunes its members on CPUs. Until then, their reference models serve."""

    BEFORE_SERVING = None
    WHILE_SERVING = "1"
    ON_DEMAND = "on-demand"
    """Only after the members have computed for some seconds."""


def find_largest_useful_size(seconds: Mapping[int, float]) -> float:
    """Return the first batch size that is slow or has a flat cost per row, or infinity if larger ones may be faster.

    Args:
        seconds: The measured time of one batch, by batch size.
    """
    for size in sorted(seconds):
        if seconds[size] >= LONG_BATCH_SECONDS:
            return size
        start = max((smaller for smaller in seconds if smaller * _FLAT_SPAN <= size), default=None)
        if start is not None and seconds[size] >= _MIN_FLAT_SECONDS:
            per_row = [seconds[rows] / rows for rows in seconds if start <= rows <= size]
            if max(per_row) <= _FLAT_SPREAD * min(per_row):
                return size
    return math.inf
