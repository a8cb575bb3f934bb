"""Carries the HTTP requests to a saved web app to the workers, and the pieces of their responses back.

Such a request is one task, and all that holds for a record holds for it. Three things differ:

- Its worker sends one piece of the response, and waits until the client can take the next. The timeout starts again
  with each piece, so a stream lasts for as long as it moves, and its version is current.
- A request that ends early is dropped, so that the app sees a disconnect. A worker is hung only if it sends nothing.
- A call of cells belongs to the worker, because an ASGI worker has many requests, and any thread may call a model. It
  borrows the version and the deadline of one of them. If it fails, the model's own method computes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, partial
from typing import Any

from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, OutcomeKind
from ensemble_runtime.server.dispatch.transforms.record_scheduler import RecordScheduler
from ensemble_runtime.server.dispatch.transforms.scheduler import TaskScheduler
from ensemble_runtime.server.dispatch.transforms.tasks import Chunk, Job, Task, WorkerConnection
from ensemble_runtime.server.shm.transform_channel import (
    CallEnded,
    CallFailed,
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


class AppScheduler(RecordScheduler):
    """A task is an HTTP request, or records of the server's own."""

    @cached_property
    def _calls(self) -> dict[WorkerConnection, Task]:
        """The task that holds the rows of each worker's calls."""
        return {}

    def _describe_request(self, job: Job, needs_own_rows: bool) -> tuple[Any, ...]:
        return super()._describe_request(job, needs_own_rows) if job.lease.on_piece is None else ()

    def _remove_job(self, job: Job) -> None:
        if job.lease.on_piece is not None:
            for task in job.tasks:
                if task.worker is not None:
                    task.send(Drop(task.number))
                    self._request_step()
        super()._remove_job(job)

    def _describe_timeout(self, job: Job) -> str:
        return super()._describe_timeout(job) if job.lease.on_piece is None else "the app has not responded"

    def _handle_reply(self, worker: WorkerConnection, reply: Reply) -> None:
        worker.replied_at = self._loop.time()
        if isinstance(reply, Responded):
            self._handle_piece(worker, reply)
        elif isinstance(reply, Offer | Filled | Merged | CallEnded):
            self._handle_call(worker, reply)
        else:
            super()._handle_reply(worker, reply)
        # An ASGI worker that was blocked may hold other requests for hours. It drops the revoked ones itself.
        has_passed_revoked = self._table.started_task[worker.worker] >= self._table.revoked_task[worker.worker]
        if worker.has_revoked_tasks and has_passed_revoked:
            worker.has_revoked_tasks = False
            self._request_step()

    def _handle_piece(self, worker: WorkerConnection, piece: Responded) -> None:
        task = worker.tasks[piece.task]
        job = task.job
        has_ended = self._has_ended(task)
        if piece.is_last:
            self._detach_task(task)
            self._request_step()
        if has_ended:
            self._resume(task)
            return
        assert job.lease.on_piece is not None
        if job.pipeline is self.current_pipeline:  # an endless stream would keep a retired version, and block the next
            job.arrival = worker.replied_at
        job.lease.on_piece(piece, partial(self._resume, task))
        if piece.is_last and not self._has_ended(task):
            self._end_job(job, COMPLETE if job.lease.records else _NO_RECORD)

    def _resume(self, task: Task) -> None:
        """Let the worker of an unfinished response send the next piece, or tell it that its client has gone."""
        if task.worker is not None:
            task.send(Drop(task.number) if self._has_ended(task) else Continue(task.number))
            self._request_step()

    # -- calls of cells ------------------------------------------------------------------------------------------------

    def _handle_call(self, worker: WorkerConnection, reply: Offer | Filled | Merged | CallEnded) -> None:
        self._request_step()
        if worker not in self._calls:
            job = self._find_job(worker)
            if job is None:
                self._reject_call(worker, reply)
                return
            self._calls[worker] = Task(0, job, 0, source=b"", worker=worker)
        task = self._calls[worker]
        if isinstance(reply, CallEnded):
            self._release_filling_chunk(task)
            worker.has_failed_call = False
        elif not worker.has_failed_call:
            self._handle_rows(task, reply._replace(owners=()) if isinstance(reply, Offer) else reply)

    def _reject_call(self, worker: WorkerConnection, reply: Reply) -> None:
        if isinstance(reply, Offer):
            worker.send(CallFailed(0, can_continue=True))

    def _find_job(self, worker: WorkerConnection) -> Job | None:
        """Return the newest request that waits for a worker. Its version cannot be retired before it ends."""
        return next((task.job for task in reversed(worker.tasks.values()) if not self._has_ended(task)), None)

    def _accept_offer(self, task: Task, offer: Offer) -> None:
        assert task.worker is not None
        job = task.job if task.chunks else self._find_job(task.worker)
        if job is None:
            self._fail_call(task, can_continue=True)
            return
        task.job = job
        TaskScheduler._accept_offer(self, task, offer)

    def _handle_failed_rows(self, chunk: Chunk, outcome: InferenceOutcome) -> None:
        self._fail_call(chunk.task, can_continue=True)

    def _retry_tasks(self, tasks: Sequence[Task], worker: WorkerConnection) -> None:
        call = self._calls.pop(worker, None)
        if call is not None:
            self._release_filling_chunk(call)
            self._release_rows(call)
        super()._retry_tasks(tasks, worker)
