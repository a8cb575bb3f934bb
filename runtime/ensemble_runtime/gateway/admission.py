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

LARGE_BODY_BYTES = 1 << 20
"""Shorter ones are copied in no time."""
_MAX_OVERTAKES = 32
_POLL_SECONDS = 0.01
"""Rows also become free without the gateway's doing, as when a process that held some has reported."""


class LargeBodyBuffer:
    """Grows up to a size that is known from the start; only what is filled takes memory."""

    __slots__ = ("_memory", "_size")

    def __init__(self, initial: bytes | bytearray, max_bytes: int) -> None:
        self._memory = mmap(-1, max_bytes, MAP_PRIVATE | MAP_ANONYMOUS)
        self._size = 0
        self.extend(initial)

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


class QueuedRequest(Protocol):
    """A request as the queue sees it."""

    @property
    def is_done(self) -> bool:
        """Whether it has ended, and needs no room."""

    def admit(self, grant: Any) -> None:
        """There is room: what `allocate` has found."""

    def reject(self) -> None:
        """There was none in time."""


@dataclass(order=True, slots=True)
class _QueueEntry:
    rank: float
    sequence: int
    deadline_ns: int = field(compare=False)
    request: QueuedRequest = field(compare=False)
    allocate: Callable[[], Any] = field(compare=False)
    passed: int = field(default=0, compare=False)


class AdmissionQueue:
    """The queue, in the order in which requests get room."""

    def __init__(self) -> None:
        self.entries: list[_QueueEntry] = []
        """The requests that wait; every request checks whether it is empty."""
        self._sequence = 0
        self._admitting = False
        self._timer: asyncio.TimerHandle | None = None

    def enqueue(self, request: QueuedRequest, priority: int, deadline_ns: int, allocate: Callable[[], Any]) -> None:
        """Add a request.

        Args:
            request: The one that waits.
            priority: As in the protocol: 1 before 2, and 0, the default, last.
            deadline_ns: When it is refused, on the clock of `perf_counter_ns`.
            allocate: Allocates room; None if there is none.
        """
        self._sequence += 1
        insort(self.entries, _QueueEntry(priority or float("inf"), self._sequence, deadline_ns, request, allocate))
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_POLL_SECONDS, self._poll)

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
            grant = None if entry.request.is_done else entry.allocate()
            if grant is not None or entry.request.is_done:
                self.entries.remove(entry)
                if grant is not None:
                    for other in passed:
                        other.passed += 1
                    entry.request.admit(grant)
                return True
            if entry.passed >= _MAX_OVERTAKES or len(passed) >= _MAX_OVERTAKES:
                return False
            passed.append(entry)
        return False

    def _poll(self) -> None:
        self._timer = None
        now = perf_counter_ns()
        expired = [entry for entry in self.entries if entry.deadline_ns <= now]
        self.entries = [entry for entry in self.entries if entry.deadline_ns > now]
        for entry in expired:
            if not entry.request.is_done:
                entry.request.reject()
        self.admit()
        if self.entries and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_POLL_SECONDS, self._poll)


class BufferedRequest(QueuedRequest, Protocol):
    """A body that is on its way."""

    @property
    def pending_bytes(self) -> int:
        """How many bytes have come for which there was no memory."""


class BodyMemoryBudget:
    """What all bodies take together."""

    def __init__(self, max_bytes: int) -> None:
        """`max_bytes` is in bytes."""
        self._max_bytes = max_bytes
        self._reserved = 0
        self._exempt: BufferedRequest | None = None
        """The one that goes on although the memory is full."""
        self._queue = AdmissionQueue()

    def try_reserve(self, body: BufferedRequest, size: int, *, is_small: bool = False) -> bool:
        """Take memory for so many bytes more, if there is some; a small body never waits for large ones."""
        if not is_small and self._reserved + size > self._max_bytes and body is not self._exempt:
            return False
        self._reserved += size
        return True

    def wait(self, body: BufferedRequest, deadline_ns: int) -> None:
        """Admit it once there is memory for what has come; else turn it away at `deadline_ns`, as `AdmissionQueue` does."""
        self._queue.enqueue(body, 0, deadline_ns, lambda: self._allocate(body))
        self._queue.admit()

    def release(self, body: BufferedRequest, size: int) -> None:
        """A body is read, or needed no more."""
        self._reserved -= size
        if self._exempt is body:
            self._exempt = None
        if self._queue.entries:
            self._queue.admit()

    def _allocate(self, body: BufferedRequest) -> int | None:
        if self._exempt is None and self._reserved + body.pending_bytes > self._max_bytes:
            self._exempt = body
        return body.pending_bytes if self.try_reserve(body, body.pending_bytes) else None
