"""Runners with several batches in flight, for devices that overlap transfers and computation.

A full batch starts while the device is still busy, so that the device never waits. A partial batch stays queued until
the device is idle, because it would cost as much as a full one.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple, cast

from ensemble_runtime.server.cells.instances import AsyncInstance, BatchFuture, CellModel, VariableShapeInstance
from ensemble_runtime.server.cells.runner import CellRunner
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import CANCELLED, SLOT
from ensemble_runtime.server.shm.doorbells import Doorbells, wait_for_ring_timeout
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from ensemble_runtime.server.shm.rings import WORDS, Entries, entry_rows_from_words

_RunningBatch = BatchFuture | Future[Any] | Exception | None
"""A batch's future, or the error raised when starting it; None if it must be computed in parts."""


class _InFlightBatch(NamedTuple):
    """A batch in flight."""

    consumer: QueueConsumer
    size: int
    """Number of entries."""
    words: list[int]
    """The entries as a flat list of words."""
    began: int
    """Start time in CLOCK_MONOTONIC nanoseconds."""
    running: _RunningBatch
    model: CellModel | None

    def done(self) -> bool:
        """Return whether the batch can be reported without waiting for the device."""
        return self.running is None or isinstance(self.running, Exception) or self.running.done()


class OverlappingRunner(CellRunner):
    """A runner with a journal for each batch that it may have in flight."""

    def __init__(self, arena: Arena, cell: int, doorbells: Doorbells, instance: AsyncInstance) -> None:
        super().__init__(arena, cell, doorbells, instance)
        self._instance = instance
        more = range(1, arena.geometry.in_flight[cell])
        self._free = [self._consumer, *(QueueConsumer(arena, cell, i) for i in more)]
        self._in_flight: deque[_InFlightBatch] = deque()
        self._last_report = 0
        self._begin_at = math.inf
        """Time at which the batch delay of a partial batch expires."""

    def in_flight(self) -> int:
        """Return the number of batches that were started but not reported."""
        return len(self._in_flight)

    def has_retry(self) -> bool:
        """Return whether a request that may have crashed a process is queued or in flight."""
        waits = bool(self.waiting()) and self._consumer.has_retry()
        return waits or any(batch.consumer.has_retry() for batch in self._in_flight)

    def can_begin(self) -> bool:
        """Return whether a batch should start now: a full one, or a partial one if the device is idle."""
        if not self.waiting():
            self._begin_at = math.inf  # other cells may have taken the delayed rows
            return False
        if not self._free:
            return False
        if self.waiting_rows() >= self._batch_size:
            return True
        return self._instance.idle(self._current.key) and self._has_waited()

    def _has_waited(self) -> bool:
        if not self._delay:
            return True
        now = time.monotonic()
        self._begin_at = min(self._begin_at, now + self._delay)
        return now >= self._begin_at

    def seconds_until_due(self) -> float:
        """Return the seconds until the batch delay expires; infinite if no batch is delayed."""
        return max(0.0, self._begin_at - time.monotonic())

    def begin(self) -> None:
        """Take a batch and start it, unless the member's other cells have emptied the queue."""
        self._begin_at = math.inf
        consumer = self._free[-1]
        if not (count := consumer.take()):
            return
        self._free.pop()
        self.check_versions()  # the entries may be newer than the last check
        words, now = consumer.words(count), time.monotonic_ns()
        for times in self._times:
            times.taken(words)
        if not self._in_flight:
            self._arena.batch_started[self.cell] = now
        model = self._find_model(words[SLOT::WORDS])
        running = self._start_batch(consumer, count, words, model)
        self._in_flight.append(_InFlightBatch(consumer, count, words, now, running, model))

    def _start_batch(
        self, consumer: QueueConsumer, count: int, words: list[int], model: CellModel | None
    ) -> _RunningBatch:
        if isinstance(self._instance, VariableShapeInstance):
            return self._instance.submit(self._current.key, partial(self._compute_in_parts, consumer, count))
        slots = words[SLOT::WORDS]
        # Leaving cancelled requests out would send the others to the reference model, which stalls the whole device.
        if model is None or all(self._flags[slot] & CANCELLED for slot in slots):
            return None
        try:
            row_generations = self._arena.requests.row_generations(words)
            wanted = model.add_up is not None or self._needs_member_outputs(slots)
            return self._instance.begin(model.key, entry_rows_from_words(words), row_generations, individually=wanted)
        except Exception as error:  # a model may raise anything; the process has to go on
            return error

    def report_done(self) -> bool:
        """Report the finished batches; return whether there were any."""
        before = len(self._in_flight)
        while self._in_flight and self._in_flight[0].done():
            batch = self._in_flight[0]
            entries = self._outcome(batch)
            now = time.monotonic_ns()
            self._report(batch.consumer, batch.size, batch.words, entries, now - max(batch.began, self._last_report))
            self._last_report = now
            self._in_flight.popleft()
            self._free.append(batch.consumer)
        return len(self._in_flight) < before

    def reset_hang_timer(self) -> None:
        """Restart the hang timer of this cell's batches, because an earlier batch has finished."""
        self._arena.batch_started[self.cell] = time.monotonic_ns() if self._in_flight else 0

    def _outcome(self, batch: _InFlightBatch) -> Entries | None:
        """Return a batch's entries with a code each, or None if all rows succeeded."""
        consumer, running = batch.consumer, batch.running
        if running is None:
            return self._compute_in_parts(consumer, batch.size)
        if isinstance(running, Exception):
            return self._failed_entries(consumer, batch.size, running)
        if not self._fixed:  # the cell's thread has isolated the failures, and raises only if the GPU is lost
            return cast(Entries, running.result())
        try:
            non_finite = running.result()
            if batch.model is not None and batch.model.add_up is not None:
                batch.model.add_up(entry_rows_from_words(batch.words))
        except Exception as error:  # a model may raise anything; the process has to go on
            return self._failed_entries(consumer, batch.size, error)
        return None if non_finite is None else self._non_finite_entries(consumer, batch.size, non_finite)


def serve_overlapping(
    arena: Arena, process: int, doorbell: int, runners: Sequence[OverlappingRunner], instance: AsyncInstance
) -> None:
    """Serve the cells of an instance; does not return."""
    while True:
        runners[0].check_versions()
        report_finished(runners, in_order=instance.in_order)
        in_flight = sum([runner.in_flight() for runner in runners])
        # Read before the queues: a backoff that expires in between would hide its queue and set no timeout either.
        backoff = min([runner.backoff_remaining() or math.inf for runner in runners])
        if not in_flight:
            arena.idle[process] = int(backoff == math.inf)
        if runner := select_next_runner(runners, in_flight, instance.batches):
            runner.begin()
        elif in_flight:
            instance.sleep(doorbell, _seconds_until_due(runners, backoff))
        else:
            for runner in runners:
                runner.park()  # never on a shared device, so there is no need to unpark
            wait_for_ring_timeout(_seconds_until_due(runners, backoff), doorbell)


def _seconds_until_due(runners: Sequence[OverlappingRunner], backoff: float) -> float:
    """Return the seconds until a runner may start a batch without being woken; infinite if none will."""
    return min(backoff, *(runner.seconds_until_due() for runner in runners))


def select_next_runner(runners: Sequence[OverlappingRunner], in_flight: int, limit: int) -> OverlappingRunner | None:
    """Return the runner with the longest queue among those that can start a batch.

    A request that may have crashed a process runs alone, so that it cannot fail others.
    """
    suspects = [runner for runner in runners if runner.has_retry()]
    if suspects:
        return suspects[0] if in_flight == 0 else None
    if in_flight >= limit:
        return None
    ready = [runner for runner in runners if runner.can_begin()]
    return max(ready, key=CellRunner.waiting_rows, default=None)


def report_finished(runners: Sequence[OverlappingRunner], *, in_order: bool) -> None:
    """Report all finished batches; for `in_order` see `AsyncInstance`."""
    done = [runner for runner in runners if runner.report_done()]
    for runner in runners if done and in_order else done:
        runner.reset_hang_timer()
