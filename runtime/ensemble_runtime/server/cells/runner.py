"""The runner of one cell: takes batches from its member's queues, executes them and reports the results.

Entries stay in the cell's in-flight log until they are reported, so that they can be requeued after a crash.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import DeviceKind, TensorSpec
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.config.non_finite import can_pass_non_finite
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import (
    exclude_nan_inputs,
    find_non_finite_rows,
    is_bad_value,
    summarize_error,
)
from ensemble_runtime.models.engines.call_cost import CallCost
from ensemble_runtime.models.members.validation import check_device
from ensemble_runtime.server.cells.device_turns import DeviceLock, is_device_shared
from ensemble_runtime.server.cells.instances import CellModel, ModelInstance, list_members
from ensemble_runtime.server.cells.slow_cells import SlowCellGate
from ensemble_runtime.server.combiner import InlineCombiner
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import (
    ARRIVED,
    BAD_SHAPE,
    BAD_VALUE,
    BATCHES,
    BUSY_NANOSECONDS,
    CANCELLED,
    CODE,
    DISAGREE,
    ERRORS,
    FIRST_ROW,
    INDIVIDUAL,
    MEMBER_SHIFT,
    NOT_FINITE,
    RAISED,
    READY,
    ROW_COUNT,
    ROWS,
    SKIPPED,
    SLOT,
    TIMED,
)
from ensemble_runtime.server.shm.doorbells import Doorbell, Doorbells, ring, wait_for_ring, wait_for_ring_timeout
from ensemble_runtime.server.shm.member_queue import MemberLock, QueueConsumer
from ensemble_runtime.server.shm.request_table import BEGAN, CELL_SHIFT, ENDED, TAKEN
from ensemble_runtime.server.shm.rings import (
    WORDS,
    Entries,
    entry_rows,
    entry_rows_from_words,
    group_by_input_shape,
    view_packed_rows,
)
from ensemble_runtime.server.shm.versions import Versions
from ensemble_runtime.util.processes.lifetime import read_run_delay

_CHEAP_ROW_NS = 8e4
"""A row is cheap below this time, which is about what the gateway spends on a request."""
_MAX_BACKLOG_NS = 4e6
"""Above this much queued work, a second cell is worth its CPU."""
_MAX_RUNNING_NS = 1e7
"""A cell that has computed for longer may be stuck."""
_PAUSE_SECONDS = 0.002
_MIN_BACKOFF, _MAX_BACKOFF = 0.001, 1.0
"""Bounds of the backoff, in seconds."""
_SHORT_BATCH_SECONDS = 0.001
"""Batches below this duration are short: the process spins afterwards, and single requests skip the device lock."""
_LARGE_BATCH_ENTRIES = 8
"""Entries from which a batch is large; each entry is a request or a segment of one."""
_NO_LOCK = contextlib.nullcontext()

logger = logging.getLogger(__name__)


class BatchTimeRecorder:
    """Records the timing of one cell's batches for traced requests."""

    def __init__(self, times: NDArray[np.uint64], flags: memoryview, cell: int) -> None:
        """`times` is the member's timing table, and `flags` the request table's column."""
        self._times = times
        self._flags = flags
        self._cell = cell << CELL_SHIFT

    @staticmethod
    def of(arena: Arena, cell: int) -> BatchTimeRecorder | None:
        """Return a cell's recorder; None if tracing is disabled."""
        if not len(arena.traces.times):
            return None
        return BatchTimeRecorder(arena.traces.times[arena.geometry.member_of[cell]], arena.requests.flags.data, cell)

    def taken(self, words: list[int]) -> None:
        """Record that the cell has dequeued these entries; see `QueueConsumer.words`."""
        if rows := self._timed_rows(words):
            self._times[rows] = (time.monotonic_ns(), 0, 0, self._cell | sum(words[ROW_COUNT::WORDS]))

    def done(self, words: list[int], spent: int) -> None:
        """Record that the batch finished after `spent` nanoseconds on the device. Call this before reporting it."""
        if rows := self._timed_rows(words):
            now, taken = time.monotonic_ns(), int(self._times[rows[0], TAKEN])
            self._times[rows, BEGAN : ENDED + 1] = (max(taken, now - spent), now)

    def _timed_rows(self, words: list[int]) -> list[int]:
        """Return the first row of each entry that belongs to a TIMED request."""
        flags, entries = self._flags, zip(words[SLOT::WORDS], words[FIRST_ROW::WORDS], strict=True)
        return [first for slot, first in entries if flags[slot] & TIMED]


class CellRunner:
    """Takes, executes and reports the batches of one cell."""

    def __init__(self, arena: Arena, cell: int, doorbells: Doorbells, instance: ModelInstance) -> None:
        config = arena.config
        self._arena = arena
        self._doorbells = doorbells
        self.cell = cell
        self._cells = arena.geometry.computed[cell]
        """The cells whose members it computes: its own, or all of a fused group."""
        self._current = CellModel.of(arena, cell, instance, cell)
        """The model of the current version."""
        self._models: Mapping[int, CellModel] | None = None
        """The model of each version; None while all versions use `_current`."""
        self._version, self._published = arena.requests.version.data, arena.versions.sequence
        self.sequence = 0
        """The sequence of the versions that the cell has models for."""
        self.on_new_versions: Callable[[], None] = lambda: None
        self._batch_size = config.cells[cell].batch_size
        self._consumer = QueueConsumer(arena, cell)
        self._member = self._consumer.member
        self._members = list_members(arena, cell)
        self._name = ", ".join(config.members[member].name for member in self._members)
        self._combiner = doorbells.combiner
        self._process = arena.geometry.hosts[cell]
        self._doorbell = doorbells.processes[self._process]
        self._delay = config.serving.batch_delay_ms / 1000
        self._counters = [arena.counters[each].data for each in self._cells]  # written one word at a time; see `Arena`
        self._flags = arena.requests.flags.data
        self._fixed = config.has_fixed_shapes
        self._times = [found for each in self._cells if (found := BatchTimeRecorder.of(arena, each)) is not None]
        self._gate = SlowCellGate(arena, cell, self._consumer)
        self._backoff = CellBackoff(arena, doorbells, cell, self._gate)
        self._inline_combiner = InlineCombiner.of(arena, doorbells, cell)
        self._sums = bool(summed_groups(config)) and len(self._cells) > 1
        """Whether it sums its members, and writes per-member outputs only on request."""
        device = next(i for i, d in enumerate(config.devices) if d.name == config.cells[cell].device)
        # A GPU overlaps the batches of several processes; on a CPU they would only evict each other's caches.
        kind = config.devices[device].kind
        needs_lock = kind is not DeviceKind.GPU and is_device_shared(arena, cell)
        self._device_lock = DeviceLock(arena, doorbells, device, cell) if needs_lock else None
        self._on_cpu = kind is DeviceKind.CPU
        oversubscribed = self._on_cpu and not doorbells.spins and not needs_lock
        self._consolidator = BatchConsolidator(arena, cell, self._consumer) if oversubscribed else None
        self.last_batch_short = False
        """Whether the last batch was short."""
        self.last_batch_large = False
        """Whether the last batch was large and ran on a CPU."""

    def mark_ready(self) -> None:
        """Mark the cell as ready to take work."""
        arena = self._arena
        self._set_error("")
        # The supervisor drains the queues of members without a cell under this lock.
        with MemberLock(arena, self._member, self.cell):
            for cell in self._cells:
                arena.state[cell] = READY
        for cell in self._cells:
            arena.was_ready[cell], arena.exits_since_ready[cell] = 1, 0
        logger.info("cell ready", extra={"member": self._name, "device": self._arena.config.cells[self.cell].device})

    def check_versions(self) -> None:
        """Catch up with the published versions."""
        if self._published[0] != self.sequence:
            self.on_new_versions()

    def set_models(self, models: Mapping[int, CellModel], versions: Versions) -> None:
        """Use these models, by the number of their version."""
        current = versions.current
        self._current = models[current.number]
        self._models = None if all(models.get(number) is self._current for number in versions.live) else models
        if current.number != self._arena.version_number:
            self._arena = self._arena.at(current)
            self._inline_combiner = InlineCombiner.of(self._arena, self._doorbells, self.cell)

    def apply_call_cost(self) -> None:
        """Adapt the batches to the cost of the current model."""
        cost = CallCost.read(self._arena.tuning_caches[self.cell])
        self._consumer.undivided_rows = cost.count_undivided_rows(self._batch_size)

    def _find_model(self, slots: list[int]) -> CellModel | None:
        """Return the model of these requests; None if they need different ones, or one that is not loaded."""
        if self._models is None:
            return self._current
        first, *others = [self._models.get(self._version[slot]) for slot in slots]
        return first if all(other is first for other in others) else None

    def backoff_remaining(self) -> float:
        """Return the remaining seconds of the backoff."""
        return self._backoff.backoff_remaining() if self._backoff.backing_off else 0.0

    def waiting(self) -> int:
        """Return the number of queued entries; 0 during a backoff."""
        return 0 if self._backoff.backing_off and self.backoff_remaining() else self._consumer.waiting()

    def waiting_rows(self) -> int:
        """Return the number of queued rows; 0 during a backoff."""
        return 0 if self._backoff.backing_off and self.backoff_remaining() else self._consumer.waiting_rows()

    def backlog(self) -> int:
        """Return the cell's scheduling priority within its process; 0 during a backoff."""
        return 0 if self._backoff.backing_off and self.backoff_remaining() else self._consumer.backlog()

    def pause_if_redundant(self) -> bool:
        """Pause briefly if another cell of the fused group is about to take the queued rows; return whether it did."""
        return self._consolidator is not None and self._consolidator.pause_if_redundant()

    def park(self) -> None:
        """Hand queued work and a shared device to other processes before this one sleeps."""
        if self._backoff.backing_off and self._consumer.waiting():
            self._backoff.wake_others()
        if self._device_lock is not None:
            self._device_lock.park()

    def unpark(self) -> None:
        """Record that the process is awake again."""
        if self._device_lock is not None:
            self._device_lock.unpark()

    def process_batch(self) -> None:
        """Take and run a batch, unless the member's other cells have emptied the queue."""
        if self._delay:
            self._wait_for_full_batch()
        # Lock a shared device before taking entries, so that the batch grows during the wait. One short request on a
        # CPU takes no longer than the locking, so it skips the lock unless another process is waiting for it.
        lock, trivial = self._device_lock, self.last_batch_short and self._on_cpu and self._consumer.waiting() == 1
        with _NO_LOCK if lock is None or (trivial and not lock.has_waiters()) else lock:
            if self._backoff.try_yielding():  # the queue may have shrunk during the wait
                return
            if count := self._consumer.take():
                self.check_versions()  # the entries may be newer than the last check
                self._run_batch(count)

    def _run_batch(self, count: int) -> None:
        self._arena.batch_started[self.cell] = started = time.monotonic_ns()
        words = self._consumer.words(count)
        for times in self._times:
            times.taken(words)
        is_mirrored = count == 1 and words[SLOT] + 1 in self._arena.analysis.slots
        delay_before = read_run_delay() if is_mirrored else 0
        entries = self._compute_all(count, words)
        delay = read_run_delay() - delay_before if is_mirrored else 0
        spent = time.monotonic_ns() - started
        # Before the report, which wakes other processes that may preempt this one and search for an idle cell.
        self._arena.batch_started[self.cell] = 0
        self._arena.idle[self._process] = 1
        self._report(self._consumer, count, words, entries, spent, delay)

    def _compute_all(self, count: int, words: list[int]) -> Entries | None:
        """Compute the in-flight batch; return its entries with a code each, or None if all rows succeeded."""
        slots = words[SLOT::WORDS]
        model = self._find_model(slots)
        if model is None or not self._fixed or self._has_cancelled(slots):
            return self._compute_in_parts(self._consumer, count)
        try:
            non_finite = model.compute(entry_rows_from_words(words), individually=self._needs_member_outputs(slots))
        except Exception as error:  # a model may raise anything; the process has to go on
            return self._failed_entries(self._consumer, count, error)
        return None if non_finite is None else self._non_finite_entries(self._consumer, count, non_finite)

    def _failed_entries(self, consumer: QueueConsumer, count: int, error: Exception) -> Entries:
        """Return the entries, with their codes, of a batch on which the model raised."""
        entries = _entries_as_arrived(consumer, count)
        self._isolate_failure(entries, entries, error)
        return entries

    def _non_finite_entries(self, consumer: QueueConsumer, count: int, non_finite: NDArray[np.bool_]) -> Entries:
        """Return the entries, with their codes, of a batch that has NaN or infinity in some rows."""
        entries = _entries_as_arrived(consumer, count)
        entries = entries[entries[:, FIRST_ROW].argsort()]  # the order in which they were computed
        self._mark_non_finite(entries, entries, non_finite)
        return entries

    def _report(
        self, consumer: QueueConsumer, count: int, words: list[int], entries: Entries | None, spent: int, delay: int = 0
    ) -> None:
        """Report a batch that took `spent` nanoseconds; `entries` have a code each, or are None if all succeeded.

        `delay` is the part of that time in which other processes had the core. An analysis does not count it.
        """
        for times in self._times:
            times.done(words, spent)
        rows, own = sum(words[ROW_COUNT::WORDS]), spent // len(self._cells)
        if count == 1 and any(self._arena.analysis.slots):
            self._arena.analysis.record_time(words[SLOT], self._members, max(1, own - delay // len(self._cells)))
        for counters in self._counters:
            counters[BATCHES] += 1
            counters[ROWS] += rows
            counters[BUSY_NANOSECONDS] += own
        self.last_batch_short = spent < _SHORT_BATCH_SECONDS * 1e9
        self.last_batch_large = self._on_cpu and count >= _LARGE_BATCH_ENTRIES
        if self._consolidator is not None:
            self._consolidator.row_nanoseconds = spent / rows
        if entries is not None:
            self._backoff.record(entries[:, CODE])
            consumer.report(entries if len(self._cells) == 1 else self._split_by_member(entries))
            ring(self._combiner)
        else:
            self._backoff.reset()
            consumer.report_arrived(count)
            # A GPU's process can start its next batch while the combiner runs; on a CPU the two only compete.
            at_once = self.last_batch_short or self._on_cpu
            if not (at_once and self._inline_combiner is not None and self._inline_combiner.combine(count)):
                ring(self._combiner)
        consumer.mark_announced()
        self._gate.record_batch(spent / 1e9)
        self._backoff.try_yielding()

    def _split_by_member(self, entries: Entries) -> Entries:
        """Split a fused group's reports by member, and count each member's errors."""
        reports, failures = split_reports_by_member(self._arena, self._members, entries)
        for cell, member, counters in zip(self._cells, self._members, self._counters, strict=True):
            if failures[member]:
                counters[ERRORS] += failures[member]
                self._arena.errors[cell].set(_format_non_finite_error(self._arena.config.members[member].name))
        return reports

    def _has_cancelled(self, slots: list[int]) -> bool:
        flags = self._flags
        return any(flags[slot] & CANCELLED for slot in slots)

    def _needs_member_outputs(self, slots: list[int]) -> bool:
        """Return whether any of these requests needs per-member outputs."""
        flags = self._flags
        return not self._sums or any(flags[slot] & (INDIVIDUAL | DISAGREE) for slot in slots)

    def _wait_for_full_batch(self) -> None:
        """Wait until the batch is full or the batch delay expires."""
        until = time.monotonic() + self._delay
        while self._consumer.waiting_rows() < self._batch_size and (rest := until - time.monotonic()) > 0:
            wait_for_ring_timeout(rest, self._doorbell)

    # -- partial batches and errors ------------------------------------------------------------------------------------

    def _compute_in_parts(self, consumer: QueueConsumer, count: int) -> Entries:
        """Compute a batch in one part per model and input shape, skipping cancelled requests."""
        entries = _entries_as_arrived(consumer, count)
        cancelled = self._arena.requests.flags[entries[:, SLOT]] & CANCELLED
        entries[cancelled != 0, CODE] = SKIPPED
        by_model: dict[int, list[int]] = {}
        for index in np.flatnonzero(cancelled == 0).tolist():
            by_model.setdefault(id(self._find_model([int(entries[index, SLOT])])), []).append(index)
        for indices in by_model.values():
            for group in group_by_input_shape(self._arena.requests.input_shapes, entries[indices], fixed=self._fixed):
                self._compute_part(entries, group)
        return entries

    def _compute_part(self, entries: Entries, part: Entries) -> None:
        """Compute part of a batch, and write its report codes to `entries`."""
        # Restart the hang timer: many requests that fail one by one are not a hang.
        self._arena.batch_started[self.cell] = time.monotonic_ns()
        if (model := self._find_model([int(part[0, SLOT])])) is None:  # a candidate that died with the last process
            self._mark(entries, part, SKIPPED)
            return
        try:
            if model.variable_shapes is None:
                non_finite = model.compute(entry_rows(part))
            else:
                non_finite, misfits = model.variable_shapes.compute(part)
                self._mark_misfits(entries, part[misfits])
        except Exception as error:  # a model may raise anything; the process has to go on
            self._isolate_failure(entries, part, error)
        else:
            self._mark_non_finite(entries, part, non_finite)

    def _isolate_failure(self, entries: Entries, part: Entries, error: Exception) -> None:
        """Retry each request of a failed batch alone, so that only the faulty ones fail.

        Raises:
            DeviceUnavailableError: this process has lost its GPU.
        """
        check_device(self._name, self._current.model, self._arena.config.inputs, self._arena.config.outputs, error)
        if len(part) > 1:
            for i in range(len(part)):
                self._compute_part(entries, part[i : i + 1])
            return
        bad_shape = isinstance(error, ModelInvalidError)
        message = str(error) if bad_shape else f"member '{self._name}': {summarize_error(error)}"
        code = BAD_VALUE if is_bad_value(error) else RAISED
        self._mark(entries, part, BAD_SHAPE if bad_shape else code)
        self._count_errors(part)
        self._set_error(message)
        logger.warning("prediction failed", extra={"member": self._name, "error": message})

    def _mark_misfits(self, entries: Entries, misfits: Entries) -> None:
        if len(misfits):
            self._set_error(f"member '{self._name}': rows of one request differ in shape")
            self._mark(entries, misfits, BAD_SHAPE)
            self._count_errors(misfits)

    def _mark_non_finite(self, entries: Entries, part: Entries, non_finite: NDArray[np.bool_] | None) -> None:
        if non_finite is not None and not self._can_pass_non_finite():
            ends = part[:, ROW_COUNT].cumsum()
            hit = np.logical_or.reduceat(non_finite, (ends - part[:, ROW_COUNT]).astype(np.intp))
            self._mark(entries, part[hit], NOT_FINITE)
            if len(self._cells) == 1:  # for fused groups see `_split_by_member`
                self._set_error(_format_non_finite_error(self._name))
                self._counters[0][ERRORS] += int(hit.sum())

    def _can_pass_non_finite(self) -> bool:
        config = self._arena.config  # an update in place may have added or removed a quorum
        if config.shard is not None:
            return config.shard.passes_non_finite
        return can_pass_non_finite(config)

    def _set_error(self, message: str) -> None:
        for cell in self._cells:
            self._arena.errors[cell].set(message)

    def _count_errors(self, part: Entries) -> None:
        for counters in self._counters:
            counters[ERRORS] += len(part)

    def _mark(self, entries: Entries, part: Entries, code: int) -> None:
        # First rows are unique among the entries in flight.
        entries[np.isin(entries[:, FIRST_ROW], part[:, FIRST_ROW]), CODE] = code


def wait_for_work(doorbell: Doorbell, runners: Sequence[CellRunner]) -> None:
    """Sleep until there may be work for one of these cells."""
    # Read the backoffs before the queues: one that expires in between would hide its queue and set no timeout either.
    remaining = [runner.backoff_remaining() for runner in runners]
    backoffs = [seconds for seconds in remaining if seconds]
    if any(runner.waiting() for runner in runners):
        return
    for runner in runners:
        runner.park()
    if backoffs:
        wait_for_ring_timeout(min(backoffs), doorbell)
    else:
        wait_for_ring(doorbell)
    for runner in runners:
        runner.unpark()


def _format_non_finite_error(member: str) -> str:
    return f"member '{member}': returned NaN or infinity"


def _entries_as_arrived(consumer: QueueConsumer, count: int) -> Entries:
    entries = consumer.entries(count)
    entries[:, CODE] = ARRIVED
    return entries


class CellBackoff:
    """The backoff of a failing or slow cell, which leaves the work to the member's other cells.

    Errors are fast, so a cell that always fails would be idle first and take the whole queue. Its exponential backoff
    starts with the second consecutive failure, at the other cells' batch time. There is none unless another cell does
    better: otherwise the requests are at fault, or no other cell could serve them.

    A slow cell backs off for as long as its `SlowCellGate` is closed.
    """

    def __init__(self, arena: Arena, doorbells: Doorbells, cell: int, gate: SlowCellGate) -> None:
        geometry = arena.geometry
        self._arena = arena
        self._cell = cell
        self._others = [other for other in geometry.cells_of[geometry.member_of[cell]] if other != cell]
        self._doorbells = {other: doorbells.processes[geometry.hosts[other]] for other in self._others}
        self._gate = gate
        self._until = 0.0
        self.backing_off = False
        """Whether a backoff has started and has not been seen to end."""
        arena.failed_batches[cell] = arena.backing_off[cell] = 0

    def reset(self) -> None:
        """Reset the failure count after a successful request."""
        if self._arena.failed_batches[self._cell]:
            self._arena.failed_batches[self._cell] = 0

    def record(self, codes: NDArray[np.uint32]) -> None:
        """Update the failure count after a batch with errors; `codes` has the report code of each entry."""
        if (codes == ARRIVED).any():
            self.reset()
        elif (codes != SKIPPED).any():
            self._record_failure()

    def _record_failure(self) -> None:
        self._arena.failed_batches[self._cell] = failures = self._arena.failed_batches[self._cell] + 1
        if failures > 1 and self._healthier_cells():
            pause = self._batch_seconds() * 2 ** min(failures - 2, 10)
            self._until = time.monotonic() + min(_MAX_BACKOFF, pause)
            self._start()

    def try_yielding(self) -> bool:
        """Return whether faster cells would finish the queued rows before this cell, and start a backoff if so."""
        is_closed = self._gate.try_closing()
        if is_closed:
            self._start()
        return is_closed

    def _start(self) -> None:
        self.backing_off = True
        self._arena.backing_off[self._cell] = 1

    def backoff_remaining(self) -> float:
        """Return the remaining backoff in seconds."""
        rest = self._until - time.monotonic() if self.backing_off else 0.0
        if rest > 0 and self._healthier_cells():
            return rest
        if pause := self._gate.poll():
            return pause
        self.backing_off = False
        self._arena.backing_off[self._cell] = 0
        return 0.0

    def wake_others(self) -> None:
        """Wake the member's other cells, because the gateway may have woken only this one."""
        for other in {*self._healthier_cells(), *self._gate.list_faster_cells()}:
            ring(self._doorbells[other])

    def _healthier_cells(self) -> list[int]:
        failed, state = self._arena.failed_batches, self._arena.state
        return [other for other in self._others if state[other] == READY and failed[other] < failed[self._cell]]

    def _batch_seconds(self) -> float:
        """Return the mean batch time of the member's other cells."""
        counters = self._arena.counters[self._others].sum(axis=0)
        return max(_MIN_BACKOFF, float(counters[BUSY_NANOSECONDS]) / 1e9 / max(1, int(counters[BATCHES])))


def split_reports_by_member(arena: Arena, members: list[int], entries: Entries) -> tuple[Entries, dict[int, int]]:
    """Split a fused group's NOT_FINITE reports by member, so that one member's NaN does not fail the others.

    Args:
        entries: Entries with a code each; NOT_FINITE means that at least one member returned NaN or infinity.

    Returns:
        The entries to report, and the number of failed entries for each member.
    """
    non_finite = entries[:, CODE] == NOT_FINITE
    reports, failures = [entries[~non_finite]], dict.fromkeys(members, 0)
    for entry in entries[non_finite]:
        for member in members:
            bad = _has_non_finite_output(arena, member, entry)
            failures[member] += bad
            named = entry.copy()
            named[CODE] = (NOT_FINITE if bad else ARRIVED) | (member + 1) << MEMBER_SHIFT
            reports.append(named[None])
    return np.concatenate(reports), failures


def _has_non_finite_output(arena: Arena, member: int, entry: Entries) -> bool:
    """Return whether a member's output has NaN or infinity although the inputs have none."""
    requests, geometry, config, slot = arena.requests, arena.geometry, arena.config, entry[SLOT]
    extent = int(requests.base[slot]), int(entry[FIRST_ROW]), int(entry[ROW_COUNT])

    def view(area: memoryview, stride: int, spec: TensorSpec, variable_shape: Array) -> Array:
        shape = spec.shape if spec.fixed else tuple(variable_shape[: len(spec.shape)].tolist())
        return view_packed_rows(area, stride, spec.numpy, shape, *extent)

    shapes = requests.output_shapes[slot, member]
    outputs = list(map(view, arena.member_outputs[member], geometry.output_strides, config.outputs, shapes))
    inputs = list(map(view, arena.inputs, geometry.input_strides, config.inputs, requests.input_shapes[slot]))
    return exclude_nan_inputs(find_non_finite_rows(outputs), inputs) is not None


class BatchConsolidator:
    """Decides for one cell whether to leave the queue to the other cells of its fused group.

    A batch of cheap rows costs little more than one row. Two cells that share such rows compute two small batches in
    place of a larger one, on CPUs that the gateway needs too. So a cell pauses while another one is computing.
    """

    def __init__(self, arena: Arena, cell: int, consumer: QueueConsumer) -> None:
        geometry = arena.geometry
        self._arena = arena
        self._consumer = consumer
        self._process = geometry.hosts[cell]
        hosted = geometry.processes[self._process]
        # A pause would delay the other members of the process.
        applies = len(geometry.computed[cell]) > 1 and sum(bool(geometry.computed[each]) for each in hosted) == 1
        self._others = [other for other in geometry.cells_of[consumer.member] if applies and other not in hosted]
        self.row_nanoseconds = math.inf
        """The time per row of the cell's last batch."""

    def pause_if_redundant(self) -> bool:
        """Pause briefly if another cell is about to take the queued rows, and return whether that is so."""
        if self.row_nanoseconds > _CHEAP_ROW_NS:
            return False
        started, now = self._arena.batch_started, time.monotonic_ns()
        if not any(now - started[other] < _MAX_RUNNING_NS for other in self._others):
            return False
        if self._consumer.waiting_rows() * self.row_nanoseconds > _MAX_BACKLOG_NS:
            return False
        self._arena.idle[self._process] = 0  # so that new requests wake the other cell
        time.sleep(_PAUSE_SECONDS)
        return True
