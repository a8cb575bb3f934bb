"""Schedules the items of a gateway's requests on its transform workers.

A worker holds the items of several clients, so a crash does not identify its item. Each runs again with a worker to
itself, and is rejected only if it crashes that one too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from ensemble_runtime.config.transforms.spec import (
    get_memory_budget,
)
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind
from ensemble_runtime.server.dispatch.transforms.batching import count_merged_rows
from ensemble_runtime.server.dispatch.transforms.chunks import (
    describe_start,
    read_result,
)
from ensemble_runtime.server.dispatch.transforms.item_queues import MemoryAdmission, TaskQueue
from ensemble_runtime.server.dispatch.transforms.leases import TaskResult
from ensemble_runtime.server.dispatch.transforms.scheduler import TaskScheduler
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
        self._task_queue = TaskQueue(self._queue)
        self._max_rows = max_rows
        self._max_merged_rows = count_merged_rows(config, self.slice_rows)
        budget_bytes = get_memory_budget(config.transforms or ())
        self._admission = None if budget_bytes is None else MemoryAdmission(budget_bytes)

    def share_memory_budget(self, other: TaskScheduler) -> None:
        """See `TaskScheduler.share_memory_budget`."""
        assert isinstance(other, ItemScheduler)
        if self._admission is not None and other._admission is not None:
            self._admission.other_set = other._admission
            other._admission.other_set = self._admission

    # -- requests ------------------------------------------------------------------------------------------------------

    def _add_job(self, job: Job) -> None:
        if self._is_batched:
            self._queue.add(job)  # if it is merged, it needs no task of its own
        elif self._admission is None:
            self._create_tasks(job)
            job.unstarted.extend(job.tasks)
            self._queue.add(job)
        else:
            self._create_tasks(job)
            self._admission.add_tasks(job.tasks)

    def _remove_job(self, job: Job) -> None:
        for task in job.tasks:
            if task.state is not TaskState.ENDED:
                self._abandon_task(task)
        super()._remove_job(job)
        self._request_step()

    def _list_awaited_tasks(self, job: Job) -> Sequence[Task]:
        return (job.merged_job or job).tasks

    def _describe_timeout(self, job: Job) -> str:
        return f"the transforms had merged {job.lease.progress:.0%} of the rows"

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

    def _fail_task(self, task: Task, outcome: InferenceOutcome) -> None:
        """The outcome's `item` is an index within the task."""
        lease = task.job.lease
        item = outcome.item
        has_one_item = min(lease.task_items, lease.rows - task.first_item) == 1
        if has_one_item:
            item = task.first_item
        elif item is not None:
            item += task.first_item
        self._end_job(task.job, replace(outcome, item=item))

    def _handle_failed_rows(self, chunk: Chunk, outcome: InferenceOutcome) -> None:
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
        if self._task_queue.is_empty:
            return
        retries, workers = self._task_queue.assign_retries(self._workers)
        for task, worker in retries:
            self._start_task(task, worker)
        if self._is_batched:
            self._start_batches([worker for worker in workers if not worker.is_preprocessing])
            return
        for task, worker in self._task_queue.assign(workers):
            self._start_task(task, worker)

    def _start_batches(self, idle_workers: list[WorkerConnection]) -> None:
        """Give each idle worker a batch, as long as one is due."""
        while idle_workers and not self._queue.is_empty:
            batch = self._batcher.choose_batch(list(self._queue), len(idle_workers), self._max_rows)
            if not batch:
                return
            self._batcher.record_start(batch)
            self._start_batch(batch, idle_workers.pop(0))

    def _start_batch(self, batch: Sequence[Job], worker: WorkerConnection) -> None:
        for job in batch:
            self._queue.remove(job)
        has_stopped_merging = self._table.has_stopped_merging[self._table.find_set(worker.worker)]
        for job in self._batcher.merge_batch(batch, 0 if has_stopped_merging else self._max_merged_rows):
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
        """Give each task a worker to itself."""
        for task in tasks:
            if task.state is TaskState.ENDED:
                continue
            if task.job.requests:  # its requests then run alone
                self._fail_task(
                    task, InferenceOutcome(OutcomeKind.INTERRUPTED, {}, message="a transform worker has died")
                )
                continue
            self._release_rows(task)
            task.state = TaskState.QUEUED
            self._set_progress(task, 0.0)
            if task.has_crashed:
                self._await_exit(worker, partial(self._handle_failed_retry, task))
            else:
                task.has_crashed = True
                self._task_queue.add_retry(task)

    def _handle_failed_retry(self, task: Task, was_killed: bool) -> None:
        """Blame a task that was alone in a worker that died, unless the worker was killed from outside."""
        if task.state is TaskState.ENDED:
            return
        if not was_killed:
            message = "the item crashed a transform worker twice; it may be corrupt"
            self._fail_task(task, InferenceOutcome(OutcomeKind.BAD_ITEM, {}, message=message))
        elif task.was_killed:
            message = "three transform workers were killed while they held the item, which may need too much memory"
            self._fail_task(task, InferenceOutcome(OutcomeKind.INTERRUPTED, {}, message=message))
        else:  # one signal may have reached both workers
            task.was_killed = True
            self._task_queue.add_retry(task)
            self._request_step()
