"""Decides from the measured times at which batch size a profile ends. Pure.

The time of a batch is about a fixed cost for the call, plus a cost for each row. Only the fixed cost gains from a
larger batch. A slow first row proves nothing: a scikit-learn stack may need 43 ms for one row, and 61 ms for 800.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ensemble_runtime.config.capacity.batch_sizes import find_largest_useful_size

_QUICK_BATCH_SECONDS = 0.05
_QUICK_FIXED_SHARE = 0.15
"""A quick profile ends with a batch of `_QUICK_BATCH_SECONDS`, unless this share of its time is a fixed cost."""
_LONG_FIXED_SHARE = 0.5
"""A batch that the control plane counts as too long is still doubled if this share of its time is a fixed cost."""
_MAX_BATCH_SECONDS = 2.0


@dataclass(frozen=True)
class ProfileExtent:
    """The batch sizes that a profile measures. A full one has at least those that the control plane requires."""

    is_quick: bool = False
    has_large_rows: bool = False
    """Whether rows are too large to try a second one only in order to find the fixed cost."""

    def is_last_size(self, size: int, seconds: Mapping[int, float]) -> bool:
        """Return whether no larger batch needs to be measured, given the time of one batch by batch size."""
        if seconds[size] >= _MAX_BATCH_SECONDS:
            return True
        fixed_share = self._estimate_fixed_share(size, seconds)
        if size >= find_largest_useful_size(seconds):
            return fixed_share < _LONG_FIXED_SHARE
        is_slow = self.is_quick and seconds[size] >= _QUICK_BATCH_SECONDS
        return is_slow and fixed_share < _QUICK_FIXED_SHARE

    def _estimate_fixed_share(self, size: int, seconds: Mapping[int, float]) -> float:
        """Return the share of a batch's time that does not depend on its rows."""
        smallest = min(seconds)
        if size == smallest:
            return 0.0 if self.has_large_rows else 1.0
        row_seconds = (seconds[size] - seconds[smallest]) / (size - smallest)
        return 1 - size * row_seconds / seconds[size]
