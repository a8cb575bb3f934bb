"""Lets the unary calls of a backlog reach the pipeline together.

The pipeline batches the requests of one iteration of the event loop, but grpcio hands over only one new call every few
iterations. Each call would then pay for its own batch and wake-ups, however many are waiting.
"""

from __future__ import annotations

import asyncio

MAX_CALLS = 16
MAX_WAIT_SECONDS = 0.005
"""The limits of a burst. The time also bounds the wait for a call whose message is slow to arrive."""
_HANDOVER_ITERATIONS = 12
"""The iterations of the event loop within which grpcio starts the handler of a call that it already has."""


class BurstCollector:
    """Holds a received call while a later one is being read."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._arrivals = 0
        self._last_joined = 0
        self._held: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def record_arrival(self) -> int:
        """Return the number of a new call."""
        self._arrivals += 1
        return self._arrivals

    def join(self, number: int) -> asyncio.Future[None]:
        """Return a future for the end of the burst. Call this once the call with this number has its message."""
        released = self._loop.create_future()
        self._held.append(released)
        self._last_joined = max(self._last_joined, number)
        if len(self._held) >= MAX_CALLS:
            self._release()
        else:
            self._poll(self._last_joined, _HANDOVER_ITERATIONS)
        return released

    def _poll(self, number: int, iterations: int) -> None:
        """End the burst, unless a call after this number arrives within some iterations. That call then polls."""
        if not self._held:
            return
        if self._arrivals > number:
            self._timer = self._timer or self._loop.call_later(MAX_WAIT_SECONDS, self._release)
        elif iterations:
            self._loop.call_soon(self._poll, number, iterations - 1)
        else:
            self._release()

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for released in self._held:
            if not released.cancelled():
                released.set_result(None)
        self._held.clear()
