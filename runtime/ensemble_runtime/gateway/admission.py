"""The queue of requests that wait for room in the arena: their bodies stay unread, which is backpressure by TCP.

By priority, then by arrival. A request that fits may overtake others that do not, but only so often: otherwise small
requests would starve a large one.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass, field
from mmap import MAP_ANONYMOUS, MAP_PRIVATE, mmap
from time import perf_counter_ns
from typing import Any, Protocol

# Memory for long bodies that are gathered outside the arena.
#
# A growing `bytearray` is copied now and then, 32 MiB at a time at the last, and everybody else would wait for that.


LARGE_BODY_BYTES = 1 << 20
"""Shorter ones are copied in no time."""


class LargeBodyBuffer:
    """Grows up to a size that is known from the start; only what is filled takes memory."""

    __slots__ = ("_memory", "_size")

    def __init__(self, begin: bytes | bytearray, most: int) -> None:
        self._memory = mmap(-1, most, MAP_PRIVATE | MAP_ANONYMOUS)
        self._size = 0
        self.extend(begin)

    def __len__(self) -> int:
        return self._size

    def extend(self, data: bytes | bytearray | memoryview) -> None:
        """Add to it."""
        end = self._size + len(data)
        self._memory[self._size : end] = data
        self._size = end

    def view(self) -> memoryview:
        """All of it."""
        return memoryview(self._memory)[: self._size]


def view_body(body: bytearray | LargeBodyBuffer) -> memoryview:
    """A body of any length."""
    return memoryview(body) if isinstance(body, bytearray) else body.view()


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


# Memory for bodies that are gathered outside the arena, as JSON is: what is beyond it waits unread, as requests do.
#
# When it is full, many may have come in part, and none as a whole. One of them goes on all the same, then the next.


class BufferedRequest(QueuedRequest, Protocol):
    """A body that is on its way."""

    @property
    def unkept(self) -> int:
        """How many bytes have come for which there was no memory."""


class BodyMemoryBudget:
    """What all bodies take together."""

    def __init__(self, most: int) -> None:
        """`most` is in bytes."""
        self._most = most
        self._taken = 0
        self._first: BufferedRequest | None = None
        """The one that goes on although the memory is full."""
        self._queue = AdmissionQueue()

    def take(self, body: BufferedRequest, size: int, *, small: bool = False) -> bool:
        """Take memory for so many bytes more, if there is some; a small body never waits for large ones."""
        if not small and self._taken + size > self._most and body is not self._first:
            return False
        self._taken += size
        return True

    def wait(self, body: BufferedRequest, until: int) -> None:
        """Admit it once there is memory for what has come; else turn it away at `until`, as `AdmissionQueue` does."""
        self._queue.enter(body, 0, until, lambda: self._find(body))
        self._queue.admit()

    def free(self, body: BufferedRequest, size: int) -> None:
        """A body is read, or needed no more."""
        self._taken -= size
        if self._first is body:
            self._first = None
        if self._queue.entries:
            self._queue.admit()

    def _find(self, body: BufferedRequest) -> int | None:
        if self._first is None and self._taken + body.unkept > self._most:
            self._first = body
        return body.unkept if self.take(body, body.unkept) else None
