"""Admission control: queues for arena rows and for the memory of buffered request bodies.

The body of a queued request stays unread, so TCP applies backpressure to its client.
"""

from __future__ import annotations

import asyncio
import sys
from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass, field
from mmap import MAP_ANONYMOUS, MAP_PRIVATE, mmap
from time import perf_counter_ns
from typing import Any, Protocol

LARGE_BODY_BYTES = 1 << 20
"""Copying more bytes than this would noticeably block the event loop."""
_MAX_OVERTAKES = 32
_POLL_SECONDS = 0.01
"""The queue also polls, because other processes can free rows without notifying the gateway."""


class LargeBodyBuffer:
    """An append-only buffer with a fixed capacity, in which only the filled pages use memory.

    A growing `bytearray` is reallocated and copied, up to 32 MiB at a time, which would block the event loop.
    """

    __slots__ = ("_memory", "_size")

    def __init__(self, initial: bytes | bytearray, max_bytes: int) -> None:
        self._memory = mmap(-1, max_bytes, MAP_PRIVATE | MAP_ANONYMOUS)
        self._size = 0
        self.extend(initial)

    def __len__(self) -> int:
        return self._size

    def extend(self, data: bytes | bytearray | memoryview) -> None:
        """Append `data`."""
        end = self._size + len(data)
        self._memory[self._size : end] = data
        self._size = end

    def view(self) -> memoryview:
        """Return the filled part."""
        return memoryview(self._memory)[: self._size]


def view_body(body: bytearray | LargeBodyBuffer) -> memoryview:
    """Return a view of either kind of buffer."""
    return memoryview(body) if isinstance(body, bytearray) else body.view()


class QueuedRequest(Protocol):
    """The interface that `AdmissionQueue` needs from a request."""

    @property
    def is_done(self) -> bool:
        """Whether the request has ended and needs no capacity."""

    def admit(self, grant: Any) -> None:
        """Resume the request with the result of its `allocate` callback."""

    def reject(self) -> None:
        """Fail the request, because no capacity became available in time."""


@dataclass(order=True, slots=True)
class _QueueEntry:
    rank: float
    sequence: int
    deadline_ns: int = field(compare=False)
    request: QueuedRequest = field(compare=False)
    allocate: Callable[[], Any] = field(compare=False)
    rows: int = field(compare=False)
    harmless_rows: int = field(compare=False)
    passed: int = field(default=0, compare=False)


class AdmissionQueue:
    """Admits requests by priority, then by arrival.

    A request that fits may overtake one that does not, but only a limited number of times, so that small requests
    cannot starve a large one. Requests that are too small to do that are not counted.
    """

    def __init__(self) -> None:
        self.entries: list[_QueueEntry] = []
        """The queued requests. Public so that the hot path can test for emptiness without a call."""
        self._sequence = 0
        self._admitting = False
        self._timer: asyncio.TimerHandle | None = None

    def enqueue(
        self,
        request: QueuedRequest,
        priority: int,
        deadline_ns: int,
        allocate: Callable[[], Any],
        rows: int = 1,
        harmless_rows: int = 0,
    ) -> None:
        """Add a request.

        Args:
            request: The request to queue.
            priority: The protocol's priority: 1 before 2, and the default 0 last.
            deadline_ns: When to reject the request, on the `perf_counter_ns` clock.
            allocate: Allocates the capacity, or returns None if there is none.
            rows: The size of the request.
            harmless_rows: Requests up to this size may overtake it any number of times.
        """
        self._sequence += 1
        rank = priority or float("inf")
        insort(self.entries, _QueueEntry(rank, self._sequence, deadline_ns, request, allocate, rows, harmless_rows))
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_POLL_SECONDS, self._poll)

    def admit(self) -> None:
        """Admit the queued requests that fit. Call this whenever capacity may have been freed."""
        if self._admitting:  # re-entrant call; the running loop will find the freed capacity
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
                        other.passed += int(entry.rows > other.harmless_rows)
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
    """A request whose body is being buffered."""

    @property
    def pending_bytes(self) -> int:
        """The number of received bytes that wait for memory."""


class BodyMemoryBudget:
    """Limits the total size of the bodies that are buffered outside the arena, such as JSON and gRPC messages.

    Partial bodies could fill the budget and deadlock, so one request at a time may exceed it.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._reserved = 0
        self._exempt: BufferedRequest | None = None
        """The request that may exceed the budget."""
        self._queue = AdmissionQueue()

    @property
    def is_exhausted(self) -> bool:
        """Whether all memory is reserved, or a request waits for some."""
        return self._reserved >= self._max_bytes or bool(self._queue.entries)

    def try_reserve(self, body: BufferedRequest, size: int, *, is_small: bool = False) -> bool:
        """Reserve `size` more bytes if they are available. A small body always gets them."""
        if not is_small and self._reserved + size > self._max_bytes and body is not self._exempt:
            return False
        self._reserved += size
        return True

    def wait(self, body: BufferedRequest, deadline_ns: int) -> None:
        """Queue a request until its pending bytes fit, or reject it at `deadline_ns`."""
        self._queue.enqueue(body, 0, deadline_ns, lambda: self._allocate(body))
        self._queue.admit()

    def release(self, body: BufferedRequest, size: int) -> None:
        """Return `size` bytes to the budget."""
        self._reserved -= size
        if self._exempt is body:
            self._exempt = None
        if self._queue.entries:
            self._queue.admit()

    def _allocate(self, body: BufferedRequest) -> int | None:
        if self._exempt is None and self._reserved + body.pending_bytes > self._max_bytes:
            self._exempt = body
        return body.pending_bytes if self.try_reserve(body, body.pending_bytes) else None


class Reservation:
    """A share of a `BodyMemoryBudget` for a coroutine. It implements `BufferedRequest`.

    Attributes:
        size: The reserved bytes.
    """

    __slots__ = ("_budget", "_granted", "pending_bytes", "size")

    _granted: asyncio.Future[None]

    def __init__(self, budget: BodyMemoryBudget) -> None:
        self._budget = budget
        self.size = self.pending_bytes = 0

    async def acquire(self, size: int) -> None:
        """Wait for `size` more bytes. The caller sets the timeout, and calls `release` even after a cancellation."""
        if self._budget.try_reserve(self, size):
            self.size += size
            return
        self.pending_bytes, self._granted = size, asyncio.get_running_loop().create_future()
        self._budget.wait(self, sys.maxsize)
        await self._granted

    def resize(self, size: int) -> None:
        """Set the reserved size without waiting, for memory that is already in use."""
        change, self.size = size - self.size, size
        self._budget.try_reserve(self, change, is_small=True)

    def release(self, keep: int = 0) -> None:
        """Return all but `keep` bytes, and the right to exceed the budget."""
        keep = min(keep, self.size)
        freed, self.size = self.size - keep, keep
        self._budget.release(self, freed)

    @property
    def is_done(self) -> bool:
        """See `QueuedRequest`."""
        return self._granted.done()

    def admit(self, grant: int) -> None:
        """See `QueuedRequest`."""
        self.size += grant
        self._granted.set_result(None)

    def reject(self) -> None:
        """See `QueuedRequest`."""
        self._granted.cancel()
