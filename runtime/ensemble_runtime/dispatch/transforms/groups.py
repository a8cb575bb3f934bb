"""Forms groups of the small records that wait for saved record functions.

A task costs several messages, and with cells a lease, which is more than most functions and small members cost. A
group pays that once. It is a job with one task, whose records keep their own requests, timeouts and errors. If the
group itself fails, each record starts again alone.

A record waits for a worker, so groups grow with the workers' load. If its records share a call of members on the
workers' CPUs, a `RequestCollector` also limits the small groups in flight. A client that is alone never waits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.dispatch.collection_limits import has_plain_requests
from ensemble_runtime.dispatch.collector import TIMER_RESOLUTION_SECONDS, CollectionLimits, RequestCollector
from ensemble_runtime.dispatch.port import Outcome
from ensemble_runtime.dispatch.transforms.merging import can_share_rows, get_merge_key
from ensemble_runtime.dispatch.transforms.tasks import Job, Task, TaskState
from ensemble_runtime.dispatch.transforms.workers import TaskQueue, WorkerConnection
from ensemble_runtime.shm.transform_table import TransformTable

_MAX_RECORDS = 64
_MAX_RECORD_BYTES = 2**16
_MAX_GROUP_SECONDS = 0.05
"""The time of a group's code in its worker. Its last record waits that long for the others."""
_MEASURED_RECORDS = 8


class RecordGrouper:
    """Chooses the records of the next groups, and their workers."""

    def __init__(self, config: RuntimeConfig, queue: TaskQueue, table: TransformTable, worker_set: int) -> None:
        self.next_start = math.inf
        """After `assign`: the time at which the records that wait for others start, unless something changes."""
        self._collector = _create_collector(config)
        self._queue = queue
        self._table = table
        self._worker_set = worker_set
        self._record_seconds = math.inf
        """Until some records have been measured, each starts alone."""
        self._counted_records = 0
        self._counted_nanoseconds = 0

    def has_small_record(self) -> bool:
        """Return whether the next record gains from a group."""
        self._measure_records()
        job = next(self._queue.iterate_jobs(), None)
        is_fast = 2 * self._record_seconds <= _MAX_GROUP_SECONDS
        takes_groups = bool(self._table.takes_groups[self._worker_set])
        return is_fast and takes_groups and job is not None and _can_join_group(job)

    def assign(self, workers: Sequence[WorkerConnection], now: float) -> Iterator[tuple[list[Task], WorkerConnection]]:
        """Remove and yield records with their worker. A long queue is divided among the available workers."""
        self.next_start = math.inf
        available = [worker for worker in workers if not worker.tasks]
        while available and self.has_small_record():
            size = self._choose_size(len(available), now)
            if not size:
                return
            records = self._take_records(min(size, self._max_records))
            if self._collector is not None:
                self._collector.record_start({record.job for record in records}, len(records))
            yield records, available.pop(0)

    def record_end(self, job: Job, other_requests: int, now: float) -> None:
        """See `RequestCollector.record_end`."""
        if self._collector is not None:
            self._collector.record_end(job, other_requests, now)

    @property
    def _max_records(self) -> int:
        return min(_MAX_RECORDS, int(_MAX_GROUP_SECONDS // self._record_seconds))

    def _choose_size(self, available_workers: int, now: float) -> int:
        """Return the records of the next group, or 0 if they wait until `next_start`."""
        jobs = self._queue.list_jobs()
        records = _count_unstarted(jobs)
        collector = self._collector
        # The server's own records are not part of the clients' traffic that the collector waits for.
        is_urgent = any(job.options.priority or job.options.is_background for job in jobs)
        if collector is None or is_urgent:
            return math.ceil(records / available_workers)

        collector.limits = replace(collector.limits, large_batch_rows=self._max_records)
        start = collector.find_start_time(len(jobs), records, min(job.arrival for job in jobs))
        if start - now >= TIMER_RESOLUTION_SECONDS:
            self.next_start = start
            return 0
        starting = jobs[: collector.count_starting(len(jobs), records)]
        # Only requests with several records are divided among the workers.
        return max(len(starting), math.ceil(_count_unstarted(starting) / available_workers))

    def _take_records(self, limit: int) -> list[Task]:
        """Take records up to the first that cannot join them, which must not be overtaken."""
        records: list[Task] = []
        key = get_merge_key(next(self._queue.iterate_jobs()))
        for job in self._queue.iterate_jobs():
            if len(records) == limit or get_merge_key(job) != key or not _can_join_group(job):
                break
            records.append(self._queue.take_task(job))
        return records

    def _measure_records(self) -> None:
        records = sum(self._table.finished_records) - self._counted_records
        if records < _MEASURED_RECORDS:
            return
        nanoseconds = sum(self._table.code_nanoseconds) - self._counted_nanoseconds
        seconds = max(1, nanoseconds) / 1e9 / records
        self._record_seconds = seconds if self._record_seconds == math.inf else (self._record_seconds + seconds) / 2
        self._counted_records += records
        self._counted_nanoseconds += nanoseconds


def _create_collector(config: RuntimeConfig) -> RequestCollector | None:
    options = find_functions_options(config)
    if not has_plain_requests(config) or options is None or options.predict:
        return None
    # With fewer groups, a worker or a device would be idle while records wait.
    groups = max(config.transform_worker_count, len(config.devices))
    return RequestCollector(CollectionLimits(_MAX_RECORDS, batches=math.ceil(groups / config.serving.gateway_count)))


def _count_unstarted(jobs: Sequence[Job]) -> int:
    return sum(len(job.unstarted) for job in jobs)


def _can_join_group(job: Job) -> bool:
    options = job.options
    is_small = job.lease.size <= _MAX_RECORD_BYTES * job.lease.rows
    needs_own_rows = options.individually or options.disagreement or options.is_background
    return is_small and not needs_own_rows and not job.unstarted[0].runs_alone and can_share_rows(job)


def create_group(number: int, records: Sequence[Task], on_failure: Callable[[dict[int, Task], Outcome], None]) -> Task:
    """Return the task that stands for some records. `on_failure` gets those that have not ended by then."""
    oldest = min((record.job for record in records), key=lambda job: job.arrival)
    by_position = dict(enumerate(records))
    lease = oldest.lease.make_placeholder()
    done = partial(on_failure, by_position)
    job = Job(lease, oldest.pipeline, oldest.options, done, oldest.arrival, oldest.wanted, oldest.before_submit)
    job.records = by_position
    job.tasks.append(Task(number, job, 0, {}, is_group=True))
    for record in records:
        record.state = TaskState.STREAMING
        record.group = job
    return job.tasks[0]


def leave_group(record: Task) -> Job | None:
    """Remove an abandoned record from its group, and return the group if nobody waits for it any more."""
    group = record.group
    if group is None:
        return None
    record.group = None
    position = next(position for position, other in group.records.items() if other is record)
    del group.records[position]
    return None if group.records else group
