"""Moves the items of a gateway's requests through its transform workers and the members.

The gateway holds every lease, so deadlines, quorums, cascades and versions apply to rows as they do without
transforms, and a worker that dies leaves nothing to repair in the arena. `shm.transform_channel` has the protocol.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import socket
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from ensemble_runtime.config.transforms.spec import (
    find_functions_options,
    get_memory_budget,
    has_postprocess,
    is_batched,
    keeps_outputs,
    runs_records,
)
from ensemble_runtime.dispatch.collection_limits import can_group_records
from ensemble_runtime.dispatch.collector import TIMER_RESOLUTION_SECONDS
from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.dispatch.overtaking import LARGE_REQUEST_ROWS
from ensemble_runtime.dispatch.port import Outcome, OverloadedError, Pipeline, RequestOptions, Verdict
from ensemble_runtime.dispatch.transforms.admission import MemoryAdmission
from ensemble_runtime.dispatch.transforms.batching import JobBatcher
from ensemble_runtime.dispatch.transforms.chunks import (
    copy_disagreement,
    copy_result,
    derive_row_options,
    describe_outputs,
    describe_start,
    has_large_result,
    read_result,
    record_unknown_categories,
)
from ensemble_runtime.dispatch.transforms.groups import RecordGrouper, create_group, leave_group
from ensemble_runtime.dispatch.transforms.leases import ItemLease, TaskResult
from ensemble_runtime.dispatch.transforms.merging import copy_share, count_merged_rows, group_requests
from ensemble_runtime.dispatch.transforms.tasks import Chunk, ChunkState, Job, Task, TaskState
from ensemble_runtime.dispatch.transforms.window import RowWindow
from ensemble_runtime.dispatch.transforms.workers import TaskQueue, WorkerConnection
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.transform_channel import (
    Answered,
    Drop,
    Estimate,
    Estimated,
    Failed,
    Fill,
    Filled,
    Finished,
    Merged,
    Offer,
    Reply,
    ends_task,
)
from ensemble_runtime.transforms.base import InvalidItemError, ItemTooLargeError, Tensors
from ensemble_runtime.transforms.records import UNKNOWN_CATEGORIES

logger = logging.getLogger(__name__)

_CAPACITY_POLL_SECONDS = 0.005
"""The rows of cancelled requests become free without a callback."""
_EXIT_POLL_SECONDS = 0.5
_REAP_POLL_SECONDS = 0.02
_DROP_SECONDS = 0.25
"""A record that only waits for the cells confirms a `Drop` within this time."""
_MEMBER_TIMEOUT_GRACE = 0.15
"""The time that the row pipeline gets to report a timeout itself, with the names of the late members."""
_VERDICTS: dict[type[EnsembleError], Verdict] = {
    InvalidItemError: Verdict.BAD_ITEM,
    ItemTooLargeError: Verdict.ITEM_TOO_LARGE,
}


class TaskScheduler:
    """The state machine for one set of workers. All methods run on the gateway's event loop, and none blocks."""

    def __init__(
        self,
        arena: Arena,
        loop: asyncio.AbstractEventLoop,
        max_rows: int,
        max_result_bytes: int,
        gateway: int = 0,
        worker_set: int = 0,
    ) -> None:
        """`max_result_bytes` limits the results of a request with several items."""
        config = arena.config
        self.jobs: dict[ItemLease, Job] = {}
        """The requests that have no outcome yet."""
        self._table = arena.transforms
        self._gateway = gateway
        self._unknown_categories = arena.gateway_tables.unknown_categories
        self._has_categories = arena.gateway_tables.unknown_categories.is_used
        self._loop = loop
        self._max_result_bytes = max_result_bytes
        self._is_batched = is_batched(config.transforms or ())
        self._keeps_outputs = keeps_outputs(config)
        self._compares_rows = has_postprocess(config)
        """Whether disagreement is measured on the members' rows, because the results may be anything."""
        self._window = RowWindow(config, max_rows)
        self.slice_rows = min(max(LARGE_REQUEST_ROWS, self._window.chunk_rows), max_rows)
        """The rows of a table that are in a batched transform or in the members at a time."""
        self._max_merged_rows = count_merged_rows(config, self.slice_rows)
        self._runs_records = runs_records(config)
        self._queue = TaskQueue(is_one_at_a_time=self._runs_records)
        budget_bytes = get_memory_budget(config.transforms or ())
        self._admission = None if budget_bytes is None else MemoryAdmission(budget_bytes)
        self._batcher = JobBatcher(arena, max_rows) if self._is_batched else None
        self._grouper = None
        if can_group_records(config):
            self._grouper = RecordGrouper(config, self._queue, self._table, worker_set)
        functions = find_functions_options(config)
        self._has_predict = functions is not None and functions.predict
        self._collection_timer: asyncio.TimerHandle | None = None
        self._workers: list[WorkerConnection] = []
        self._connecting: set[asyncio.Task[None]] = set()
        self._worker_of: dict[Task, WorkerConnection] = {}
        self._offers: dict[Task, Offer] = {}
        """The offers that wait for rows, oldest first."""
        self._numbers = itertools.count()
        self._is_step_due = False
        self._capacity_poll: asyncio.TimerHandle | None = None
        self._close_exited_workers()

    def share_memory_budget(self, other: TaskScheduler) -> None:
        """Admit the items of both schedulers within one budget, if the transforms have one."""
        if self._admission is not None and other._admission is not None:
            self._admission.other_set = other._admission
            other._admission.other_set = self._admission

    # -- requests ------------------------------------------------------------------------------------------------------

    def submit(
        self,
        lease: ItemLease,
        pipeline: Pipeline[RowLease],
        options: RequestOptions,
        done: Callable[[Outcome], None],
        wanted: frozenset[str],
        before_submit: Callable[[RowLease], None],
    ) -> None:
        """Queue the items of a filled lease; see `Job` for the arguments."""
        job = Job(lease, pipeline, options, done, self._loop.time() - options.age, wanted, before_submit)
        timeout = options.timeout or pipeline.config.serving.timeout_ms / 1000
        job.timer = self._loop.call_later(max(0.0, timeout - options.age), self._expire, job)
        self.jobs[lease] = job
        if self._is_batched:
            self._queue.add(job)  # if it is merged, it needs no task of its own
        elif self._admission is None:
            self._create_tasks(job)
            job.unstarted.extend(job.tasks)
            self._queue.add(job)
        else:
            self._create_tasks(job)
            self._admission.add_tasks(job.tasks)
        self._request_step()

    def cancel(self, lease: ItemLease) -> None:
        """Abandon the work of a request, if it has no outcome yet."""
        job = self.jobs.get(lease)
        if job is not None:
            self._remove_job(job)

    def _expire(self, job: Job, *, is_final: bool = False) -> None:
        tasks = list((job.merged_job or job).tasks)
        tasks += [task.group.tasks[0] for task in job.tasks if task.group is not None]
        is_predicting = any(chunk.state is ChunkState.PREDICTING for task in tasks for chunk in task.chunks)
        if is_predicting and not is_final:
            job.timer = self._loop.call_later(_MEMBER_TIMEOUT_GRACE, partial(self._expire, job, is_final=True))
            return
        message = f"the transforms had merged {job.lease.progress:.0%} of the rows"
        self._end_job(job, Outcome(Verdict.TIMED_OUT, {}, message=message))

    def _end_job(self, job: Job, outcome: Outcome) -> None:
        self._remove_job(job)
        try:
            job.done(outcome)
        except Exception:
            logger.exception("a response could not be delivered")

    def _remove_job(self, job: Job) -> None:
        self.jobs.pop(job.lease, None)  # a merged job is no request
        self._leave_merged_job(job)
        self._queue.remove(job)
        if self._batcher is not None:
            self._batcher.record_end(job, len(self.jobs), self._loop.time())
        if self._grouper is not None:
            self._grouper.record_end(job, len(self.jobs), self._loop.time())
        if job.timer is not None:
            job.timer.cancel()
        for task in job.tasks:
            if task.state is not TaskState.ENDED:
                self._abandon_task(task)
        # Without these cycles, large inputs are freed at once, and not by the garbage collector.
        job.timer = None
        job.tasks = []
        job.unstarted.clear()
        self._request_step()

    # -- merged requests -----------------------------------------------------------------------------------------------

    def _merge_requests(self, jobs: Sequence[Job]) -> Job:
        """Return one job that stands for several requests."""
        oldest = min(jobs, key=lambda job: job.arrival)
        requests = {}
        rows = 0
        for job in jobs:
            requests[job] = rows
            rows += job.lease.rows
        lease = ItemLease.merge([job.lease for job in jobs])
        done = partial(self._end_merged_requests, requests, lease)
        merged = Job(lease, oldest.pipeline, oldest.options, done, oldest.arrival, oldest.wanted, oldest.before_submit)
        merged.requests = requests
        for job in jobs:
            job.merged_job = merged
        return merged

    def _end_merged_requests(self, requests: dict[Job, int], merged: ItemLease, outcome: Outcome) -> None:
        for job in requests:
            job.merged_job = None
        now = self._loop.time()
        for job, first in requests.items():
            if job.lease not in self.jobs:  # the response to an earlier one has cancelled it
                continue
            if outcome.answered:
                copy_share(merged, first, job.lease)
                self._end_job(job, outcome)
                continue
            if outcome.verdict is Verdict.TIMED_OUT and job.is_due(now + TIMER_RESOLUTION_SECONDS):
                self._end_job(job, outcome)
            else:
                job.runs_alone = True
                self._queue.add(job)

    def _leave_merged_job(self, job: Job) -> None:
        merged, job.merged_job = job.merged_job, None
        if merged is None:
            return
        del merged.requests[job]
        if not merged.requests:
            self._remove_job(merged)

    # -- groups of records ---------------------------------------------------------------------------------------------

    def _start_groups(self, grouper: RecordGrouper, workers: list[WorkerConnection]) -> None:
        """Give each available worker a group. Any other record starts by itself when its turn comes."""
        if self._collection_timer is not None:
            self._collection_timer.cancel()
        now = self._loop.time()
        while True:
            for records, worker in grouper.assign(workers, now):
                is_alone = len(records) == 1
                task = records[0] if is_alone else create_group(next(self._numbers), records, self._dissolve_group)
                self._start_task(task, worker)
            if grouper.has_small_record():
                break
            assignment = next(self._queue.assign(workers), None)
            if assignment is None:
                return
            self._start_task(*assignment)
        if grouper.next_start < math.inf:
            delay = grouper.next_start - now + TIMER_RESOLUTION_SECONDS
            self._collection_timer = self._loop.call_later(delay, self._request_step)

    def _end_records(self, group: Job, answered: Answered) -> None:
        for position, outcome in answered.outcomes.items():
            record = group.records.pop(position, None)
            if record is None:  # its request has ended
                continue
            record.group = None
            if isinstance(outcome, EnsembleError):
                self._handle_error(record, outcome)
            else:
                self._finish_task(record, TaskResult(self._take_unknown_categories(record, outcome)))
        if not group.records:
            self._remove_job(group)

    def _take_unknown_categories(self, record: Task, result: Tensors) -> Tensors:
        """Return a result without the unknown categories of members that have run in place, and record those."""
        if UNKNOWN_CATEGORIES not in result:
            return result
        job = record.job
        if not job.options.is_background:
            for member, column in result[UNKNOWN_CATEGORIES].tolist():
                self._unknown_categories.count(member, column, self._gateway)
                job.lease.unknown_categories.setdefault(member, {}).setdefault(column, []).append(record.first_item)
        return {name: values for name, values in result.items() if name != UNKNOWN_CATEGORIES}

    def _dissolve_group(self, records: dict[int, Task], outcome: Outcome) -> None:
        for record in records.values():
            record.group = None
        soon = self._loop.time() + TIMER_RESOLUTION_SECONDS
        for record in records.values():
            if record.state is TaskState.ENDED:  # its request has just timed out
                continue
            if outcome.verdict is Verdict.TIMED_OUT and record.job.is_due(soon):
                self._end_job(record.job, outcome)
            else:
                self._restart_task(record)

    def _restart_task(self, task: Task, *, uses_originals: bool = False) -> None:
        """Queue a record again as a new task, because its worker may not have ended the old one yet."""
        job = task.job
        self._set_progress(task, 0.0)
        self._abandon_task(task)
        restarted = Task(next(self._numbers), job, task.first_item, task.inputs, runs_alone=True)
        restarted.uses_originals = uses_originals or task.uses_originals
        job.tasks[task.first_item] = restarted
        job.unstarted.appendleft(restarted)
        self._queue.add(job)

    # -- tasks ---------------------------------------------------------------------------------------------------------

    def _create_tasks(self, job: Job) -> None:
        for index, inputs in enumerate(job.lease.list_task_inputs()):
            job.tasks.append(Task(next(self._numbers), job, index * job.lease.task_items, inputs))

    def _start_task(self, task: Task, worker: WorkerConnection) -> None:
        task.state = TaskState.SPLITTING
        task.started_at = self._loop.time()
        worker.tasks[task.number] = task
        self._worker_of[task] = worker
        job = task.job
        if self._admission is not None and task.memory_bytes is None:
            worker.send(Estimate(task.number, task.inputs, job.wanted))
        else:
            task.row_signals.clear()  # a retry predicts every row again
            max_rows = self._window.get_lease_rows(task)
            start = describe_start(task, max_rows, keeps_outputs=self._keeps_outputs, compares_rows=self._compares_rows)
            worker.send(start)

    def _finish_task(self, task: Task, result: TaskResult) -> None:
        job = task.job
        task.state = TaskState.ENDED
        self._set_progress(task, 1.0)
        job.lease.results[task.first_item] = result
        if len(job.tasks) > 1:  # a single result has no limit
            job.result_bytes += result.size
        if job.result_bytes > self._max_result_bytes:
            message = f"the results exceed {self._max_result_bytes >> 20} MiB; send fewer items in one request"
            self._end_job(job, Outcome(Verdict.ITEM_TOO_LARGE, {}, message=message))
        elif len(job.lease.results) == len(job.tasks):
            self._end_job(job, job.outcome)
        elif self._is_batched:
            # Slices run one after the other, so that other requests get their turn between them.
            self._queue.add(job)

    def _fail_task(self, task: Task, verdict: Verdict, message: str, item: int | None = None) -> None:
        """`item` is an index within the task."""
        lease = task.job.lease
        has_one_item = min(lease.task_items, lease.rows - task.first_item) == 1
        if has_one_item:
            item = task.first_item
        elif item is not None:
            item += task.first_item
        self._end_job(task.job, Outcome(verdict, {}, message=message, item=item))

    def _handle_error(self, task: Task, error: EnsembleError, item: int | None = None) -> None:
        self._fail_task(task, _VERDICTS.get(type(error), Verdict.TRANSFORM_FAILED), str(error), item)

    def _abandon_task(self, task: Task) -> None:
        task.state = TaskState.ENDED
        empty_group = leave_group(task)
        if empty_group is not None:
            self._remove_job(empty_group)
        self._offers.pop(task, None)
        worker = self._worker_of.get(task)
        for chunk in list(task.chunks):
            if chunk.state is not ChunkState.FILLING:
                self._release_chunk(chunk)
        if worker is not None:
            worker.send(Drop(task.number))
            self._watch_dropped_task(task, worker)

    def _watch_dropped_task(self, task: Task, worker: WorkerConnection) -> None:
        """Have the worker killed if the task's current step never returns.

        A step within the server's timeout is healthy, however early its client has disconnected. The worker may also
        hold the items of other clients.
        """
        job = task.job
        serving = job.pipeline.config.serving
        timeout = serving.timeout_ms / 1000
        if self._runs_records:  # nothing else interrupts a record, and its worker has no other task
            deadline = task.started_at + timeout + _DROP_SECONDS
        else:
            deadline = max(job.arrival + timeout, self._loop.time()) + serving.patience
        delay = max(deadline - self._loop.time(), _DROP_SECONDS)
        task.drop_timer = self._loop.call_later(delay, self._report_hung_worker, worker)

    def _report_hung_worker(self, worker: WorkerConnection) -> None:
        self._table.hung_pids[worker.worker] = worker.pid

    def _set_progress(self, task: Task, progress: float) -> None:
        lease = task.job.lease
        lease.progress = min(1.0, max(0.0, lease.progress + (progress - task.progress) / len(task.job.tasks)))
        task.progress = progress

    # -- the step that follows every event -----------------------------------------------------------------------------

    def _request_step(self) -> None:
        if not self._is_step_due:
            self._is_step_due = True
            self._loop.call_soon(self._step)

    def _step(self) -> None:
        """Lease rows for offers, start tasks, and send the commands of this iteration of the event loop."""
        self._is_step_due = False
        if self._admission is not None:
            self._admit_tasks(self._admission)
        try:
            self._accept_offers()
        except OverloadedError:
            # Backpressure: no further item is decoded while rows wait for the arena.
            if self._capacity_poll is not None:
                self._capacity_poll.cancel()
            self._capacity_poll = self._loop.call_later(_CAPACITY_POLL_SECONDS, self._request_step)
        else:
            self._start_queued_tasks()
        for worker in self._workers:
            worker.flush()

    def _admit_tasks(self, admission: MemoryAdmission) -> None:
        for task, worker in admission.assign_estimates(self._workers):
            self._start_task(task, worker)
        for task in admission.admit_tasks(self._worker_of):
            task.job.unstarted.append(task)
            self._queue.add(task.job)

    def _start_queued_tasks(self) -> None:
        if self._queue.is_empty:
            return
        retries, workers = self._queue.assign_retries(self._workers)
        for task, worker in retries:
            self._start_task(task, worker)
        if self._batcher is not None:
            self._start_batches(self._batcher, [worker for worker in workers if not worker.is_preprocessing])
            return
        if self._grouper is not None:
            self._start_groups(self._grouper, workers)
            return
        for task, worker in self._queue.assign(workers):
            self._start_task(task, worker)

    def _start_batches(self, batcher: JobBatcher, idle_workers: list[WorkerConnection]) -> None:
        """Give each idle worker a batch, as long as one is due."""
        if self._collection_timer is not None:
            self._collection_timer.cancel()
        now = self._loop.time()
        while idle_workers:
            queued = self._queue.list_jobs()
            if not queued:
                return
            start_time, batch = batcher.plan_batch(queued, len(idle_workers), now)
            if start_time - now >= TIMER_RESOLUTION_SECONDS:
                self._collection_timer = self._loop.call_later(start_time - now, self._request_step)
                return
            batcher.record_start(batch)
            self._start_batch(batch, idle_workers.pop(0))

    def _start_batch(self, batch: Sequence[Job], worker: WorkerConnection) -> None:
        for job in batch:
            self._queue.remove(job)
        has_stopped_merging = self._table.has_stopped_merging[self._table.find_set(worker.worker)]
        for group in group_requests(batch, 0 if has_stopped_merging else self._max_merged_rows):
            job = group[0] if len(group) == 1 else self._merge_requests(group)
            if not job.tasks:
                self._create_tasks(job)
            next_slice = job.tasks[len(job.lease.results)]
            self._start_task(next_slice, worker)

    def _accept_offers(self) -> None:
        """Lease rows for the offers that the window allows.

        Raises:
            OverloadedError: The arena is full. Later offers wait too, so that a large one does not starve.
        """
        now = self._loop.time()
        for task, offer in list(self._offers.items()):
            rows = offer.rows if self._is_batched else min(offer.rows, self._window.count_allowed_rows(task, now))
            if not rows:
                continue
            lease = task.job.pipeline.lease(rows, offer.shapes)
            chunk = Chunk(task, lease, offer.member, offer.needs_members, offer.only, offer.owners)
            del self._offers[task]
            task.chunks.append(chunk)
            self._window.add(chunk)
            self._worker_of[task].send(Fill(task.number, chunk.lease.base, rows))

    # -- chunks --------------------------------------------------------------------------------------------------------

    def _submit_chunk(self, chunk: Chunk) -> None:
        job = chunk.task.job
        options = derive_row_options(chunk, self._loop.time(), overtakes=self._window.try_overtake(chunk))
        job.has_sent_rows = True
        chunk.state = ChunkState.PREDICTING
        if not options.is_background:
            job.before_submit(chunk.lease)
        elif job.lease.observer is not None:
            job.lease.observer.record_submission(chunk.lease)
            options = replace(options, individually=True)
        job.pipeline.submit(chunk.lease, options, partial(self._handle_outcome, chunk))

    def _handle_outcome(self, chunk: Chunk, outcome: Outcome) -> None:
        task = chunk.task
        chunk.state = ChunkState.PREDICTED
        chunk.missing = outcome.missing
        self._window.record_activity(task, self._loop.time())
        self._request_step()
        if not outcome.answered:
            self._handle_failed_rows(task, outcome)
            return
        task.job.record_outcome(outcome)
        if task.job.lease.observer is not None:
            has_all_members = chunk.member is None and chunk.only is None and not outcome.missing
            task.job.lease.observer.record_outputs(chunk.lease, has_all_members=has_all_members)
        if self._has_categories[0] and not task.job.options.is_background:
            record_unknown_categories(chunk, is_batched=self._is_batched)
        if self._keeps_outputs and not task.is_group:
            if task.job.lease.on_predicted is not None:
                task.job.lease.on_predicted(task.first_item, chunk.lease)
            self._copy_outputs(chunk, outcome)
        else:
            self._merge_predicted_chunks(task)

    def _handle_failed_rows(self, task: Task, outcome: Outcome) -> None:
        """An export may fail where its original model does not, and `predict` may catch a model's exception."""
        is_client_record = self._has_predict and not task.is_group and not task.job.options.is_background
        if is_client_record and outcome.verdict is Verdict.MEMBER_FAILED:
            self._restart_task(task, uses_originals=True)
        else:
            self._end_job(task.job, outcome)

    def _merge_predicted_chunks(self, task: Task) -> None:
        for earliest in task.chunks:
            if earliest.state is ChunkState.PREDICTED:
                earliest.state = ChunkState.MERGING
                if self._compares_rows and task.job.options.disagreement:
                    task.row_signals.append(copy_disagreement(earliest))
                self._worker_of[task].send(describe_outputs(earliest))
            elif earliest.state is not ChunkState.MERGING:
                break

    def _copy_outputs(self, chunk: Chunk, outcome: Outcome) -> None:
        """Finish a task with the outputs of its only chunk."""
        copy = partial(copy_result, chunk, outcome, is_batched=self._is_batched)
        if has_large_result(chunk):
            copying = self._loop.run_in_executor(None, copy)
            copying.add_done_callback(partial(self._handle_copy, chunk))
            return
        result = copy()
        self._release_chunk(chunk)
        self._finish_task(chunk.task, result)

    def _handle_copy(self, chunk: Chunk, copying: asyncio.Future[TaskResult]) -> None:
        task = chunk.task
        error = copying.exception()
        if chunk not in task.chunks:  # it was released meanwhile, so the thread may have read another request's rows
            return
        if error is not None:
            self._fail_task(task, Verdict.TRANSFORM_FAILED, f"its outputs could not be copied: {error!r}")
            return
        self._release_chunk(chunk)
        self._finish_task(task, copying.result())
        self._request_step()

    def _release_chunk(self, chunk: Chunk) -> None:
        chunk.task.chunks.remove(chunk)
        self._window.remove(chunk)
        pipeline = chunk.task.job.pipeline
        if chunk.state in (ChunkState.FILLING, ChunkState.PREDICTING):
            pipeline.cancel(chunk.lease)
        else:
            pipeline.release(chunk.lease)

    # -- workers -------------------------------------------------------------------------------------------------------

    def _handle_reply(self, worker: WorkerConnection, reply: Reply) -> None:
        task = worker.tasks[reply.task]
        self._request_step()
        if ends_task(reply):
            self._detach_task(task)
        if task.state is TaskState.ENDED:
            return
        match reply:
            case Estimated() if self._admission is not None:
                self._admission.record_estimate(task, reply.memory_bytes)
            case Offer():
                task.state = TaskState.STREAMING
                task.expected_rows = reply.expected_rows
                self._offers[task] = reply
                self._window.record_activity(task, self._loop.time())
            case Filled():
                self._submit_chunk(task.chunks[-1])
            case Merged():
                self._release_chunk(task.chunks[0])
                self._set_progress(task, reply.progress)
            case Finished() if reply.result is not None:
                tensors = self._take_unknown_categories(task, reply.result)
                self._finish_task(task, read_result(task, tensors, is_batched=self._is_batched))
            case Answered():
                self._end_records(task.job, reply)
            case Failed():
                self._handle_error(task, reply.error, reply.item)

    def _detach_task(self, task: Task) -> None:
        """Record that a task's worker will write no more rows for it."""
        del self._worker_of.pop(task).tasks[task.number]
        if task.drop_timer is not None:
            task.drop_timer.cancel()
        self._offers.pop(task, None)
        if task.chunks and task.chunks[-1].state is ChunkState.FILLING:
            self._release_chunk(task.chunks[-1])

    def _handle_lost_worker(self, worker: WorkerConnection) -> None:
        """Retry the tasks of a worker that died, each alone."""
        if worker in self._workers:
            self._workers.remove(worker)
        tasks = list(worker.tasks.values())
        for task in tasks:
            self._detach_task(task)
        for task in tasks:
            if task.state is TaskState.ENDED:
                continue
            if task.job.requests or task.is_group:  # its requests or records then run alone
                self._fail_task(task, Verdict.INTERRUPTED, "a transform worker has died")
                continue
            for chunk in list(task.chunks):
                self._release_chunk(chunk)
            task.state = TaskState.QUEUED
            self._set_progress(task, 0.0)
            if task.has_crashed:
                self._handle_failed_retry(task, worker)
            else:
                task.has_crashed = True
                self._queue.add_retry(task)
        self._request_step()

    def _handle_failed_retry(self, task: Task, worker: WorkerConnection) -> None:
        """Blame a task that was alone in a worker that died, unless the worker was killed from outside."""
        if task.state is TaskState.ENDED:
            return
        is_reaped = self._table.pids[worker.worker] != worker.pid
        if not is_reaped:
            self._loop.call_later(_REAP_POLL_SECONDS, self._handle_failed_retry, task, worker)
        elif self._table.killed_pids[worker.worker] != worker.pid:
            self._fail_task(task, Verdict.BAD_ITEM, "the item crashed a transform worker twice; it may be corrupt")
        elif task.was_killed:
            message = "three transform workers were killed while they held the item, which may need too much memory"
            self._fail_task(task, Verdict.INTERRUPTED, message)
        else:  # one signal may have reached both workers
            task.was_killed = True
            self._queue.add_retry(task)
            self._request_step()

    def add_worker(self, number: int, pid: int, connection: socket.socket) -> None:
        """Take the connection of a worker that has loaded the transforms."""
        worker = WorkerConnection(number, pid, self._handle_reply, self._handle_lost_worker)
        connecting = self._loop.create_task(self._connect_worker(worker, connection))
        self._connecting.add(connecting)
        connecting.add_done_callback(self._connecting.discard)

    async def _connect_worker(self, worker: WorkerConnection, connection: socket.socket) -> None:
        await self._loop.create_unix_connection(lambda: worker, sock=connection)
        if not worker.is_lost:
            self._workers.append(worker)
            self._request_step()

    def _close_exited_workers(self) -> None:
        """Close connections that outlive their worker, because a process that a transform forked has inherited them."""
        self._loop.call_later(_EXIT_POLL_SECONDS, self._close_exited_workers)
        if self._admission is not None and self.jobs:  # the other set of workers frees memory without a callback
            self._request_step()
        for worker in self._workers:
            if self._table.pids[worker.worker] != worker.pid:
                worker.abort()
