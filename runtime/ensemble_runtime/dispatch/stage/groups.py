"""Forms groups of the small records that wait for saved record functions.

A task costs several messages, thread hand-offs and a lease, which is more than most functions and small members cost.
A group pays that once. It is a job with one task, whose records keep their own requests, timeouts and errors. If the
group itself fails, each record starts again alone.

A record never waits for others to arrive. It waits only for a worker, so groups grow with the workers' load.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.spec import runs_records
from ensemble_runtime.dispatch.port import Outcome
from ensemble_runtime.dispatch.stage.merging import can_share_rows, get_merge_key
from ensemble_runtime.dispatch.stage.tasks import Job, Task, TaskState
from ensemble_runtime.dispatch.stage.workers import TaskQueue, WorkerConnection
from ensemble_runtime.shm.transform_table import TransformTable

_MAX_RECORDS = 64
_MAX_RECORD_BYTES = 2**16
_MAX_GROUP_SECONDS = 0.05
"""The CPU time of a group in its worker. Its first record waits that long for its last."""
_MAX_WORKER_RECORDS = 256
"""A record of `predict` holds a thread while it waits for the members."""
_INITIAL_RECORD_SECONDS = 0.005
_MEASURED_RECORDS = 16
_BUSY_FACTOR = 2
"""A worker gets its next group after this multiple of the last one's CPU time, even if the members are slower."""


def can_group_records(config: RuntimeConfig) -> bool:
    """Return whether an ensemble's records may be small. A small file may hold a large photo."""
    return runs_records(config) and not any(spec.media_types for spec in config.request_signature.inputs)


class RecordGrouper:
    """Chooses the records of the next groups, and their workers."""

    def __init__(self, queue: TaskQueue, table: TransformTable) -> None:
        self._queue = queue
        self._table = table
        self._record_seconds = _INITIAL_RECORD_SECONDS
        self._counted_records = 0
        self._counted_nanoseconds = 0

    def has_small_record(self) -> bool:
        """Return whether the next record gains from a group."""
        self._measure_records()
        job = next(self._queue.iterate_jobs(), None)
        is_fast = 2 * self._record_seconds <= _MAX_GROUP_SECONDS
        return is_fast and job is not None and _can_join_group(job)

    def assign(self, workers: Sequence[WorkerConnection], now: float) -> Iterator[tuple[list[Task], WorkerConnection]]:
        """Remove and yield records with their worker. A long queue is divided among the available workers."""
        available = [worker for worker in workers if _is_available(worker, now)]
        while available and self.has_small_record():
            queued = sum(len(job.unstarted) for job in self._queue.list_jobs())
            limit = min(math.ceil(queued / len(available)), _MAX_RECORDS, _MAX_GROUP_SECONDS // self._record_seconds)
            records = self._take_records(int(limit))
            worker = available.pop(0)
            worker.busy_until = now + _BUSY_FACTOR * len(records) * self._record_seconds
            yield records, worker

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
        records = sum(self._table.items) - self._counted_records
        if records < _MEASURED_RECORDS:
            return
        nanoseconds = sum(self._table.cpu_nanoseconds) - self._counted_nanoseconds
        # A record is counted at its start, and its time later, so one interval alone would be too noisy.
        self._record_seconds = (self._record_seconds + max(1, nanoseconds) / 1e9 / records) / 2
        self._counted_records += records
        self._counted_nanoseconds += nanoseconds


def _is_available(worker: WorkerConnection, now: float) -> bool:
    if not worker.tasks:
        return True
    if now < worker.busy_until or worker.is_preprocessing:
        return False
    records = 0
    for task in worker.tasks.values():
        records += max(1, len(task.job.records)) * (_MAX_RECORDS if task.is_bulk else 1)  # many rows need much memory
    return records < _MAX_WORKER_RECORDS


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
