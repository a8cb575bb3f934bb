"""Limits the memory of gRPC messages that are still arriving.

grpcio buffers only a small flow-control window for a call until its handler reads. From then on it receives the whole
message, and reveals neither its size nor its progress. The only control is therefore how many reads run at a time.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from mmap import PAGESIZE
from pathlib import Path
from time import monotonic
from typing import TypeVar

MAX_READS = 4
"""The reads that one `ReadGate` runs at a time, not counting stalled ones."""
_POLL_SECONDS = 0.05
_MAX_HOLD_SECONDS = 1.0
"""A slow upload gives up its slot after this time, even if it makes progress."""
_PROGRESS_BYTES = 1 << 20
"""If the process grows by less than this during a poll, no large message is arriving."""

Result = TypeVar("Result")


class ReadGate:
    """Runs a few reads at a time. A stalled read gives up its slot, so silent clients cannot lock out others."""

    def __init__(self, max_growth: int, window_seconds: float) -> None:
        """Stalled reads keep their slots once the process has grown by `max_growth` bytes in `window_seconds`."""
        self._max_growth = max_growth
        self._window_seconds = window_seconds
        self._slots = asyncio.Semaphore(MAX_READS)
        self._holders: dict[object, float] = {}
        """When each read took its slot. Infinity marks a complete message that waits for memory."""
        self._waiting = 0
        self._watchdog: asyncio.Task[None] | None = None
        self._baseline, self._baseline_expires = 0, 0.0

    async def run(self, read: Callable[[Callable[[], None]], Awaitable[Result]]) -> Result:
        """Await `read` in a slot. It calls its argument when the message is complete, and then keeps the slot."""
        if self._slots.locked() and (self._watchdog is None or self._watchdog.done()):
            self._watchdog = asyncio.create_task(self._watch())
        self._waiting += 1
        try:
            await self._slots.acquire()
        finally:
            self._waiting -= 1

        def mark_complete() -> None:
            if mark_complete in self._holders:
                self._holders[mark_complete] = math.inf

        self._holders[mark_complete] = monotonic()
        try:
            return await read(mark_complete)
        finally:
            self._release(mark_complete)

    def _release(self, holder: object) -> None:
        if self._holders.pop(holder, None) is not None:
            self._slots.release()

    async def _watch(self) -> None:
        while self._waiting:
            before, started = _read_private_bytes(), monotonic()
            await asyncio.sleep(_POLL_SECONDS)
            after = _read_private_bytes()
            if started > self._baseline_expires:
                self._baseline, self._baseline_expires = before, started + self._window_seconds
            if after - self._baseline < self._max_growth:
                cutoff = started if abs(after - before) < _PROGRESS_BYTES else started - _MAX_HOLD_SECONDS
                for holder in [holder for holder, since in self._holders.items() if since <= cutoff]:
                    self._release(holder)


def _read_private_bytes() -> int:
    """Return the resident memory of this process without shared pages, such as the arena's."""
    _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_text().split())
    return (resident - shared) * PAGESIZE
