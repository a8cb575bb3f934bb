"""The request counts of the last minutes, for the web UI's charts."""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from typing import Any

from ensemble_runtime.gateway.telemetry.counters import RequestCounters

SAMPLE_SECONDS = 5
HISTORY_SECONDS = 300


class RequestHistory:
    """Periodic samples of the counters. They cover all gateways, so each gateway reports the same traffic."""

    def __init__(self, counters: RequestCounters) -> None:
        self._counters = counters
        self._samples: deque[tuple[float, int, list[int]]] = deque(maxlen=HISTORY_SECONDS // SAMPLE_SECONDS + 1)

    def sample(self, now: float) -> None:
        """Record the counters if a sample is due. `now` is a monotonic time in seconds."""
        if not self._samples or round(now - self._samples[-1][0]) >= SAMPLE_SECONDS:
            self._samples.append((now, self._counters.rows, self._counters.buckets))

    def get_intervals(self, now: float) -> list[dict[str, Any]]:
        """Return the age of each interval's end, its length, its rows, and its requests by latency bucket."""
        return [
            {
                "age": round(now - end, 1),
                "seconds": round(end - start, 2),
                "rows": rows - old_rows,
                "latency": [
                    [i, new - old] for i, (old, new) in enumerate(zip(before, after, strict=True)) if new > old
                ],
            }
            for (start, old_rows, before), (end, rows, after) in pairwise(self._samples)
        ]
