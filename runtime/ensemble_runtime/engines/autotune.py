"""What loading a model has shown: whoever loads it next on the same device need not try everything again.

A process that replaces another one serves sooner so.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Sequence
from typing import Protocol


class TextStore(Protocol):
    """Text that outlives a process."""

    def get(self) -> str:
        """Read it."""

    def set(self, message: str) -> None:
        """Write it."""


class TuningCache:
    """By name, each a short word or a number."""

    def __init__(self, note: TextStore | None = None) -> None:
        """Go on from a note; None: start from nothing, and leave nothing."""
        self._note = note

    def __getitem__(self, name: str) -> str | int | None:
        """What was found; None if nothing was."""
        return self._all().get(name)

    def __setitem__(self, name: str, found: str | int) -> None:
        if self._note is not None:
            self._note.set(json.dumps({**self._all(), name: found}))

    def _all(self) -> dict[str, str | int]:
        try:
            found: dict[str, str | int] = json.loads((self._note and self._note.get()) or "{}")
        except ValueError:  # whoever wrote it died meanwhile
            return {}
        return found


# How long calls take, where several ways to compute the same compete.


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
