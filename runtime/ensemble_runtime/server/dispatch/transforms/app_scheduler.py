"""Carries the HTTP requests to a saved web app to the workers, and the pieces of their responses back.

Such a request is one task, and all that holds for a record holds for it. These things differ:

- Its worker sends one piece of the response, and waits until the client can take the next.
- Its timeout begins when it starts to run, and again with each piece. A stream therefore lasts for as long as it moves,
  unless it holds a thread for which other requests wait, or its version has been replaced.
- A request that ends early is dropped, so that the app sees a disconnect. A worker is hung only if it sends nothing,
  and can start nothing.
- A call of cells belongs to a thread of the worker, because any thread may call a model. It borrows the version of one
  of the worker's requests. If it fails, the model's own method computes it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from ensemble_runtime.config.serving import MAX_DURATION_MS
from ensemble_runtime.config.transforms.apps import choose_app_timeout
from ensemble_runtime.config.transforms.spec import find_app_options
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, OutcomeKind
from ensemble_runtime.server.dispatch.transforms.record_scheduler import HANG_GRACE_SECONDS, RecordScheduler
from ensemble_runtime.server.dispatch.transforms.scheduler import TaskScheduler
from ensemble_runtime.server.dispatch.transforms.tasks import Chunk, Job, Task, TaskState, WorkerConnection
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.transform_channel import (
    CallEnded,
    CallFailed,
    Closed,
    Continue,
    Drop,
    Filled,
    Merged,
    Offer,
    Reply,
    Responded,
)

_NO_RECORD = InferenceOutcome(OutcomeKind.BAD_ITEM, {})
"""The outcome of a response that is not a prediction. The analysis and the prediction log skip it."""
_CHECKS_PER_SECOND = 500
_MAX_CHECK_SECONDS = 1.0


class AppScheduler(RecordScheduler):
    """A task is an HTTP request, or records of the server's own."""

    def __init__(
        self, arena: Arena, loop: asyncio.AbstractEventLoop, max_rows: int, max_result_bytes: int, gateway: int = 0
    ) -> None:
        super().__init__(arena, loop, max_rows, max_result_bytes, gateway)
        app = find_app_options(arena.config)
        assert app is not None
        self._app = app
        self._calls: dict[tuple[WorkerConnection, int], Task] = {}
        """The task that holds the rows of each call of cells, by its worker and its thread."""
        self._next_check = 0.0

    # -- requests ------------------------------------------------------------------------------------------------------

    def _describe_request(self, job: Job, needs_own_rows: bool) -> tuple[Any, ...]:
        return super()._describe_request(job, needs_own_rows) if job.lease.on_piece is None else ()

    def _remove_job(self, job: Job) -> None:
        if job.lease.on_piece is not None:
            for task in job.tasks:
                if task.worker is not None:
                    task.send(Drop(task.number))
                    self._request_step()
        super()._remove_job(job)

    def _start_queued_tasks(self) -> None:
        """The share of a worker that is full goes to the others."""
        waiting = math.inf
        while 0 < self._queue.count_jobs() < waiting:
            waiting = self._queue.count_jobs()
            super()._start_queued_tasks()

    def _is_full(self, worker: WorkerConnection, limit: int) -> bool:
        has_threads = self._table.wsgi_threads[worker.worker] > 1
        return len(worker.tasks) >= limit if has_threads else super()._is_full(worker, limit)

    # -- responses -----------------------------------------------------------------------------------------------------

    def _handle_reply(self, worker: WorkerConnection, reply: Reply) -> None:
        worker.replied_at = self._loop.time()
        if isinstance(reply, Responded):
            self._handle_piece(worker, reply)
        elif isinstance(reply, Closed):
            self._detach_task(worker.tasks[reply.task])
            self._request_step()
        elif isinstance(reply, Offer | Filled | Merged | CallEnded):
            self._handle_call(worker, reply)
        else:
            super()._handle_reply(worker, reply)
        self._readmit_worker(worker)

    def _handle_piece(self, worker: WorkerConnection, piece: Responded) -> None:
        task = worker.tasks[piece.task]
        job = task.job
        is_wsgi = self._table.wsgi_threads[worker.worker] > 0
        if piece.is_last:
            job.tasks.clear()  # nothing is left to drop
            if not is_wsgi:
                self._detach_task(task)
                self._request_step()
        if self._has_ended(task):
            if not piece.is_last:
                self._resume(task)
            return

        holds_up_others = is_wsgi and not self._queue.is_empty
        if job.pipeline is self.current_pipeline and not holds_up_others:
            task.deadline = math.inf
        assert job.lease.on_piece is not None
        job.lease.on_piece(piece, partial(self._resume, task))
        if piece.is_last and not self._has_ended(task):
            self._end_job(job, COMPLETE if job.lease.records else _NO_RECORD)

    def _resume(self, task: Task) -> None:
        """Let the worker of an unfinished response send the next piece, or report that its client has gone."""
        if task.worker is not None:
            task.send(Drop(task.number) if self._has_ended(task) else Continue(task.number))
            self._request_step()

    # -- time limits ---------------------------------------------------------------------------------------------------

    def _list_due_jobs(self, now: float) -> list[Job]:
        """Thousands of requests may wait for another service, so the more there are, the rarer is their check."""
        if now < self._next_check:
            return []
        self._next_check = now + min(_MAX_CHECK_SECONDS, len(self.jobs) / _CHECKS_PER_SECOND)
        return [job for job in self.jobs.values() if self._is_due(job, now)]

    def _is_due(self, job: Job, now: float) -> bool:
        if job.lease.on_piece is None:
            return job.is_due(now)
        serving = job.pipeline.config.serving
        task = job.tasks[0] if job.tasks else None
        if task is None or task.worker is None or task.number > self._table.started_task[task.worker.worker]:
            # Each request before it has a limit of its own, and so has the start of a worker.
            queue_ms = max(MAX_DURATION_MS, serving.timeout_ms) if self._workers else serving.startup_timeout_ms
            return now > job.arrival + queue_ms / 1000

        seconds = self._get_timeout(task.worker)
        if job.pipeline is not self.current_pipeline:  # it keeps a retired version, and so blocks the next update
            seconds = min(seconds, max(serving.timeout_ms, serving.drain_ms) / 1000)
        task.deadline = min(task.deadline, now + seconds)
        return now >= task.deadline

    def _get_timeout(self, worker: WorkerConnection) -> float:
        assert self.current_pipeline is not None
        is_sync = self._table.wsgi_threads[worker.worker] == 1
        return choose_app_timeout(self.current_pipeline.config.serving, self._app, is_sync=is_sync)

    def _describe_timeout(self, job: Job) -> str:
        return super()._describe_timeout(job) if job.lease.on_piece is None else "the app has not responded"

    def _watch_worker(self, worker: WorkerConnection, now: float) -> None:
        super()._watch_worker(worker, now)
        self._readmit_worker(worker)

    def _readmit_worker(self, worker: WorkerConnection) -> None:
        """A blocked worker gets tasks again once it has passed the revoked ones, however many others it holds."""
        table = self._table
        if worker.has_revoked_tasks and table.started_task[worker.worker] >= table.revoked_task[worker.worker]:
            worker.has_revoked_tasks = False
            self._request_step()

    def _detach_task(self, task: Task) -> None:
        """A worker without tasks may still be blocked, by a background task on its event loop."""
        TaskScheduler._detach_task(self, task)

    def _is_hung(self, worker: WorkerConnection, now: float) -> bool:
        has_free_thread = len(worker.tasks) < self._table.wsgi_threads[worker.worker]
        is_responsive = (has_free_thread or not worker.tasks) and not worker.has_revoked_tasks
        silent_seconds = now - max(worker.running_since, worker.replied_at)
        return not is_responsive and silent_seconds > self._get_timeout(worker) + HANG_GRACE_SECONDS

    # -- calls of cells ------------------------------------------------------------------------------------------------

    def _handle_call(self, worker: WorkerConnection, reply: Offer | Filled | Merged | CallEnded) -> None:
        self._request_step()
        key = worker, reply.task
        call = self._calls.get(key) or self._open_call(worker, reply)
        if call is None:
            return
        if isinstance(reply, CallEnded):
            self._release_filling_chunk(call)
            del self._calls[key]
        elif call.state is not TaskState.ENDED:  # the thread may have sent further rows of a call that has failed
            self._handle_rows(call, reply._replace(owners=()) if isinstance(reply, Offer) else reply)
            if isinstance(reply, Merged) and reply.progress == 1:
                del self._calls[key]

    def _open_call(self, worker: WorkerConnection, reply: Reply) -> Task | None:
        if not isinstance(reply, Offer):
            return None
        job = self._borrow_job(worker)
        if job is None:
            worker.send(CallFailed(reply.task, can_continue=True))
            return None
        call = self._calls[worker, reply.task] = Task(reply.task, job, 0, source=b"", worker=worker)
        return call

    def _borrow_job(self, worker: WorkerConnection) -> Job | None:
        """Return a worker's newest request, whose version cannot be retired before it ends, with a whole timeout."""
        job = next((task.job for task in reversed(worker.tasks.values()) if not self._has_ended(task)), None)
        if job is None or job.lease.on_piece is None:
            return job
        borrowed = replace(job, arrival=self._loop.time())
        job.has_sent_rows = True
        return borrowed

    def _accept_offer(self, task: Task, offer: Offer) -> None:
        assert task.worker is not None
        job = task.job if task.chunks or not self._has_ended(task) else self._borrow_job(task.worker)
        if job is None:
            self._fail_call(task, can_continue=True)
            return
        task.job = job
        TaskScheduler._accept_offer(self, task, offer)

    def _handle_failed_rows(self, chunk: Chunk, outcome: InferenceOutcome) -> None:
        self._fail_call(chunk.task, can_continue=True)

    def _fail_call(self, task: Task, *, can_continue: bool) -> None:
        self._release_rows(task)
        task.state = TaskState.ENDED
        task.send(CallFailed(task.number, can_continue))

    def _retry_tasks(self, tasks: Sequence[Task], worker: WorkerConnection) -> None:
        for key in [key for key in self._calls if key[0] is worker]:
            call = self._calls.pop(key)
            self._release_filling_chunk(call)
            self._release_rows(call)
        super()._retry_tasks(tasks, worker)
