"""Measures how fast an analysis advances at the present traffic. Pure."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

_WINDOW_SECONDS = 30.0
_MIN_SECONDS = 1.0


class _Reading(NamedTuple):
    time: float
    rows: int


class RateMeter:
    """Derives a rate from the readings of a growing count of rows."""

    def __init__(self, now: float, rows: int) -> None:
        self._readings = deque([_Reading(now, rows)])

    def measure(self, now: float, rows: int) -> float:
        """Return the rows per second of the last half minute, or since the last increase if that is longer ago."""
        readings = self._readings
        while len(readings) > 1 and readings[1].time <= now - _WINDOW_SECONDS and readings[1].rows < rows:
            readings.popleft()
        if len(readings) > 1 and readings[-2].rows == rows:  # only both ends of a pause are kept
            readings[-1] = _Reading(now, rows)
        elif now >= readings[-1].time + _MIN_SECONDS:
            readings.append(_Reading(now, rows))
        return (rows - readings[0].rows) / max(_MIN_SECONDS, now - readings[0].time)
