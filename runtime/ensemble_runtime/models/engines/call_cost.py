"""The CPU time of a cell's model, as a fixed cost for each call and a cost for each row."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ensemble_runtime.models.engines.tuning_cache import TuningCache

_FIXED_KEY, _ROW_KEY = "call ns", "row ns"
_MIN_EXPENSIVE_SECONDS = 1e-3


class CallCost(NamedTuple):
    """A cell measures it while it warms up, and shares it through its tuning cache. It is zero until then."""

    fixed_seconds: float = 0.0
    row_seconds: float = 0.0

    @staticmethod
    def fit(seconds: Mapping[int, float]) -> CallCost:
        """Return the cost that explains the times of the smallest and the largest batch size."""
        smallest, largest = min(seconds), max(seconds)
        if smallest == largest:
            return CallCost(row_seconds=seconds[smallest] / smallest)
        row_seconds = max(0.0, (seconds[largest] - seconds[smallest]) / (largest - smallest))
        fixed_seconds = min(seconds.values()) - smallest * row_seconds
        return CallCost(max(0.0, fixed_seconds), row_seconds)

    @staticmethod
    def read(cache: TuningCache) -> CallCost:
        """Return the cost of a cell's current model."""
        return CallCost(int(cache[_FIXED_KEY] or 0) / 1e9, int(cache[_ROW_KEY] or 0) / 1e9)

    def write(self, cache: TuningCache) -> None:
        """Publish the cost of a cell's model."""
        cache[_FIXED_KEY] = round(self.fixed_seconds * 1e9)
        cache[_ROW_KEY] = round(self.row_seconds * 1e9)

    def count_undivided_rows(self, batch_size: int) -> int:
        """Return the rows that a cell does not share with an idle one, because a second call would cost more."""
        if self.fixed_seconds < _MIN_EXPENSIVE_SECONDS:
            return 1
        if self.fixed_seconds >= batch_size * self.row_seconds:
            return batch_size
        return max(1, int(self.fixed_seconds / self.row_seconds))
