"""Exponential backoff after failures."""

from __future__ import annotations

import math
import random
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Generic, TypeVar

_RETENTION_SECONDS = 600.0
K = TypeVar("K", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Failure:
    """The last error of a key, its number of consecutive failures, and the end of its backoff."""

    message: str
    count: int
    until: float


class Backoff(Generic[K]):
    """Per-key exponential backoff. Callers pass the time, in seconds of a monotonic clock."""

    def __init__(self, initial: float = 1.0, maximum: float = 300.0, jitter: float = 0.0) -> None:
        """Start with a delay of `initial` seconds and double it up to `maximum`.

        Args:
            jitter: The largest share by which a delay after the first is shortened. The key decides by how much.
        """
        self._jitter = jitter
        self._initial, self._maximum = initial, maximum
        self._failures: dict[K, Failure] = {}
        self._handled_until = -math.inf

    def record_failure(self, key: K, message: str, now: float) -> None:
        """Record a failure and start the next, longer delay."""
        count = self._failures[key].count + 1 if key in self._failures else 1
        delay = min(self._maximum, self._initial * 2.0 ** min(count - 1, 30))
        if self._jitter and count > 1:
            delay *= 1 - random.Random(f"{key}/{count}").uniform(0, self._jitter)
        self._failures[key] = Failure(message, count, now + delay)

    def reset(self, key: K) -> None:
        """Clear a key's failures after a success."""
        self._failures.pop(key, None)

    def is_waiting(self, key: K, now: float) -> bool:
        """Return whether the key is in backoff."""
        failure = self._failures.get(key)
        return failure is not None and now < failure.until

    def get_end(self, key: K) -> float:
        """Return when the delay of a key that has failed ends."""
        return self._failures[key].until

    def active_errors(self, now: float) -> dict[K, str]:
        """Return the last error of every key that is in backoff."""
        return {key: failure.message for key, failure in self._failures.items() if now < failure.until}

    def last_error(self, key: K) -> str | None:
        """Return the key's last error, or None if it has not failed."""
        return self._failures[key].message if key in self._failures else None

    def advance(self, now: float) -> None:
        """Mark the delays that have ended by `now` as handled, and drop old failures."""
        self._handled_until = now
        for key in [k for k, f in self._failures.items() if f.until + _RETENTION_SECONDS < now]:
            del self._failures[key]

    def next_due(self) -> float:
        """Return when the next unhandled delay ends, or infinity."""
        return min((f.until for f in self._failures.values() if f.until > self._handled_until), default=math.inf)
