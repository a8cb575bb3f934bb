"""Carries the requests to saved record functions to the workers, and their results back.

A body goes to a worker unopened. If it has more records than one task should take, the worker returns the others, and
they wait here for any worker. Results come back as JSON, or as tensors for a client that needs those.

A record runs at most once. The tasks that wait in a worker behind a slow record, or in one that has died, go to other
workers. A task that has started does not, unless it runs only models, or shared a call, which code with side effects
never does.

Nothing stops a record whose request has ended. Its further calls of cells fail, and its worker is replaced after the
server's timeout.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.models.combine.disagreement import SIGNAL_OUTPUTS
from ensemble_runtime.programs.transforms.base import slice_rows
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.server.dispatch.collector import (
    TIMER_RESOLUTION_SECONDS,
    can_group_records,
)
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind
from ensemble_runtime.server.dispatch.transforms.batching import MAX_SHARING_REQUESTS, can_share_rows, get_merge_key
from ensemble_runtime.server.dispatch.transforms.chunks import name_member_outputs, read_result
from ensemble_runtime.server.dispatch.transforms.leases import TaskResult
from ensemble_runtime.server.dispatch.transforms.scheduler import TaskScheduler
from ensemble_runtime.server.dispatch.transforms.tasks import Chunk, Job, Task, WorkerConnection
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.transform_channel import (
    Answered,
    CallEnded,
    CallFailed,
    Dropped,
    Failed,
    Offer,
    Opened,
    RecordSettings,
    RecordSource,
    Reply,
    Run,
)

_STALL_SECONDS = 0.1
"""The tasks behind one that runs this long go to other workers."""
HANG_GRACE_SECONDS = 0.25
_MIN_PAUSE_SECONDS = 2 * TIMER_RESOLUTION_SECONDS
_MAX_PAUSE_SECONDS = 0.02
_MIN_PAUSED_TASKS = 4
_MAX_SHARING_BYTES = 2**16
_REQUEST_SHARE = 3 / 4
"""The share of the workers that one request may hold, so that its hanging records do not block all other clients."""


@lru_cache
def _list_settings(*fields: Any) -> tuple[Any, ...]:
    """Return the fields of `RecordSettings`. Equal ones are one object, which a message holds once."""
    return tuple(RecordSettings(*fields))


class RecordScheduler(TaskScheduler):
    """A task is a body, or consecutive records of one request."""

    def __init__(
        self,
        arena: Arena,
        loop: asyncio.AbstractEventLoop,
        max_rows: int,
        max_result_bytes: int,
        gateway: int = 0,
    ) -> None:
        super().__init__(arena, loop, max_rows, max_result_bytes, gateway)
        config = arena.config
        options = find_functions_options(config)
        self._has_predict = options is not None and options.predict
        self._has_cells = not config.is_in_process
        self._compares_rows = True
        self._has_small_records = can_group_records(config)
        self._unknown_categories = arena.gateway_tables.unknown_categories
        self._gateway = gateway
        self._latest_job: Job | None = None
        self._weighted_config: RuntimeConfig | None = None
        self._weights: tuple[float, ...] = ()

    # -- requests ------------------------------------------------------------------------------------------------------

    def _add_job(self, job: Job) -> None:
        lease = job.lease
        if lease.body is None and self._is_batched and not lease.records:
            _add_slices(job)
        elif lease.body is None:
            _add_records(job)
        self._latest_job = job
        self._queue.add(job)

    def _remove_job(self, job: Job) -> None:
        super()._remove_job(job)
        if job is self._latest_job:
            self._latest_job = None

    def _has_ended(self, task: Task) -> bool:
        return task.job.lease not in self.jobs

    # -- starting tasks ------------------------------------------------------------------------------------------------

    def _step(self) -> None:
        super()._step()
        for worker in self._workers:
            if len(worker.tasks) >= _MIN_PAUSED_TASKS and not self._table.shares_calls[worker.worker]:
                self._coalesce_replies(worker)

    def _coalesce_replies(self, worker: WorkerConnection) -> None:
        """Read the replies of a worker with a backlog only when about half of its tasks have ended.

        To wake for each would take a core from a worker, and refill the CPU's caches twice.
        """
        backlog_seconds = len(worker.tasks) * self._table.task_nanoseconds[worker.worker] / 1e9
        seconds = min(backlog_seconds / 2, _MAX_PAUSE_SECONDS)
        if seconds >= _MIN_PAUSE_SECONDS and worker.try_pausing():
            self._loop.call_later(seconds, worker.resume)

    def _start_queued_tasks(self) -> None:
        if self._queue.is_empty or not self._workers:
            return
        table = self._table
        share = math.ceil(self._queue.count_jobs() / len(self._workers))
        for worker in sorted(self._workers, key=WorkerConnection.count_tasks):
            if self._queue.is_empty:
                return
            limit = table.held_tasks[worker.worker]
            if table.shares_calls[worker.worker]:
                jobs = [] if worker.tasks else self._choose_sharing_jobs(worker, limit)
            elif self._is_full(worker, limit) or worker.has_revoked_tasks:
                continue
            else:
                jobs = self._list_startable_jobs(worker, min(share, limit - len(worker.tasks)))
            if jobs:
                self._start_jobs(jobs, worker)

    def _is_full(self, worker: WorkerConnection, limit: int) -> bool:
        """A worker gets further tasks once half have ended, so that one message has many."""
        return 2 * len(worker.tasks) > limit

    def _list_startable_jobs(self, worker: WorkerConnection, count: int) -> list[Job]:
        jobs = []
        for job in self._queue:
            if job.tasks and not self._can_use_worker(job, worker):
                continue
            jobs.append(job)
            if len(jobs) == count:
                break
        return jobs

    def _can_use_worker(self, job: Job, worker: WorkerConnection) -> bool:
        """A request gets all workers only if one of its records has ended, and no other client seems to be waiting."""
        is_alone = job is self._latest_job and len(self.jobs) == 1
        if is_alone and job.finished_items:
            return True
        used = {worker, *(task.worker for task in job.tasks if task.worker is not None)}
        return len(used) <= max(1, _REQUEST_SHARE * len(self._workers))

    def _choose_sharing_jobs(self, worker: WorkerConnection, limit: int) -> list[Job]:
        """Return the requests whose next tasks run together. There are none while they wait for further ones."""
        waiting = self._list_startable_jobs(worker, MAX_SHARING_REQUESTS * len(self._workers))
        if not waiting or limit == 1 or not self._can_share(waiting[0]):
            return waiting[:1]
        idle_workers = sum(not worker.tasks for worker in self._workers)
        key = _get_sharing_key(waiting[0])
        jobs = []
        for job in self._batcher.choose_batch(waiting, idle_workers, limit):
            if not self._can_share(job) or _get_sharing_key(job) != key:  # it must not be overtaken
                break
            jobs.append(job)
        self._batcher.record_start(jobs)
        return jobs

    def _can_share(self, job: Job) -> bool:
        is_small = self._has_small_records and job.lease.size <= _MAX_SHARING_BYTES * job.lease.rows
        return is_small and not job.runs_alone and not self._needs_own_rows(job)

    def _needs_own_rows(self, job: Job) -> bool:
        """Return whether the gateway follows the rows of each record through the cells."""
        if not self._has_cells:
            return False
        options = job.options
        return options.individually or options.disagreement or options.is_background or not can_share_rows(job)

    def _start_jobs(self, jobs: Sequence[Job], worker: WorkerConnection) -> None:
        """Send the next task of each request in one message."""
        if not worker.tasks:
            worker.running_since = self._loop.time()
        entries = []
        for job in jobs:
            lease = job.lease
            needs_own_rows = self._needs_own_rows(job)
            task_records = 1 if needs_own_rows else self._table.task_records[worker.worker]
            task = self._take_task(job, lease.task_items if self._is_batched else task_records)
            task.number = next(self._numbers)
            task.worker = worker
            worker.tasks[task.number] = task
            entries.append((task.number, task.first_item, task.source, self._describe_request(job, needs_own_rows)))
        worker.send(Run(entries))

    def _describe_request(self, job: Job, needs_own_rows: bool) -> tuple[Any, ...]:
        lease = job.lease
        wanted = job.wanted
        if job.options.individually and not (self._keeps_outputs and self._has_cells):
            wanted = name_member_outputs(job)
        if job.options.disagreement and not self._has_cells:
            wanted = wanted.union(SIGNAL_OUTPUTS)
        config = job.pipeline.config
        if config is not self._weighted_config:
            self._weighted_config = config
            self._weights = tuple(member.weight for member in config.members)
        max_rows = lease.task_items if self._is_batched else self._window.group_rows
        return _list_settings(wanted, lease.writes_json, lease.keeps_records, needs_own_rows, max_rows, self._weights)

    def _take_task(self, job: Job, max_records: int) -> Task:
        """Return the next task of a queued request, whose turn then ends."""
        self._queue.remove(job)
        if job.unstarted:
            task = job.unstarted.popleft()
        elif job.record_count:
            count = min(max_records, job.record_count - job.next_item)
            task = Task(0, job, job.next_item, source=_slice_records(job, count), count=count)
            job.next_item += count
            job.tasks.append(task)
        else:
            task = Task(0, job, 0, source=job.lease.body)
            job.tasks.append(task)
        if job.unstarted or job.next_item < job.record_count:
            self._queue.add(job)
        return task

    def _requeue(self, task: Task) -> None:
        """Queue a task that its worker no longer holds, before those that have arrived since."""
        if not self._has_ended(task):
            task.job.unstarted.append(task)
            self._queue.add_first(task.job)
            self._request_step()

    # -- replies -------------------------------------------------------------------------------------------------------

    def _handle_reply(self, worker: WorkerConnection, reply: Reply) -> None:
        task = worker.tasks.get(reply.task)
        if task is None:  # it was revoked
            return
        self._request_step()
        if isinstance(reply, Answered | Failed | Dropped):
            self._detach_task(task)
            if not self._has_ended(task):
                self._handle_end(task, reply)
        elif isinstance(reply, Opened):
            self._handle_opened(task, reply)
        elif isinstance(reply, CallEnded):
            self._release_filling_chunk(task)
            worker.has_failed_call = False
        elif not worker.has_failed_call:
            self._handle_rows(task, reply)

    def _handle_opened(self, task: Task, opened: Opened) -> None:
        job = task.job
        lease = job.lease
        lease.rows = opened.size
        lease.body_id = opened.id
        lease.is_columnar = opened.is_columnar
        task.count = opened.taken
        if not opened.records:
            return
        lease.records = opened.records
        job.records = opened.records
        job.record_count = opened.size
        job.next_item = opened.taken
        lease.task_items = min(lease.task_items, opened.taken)  # arrays of different shapes share no batch
        task.source = list(opened.records[: opened.taken])
        if opened.taken < opened.size and not self._has_ended(task):
            self._queue.add(job)

    def _handle_end(self, task: Task, reply: Answered | Failed | Dropped) -> None:
        if isinstance(reply, Dropped):  # it was revoked just as it was to start
            self._requeue(task)
        elif isinstance(reply, Failed):
            item = None if reply.item is None else task.first_item + reply.item
            self._end_job(task.job, self._describe_error(reply.error, item))
        elif reply.texts is not None or reply.tensors is not None:  # otherwise `_copy_outputs` finishes it
            self._store_results(task, reply)

    def _store_results(self, task: Task, answered: Answered) -> None:
        job = task.job
        lease = job.lease
        size = 0
        if answered.texts is not None:
            lease.texts[task.first_item] = answered.texts
            size += sum(map(len, answered.texts))
        for row, tensors in enumerate(answered.tensors or ()):
            lease.results[task.first_item + row] = result = read_result(task, tensors, is_batched=self._is_batched)
            size += result.size
        if not job.options.is_background:
            for row, member, column in answered.unknown_categories:
                self._unknown_categories.count(member, column, self._gateway)
                lease.add_unknown_category(member, column, task.first_item + row)
        self._count_results(task, size)

    def _finish_task(self, task: Task, result: TaskResult) -> None:
        if not self._has_ended(task):
            task.job.lease.results[task.first_item] = result
            self._count_results(task, result.size)

    def _count_results(self, task: Task, size: int) -> None:
        job = task.job
        job.tasks.remove(task)
        job.finished_items += task.count
        job.result_bytes += size
        if job.lease.rows > 1 and job.result_bytes > self._max_result_bytes:  # the worker limits a single result
            self._end_job(job, self._describe_large_results())
        elif job.finished_items == job.lease.rows:
            self._end_job(job, job.outcome)
        else:
            job.lease.progress = job.finished_items / job.lease.rows

    # -- calls of cells ------------------------------------------------------------------------------------------------

    def _list_callers(self, task: Task, owners: Sequence[tuple[int, int]]) -> set[Job]:
        """Return the requests that still wait for a call. A vectorized `predict` calls for all tasks of its worker."""
        tasks = {task.number: task} if task.worker is None else task.worker.tasks
        numbers = tasks.keys() if self._has_predict else tasks.keys() & {number for number, _ in owners}
        return {tasks[number].job for number in numbers if not self._has_ended(tasks[number])}

    def _accept_offer(self, task: Task, offer: Offer) -> None:
        if self._list_callers(task, offer.owners):
            super()._accept_offer(task, offer)
        else:  # its version may have been retired since
            self._fail_call(task, can_continue=False)

    def _handle_failed_rows(self, chunk: Chunk, outcome: InferenceOutcome) -> None:
        """The model's call may be repeated, on its own method or for each record alone, but never the function."""
        task = chunk.task
        callers = self._list_callers(task, chunk.owners)
        is_client_record = not task.job.options.is_background
        has_own_method = self._has_predict and is_client_record and outcome.verdict is OutcomeKind.MEMBER_FAILED
        can_continue = has_own_method or len(callers) > 1
        if chunk.hands_over:
            self._release_chunk(chunk)
        else:
            self._fail_call(task, can_continue=can_continue)
        if not can_continue:
            for job in callers:
                self._end_job(job, outcome)

    def _fail_call(self, task: Task, *, can_continue: bool) -> None:
        """The worker may have sent further rows of the call, which are ignored until it confirms."""
        assert task.worker is not None
        self._release_rows(task)
        task.worker.has_failed_call = True
        task.worker.send(CallFailed(task.number, can_continue))

    # -- slow and lost workers -----------------------------------------------------------------------------------------

    def _list_awaited_tasks(self, job: Job) -> Sequence[Task]:
        """Any task of a worker may make the call that they share."""
        callers = [*job.tasks]
        for task in job.tasks:
            callers += () if task.worker is None else task.worker.tasks.values()
        return callers

    def _describe_timeout(self, job: Job) -> str:
        return f"the function had finished {job.finished_items} of {job.lease.rows} records"

    def _watch_workers(self, now: float) -> bool:
        busy = [worker for worker in self._workers if worker.is_busy]
        for worker in busy:
            self._watch_worker(worker, now)
            if self._is_hung(worker, now):
                self._table.hung_pids[worker.worker] = worker.pid
        return bool(busy)

    def _watch_worker(self, worker: WorkerConnection, now: float) -> None:
        table = self._table
        started = table.started_task[worker.worker]
        if worker.has_revoked_tasks:  # a tick later, the worker has seen that, or else has published what it started
            for task in [task for task in worker.tasks.values() if task.number > started]:
                self._detach_task(task)
                self._requeue(task)
        if started != worker.watched_task:
            worker.watched_task = started
            worker.running_since = now
        if not worker.tasks:
            return

        seconds = now - worker.running_since
        newest = next(reversed(worker.tasks.values()))
        if seconds > _STALL_SECONDS and newest.number > started and not table.shares_calls[worker.worker]:
            table.revoked_task[worker.worker] = newest.number
            worker.has_revoked_tasks = True

    def _is_hung(self, worker: WorkerConnection, now: float) -> bool:
        if not worker.tasks:
            return False
        serving = next(reversed(worker.tasks.values())).job.pipeline.config.serving
        return now - worker.running_since > serving.timeout_ms / 1000 + HANG_GRACE_SECONDS

    def _detach_task(self, task: Task) -> None:
        worker = task.worker
        assert worker is not None
        super()._detach_task(task)
        if not worker.tasks:
            worker.has_revoked_tasks = False

    def _retry_tasks(self, tasks: Sequence[Task], worker: WorkerConnection) -> None:
        started_number = self._table.started_task[worker.worker]
        started = [task for task in tasks if task.number <= started_number]
        has_shared_call = len(started) > 1 and self._table.shares_calls[worker.worker]
        has_only_models = self._table.has_only_models[worker.worker]
        for task in reversed(tasks):
            self._release_rows(task)
            task.row_signals.clear()
            if self._has_ended(task):
                continue
            if task not in started:
                self._requeue(task)
            elif has_shared_call or (has_only_models and not task.job.runs_alone):
                task.job.unstarted.append(task)
                self._batcher.retry_alone(task.job)
            else:
                self._await_exit(worker, partial(self._fail_crashed_task, task))

    def _fail_crashed_task(self, task: Task, was_killed: bool) -> None:
        if self._has_ended(task):
            return
        item = task.first_item if task.count == 1 else None
        if was_killed:
            message = "a worker was killed while it ran the request, which may have taken effect"
            self._end_job(task.job, InferenceOutcome(OutcomeKind.INTERRUPTED, {}, message=message, status=503))
        else:
            message = "the function has crashed its worker; see the server log"
            self._end_job(task.job, InferenceOutcome(OutcomeKind.TRANSFORM_FAILED, {}, message=message, item=item))


def _add_records(job: Job) -> None:
    """Take the records of a request that has no unopened body."""
    lease = job.lease
    job.record_count = lease.rows
    if lease.records:
        job.records = lease.records
        return
    job.table = lease.view_table()
    if job.table is None:
        job.records = lease.list_task_inputs()


def _slice_records(job: Job, count: int) -> RecordSource:
    """Return the next records of a request."""
    if job.table is not None:
        return dict(slice_rows(job.table, job.next_item, count))
    return list(job.records[job.next_item : job.next_item + count])


def _add_slices(job: Job) -> None:
    """Create the tasks of a request whose tensors batched preprocessing takes as they are."""
    for index, inputs in enumerate(job.lease.list_task_inputs()):
        job.tasks.append(Task(0, job, index * job.lease.task_items, source=[inputs], count=count_rows(inputs)))
    job.unstarted.extend(job.tasks)


def _get_sharing_key(job: Job) -> object:
    return get_merge_key(job), job.lease.writes_json
