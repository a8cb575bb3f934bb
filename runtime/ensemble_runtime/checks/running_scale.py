"""The scale of an output while requests are served."""

from __future__ import annotations

from collections import deque
from functools import partial

import numpy as np

from ensemble_runtime.checks.comparators import MAX_TARGETS, Scale, flatten_rows, measure_scale
from ensemble_runtime.checks.targets import separate_targets
from ensemble_runtime.checks.tolerances import is_reduced_precision
from ensemble_runtime.util.boxes import Array

_SCALE_SAMPLES = 256
"""The scale of an output follows this many samples, so that no single request sets it."""
_RECENT_ROWS = 32


class RunningScale:
    """Follows the sampled values of an output. It does not fall below the scale of the rows at load time."""

    def __init__(self, tolerance: float, at_load: Scale = 0.0) -> None:
        self._is_reduced = is_reduced_precision(tolerance)
        self._at_load = np.array(at_load)
        self._history: deque[float] = deque(maxlen=_SCALE_SAMPLES)
        self._recent_rows: deque[Array] = deque(maxlen=_RECENT_ROWS)

    def update(self, expected: Array) -> Scale:
        """Record a sample, and return the scale for it."""
        measure = partial(measure_scale, per_row=self._is_reduced, may_be_probabilities=True)
        self._history.append(measure([expected]))
        whole = max(measure([np.array(self._history)]), self._history[-1], float(self._at_load.max()))

        rows = flatten_rows(expected)
        if rows.shape[1] > MAX_TARGETS:
            return whole
        batches = [*self._recent_rows, rows]
        self._recent_rows.extend(rows[:_RECENT_ROWS, np.newaxis].copy())
        scale = separate_targets(whole, batches, is_reduced=self._is_reduced, may_be_probabilities=True)
        if self._at_load.shape == rows.shape[1:]:
            return list(map(float, np.maximum(scale, self._at_load)))
        return scale
