"""Back-off of a failing cell: it leaves the work to the member's other cells.

Errors are fast: a cell that fails on everything would always be the first to be idle, and take the whole queue.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.checks import exclude_nan_inputs, find_non_finite_rows
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import (
    ARRIVED,
    BATCHES,
    BUSY_NANOSECONDS,
    CODE,
    FIRST_ROW,
    MEMBER_SHIFT,
    NOT_FINITE,
    READY,
    ROW_COUNT,
    SKIPPED,
    SLOT,
)
from ensemble_runtime.shm.doorbells import Doorbells, ring
from ensemble_runtime.shm.rings import Entries, view_packed_rows

_MIN_BACKOFF, _MAX_BACKOFF = 0.001, 1.0
"""Seconds of a pause."""


class FailureBackoff:
    """The pauses of one cell: from the second failed batch in a row on, each is twice as long as the last.

    The first is as long as the other cells take for a batch. Where none of them does better, there are no pauses: then
    it is the requests that are bad, or no other cell is left to serve them.
    """

    def __init__(self, arena: Arena, doorbells: Doorbells, cell: int) -> None:
        geometry = arena.geometry
        self._arena = arena
        self._cell = cell
        self._others = [other for other in geometry.cells_of[geometry.member_of[cell]] if other != cell]
        self._doorbells = {other: doorbells.workers[geometry.hosts[other]] for other in self._others}
        self._until = 0.0
        self.resting = False
        """Whether a pause has begun whose end was not noticed yet."""
        arena.failed_batches[cell] = arena.resting[cell] = 0

    def forget(self) -> None:
        """A request was answered."""
        if self._arena.failed_batches[self._cell]:
            self._arena.failed_batches[self._cell] = 0

    def note(self, codes: NDArray[np.uint32]) -> None:
        """A batch is done in which something went wrong; `codes`: what became of each of its entries."""
        if (codes == ARRIVED).any():
            self.forget()
        elif (codes != SKIPPED).any():
            self._failed()

    def _failed(self) -> None:
        self._arena.failed_batches[self._cell] = failures = self._arena.failed_batches[self._cell] + 1
        if failures > 1 and self._better():
            pause = self._batch_seconds() * 2 ** min(failures - 2, 10)
            self._until = time.monotonic() + min(_MAX_BACKOFF, pause)
            self.resting = True
            self._arena.resting[self._cell] = 1

    def rest(self) -> float:
        """Seconds for which this cell still takes nothing."""
        rest = self._until - time.monotonic() if self.resting else 0.0
        if rest > 0 and self._better():
            return rest
        self.resting = False
        self._arena.resting[self._cell] = 0
        return 0.0

    def wake_others(self) -> None:
        """Wake the member's other cells: this one may be the only one that was woken for the queue."""
        for other in self._better():
            ring(self._doorbells[other])

    def _better(self) -> list[int]:
        failed, state = self._arena.failed_batches, self._arena.state
        return [other for other in self._others if state[other] == READY and failed[other] < failed[self._cell]]

    def _batch_seconds(self) -> float:
        """What a batch takes the other cells."""
        counters = self._arena.counters[self._others].sum(axis=0)
        return max(_MIN_BACKOFF, float(counters[BUSY_NANOSECONDS]) / 1e9 / max(1, int(counters[BATCHES])))


# Reports on the batch of a fold in which something went wrong: what one member put out is no other's fault.


def split_reports_by_member(arena: Arena, members: list[int], entries: Entries) -> tuple[Entries, dict[int, int]]:
    """Entries that name their member where not all members fared alike.

    Args:
        arena: Where their rows are.
        members: Those of the fold.
        entries: With a code each; NOT_FINITE says that a member at least put out a NaN or an infinity.

    Returns:
        The entries to report, and how many of them each member has spoilt.
    """
    unsound = entries[:, CODE] == NOT_FINITE
    reports, spoilt = [entries[~unsound]], dict.fromkeys(members, 0)
    for entry in entries[unsound]:
        for member in members:
            bad = _has_non_finite_output(arena, member, entry)
            spoilt[member] += bad
            named = entry.copy()
            named[CODE] = (NOT_FINITE if bad else ARRIVED) | (member + 1) << MEMBER_SHIFT
            reports.append(named[None])
    return np.concatenate(reports), spoilt


def _has_non_finite_output(arena: Arena, member: int, entry: Entries) -> bool:
    """Whether a member's answer holds a NaN or an infinity though none came in with the rows."""
    requests, geometry = arena.requests, arena.geometry
    slot = entry[SLOT]
    outputs = _row_readers(
        arena.member_outputs[member],
        geometry.output_strides,
        arena.config.outputs,
        requests.output_shapes[slot, member],
    )
    inputs = _row_readers(arena.inputs, geometry.input_strides, arena.config.inputs, requests.input_shapes[slot])
    place = int(requests.base[slot]), int(entry[FIRST_ROW]), int(entry[ROW_COUNT])
    return (
        exclude_nan_inputs(find_non_finite_rows([at(*place) for at in outputs]), [at(*place) for at in inputs])
        is not None
    )


def _row_readers(
    areas: Sequence[memoryview], strides: Sequence[int], specs: Sequence[TensorSpec], shapes: Array
) -> list[Callable[[int, int, int], Array]]:
    """What finds the rows of each tensor; `shapes`: of the request, where they vary."""
    return [
        partial(view_packed_rows, area, stride, spec.numpy, spec.shape if spec.fixed else tuple(shape.tolist()))
        for area, stride, spec, shape in zip(
            areas,
            strides,
            specs,
            [shape[: len(spec.shape)] for shape, spec in zip(shapes, specs, strict=True)],
            strict=True,
        )
    ]
