"""Collects small requests into a few batches, where a call of a member or of a transform has a high fixed cost.

Left alone, each process starts a batch whenever it is idle. Concurrent requests then spread over the transforms and the
cells in many small batches, and each batch pays the fixed costs again. The collector limits the small batches in
flight, and gives each its share of the concurrent requests. A client that is alone never waits. Pure.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable
from dataclasses import dataclass

MAX_WAIT_SECONDS = 0.1
REFILL_SECONDS = 0.005
TIMER_RESOLUTION_SECONDS = 0.001
"""The event loop cannot wait for less."""


@dataclass(frozen=True, slots=True)
class CollectionLimits:
    """How many requests share a batch, and how long they wait for that."""

    large_batch_rows: int
    """A batch with this many rows has spread its fixed costs. It neither waits nor holds other requests back."""
    batches: int = 1
    """The number of small batches that may be in flight."""
    refill_seconds: float = REFILL_SECONDS
    """The time that the clients of a finished batch get to send their next requests."""
    max_wait_seconds: float = MAX_WAIT_SECONDS
    """The longest time for which a request is held back, however slow the previous batches are."""


@dataclass(slots=True, eq=False)
class _Batch:
    size: int
    unfinished: int


class RequestCollector:
    """Decides when queued requests start, and how many of them."""

    def __init__(self, limits: CollectionLimits) -> None:
        self.limits = limits
        self._batch_of: dict[Hashable, _Batch] = {}
        """The unfinished requests of the small batches."""
        self._batches_in_flight = 0
        self._concurrent_requests = 0
        """The requests that were open when the last batch ended, including its own."""
        self._refill_deadline = -math.inf

    def find_start_time(self, requests: int, rows: int, first_arrival: float) -> float:
        """Return the time at which the queued requests start, unless another request arrives or ends before."""
        if rows >= self.limits.large_batch_rows:
            return -math.inf
        latest = first_arrival + self.limits.max_wait_seconds
        if self._batches_in_flight >= self.limits.batches:
            return latest
        if requests >= self._count_share(self._concurrent_requests):
            return -math.inf
        return min(self._refill_deadline, latest)

    def count_starting(self, requests: int, rows: int) -> int:
        """Return how many of the queued requests form the next batch. The others are the start of a later one."""
        open_requests = requests + len(self._batch_of)
        share = self._count_share(max(open_requests, self._concurrent_requests))
        if share >= requests:
            return requests
        has_large_share = rows * share >= self.limits.large_batch_rows * requests
        is_overdue = self._batches_in_flight >= self.limits.batches
        return requests if has_large_share or is_overdue else share

    def record_start(self, started: Collection[Hashable], rows: int) -> None:
        """Record that these requests have started as one batch."""
        requests = [request for request in started if request not in self._batch_of]
        if not requests or rows >= self.limits.large_batch_rows:
            return
        batch = _Batch(size=len(requests), unfinished=len(requests))
        self._batch_of.update(dict.fromkeys(requests, batch))
        self._batches_in_flight += 1

    def record_end(self, request: Hashable, other_requests: int, now: float) -> bool:
        """Record that a request has ended while `other_requests` have not, and return whether its batch has ended."""
        batch = self._batch_of.pop(request, None)
        if batch is None:
            return False
        batch.unfinished -= 1
        if batch.unfinished:
            return False
        self._batches_in_flight -= 1
        self._concurrent_requests = batch.size + other_requests
        self._refill_deadline = now + self.limits.refill_seconds
        return True

    def _count_share(self, requests: int) -> int:
        return math.ceil(requests / self.limits.batches)
