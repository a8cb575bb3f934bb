"""Applies the collector to the jobs of batched transforms whose calls are expensive."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.dispatch.collection_limits import MemberLimits
from ensemble_runtime.dispatch.collector import CollectionLimits, RequestCollector
from ensemble_runtime.dispatch.stage.tasks import Job
from ensemble_runtime.shm.arena import Arena


class JobCollector(RequestCollector):
    """A collector with the transforms' own limits, or with the members' if their calls need larger batches."""

    def __init__(self, arena: Arena) -> None:
        options = [transform.parse_options() for transform in arena.config.transforms or ()]
        self._own_limits = CollectionLimits(max(each.collected_rows for each in options if each.has_expensive_calls))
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
