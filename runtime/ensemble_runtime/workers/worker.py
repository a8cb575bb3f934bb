"""One cell at work: takes what waits for its member, has the instance execute it, and reports.

What it has taken and not reported stands in its in-flight log, a journal for each batch.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.combine.combiner import InlineCombiner
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.members.validation import check_device
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import (
    ARRIVED,
    BAD_SHAPE,
    BATCHES,
    BUSY_NANOSECONDS,
    CANCELLED,
    CODE,
    DISAGREE,
    ERRORS,
    FIRST_ROW,
    INDIVIDUAL,
    NOT_FINITE,
    RAISED,
    READY,
    ROW_COUNT,
    ROWS,
    SKIPPED,
    SLOT,
    TIMED,
)
from ensemble_runtime.shm.doorbells import Doorbell, Doorbells, ring, wait_for_ring, wait_for_ring_timeout
from ensemble_runtime.shm.member_queue import MemberLock, QueueConsumer
from ensemble_runtime.shm.request_table import BEGAN, CELL_SHIFT, ENDED, TAKEN
from ensemble_runtime.shm.rings import WORDS, Entries, entry_rows, entry_rows_from_words, group_by_input_shape
from ensemble_runtime.workers.device_turns import DeviceLock, is_device_shared
from ensemble_runtime.workers.failures import FailureBackoff, split_reports_by_member
from ensemble_runtime.workers.instances import ModelInstance, VariableShapeAdapter
from ensemble_runtime.workers.quick_rows import QuickRows
from ensemble_runtime.workers.wakeups import CombinerWakeups

# A cell's notes of when it had rows of requests whose spans are wanted; nobody writes any for others.


class BatchTimeRecorder:
    """The notes of one cell."""

    def __init__(self, times: NDArray[np.uint64], flags: memoryview, cell: int) -> None:
        """Times of the cell's member, and the flags of all requests."""
        self._times = times
        self._flags = flags
        self._cell = cell << CELL_SHIFT

    @staticmethod
    def of(arena: Arena, cell: int) -> BatchTimeRecorder | None:
        """None where no spans are wanted."""
        if not len(arena.traces.times):
            return None
        return BatchTimeRecorder(arena.traces.times[arena.geometry.member_of[cell]], arena.requests.flags.data, cell)

    def taken(self, words: list[int]) -> None:
        """The cell has taken these entries; see `QueueConsumer.words`."""
        if rows := self._followed(words):
            self._times[rows] = (time.monotonic_ns(), 0, 0, self._cell | sum(words[ROW_COUNT::WORDS]))

    def done(self, words: list[int], spent: int) -> None:
        """Their batch is done, for which the device took so many nanoseconds. To be noted before it is reported."""
        if rows := self._followed(words):
            now, taken = time.monotonic_ns(), int(self._times[rows[0], TAKEN])
            self._times[rows, BEGAN : ENDED + 1] = (max(taken, now - spent), now)

    def _followed(self, words: list[int]) -> list[int]:
        """The first rows of those entries."""
        flags, entries = self._flags, zip(words[SLOT::WORDS], words[FIRST_ROW::WORDS], strict=True)
        return [first for slot, first in entries if flags[slot] & TIMED]


log = logging.getLogger(__name__)

_SHORT_BATCH_SECONDS = 0.001
"""Seconds; a process whose last batch took less lingers before it sleeps."""
_LARGE_BATCH_ENTRIES = 8
"""Entries of a batch, each of which is a request, or a part of a large one."""

_NO_LOCK = contextlib.nullcontext()


class BatchLog(NamedTuple):
    """A journal of the in-flight log, with what is needed to take a batch into it and to report it."""

    consumer: QueueConsumer
    wakeups: CombinerWakeups


class Worker:
    """One cell at work."""

    def __init__(self, arena: Arena, cell: int, doorbells: Doorbells, instance: ModelInstance) -> None:
        """For a cell that the instance serves."""
        config = arena.config
        self._arena = arena
        self._cell = cell
        self._cells = arena.geometry.computed[cell]
        """Those whose members it computes: itself, or all of a fold."""
        self._compute = instance.computing(cell)
        self._batch_size = config.cells[cell].batch_size
        self._first_log = BatchLog(QueueConsumer(arena, cell), CombinerWakeups(arena, doorbells, cell))
        self._consumer = self._first_log.consumer
        self._member = self._consumer.member
        self._members = [arena.geometry.member_of[each] for each in self._cells]
        self._name = ", ".join(config.members[member].name for member in self._members)
        self._combiner = doorbells.combiner
        self._process = arena.geometry.hosts[cell]
        self._doorbell = doorbells.workers[self._process]
        self._delay = config.serving.batch_delay_ms / 1000
        self._counters = [arena.counters[each].data for each in self._cells]  # a word at a time; see `Arena`
        self._flags = arena.requests.flags.data
        self._fixed = all(spec.fixed for spec in (*config.inputs, *config.outputs))
        self._times = [found for each in self._cells if (found := BatchTimeRecorder.of(arena, each)) is not None]
        self._back_off = FailureBackoff(arena, doorbells, cell)
        self._lone_rows = InlineCombiner.of(arena, doorbells, cell)
        self._model = instance.model(cell)
        self._sums = bool(summed_groups(config)) and len(self._cells) > 1
        """Whether it adds up its members, and has their own answers written only where they are wanted."""
        self._any_shape = (
            None if self._fixed else VariableShapeAdapter(arena, self._members, self._model, arena.prepared.get(cell))
        )
        device = next(i for i, d in enumerate(config.devices) if d.name == config.cells[cell].device)
        # A GPU overlaps the batches of several processes; cores would only share their caches and slow both down.
        kind = config.devices[device].kind
        takes_turns = kind is not DeviceKind.GPU and is_device_shared(arena, cell)
        self._turn = DeviceLock(arena, doorbells, device, cell) if takes_turns else None
        self._may_interrupt = kind is DeviceKind.CPU
        self._quick_rows = QuickRows(arena, doorbells, cell, self._consumer) if self._may_interrupt else None
        self.brief = False
        """Whether the last batch was a short one."""
        self.crowded = False
        """Whether it held many requests, on cores."""

    def announce(self) -> None:
        """Say that this cell is ready to take work."""
        arena = self._arena
        self._tell("")
        # The supervisor looks after the queues of members without a worker.
        with MemberLock(arena, self._member, self._cell):
            for cell in self._cells:
                arena.state[cell] = READY
        for cell in self._cells:
            arena.served[cell] = 1
        log.info("cell ready", extra={"member": self._name, "device": self._arena.config.cells[self._cell].device})

    def rest(self) -> float:
        """Seconds for which this cell leaves its member's work to others, as it has only failed of late."""
        return self._back_off.rest() if self._back_off.resting else 0.0

    def waiting(self) -> int:
        """Entries that wait for this cell."""
        return 0 if self._back_off.resting and self.rest() else self._consumer.waiting()

    def waiting_rows(self) -> int:
        """Rows that wait for this cell."""
        return 0 if self._back_off.resting and self.rest() else self._consumer.waiting_rows()

    def behind(self) -> int:
        """How far the cell is behind those that share its process."""
        return 0 if self._back_off.resting and self.rest() else self._consumer.behind()

    def stands_by(self) -> bool:
        """Whether what comes is left to the member's other cells for now; if so, after a pause."""
        return self._quick_rows is not None and self._quick_rows.left_to_others()

    def wake_next(self) -> None:
        """Leave the device to others, before the process sleeps."""
        if self._back_off.resting and self._consumer.waiting():
            self._back_off.wake_others()
        if self._turn is not None:
            self._turn.wake_next()

    def work(self) -> None:
        """Take a batch, unless the member's other cells were faster, and see it through."""
        if self._delay:
            self._await_more()
        # For a device that runs one batch at a time the worker waits before it takes entries: the batch grows
        # meanwhile. One brief request alone on cores is computed in the time that it would take to arrange for a turn.
        alone = self.brief and self._may_interrupt and self._consumer.waiting() == 1
        with self._turn if self._turn and not alone else _NO_LOCK:
            if count := self._consumer.take():
                self._see_through(count)

    def _see_through(self, count: int) -> None:
        self._arena.batch_started[self._cell] = started = time.monotonic_ns()
        words = self._consumer.words(count)
        for times in self._times:
            times.taken(words)
        entries = self._compute_all(count, words)
        spent = time.monotonic_ns() - started
        # Before the report: it wakes others, who may take this core at once and look for a cell that is idle.
        self._arena.batch_started[self._cell] = 0
        self._arena.idle[self._process] = 1
        self._report(self._first_log, count, words, entries, spent)

    def _compute_all(self, count: int, words: list[int]) -> Entries | None:
        """Compute what is in flight; returns the entries with a code each, or None if all their rows are there."""
        if self._any_shape is not None or self._any_cancelled(words[SLOT::WORDS]):
            return self._compute_apart(self._consumer, count)
        try:
            bad = self._compute(entry_rows_from_words(words), individually=self._individually(words[SLOT::WORDS]))
        except Exception as error:  # a model may raise anything; the process has to go on
            return self._failed(self._consumer, count, error)
        return None if bad is None else self._unsound(self._consumer, count, bad)

    def _failed(self, consumer: QueueConsumer, count: int, error: Exception) -> Entries:
        """The entries of a batch on which the model failed."""
        entries = _entries_as_arrived(consumer, count)
        self._blame(entries, entries, error)
        return entries

    def _unsound(self, consumer: QueueConsumer, count: int, bad: NDArray[np.bool_]) -> Entries:
        """The entries of a batch that came out with a NaN or an infinity in some rows."""
        entries = _entries_as_arrived(consumer, count)
        entries = entries[entries[:, FIRST_ROW].argsort()]  # as they were computed
        self._mark_bad(entries, entries, bad)
        return entries

    def _report(self, batch_log: BatchLog, count: int, words: list[int], entries: Entries | None, spent: int) -> None:
        """Report a batch that took so many nanoseconds; `entries` have a code each, or None if all rows are there."""
        for times in self._times:
            times.done(words, spent)
        rows, own = sum(words[ROW_COUNT::WORDS]), spent // len(self._cells)
        for counters in self._counters:
            counters[BATCHES] += 1
            counters[ROWS] += rows
            counters[BUSY_NANOSECONDS] += own
        self.brief, self.crowded = (
            spent < _SHORT_BATCH_SECONDS * 1e9,
            self._may_interrupt and count >= _LARGE_BATCH_ENTRIES,
        )
        if self._quick_rows is not None:
            self._quick_rows.note(rows, spent)
        if entries is not None:
            self._back_off.note(entries[:, CODE])
            batch_log.consumer.report(entries if len(self._cells) == 1 else self._by_member(entries))
            ring(self._combiner)
        else:
            self._back_off.forget()
            batch_log.consumer.report_arrived(count)
            # A GPU's process has its next batches to see to while the combiner is at work; on cores they only compete.
            at_once = self.brief or self._may_interrupt
            if at_once and self._lone_rows is not None and self._lone_rows.combine(count):
                return
            if self.brief or not batch_log.wakeups.can_skip(words):
                ring(self._combiner)

    def _by_member(self, entries: Entries) -> Entries:
        """The entries of a fold's batch, which name their member where not all fared alike."""
        reports, spoilt = split_reports_by_member(self._arena, self._members, entries)
        for cell, member, counters in zip(self._cells, self._members, self._counters, strict=True):
            if spoilt[member]:
                counters[ERRORS] += spoilt[member]
                self._arena.errors[cell].set(_format_non_finite_error(self._arena.config.members[member].name))
        return reports

    def _any_cancelled(self, slots: list[int]) -> bool:
        flags = self._flags
        return any(flags[slot] & CANCELLED for slot in slots)

    def _individually(self, slots: list[int]) -> bool:
        """Whether what each member answers is wanted, for any of these requests."""
        flags = self._flags
        return not self._sums or any(flags[slot] & (INDIVIDUAL | DISAGREE) for slot in slots)

    def _await_more(self) -> None:
        """Give a fuller batch the time that the manifest grants."""
        until = time.monotonic() + self._delay
        while self._consumer.waiting_rows() < self._batch_size and (rest := until - time.monotonic()) > 0:
            wait_for_ring_timeout(rest, self._doorbell)

    # -- in parts -----------------------------------------------------------------------------------------------------

    def _compute_apart(self, consumer: QueueConsumer, count: int) -> Entries:
        """Compute a batch in as many parts as its shapes ask for, without entries of cancelled requests."""
        entries = _entries_as_arrived(consumer, count)
        cancelled = self._arena.requests.flags[entries[:, SLOT]] & CANCELLED
        entries[cancelled != 0, CODE] = SKIPPED
        for group in group_by_input_shape(
            self._arena.requests.input_shapes, entries[cancelled == 0], fixed=self._fixed
        ):
            self._attempt(entries, group)
        return entries

    def _attempt(self, entries: Entries, part: Entries) -> None:
        """Compute a part of a batch; the last column of its entries becomes the code of each."""
        # Each attempt has the member's time for a batch: many that fail one by one are no hang.
        self._arena.batch_started[self._cell] = time.monotonic_ns()
        try:
            if self._any_shape is None:
                bad = self._compute(entry_rows(part))
            else:
                bad, misfits = self._any_shape.compute(part)
                self._mark_misfits(entries, part[misfits])
        except Exception as error:  # a model may raise anything; the process has to go on
            self._blame(entries, part, error)
        else:
            self._mark_bad(entries, part, bad)

    def _blame(self, entries: Entries, part: Entries, error: Exception) -> None:
        """A model failed on a batch: try each request alone, so that it fails only those it must.

        Raises:
            DeviceUnavailableError: this process has lost its GPU.
        """
        check_device(self._name, self._model, self._arena.config.inputs, self._arena.config.outputs, error)
        if len(part) > 1:
            for i in range(len(part)):
                self._attempt(entries, part[i : i + 1])
            return
        misshapen = isinstance(error, ModelInvalidError)
        message = str(error) if misshapen else f"member '{self._name}': {summarize_error(error)}"
        self._mark(entries, part, BAD_SHAPE if misshapen else RAISED)
        self._count_errors(part)
        self._tell(message)
        log.warning("prediction failed", extra={"member": self._name, "error": message})

    def _mark_misfits(self, entries: Entries, misfits: Entries) -> None:
        if len(misfits):
            self._tell(f"member '{self._name}': rows of one request differ in shape")
            self._mark(entries, misfits, BAD_SHAPE)
            self._count_errors(misfits)

    def _mark_bad(self, entries: Entries, part: Entries, bad: NDArray[np.bool_] | None) -> None:
        if bad is not None:
            ends = part[:, ROW_COUNT].cumsum()
            hit = np.logical_or.reduceat(bad, (ends - part[:, ROW_COUNT]).astype(np.intp))
            self._mark(entries, part[hit], NOT_FINITE)
            if len(self._cells) == 1:  # of a fold, see `_by_member`
                self._tell(_format_non_finite_error(self._name))
                self._counters[0][ERRORS] += int(hit.sum())

    def _tell(self, message: str) -> None:
        for cell in self._cells:
            self._arena.errors[cell].set(message)

    def _count_errors(self, part: Entries) -> None:
        for counters in self._counters:
            counters[ERRORS] += len(part)

    def _mark(self, entries: Entries, part: Entries, code: int) -> None:
        # First rows are unique among the entries in flight.
        entries[np.isin(entries[:, FIRST_ROW], part[:, FIRST_ROW]), CODE] = code


def wait_for_work(doorbell: Doorbell, workers: Sequence[Worker]) -> None:
    """Sleep until there may be work for one of these cells."""
    for worker in workers:
        worker.wake_next()
    if rests := [rest for worker in workers if (rest := worker.rest())]:
        wait_for_ring_timeout(min(rests), doorbell)
    else:
        wait_for_ring(doorbell)


def _format_non_finite_error(member: str) -> str:
    return f"member '{member}': returned NaN or infinity"


def _entries_as_arrived(consumer: QueueConsumer, count: int) -> Entries:
    entries = consumer.entries(count)
    entries[:, CODE] = ARRIVED
    return entries
