"""Forms the batches for batched transforms. No other module decides which requests share a call.

Requests wait in the gateway until a worker has preprocessed its previous batch, so batches grow with the load, and a
cancelled request costs a worker nothing. If the calls are expensive, the collector also limits the small batches in
flight. A worker runs each batch as it arrives.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.spec import collects_requests
from ensemble_runtime.server.dispatch.collection_limits import MemberLimits
from ensemble_runtime.server.dispatch.collector import CollectionLimits, RequestCollector
from ensemble_runtime.server.dispatch.transforms.tasks import Job
from ensemble_runtime.server.shm.arena import Arena


def _derive_transform_limits(config: RuntimeConfig) -> CollectionLimits:
    options = [transform.parse_options() for transform in config.transforms or ()]
    expensive = [each for each in options if each.has_expensive_calls]
    return CollectionLimits(max(each.collected_rows for each in expensive))


class JobCollector(RequestCollector):
    """A collector with the transforms' own limits, or with the members' if their calls need larger batches."""

    def __init__(self, arena: Arena) -> None:
        self._own_limits = _derive_transform_limits(arena.config)
        self._member_limits = MemberLimits(arena)
        super().__init__(self._own_limits)

    def schedule(self, queued: Sequence[Job], now: float) -> tuple[float, int]:
        """Return the time at which the next batch starts, and the number of the queued jobs that it takes."""
        is_urgent = any(job.options.priority or job.runs_alone for job in queued)
        if is_urgent or not queued:
            return -math.inf, len(queued)
        self._update_limits(now)
        rows = sum(job.lease.rows for job in queued)
        start_time = self.find_start_time(len(queued), rows, min(job.arrival for job in queued))
        return start_time, self.count_starting(len(queued), rows)

    def _update_limits(self, now: float) -> None:
        limits = self._member_limits.read(now)
        if limits is None or limits.large_batch_rows <= self._own_limits.large_batch_rows:
            self.limits = self._own_limits
        else:
            self.limits = replace(limits, refill_seconds=self._own_limits.refill_seconds)


class JobBatcher:
    """Chooses the requests of the next batch, and its time."""

    def __init__(self, arena: Arena, max_rows: int) -> None:
        """A batch has at most `max_rows` rows, unless its only request has more."""
        self._max_rows = max_rows
        self._collector = JobCollector(arena) if collects_requests(arena.config.transforms or ()) else None

    def plan_batch(self, queued: Sequence[Job], idle_workers: int, now: float) -> tuple[float, Sequence[Job]]:
        """Return the time at which the next batch starts unless something changes, and its requests.

        Args:
            queued: At least one request, in the order in which they are served.
            idle_workers: The number of workers that could start a batch now.
        """
        start_time = -math.inf
        min_rows = 1
        candidates = queued
        if self._collector is not None:
            start_time, count = self._collector.schedule(queued, now)
            min_rows = self._collector.limits.large_batch_rows
            candidates = queued[:count]

        # A long queue is divided among the idle workers.
        queued_rows = sum(job.next_rows for job in queued)
        share = max(min_rows, queued_rows / idle_workers)
        return start_time, self._take_rows(candidates, share)

    def _take_rows(self, jobs: Sequence[Job], share: float) -> Sequence[Job]:
        rows = jobs[0].next_rows
        for count in range(1, len(jobs)):
            has_share = rows >= share
            rows += jobs[count].next_rows
            if has_share or rows > self._max_rows:
                return jobs[:count]
        return jobs

    def record_start(self, batch: Sequence[Job]) -> None:
        """Record that a worker has received these requests."""
        if self._collector is not None:
            self._collector.record_start(batch, sum(job.lease.rows for job in batch))

    def record_end(self, job: Job, other_requests: int, now: float) -> None:
        """See `RequestCollector.record_end`."""
        if self._collector is not None:
            self._collector.record_end(job, other_requests, now)
