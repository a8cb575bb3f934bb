"""Runs transforms item by item. Each item advances in a thread, so that a long step does not delay the others."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field

from ensemble_runtime.models.devices.resources import trim_heap
from ensemble_runtime.programs.transforms.base import TransformError, take_row
from ensemble_runtime.programs.transforms.chain import Chain, ItemRun, Origin, Row
from ensemble_runtime.programs.transforms.item_warnings import attribute_warnings
from ensemble_runtime.server.shm.transform_channel import (
    Command,
    Drop,
    Dropped,
    Estimate,
    Estimated,
    Fill,
    Filled,
    Finished,
    Merge,
    Merged,
    Offer,
    Reply,
    Run,
    Start,
)
from ensemble_runtime.server.workers.session import WorkerSession

_MAX_THREADS = 8
"""The gateway limits the long steps of a worker to fewer, so that short ones find a thread."""


@dataclass(slots=True, eq=False)
class WorkerTask:
    """The commands of one task, and the state of its item."""

    number: int
    commands: deque[Command] = field(default_factory=deque)
    is_scheduled: bool = False
    """Whether a thread is executing its commands, or is about to."""
    is_dropped: bool = False
    """Set when a `Drop` arrives, which may be during a long step."""
    run: ItemRun = field(init=False)
    max_rows: int = 1
    weights: Mapping[str, float] | None = None
    """See `Start.weights`."""
    offered: list[Row] = field(default_factory=list)
    in_flight: deque[Origin] = field(default_factory=deque)


class ItemRunner:
    """Executes a gateway's commands. Those of one task run in order, and never concurrently."""

    def __init__(self, chain: Chain, session: WorkerSession, *, keeps_outputs: bool) -> None:
        self._chain = chain
        self._session = session
        self._keeps_outputs = keeps_outputs
        self._has_memory_budget = chain.transforms[0].options.memory_budget_bytes is not None
        self._tasks: dict[int, WorkerTask] = {}
        self._lock = threading.Lock()
        self._threads = ThreadPoolExecutor(_MAX_THREADS, "transform")

    def handle(self, commands: Sequence[Command]) -> None:
        """Queue commands for their tasks."""
        with self._lock:
            for command in commands:
                assert not isinstance(command, Run)
                if isinstance(command, Estimate | Start):
                    self._tasks[command.task] = WorkerTask(command.task)
                task = self._tasks.get(command.task)
                if task is None:  # it has ended, and the gateway does not know yet
                    continue
                if isinstance(command, Drop):
                    task.is_dropped = True
                    task.commands.clear()
                task.commands.append(command)
                if not task.is_scheduled:
                    task.is_scheduled = True
                    self._threads.submit(self._run_task, task)

    def _run_task(self, task: WorkerTask) -> None:
        while True:
            with self._lock:
                task.is_scheduled = bool(task.commands)
                if not task.is_scheduled:
                    return
                command = task.commands.popleft()
            try:
                last_reply = self._execute(task, command)
            except Exception as error:
                last_reply = self._session.report_failure(task.number, error)
            if last_reply is not None:
                with self._lock:
                    del self._tasks[task.number]
                if self._has_memory_budget and not isinstance(last_reply, Estimated):
                    _release_memory(task)
                self._session.send(last_reply)
                return

    def _execute(self, task: WorkerTask, command: Command) -> Reply | None:
        """Execute one command, and return the reply that ends the task, if it has ended."""
        match command:
            case Drop():
                return Dropped(task.number)
            case Estimate():
                return Estimated(task.number, self._chain.estimate_memory(command.inputs, command.wanted))
            case Start():
                self._session.count_items(1)
                task.max_rows = command.max_rows
                task.weights = command.weights
                with attribute_warnings(command.request_id):
                    task.run = self._chain.start(command.inputs, command.wanted)
            case Fill():
                self._fill(task, command)
                if self._keeps_outputs:
                    return Finished(task.number, None)
            case Merge():
                self._merge(task, command)
                if task.offered:  # that offer still stands
                    return None
        return self._offer_or_finish(task)

    def _fill(self, task: WorkerTask, fill: Fill) -> None:
        rows = task.offered[: fill.rows]
        del task.offered[: fill.rows]
        _, shapes = rows[0].batch_key
        views = self._session.view_inputs(fill, shapes)
        for position, row in enumerate(rows):
            for view, values in zip(views, row.inputs.values(), strict=True):
                view[position] = values
            task.in_flight.append(row.origin)
        self._session.send(Filled(task.number))

    def _merge(self, task: WorkerTask, merge: Merge) -> None:
        views = self._session.view_outputs(merge)
        origins = [task.in_flight.popleft() for _ in range(merge.rows)]
        progress = task.run.progress + sum(origin.share for origin in origins)
        steps = [task.run.read_outputs(origin, take_row(views, position)) for position, origin in enumerate(origins)]
        # The rows are returned first, because the last step also finishes the item, which may take long.
        self._session.send(Merged(task.number, min(1.0, progress)))
        for step in steps:
            step()

    def _offer_or_finish(self, task: WorkerTask) -> Reply | None:
        run = task.run
        if not task.offered:
            task.offered = run.take_rows(task.max_rows)
        if self._keeps_outputs and (len(task.offered) != 1 or run.has_rows()):
            raise TransformError("the transforms declare `keeps_outputs`, but an item did not become exactly one row")
        if task.offered:
            member, shapes = task.offered[0].batch_key
            self._session.send(
                Offer(task.number, len(task.offered), shapes, member, run.expected_rows, run.needs_members)
            )
        if run.result is None:
            return None
        if task.weights is None:
            return Finished(task.number, run.result)
        return Finished(task.number, self._session.add_disagreement(run.result, task.weights))


def _release_memory(task: WorkerTask) -> None:
    """Return the memory of a task to the kernel, before the gateway gives it to an item in another worker."""
    task.offered.clear()
    task.in_flight.clear()
    with suppress(AttributeError):  # the task has failed before it had a run
        del task.run
    trim_heap()
