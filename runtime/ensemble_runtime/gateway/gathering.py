"""Memory for bodies that are gathered outside the arena, as JSON is: what is beyond it waits unread, as requests do.

When it is full, many may have come in part, and none as a whole. One of them goes on all the same, then the next.
"""

from __future__ import annotations

from typing import Protocol

from ensemble_runtime.gateway.queueing import AdmissionQueue, QueuedRequest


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
