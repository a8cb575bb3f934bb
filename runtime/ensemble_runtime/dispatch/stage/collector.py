"""Collects small requests into one batch, for batched transforms whose calls are expensive.

Left alone, the transform starts a batch whenever it is idle. Concurrent requests then spread over the transform and
the levels of the members in many small batches, and each batch pays the fixed costs again.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from ensemble_runtime.config.transforms.base import TransformOptions
from ensemble_runtime.config.transforms.spec import TransformSpec, collects_requests
from ensemble_runtime.dispatch.stage.tasks import Job

LARGE_BATCH_ROWS = TransformOptions.collected_rows
"""A batch with this many rows has spread its fixed costs. It neither waits nor holds other requests back."""
MAX_WAIT_SECONDS = 0.1
"""The longest time for which a request is held back, however slow the previous batch is."""
REFILL_SECONDS = 0.005
"""The time that the clients of a finished batch get to send their next requests."""


def create_collector(transforms: Sequence[TransformSpec]) -> RequestCollector | None:
    """Return the collector for a chain of transforms, or None if its requests never wait for each other."""
    if not collects_requests(transforms):
        return None
    options = [transform.parse_options() for transform in transforms]
    return RequestCollector(max(each.collected_rows for each in options if each.has_expensive_calls))


class RequestCollector:
    """Decides when the queued requests start. A client that is alone never waits."""

    def __init__(self, large_batch_rows: int = LARGE_BATCH_ROWS) -> None:
        self._large_batch_rows = large_batch_rows
        self._batch: set[Job] = set()
        """The unfinished requests of the small batches in flight."""
        self._batch_size = 0
        """The number of requests with which those batches started."""
        self._expected_requests = 0
        self._refill_deadline = -math.inf

    def find_start_time(self, queued: Collection[Job]) -> float:
        """Return the time at which these requests start, unless another request arrives or ends before."""
        if not queued:
            return -math.inf
        is_urgent = any(job.options.priority or job.runs_alone for job in queued)
        if is_urgent or sum(job.lease.rows for job in queued) >= self._large_batch_rows:
            return -math.inf
        latest = min(job.arrival for job in queued) + MAX_WAIT_SECONDS
        if self._batch:
            return latest
        if len(queued) >= self._expected_requests:
            return -math.inf
        return min(self._refill_deadline, latest)

    def record_start(self, started: Collection[Job]) -> None:
        """Record that these requests have started as one batch."""
        jobs = [job for job in started if job not in self._batch]
        if sum(job.lease.rows for job in jobs) < self._large_batch_rows:
            self._batch.update(jobs)
            self._batch_size += len(jobs)

    def record_end(self, job: Job, other_requests: int, now: float) -> None:
        """Record that a request has its outcome, or was cancelled. `other_requests` have none yet."""
        if job not in self._batch:
            return
        self._batch.remove(job)
        if not self._batch:
            self._expected_requests = self._batch_size + other_requests
            self._refill_deadline = now + REFILL_SECONDS
            self._batch_size = 0
