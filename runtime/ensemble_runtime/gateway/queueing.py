"""The queue of requests that wait for room in the arena: their bodies stay unread, which is backpressure by TCP.

By priority, then by arrival. A request that fits may overtake others that do not, but only so often: otherwise small
requests would starve a large one.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass, field
from time import perf_counter_ns
from typing import Any, Protocol

_MAX_OVERTAKES = 32
_POLL_SECONDS = 0.01
"""Rows also become free without the gateway's doing, as when a process that held some has reported."""


class QueuedRequest(Protocol):
    """A request as the queue sees it."""

    @property
    def over(self) -> bool:
        """Whether it has ended, and needs no room."""

    def admit(self, room: Any) -> None:
        """There is room: what `find` has found."""

    def turn_away(self) -> None:
        """There was none in time."""


@dataclass(order=True, slots=True)
class _QueueEntry:
    rank: float
    number: int
    until: int = field(compare=False)
    request: QueuedRequest = field(compare=False)
    find: Callable[[], Any] = field(compare=False)
    passed: int = field(default=0, compare=False)


class AdmissionQueue:
    """The queue, in the order in which requests get room."""

    def __init__(self) -> None:
        self.entries: list[_QueueEntry] = []
        """The requests that wait; every request checks whether it is empty."""
        self._number = 0
        self._admitting = False
        self._timer: asyncio.TimerHandle | None = None

    def enter(self, request: QueuedRequest, priority: int, until: int, find: Callable[[], Any]) -> None:
        """Add a request.

        Args:
            request: The one that waits.
            priority: As in the protocol: 1 before 2, and 0, the default, last.
            until: When it is refused, on the clock of `perf_counter_ns`.
            find: Allocates room; None if there is none.
        """
        self._number += 1
        insort(self.entries, _QueueEntry(priority or float("inf"), self._number, until, request, find))
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_POLL_SECONDS, self._look)

    def admit(self) -> None:
        """Some room may have become free."""
        if self._admitting:  # a request that was just admitted has ended: the running round sees the room that it freed
            return
        self._admitting = True
        try:
            while self._admit_one():
                pass
        finally:
            self._admitting = False

    def _admit_one(self) -> bool:
        passed: list[_QueueEntry] = []
        for entry in self.entries:
            lease = None if entry.request.over else entry.find()
            if lease is not None or entry.request.over:
                self.entries.remove(entry)
                if lease is not None:
                    for other in passed:
                        other.passed += 1
                    entry.request.admit(lease)
                return True
            if entry.passed >= _MAX_OVERTAKES or len(passed) >= _MAX_OVERTAKES:
                return False
            passed.append(entry)
        return False

    def _look(self) -> None:
        self._timer = None
        now = perf_counter_ns()
        late = [entry for entry in self.entries if entry.until <= now]
        self.entries = [entry for entry in self.entries if entry.until > now]
        for entry in late:
            if not entry.request.over:
                entry.request.turn_away()
        self.admit()
        if self.entries and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_POLL_SECONDS, self._look)
