"""Schedules the items of a gateway's requests on its transform workers. An item whose worker dies runs again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from ensemble_runtime.config.transforms.spec import (
    get_memory_budget,
)
from ensemble_runtime.server.dispatch.collector import TIMER_RESOLUTION_SECONDS
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import Outcome, Pipeline, RequestOptions, Verdict
from ensemble_runtime.server.dispatch.transforms.admission import MemoryAdmission
from ensemble_runtime.server.dispatch.transforms.batching import JobBatcher
from ensemble_runtime.server.dispatch.transforms.chunks import (
    describe_start,
    read_result,
)
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease, TaskResult
from ensemble_runtime.server.dispatch.transforms.merging import copy_share, count_merged_rows, group_requests
from ensemble_runtime.server.dispatch.transforms.scheduler import TaskScheduler
from ensemble_runtime.server.dispatch.transforms.task_queue import TaskQueue
from ensemble_runtime.server.dispatch.transforms.tasks import Chunk, Job, Task, TaskState, WorkerConnection
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.transform_channel import (
    Drop,
    Dropped,
    Estimate,
    Estimated,
    Failed,
    Finished,
    Merged,
    Reply,
)

_DROP_SECONDS = 0.25
"""The least time that a worker gets to confirm a `Drop`."""


class ItemScheduler(TaskScheduler):
    """A task is one item, or with batched transforms a slice of a request, or several merged requests."""

    def __init__(
        self, arena: Arena, loop: asyncio.AbstractEventLoop, max_rows: int, max_result_bytes: int, gateway: int = 0
    ) -> None:
        super().__init__(arena, loop, max_rows, max_result_bytes, gateway)
        config = arena.config
        self._queue = TaskQueue()
        self._max_merged_rows = count_merged_rows(config, self.slice_rows)
        budget_bytes = get_memory_budget(config.transforms or ())
        self._admission = None if budget_bytes is None else MemoryAdmission(budget_bytes)
        self._batcher = JobBatcher(arena, max_rows) if self._is_batched else None

    def share_memory_budget(self, other: TaskScheduler) -> None:
        """See `TaskScheduler.share_memory_budget`."""
        assert isinstance(other, ItemScheduler)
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
        """See `TaskScheduler.submit`."""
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

    def _expire(self, job: Job, *, is_final: bool = False) -> None:
        is_predicting = any(task.is_predicting for task in (job.merged_job or job).tasks)
        if is_predicting and not is_final:
            job.timer = self._loop.call_later(self.MEMBER_TIMEOUT_GRACE, partial(self._expire, job, is_final=True))
            return
        message = f"the transforms had merged {job.lease.progress:.0%} of the rows"
        self._end_job(job, Outcome(Verdict.TIMED_OUT, {}, message=message))

    def _remove_job(self, job: Job) -> None:
        self.jobs.pop(job.lease, None)  # a merged job is no request
        self._leave_merged_job(job)
        self._queue.remove(job)
        if self._batcher is not None:
            self._batcher.record_end(job, len(self.jobs), self._loop.time())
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

    # -- tasks ---------------------------------------------------------------------------------------------------------

    def _create_tasks(self, job: Job) -> None:
        for index, inputs in enumerate(job.lease.list_task_inputs()):
            job.tasks.append(Task(next(self._numbers), job, index * job.lease.task_items, inputs))

    def _start_task(self, task: Task, worker: WorkerConnection) -> None:
        task.state = TaskState.SPLITTING
        worker.tasks[task.number] = task
        task.worker = worker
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
            self._end_job(job, self._describe_large_results())
        elif len(job.lease.results) == len(job.tasks):
            self._end_job(job, job.outcome)
        elif self._is_batched:
            # Slices run one after the other, so that other requests get their turn between them.
            self._queue.add(job)

    def _fail_task(self, task: Task, outcome: Outcome) -> None:
        """The outcome's `item` is an index within the task."""
        lease = task.job.lease
        item = outcome.item
        has_one_item = min(lease.task_items, lease.rows - task.first_item) == 1
        if has_one_item:
            item = task.first_item
        elif item is not None:
            item += task.first_item
        self._end_job(task.job, replace(outcome, item=item))

    def _handle_failed_rows(self, chunk: Chunk, outcome: Outcome) -> None:
        self._end_job(chunk.task.job, outcome)

    def _abandon_task(self, task: Task) -> None:
        task.state = TaskState.ENDED
        self._release_rows(task)
        if task.worker is not None:
            task.send(Drop(task.number))
            self._watch_dropped_task(task, task.worker)

    def _watch_dropped_task(self, task: Task, worker: WorkerConnection) -> None:
        """Have the worker killed if the task's current step never returns.

        A step within the server's timeout is healthy, however early its client has disconnected. The worker may also
        hold the items of other clients.
        """
        job = task.job
        serving = job.pipeline.config.serving
        timeout = serving.timeout_ms / 1000
        deadline = max(job.arrival + timeout, self._loop.time()) + serving.patience
        delay = max(deadline - self._loop.time(), _DROP_SECONDS)
        task.drop_timer = self._loop.call_later(delay, self._report_hung_worker, worker)

    def _report_hung_worker(self, worker: WorkerConnection) -> None:
        self._table.hung_pids[worker.worker] = worker.pid

    def _set_progress(self, task: Task, progress: float) -> None:
        lease = task.job.lease
        lease.progress = min(1.0, max(0.0, lease.progress + (progress - task.progress) / len(task.job.tasks)))
        task.progress = progress

    # -- starting tasks ------------------------------------------------------------------------------------------------

    def _step(self) -> None:
        if self._admission is not None:
            self._admit_tasks(self._admission)
        super()._step()

    def _admit_tasks(self, admission: MemoryAdmission) -> None:
        for task, worker in admission.assign_estimates(self._workers):
            self._start_task(task, worker)
        for task in admission.admit_tasks():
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
        for task, worker in self._queue.assign(workers):
            self._start_task(task, worker)

    def _start_batches(self, batcher: JobBatcher, idle_workers: list[WorkerConnection]) -> None:
        """Give each idle worker a batch, as long as one is due."""
        self._cancel_collection_timer()
        now = self._loop.time()
        while idle_workers:
            queued = list(self._queue)
            if not queued:
                return
            start_time, batch = batcher.plan_batch(queued, len(idle_workers), now)
            if start_time - now >= TIMER_RESOLUTION_SECONDS:
                self._start_collection_timer(start_time - now)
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

    # -- workers -------------------------------------------------------------------------------------------------------

    def _handle_reply(self, worker: WorkerConnection, reply: Reply) -> None:
        task = worker.tasks[reply.task]
        self._request_step()
        if isinstance(reply, Estimated | Finished | Failed | Dropped):
            self._detach_task(task)
        if task.state is TaskState.ENDED:
            return
        self._handle_rows(task, reply)
        match reply:
            case Estimated() if self._admission is not None:
                self._admission.record_estimate(task, reply.memory_bytes)
            case Merged():
                self._set_progress(task, reply.progress)
            case Finished() if reply.result is not None:
                self._finish_task(task, read_result(task, reply.result, is_batched=self._is_batched))
            case Failed():
                self._fail_task(task, self._describe_error(reply.error, reply.item))

    def _detach_task(self, task: Task) -> None:
        super()._detach_task(task)
        if task.drop_timer is not None:
            task.drop_timer.cancel()

    def _retry_tasks(self, tasks: Sequence[Task], worker: WorkerConnection) -> None:
        """Retry each task alone."""
        for task in tasks:
            if task.state is TaskState.ENDED:
                continue
            if task.job.requests:  # its requests then run alone
                self._fail_task(task, Outcome(Verdict.INTERRUPTED, {}, message="a transform worker has died"))
                continue
            self._release_rows(task)
            task.state = TaskState.QUEUED
            self._set_progress(task, 0.0)
            if task.has_crashed:
                self._handle_failed_retry(task, worker)
            else:
                task.has_crashed = True
                self._queue.add_retry(task)

    def _handle_failed_retry(self, task: Task, worker: WorkerConnection) -> None:
        """Blame a task that was alone in a worker that died, unless the worker was killed from outside."""
        if task.state is TaskState.ENDED:
            return
        if not self._is_reaped(worker):
            self._loop.call_later(self.REAP_POLL_SECONDS, self._handle_failed_retry, task, worker)
        elif self._table.killed_pids[worker.worker] != worker.pid:
            message = "the item crashed a transform worker twice; it may be corrupt"
            self._fail_task(task, Outcome(Verdict.BAD_ITEM, {}, message=message))
        elif task.was_killed:
            message = "three transform workers were killed while they held the item, which may need too much memory"
            self._fail_task(task, Outcome(Verdict.INTERRUPTED, {}, message=message))
        else:  # one signal may have reached both workers
            task.was_killed = True
            self._queue.add_retry(task)
            self._request_step()
