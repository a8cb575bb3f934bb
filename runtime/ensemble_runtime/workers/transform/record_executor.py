"""Lets the records of a worker take turns, and guards that none changes another's result. This module does no I/O.

Other records run while one waits for its members, so code that keeps a value in a shared object may read theirs. `save`
finds that on the branches of its sample. For all others, a few results are computed again without an interruption.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from typing import NoReturn, Protocol

import numpy as np

from ensemble_runtime.transforms.base import Array, InvalidItemError, Tensors, TransformError
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.records import (
    MemberCall,
    RecordTransform,
    RunContext,
    Steps,
    WorkerBusyError,
    advance_steps,
    isolate_steps,
    replay_steps,
)
from ensemble_runtime.verification.clock import ClockWatch
from ensemble_runtime.workers.transform.guard import SAMPLE_INTERVAL, MergeGuard
from ensemble_runtime.workers.transform.whole_guard import WholeBatchGuard

_MAX_GUARDED_CALLS = 64
"""The outputs of a guarded record stay in memory until its end."""
_SLOW_STEP_FACTOR = 4


class MergingSwitch(Protocol):
    """The part of `WorkerSession` that records a failed guard."""

    @property
    def has_stopped_merging(self) -> bool:
        """Whether records must not see each other."""

    def stop_merging(self, tensor: str) -> None:
        """Report that a tensor has depended on other records."""


class RecordExecutor:
    """Starts and advances the code of all records in a worker. Any thread may call it."""

    def __init__(self, transform: RecordTransform, switch: MergingSwitch, patience: float = math.inf) -> None:
        self.transform = transform
        self.patience = patience
        """The seconds for which a record waits for another one's step. It grows if such steps turn out to end."""
        self._switch = switch
        self._abandoned: deque[Steps] = deque()
        self._steps_taken = 0
        self._next_sample_seconds = 0.0
        self._merge_guard = MergeGuard(self._preprocess)
        self._whole_guard = WholeBatchGuard(transform) if transform.is_whole else None

    @property
    def can_batch(self) -> bool:
        """Whether `start` takes several items."""
        return self.transform.takes_batches and not self._switch.has_stopped_merging

    def start(self, items: Sequence[Tensors], context: RunContext) -> Steps:
        """Return the code of some items, which has not run yet."""
        start = partial(self.transform.run_records, items, context)
        if self.transform.keeps_state or self._switch.has_stopped_merging:
            return isolate_steps(start)
        if self._whole_guard is not None and len(items) > 1:
            return self._guard_whole_batch(self._whole_guard, items, context)
        return self._guard_steps(start, items) if self._is_sample_due() else start()

    def advance(self, steps: Steps, outputs: Tensors | None) -> MemberCall | list[Tensors]:
        """Wait for the turn, and call `advance_steps`.

        Raises:
            WorkerBusyError: Another record has kept the turn for longer than `patience`.
        """
        self._wait_for_turn()
        try:
            self._close_abandoned()
            self._steps_taken += 1
            started = time.monotonic()
            step = advance_steps(steps, outputs)
            self.patience = max(self.patience, _SLOW_STEP_FACTOR * (time.monotonic() - started))
            return step
        finally:
            self.transform.turn.release()

    def abandon(self, steps: Iterable[Steps]) -> None:
        """Close unfinished code. That may run its `finally` blocks, so it is deferred while another has the turn."""
        self._abandoned += steps
        if self.transform.turn.acquire(blocking=False):
            try:
                self._close_abandoned()
            finally:
                self.transform.turn.release()

    def _wait_for_turn(self) -> None:
        timeout = -1 if self.patience == math.inf else self.patience
        while True:
            steps_taken = self._steps_taken
            if self.transform.turn.acquire(timeout=timeout):
                return
            if steps_taken == self._steps_taken:
                raise WorkerBusyError("another record's code does not end")

    def _close_abandoned(self) -> None:
        while self._abandoned:
            self._abandoned.popleft().close()

    def _is_sample_due(self) -> bool:
        return time.process_time() >= self._next_sample_seconds

    def _guard_steps(self, start: Callable[[], Steps], items: Sequence[Tensors]) -> Steps:
        first_step = self._steps_taken
        history: deque[Tensors] = deque(maxlen=_MAX_GUARDED_CALLS)
        with closing(start()) as steps:
            step = advance_steps(steps, None)
            batch_rows = step.rows if len(items) > 1 and isinstance(step, MemberCall) else None
            while isinstance(step, MemberCall):
                history.append((yield step))
                step = advance_steps(steps, history[-1])

        was_interrupted = self._steps_taken - first_step > len(history)
        has_neighbours = was_interrupted or len(items) > 1
        if not has_neighbours or len(history) == _MAX_GUARDED_CALLS or not self._is_sample_due():
            return step
        started = time.process_time()
        try:
            if batch_rows is not None:
                self._check_batch(items, batch_rows)
            return self._check_results(step, lambda: replay_steps(start(), history))
        finally:
            finished = time.process_time()
            self._next_sample_seconds = finished + SAMPLE_INTERVAL * (finished - started)

    def _guard_whole_batch(self, guard: WholeBatchGuard, items: Sequence[Tensors], context: RunContext) -> Steps:
        results = yield from self.transform.run_records(items, context)
        if guard.is_sample_due():
            output = yield from guard.find_dependent_output(items, results, context)
            if output is not None:
                self._stop_merging(output)
        return results

    def _stop_merging(self, tensor: str) -> NoReturn:
        """Fail the current batch, whose records then run alone like all later ones."""
        self._switch.stop_merging(tensor)
        raise TransformError("the records must run alone")

    def _check_results(self, results: list[Tensors], repeat: Callable[[], MemberCall | list[Tensors]]) -> list[Tensors]:
        """Return the results that the code has without an interruption."""
        watch = ClockWatch()
        try:
            alone = repeat()
            tensor = _find_difference(results, alone)
            if tensor is None or isinstance(alone, MemberCall):
                return results
            with watch.observe():
                is_random = _find_difference(alone, repeat()) is not None
        except (InvalidItemError, TransformError):  # there is no result to compare with
            return results
        if is_random or watch.has_read_clock:
            return results
        self._switch.stop_merging(tensor)
        return alone

    def _check_batch(self, items: Sequence[Tensors], rows: Tensors) -> None:
        if count_rows(rows) != len(items):
            return
        tensor = self._merge_guard.find_dependent_tensor({"items": np.fromiter(items, object)}, rows)
        if tensor is not None:
            self._stop_merging(tensor)

    def _preprocess(self, batch: Tensors) -> Tensors:
        items = list(batch["items"])
        context = RunContext(frozenset(), should_abort=lambda seconds: seconds > self.patience)
        step = replay_steps(self.transform.run_records(items, context), ())
        if not isinstance(step, MemberCall) or count_rows(step.rows) != len(items):
            raise TransformError("the first call has not one row for each record")
        return step.rows


def _find_difference(results: list[Tensors], repeated: MemberCall | list[Tensors]) -> str | None:
    """Return the name of an output that differs by more than rounding."""
    if isinstance(repeated, MemberCall):
        return next(iter(repeated.rows))
    for result, other in zip(results, repeated, strict=True):
        for name, values in result.items():
            if name not in other or not _are_equal(values, other[name]):
                return name
    return None


def _are_equal(values: Array, other: Array) -> bool:
    if values.dtype.kind != "f" or values.shape != other.shape:
        return bool(np.array_equal(values, other))
    return bool(np.allclose(values, other, equal_nan=True))
