"""Holds a gateway's requests back until the collector starts them, unless the transforms have collected them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ensemble_runtime.server.dispatch.collector import TIMER_RESOLUTION_SECONDS, CollectionLimits, RequestCollector
from ensemble_runtime.server.dispatch.leases import RowLease


class HeldRequests:
    """The requests that wait for a batch. `send` queues one batch for the members."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, limits: CollectionLimits, send: Callable[[list[RowLease]], None]
    ) -> None:
        self.collector = RequestCollector(limits)
        self._loop = loop
        self._send = send
        self._arrivals: dict[RowLease, float] = {}
        self._running: set[RowLease] = set()
        self._timer: asyncio.Handle | None = None

    def __contains__(self, lease: RowLease) -> bool:
        """Return whether the members have not received a request yet."""
        return lease in self._arrivals

    def add(self, leases: list[RowLease]) -> None:
        """Take the requests of one iteration of the event loop, and send those that are due."""
        self._arrivals.update(dict.fromkeys(leases, self._loop.time()))
        self._send_due_batches()

    def record_end(self, lease: RowLease) -> None:
        """Forget a request that has its outcome, or was cancelled."""
        self._arrivals.pop(lease, None)
        self._running.discard(lease)
        other_requests = len(self._arrivals) + len(self._running)
        if self.collector.record_end(lease, other_requests, self._loop.time()):
            self._schedule(0)

    def send_all(self) -> None:
        """Send all requests now."""
        if self._arrivals:
            self._start(list(self._arrivals))

    def _send_due_batches(self) -> None:
        while self._arrivals:
            leases = list(self._arrivals)
            rows = sum(lease.rows for lease in leases)
            start_time = self.collector.find_start_time(len(leases), rows, self._arrivals[leases[0]])
            seconds = start_time - self._loop.time()
            if seconds >= TIMER_RESOLUTION_SECONDS:
                self._schedule(seconds)
                return
            self._start(leases[: self.collector.count_starting(len(leases), rows)])

    def _start(self, leases: list[RowLease]) -> None:
        for lease in leases:
            del self._arrivals[lease]
        self._running.update(leases)
        self.collector.record_start(leases, sum(lease.rows for lease in leases))
        self._send(leases)

    def _schedule(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._send_due_batches)
