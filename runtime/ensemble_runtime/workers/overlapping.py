"""Cells at work on a device that copies some batches while it computes others: they have several in flight.

A full batch is begun while the device is busy, so that it need not wait for it. One that may still grow stays in the
queue until the device has nothing to do: small batches would cost it as much as full ones.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import SLOT
from ensemble_runtime.shm.doorbells import Doorbells, wait_for_ring_timeout
from ensemble_runtime.shm.member_queue import QueueConsumer
from ensemble_runtime.shm.rings import WORDS, Entries, entry_rows_from_words
from ensemble_runtime.workers.instances import AsyncInstance, BatchFuture
from ensemble_runtime.workers.wakeups import CombinerWakeups
from ensemble_runtime.workers.worker import BatchLog, Worker


class _InFlightBatch(NamedTuple):
    """A batch in flight."""

    log: BatchLog
    size: int
    """Entries."""
    words: list[int]
    """`WORDS` of each entry."""
    began: int
    """CLOCK_MONOTONIC nanoseconds."""
    running: BatchFuture | Exception | None
    """What became of it at once, if it is no running batch; None: it has to be computed in parts."""

    def done(self) -> bool:
        """Whether it can be reported without waiting for the device."""
        return self.running is None or isinstance(self.running, Exception) or self.running.done()


class OverlappingWorker(Worker):
    """One cell at work, with a journal for each batch that it may have in flight."""

    def __init__(self, arena: Arena, cell: int, doorbells: Doorbells, instance: AsyncInstance) -> None:
        """For a cell that the instance serves."""
        super().__init__(arena, cell, doorbells, instance)
        self._instance = instance
        more = range(1, arena.geometry.in_flight[cell])
        self._free = [
            self._first_log,
            *(BatchLog(QueueConsumer(arena, cell, i), CombinerWakeups(arena, doorbells, cell, i)) for i in more),
        ]
        self._begun: deque[_InFlightBatch] = deque()
        self._last_report = 0
        self._begin_at = math.inf
        """When a batch that may still grow has had the time that the manifest grants it."""

    def in_flight(self) -> int:
        """Batches that were begun and not reported."""
        return len(self._begun)

    def suspect(self) -> bool:
        """Whether there is a request that may have killed a process, in the queue or in flight."""
        waits = bool(self.waiting()) and self._consumer.suspect()
        return waits or any(batch.log.consumer.suspect() for batch in self._begun)

    def could_begin(self) -> bool:
        """Whether there is a batch for the device now: a full one, or any if the device has nothing to do."""
        if not self._free or not self.waiting():
            return False
        if self.waiting_rows() >= self._batch_size:
            return True
        return self._instance.idle(self._cell) and self._has_waited()

    def _has_waited(self) -> bool:
        if not self._delay:
            return True
        now = time.monotonic()
        self._begin_at = min(self._begin_at, now + self._delay)
        return now >= self._begin_at

    def grows_for(self) -> float:
        """Seconds until a batch is to be begun that has been given time to grow; infinite if there is none."""
        return max(0.0, self._begin_at - time.monotonic())

    def begin(self) -> None:
        """Take a batch, unless the member's other cells were faster, and leave it to the instance."""
        self._begin_at = math.inf
        batch_log = self._free[-1]
        if not (count := batch_log.consumer.take()):
            return
        self._free.pop()
        words, now = batch_log.consumer.words(count), time.monotonic_ns()
        for times in self._times:
            times.taken(words)
        if not self._begun:
            self._arena.batch_started[self._cell] = now
        running: BatchFuture | Exception | None = None
        if self._any_shape is None and not self._any_cancelled(words[SLOT::WORDS]):
            try:
                numbers = self._arena.requests.numbers(words)
                wanted = self._individually(words[SLOT::WORDS])
                running = self._instance.begin(self._cell, entry_rows_from_words(words), numbers, individually=wanted)
            except Exception as error:  # a model may raise anything; the process has to go on
                running = error
        self._begun.append(_InFlightBatch(batch_log, count, words, now, running))

    def report_done(self) -> bool:
        """Report the batches that are done; returns whether there were any."""
        before = len(self._begun)
        while self._begun and self._begun[0].done():
            batch = self._begun[0]
            entries = self._outcome(batch)
            now = time.monotonic_ns()
            self._report(batch.log, batch.size, batch.words, entries, now - max(batch.began, self._last_report))
            self._last_report = now
            self._begun.popleft()
            self._free.append(batch.log)
        return len(self._begun) < before

    def goes_on(self) -> None:
        """What this cell has in flight has not hung so far: what was before it has ended."""
        self._arena.batch_started[self._cell] = time.monotonic_ns() if self._begun else 0

    def _outcome(self, batch: _InFlightBatch) -> Entries | None:
        """The entries of a batch with a code each, or None if all their rows are there."""
        consumer, running = batch.log.consumer, batch.running
        if running is None:
            return self._compute_apart(consumer, batch.size)
        if isinstance(running, Exception):
            return self._failed(consumer, batch.size, running)
        try:
            bad = running.result()
        except Exception as error:  # a model may raise anything; the process has to go on
            return self._failed(consumer, batch.size, error)
        return None if bad is None else self._unsound(consumer, batch.size, bad)


def serve_overlapping(
    arena: Arena, process: int, doorbell: int, workers: Sequence[OverlappingWorker], instance: AsyncInstance
) -> None:
    """Serve the cells of an instance; does not return."""
    while True:
        report_finished(workers, in_order=instance.in_order)
        in_flight = sum([worker.in_flight() for worker in workers])
        if not in_flight:
            arena.idle[process] = int(not any(worker.rest() for worker in workers))
        if worker := select_next_worker(workers, in_flight, instance.batches):
            worker.begin()
        elif in_flight:
            instance.sleep(doorbell, _seconds_until_due(workers))
        else:
            for worker in workers:
                worker.wake_next()
            wait_for_ring_timeout(_seconds_until_due(workers), doorbell)


def _seconds_until_due(workers: Sequence[OverlappingWorker]) -> float:
    """Seconds until one of them may begin a batch without being woken; infinite if there is none."""
    return min(worker.rest() or worker.grows_for() for worker in workers)


def select_next_worker(workers: Sequence[OverlappingWorker], in_flight: int, most: int) -> OverlappingWorker | None:
    """The worker that begins the next batch: of those that can, the one with the longest queue.

    A request that may have crashed a process runs alone, so that it cannot fail others.
    """
    if suspects := [worker for worker in workers if worker.suspect()]:
        return suspects[0] if in_flight == 0 else None
    able = [worker for worker in workers if worker.could_begin()] if in_flight < most else []
    return max(able, key=Worker.waiting_rows, default=None)


def report_finished(workers: Sequence[OverlappingWorker], *, in_order: bool) -> None:
    """Report all batches that are done; `in_order`: batches of all cells end in the order of their beginning."""
    done = [worker for worker in workers if worker.report_done()]
    for worker in workers if done and in_order else done:
        worker.goes_on()
