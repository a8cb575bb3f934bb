"""Moves a gateway's requests through its transform workers: their timeouts, the connections, and the members' rows.

The gateway holds every lease, so deadlines, quorums, cascades and versions apply to rows as they do without
transforms, and a worker that dies leaves nothing to repair in the arena. `shm.transform_channel` has the protocol, and
`batching` decides which requests share a call. A subclass divides requests into tasks, and chooses their workers.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from ensemble_runtime.config.transforms.spec import (
    has_postprocess,
    is_batched,
    keeps_outputs,
)
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.transforms.base import InvalidItemError, ItemTooLargeError
from ensemble_runtime.programs.transforms.worker_interface import HttpStatusError
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.overtaking import LARGE_REQUEST_ROWS
from ensemble_runtime.server.dispatch.port import (
    InferenceOutcome,
    OutcomeKind,
    OverloadedError,
    Pipeline,
    RequestOptions,
)
from ensemble_runtime.server.dispatch.transforms.batching import RequestBatcher
from ensemble_runtime.server.dispatch.transforms.chunks import (
    RowWindow,
    copy_disagreement,
    copy_result,
    derive_row_options,
    describe_outputs,
    has_large_result,
    record_unknown_categories,
)
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease, TaskResult
from ensemble_runtime.server.dispatch.transforms.tasks import Chunk, ChunkState, Job, Task, TaskState, WorkerConnection
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.transform_channel import (
    Fill,
    Filled,
    Merged,
    Offer,
    Reply,
)

logger = logging.getLogger(__name__)

_CAPACITY_POLL_SECONDS = 0.005
"""The rows of cancelled requests become free without a callback."""
_EXIT_POLL_SECONDS = 0.5
_REAP_POLL_SECONDS = 0.02
_WATCH_SECONDS = 0.01
"""One timer watches all deadlines and workers, because a timer for each request costs more than passing it on."""
_MEMBER_TIMEOUT_GRACE = 0.15
"""The time that the row pipeline gets to report a timeout itself, with the names of the late members."""
_VERDICTS: dict[type[EnsembleError], OutcomeKind] = {
    InvalidItemError: OutcomeKind.BAD_ITEM,
    ItemTooLargeError: OutcomeKind.ITEM_TOO_LARGE,
}


class TaskScheduler(ABC):
    """The state machine for one set of workers. All methods run on the gateway's event loop, and none blocks."""

    def __init__(
        self, arena: Arena, loop: asyncio.AbstractEventLoop, max_rows: int, max_result_bytes: int, gateway: int = 0
    ) -> None:
        """`max_result_bytes` limits the results of a request with several items."""
        config = arena.config
        self._batcher = RequestBatcher(arena, loop, self._request_step, self._end_job)
        self.jobs = self._batcher.jobs
        self._queue = self._batcher.queue
        self.current_pipeline: Pipeline[RowLease] | None = None
        """The row pipeline of the gateway's current version, whichever workers that has."""
        self._table = arena.transforms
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
        self._workers: list[WorkerConnection] = []
        self._connecting: set[asyncio.Task[None]] = set()
        self._offers: dict[Task, Offer] = {}
        """The offers that wait for rows, oldest first."""
        self._numbers = itertools.count(max(self._table.revoked_task) + 1)  # an earlier gateway may have revoked some
        self._is_step_due = False
        self._capacity_poll: asyncio.TimerHandle | None = None
        self._is_watching = False
        loop.call_soon(self._close_exited_workers)

    def share_memory_budget(self, other: TaskScheduler) -> None:  # noqa: B027  # only items have one
        """Admit the items of both schedulers within one budget, if the transforms have one."""

    # -- requests ------------------------------------------------------------------------------------------------------

    def submit(
        self,
        lease: ItemLease,
        pipeline: Pipeline[RowLease],
        options: RequestOptions,
        done: Callable[[InferenceOutcome], None],
        wanted: frozenset[str],
        before_submit: Callable[[RowLease], None],
    ) -> None:
        """Queue the items of a filled lease; see `Job` for the arguments."""
        job = Job(lease, pipeline, options, done, self._loop.time() - options.age, wanted, before_submit)
        self.jobs[lease] = job
        self._add_job(job)
        self._request_step()
        if not self._is_watching:
            self._is_watching = True
            self._loop.call_later(_WATCH_SECONDS, self._watch)

    @abstractmethod
    def _add_job(self, job: Job) -> None:
        """Divide a new request into tasks, and queue it."""

    def cancel(self, lease: ItemLease) -> None:
        """Abandon the work of a request, if it has no outcome yet."""
        job = self.jobs.get(lease)
        if job is not None:
            self._remove_job(job)

    def _end_job(self, job: Job, outcome: InferenceOutcome) -> None:
        self._remove_job(job)
        try:
            job.done(outcome)
        except Exception:
            logger.exception("a response could not be delivered")

    def _remove_job(self, job: Job) -> None:
        """Forget a request that has ended."""
        merged = self._batcher.remove(job)
        if merged is not None:
            self._remove_job(merged)
        # Without these cycles, large inputs are freed at once, and not by the garbage collector.
        job.tasks.clear()
        job.unstarted.clear()

    @abstractmethod
    def _finish_task(self, task: Task, result: TaskResult) -> None:
        """Receive the result of a task."""

    def _describe_error(self, error: EnsembleError, item: int | None) -> InferenceOutcome:
        if isinstance(error, HttpStatusError):
            return InferenceOutcome(OutcomeKind.BAD_ITEM, {}, message=str(error), item=item, status=error.status)
        return InferenceOutcome(
            _VERDICTS.get(type(error), OutcomeKind.TRANSFORM_FAILED), {}, message=str(error), item=item
        )

    def _describe_large_results(self) -> InferenceOutcome:
        message = f"the results exceed {self._max_result_bytes >> 20} MiB; send fewer items in one request"
        return InferenceOutcome(OutcomeKind.ITEM_TOO_LARGE, {}, message=message)

    # -- timeouts ------------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        now = self._loop.time()
        for job in self._list_due_jobs(now):
            if job.lease in self.jobs:  # the response to an earlier one may have cancelled it
                self._expire(job, now)
        has_watched_workers = self._watch_workers(now)
        self._is_watching = bool(self.jobs) or has_watched_workers
        if self._is_watching:
            self._loop.call_later(_WATCH_SECONDS, self._watch)

    def _list_due_jobs(self, now: float) -> list[Job]:
        return [job for job in self.jobs.values() if job.is_due(now)]

    def _expire(self, job: Job, now: float) -> None:
        is_predicting = any(task.is_predicting for task in self._list_awaited_tasks(job))
        if not is_predicting or job.is_due(now - _MEMBER_TIMEOUT_GRACE):
            self._end_job(job, InferenceOutcome(OutcomeKind.TIMED_OUT, {}, message=self._describe_timeout(job)))

    @abstractmethod
    def _list_awaited_tasks(self, job: Job) -> Sequence[Task]:
        """Return the tasks that may hold rows of a request."""

    @abstractmethod
    def _describe_timeout(self, job: Job) -> str:
        """Return the message for a request that has timed out."""

    def _watch_workers(self, now: float) -> bool:
        """Check the progress of the workers, and return whether they need further checks."""
        return False

    # -- the step that follows every event -----------------------------------------------------------------------------

    def _request_step(self) -> None:
        if not self._is_step_due:
            self._is_step_due = True
            self._loop.call_soon(self._step)

    def _step(self) -> None:
        """Lease rows for offers, start tasks, and send the commands of this iteration of the event loop."""
        self._is_step_due = False
        try:
            # After an `OverloadedError`, later offers wait too, so that a large one does not starve.
            for task, offer in list(self._offers.items()):
                self._accept_offer(task, offer)
        except OverloadedError:
            # Backpressure: no further item is decoded while rows wait for the arena.
            if self._capacity_poll is not None:
                self._capacity_poll.cancel()
            self._capacity_poll = self._loop.call_later(_CAPACITY_POLL_SECONDS, self._request_step)
        else:
            self._start_queued_tasks()
        for worker in self._workers:
            worker.flush()

    @abstractmethod
    def _start_queued_tasks(self) -> None:
        """Send tasks to the workers that can take some."""

    # -- rows ----------------------------------------------------------------------------------------------------------

    def _handle_rows(self, task: Task, reply: Reply) -> None:
        match reply:
            case Offer():
                task.state = TaskState.STREAMING
                task.expected_rows = reply.expected_rows
                self._offers[task] = reply
                self._window.record_activity(task, self._loop.time())
            case Filled():
                self._submit_chunk(task.chunks[-1])
            case Merged():
                self._release_chunk(task.chunks[0])

    def _accept_offer(self, task: Task, offer: Offer) -> None:
        """Lease as many rows as the window allows.

        Raises:
            OverloadedError: The arena is full.
        """
        rows = offer.rows
        if not self._is_batched:
            rows = min(rows, self._window.count_allowed_rows(task, self._loop.time()))
        if not rows:
            return
        lease = task.job.pipeline.lease(rows, offer.shapes)
        hands_over = offer.hands_over or (self._keeps_outputs and not offer.owners)
        chunk = Chunk(task, lease, offer.member, offer.needs_members, offer.only, offer.owners, hands_over)
        del self._offers[task]
        task.chunks.append(chunk)
        self._window.add(chunk)
        task.send(Fill(task.number, chunk.lease.base, rows))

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

    def _handle_outcome(self, chunk: Chunk, outcome: InferenceOutcome) -> None:
        task = chunk.task
        chunk.state = ChunkState.PREDICTED
        chunk.missing = outcome.missing
        self._window.record_activity(task, self._loop.time())
        self._request_step()
        if not outcome.answered:
            self._handle_failed_rows(chunk, outcome)
            return
        task.job.record_outcome(outcome)
        if task.job.lease.observer is not None:
            has_all_members = chunk.member is None and chunk.only is None and not outcome.missing
            task.job.lease.observer.record_outputs(chunk.lease, has_all_members=has_all_members)
        if self._has_categories[0] and not task.job.options.is_background:
            record_unknown_categories(chunk, is_batched=self._is_batched)
        if chunk.hands_over:
            if task.job.lease.on_predicted is not None:
                task.job.lease.on_predicted(task.first_item, chunk.lease)
            self._copy_outputs(chunk, outcome)
        else:
            self._merge_predicted_chunks(task)

    @abstractmethod
    def _handle_failed_rows(self, chunk: Chunk, outcome: InferenceOutcome) -> None:
        """Receive the outcome of rows that have no outputs."""

    def _merge_predicted_chunks(self, task: Task) -> None:
        for earliest in task.chunks:
            if earliest.state is ChunkState.PREDICTED:
                earliest.state = ChunkState.MERGING
                if self._compares_rows and task.job.options.disagreement:
                    task.row_signals.append(copy_disagreement(earliest))
                task.send(describe_outputs(earliest))
            elif earliest.state is not ChunkState.MERGING:
                break

    def _copy_outputs(self, chunk: Chunk, outcome: InferenceOutcome) -> None:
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
            message = f"its outputs could not be copied: {error!r}"
            self._handle_failed_rows(chunk, InferenceOutcome(OutcomeKind.TRANSFORM_FAILED, {}, message=message))
            return
        self._release_chunk(chunk)
        self._finish_task(task, copying.result())
        self._request_step()

    def _release_rows(self, task: Task) -> None:
        """Withdraw a task's offer, and release its chunks, except one that its worker may be writing."""
        self._offers.pop(task, None)
        for chunk in list(task.chunks):
            if chunk.state is not ChunkState.FILLING:
                self._release_chunk(chunk)

    def _release_filling_chunk(self, task: Task) -> None:
        if task.chunks and task.chunks[-1].state is ChunkState.FILLING:
            self._release_chunk(task.chunks[-1])

    def _release_chunk(self, chunk: Chunk) -> None:
        chunk.task.chunks.remove(chunk)
        self._window.remove(chunk)
        pipeline = chunk.task.job.pipeline
        if chunk.state in (ChunkState.FILLING, ChunkState.PREDICTING):
            pipeline.cancel(chunk.lease)
        else:
            pipeline.release(chunk.lease)

    # -- workers -------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _handle_reply(self, worker: WorkerConnection, reply: Reply) -> None:
        """Receive a message of a worker."""

    def _detach_task(self, task: Task) -> None:
        """Record that a task's worker will write no more rows for it."""
        assert task.worker is not None
        del task.worker.tasks[task.number]
        task.worker = None
        self._offers.pop(task, None)
        self._release_filling_chunk(task)

    def _handle_lost_worker(self, worker: WorkerConnection) -> None:
        if worker in self._workers:
            self._workers.remove(worker)
        tasks = list(worker.tasks.values())
        for task in tasks:
            self._detach_task(task)
        self._retry_tasks(tasks, worker)
        self._request_step()

    @abstractmethod
    def _retry_tasks(self, tasks: Sequence[Task], worker: WorkerConnection) -> None:
        """Queue or fail the tasks of a worker that has died."""

    def _await_exit(self, worker: WorkerConnection, on_exit: Callable[[bool], None]) -> None:
        """Call a function once it is known whether a lost worker was killed from outside, which is no task's fault."""
        if self._is_reaped(worker):
            on_exit(self._table.killed_pids[worker.worker] == worker.pid)
        else:
            self._loop.call_later(_REAP_POLL_SECONDS, self._await_exit, worker, on_exit)

    def _is_reaped(self, worker: WorkerConnection) -> bool:
        """Return whether the supervisor has recorded how a worker has ended."""
        return bool(self._table.pids[worker.worker] != worker.pid)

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
        if self.jobs:  # the other set of workers frees memory without a callback
            self._request_step()
        for worker in self._workers:
            if self._is_reaped(worker):
                worker.abort()
