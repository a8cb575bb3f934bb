"""How long calls take, where several ways to compute the same compete."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence

_MAX_SAMPLES, _MIN_SAMPLES = 15, 2
_SAMPLE_SECONDS = 0.002
_TIME_BUDGET_SECONDS = 1.0
"""Seconds in all, after which calls that have been looked at twice are known."""


def time_calls(calls: Sequence[Callable[[], object]]) -> list[float]:
    """Of each call, at the best of alternating looks: others may be busy on the machine."""
    best = [math.inf for _ in calls]
    first = time.perf_counter()
    for look in range(_MAX_SAMPLES):
        if look >= _MIN_SAMPLES and time.perf_counter() - first > _TIME_BUDGET_SECONDS:
            break
        for i, call in enumerate(calls):
            begin, count = time.perf_counter(), 0
            while (spent := time.perf_counter() - begin) < _SAMPLE_SECONDS or not count:
                call()
                count += 1
            best[i] = min(best[i], spent / count)
    return best
