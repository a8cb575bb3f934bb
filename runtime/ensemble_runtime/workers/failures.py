"""Failure handling in a cell: backoff after repeated errors, and per-member errors in a fused group."""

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
"""Bounds of the backoff, in seconds."""


class FailureBackoff:
    """Exponential backoff of a failing cell, which leaves the work to the member's other cells.

    Errors are fast, so a cell that always fails would be idle first and take the whole queue. The backoff starts with
    the second consecutive failure, at the other cells' batch time. There is none unless another cell does better:
    otherwise the requests are at fault, or no other cell could serve them.
    """

    def __init__(self, arena: Arena, doorbells: Doorbells, cell: int) -> None:
        geometry = arena.geometry
        self._arena = arena
        self._cell = cell
        self._others = [other for other in geometry.cells_of[geometry.member_of[cell]] if other != cell]
        self._doorbells = {other: doorbells.workers[geometry.hosts[other]] for other in self._others}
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
            self.backing_off = True
            self._arena.backing_off[self._cell] = 1

    def backoff_remaining(self) -> float:
        """Return the remaining backoff in seconds."""
        rest = self._until - time.monotonic() if self.backing_off else 0.0
        if rest > 0 and self._healthier_cells():
            return rest
        self.backing_off = False
        self._arena.backing_off[self._cell] = 0
        return 0.0

    def wake_others(self) -> None:
        """Wake the member's other cells, because the gateway may have woken only this one."""
        for other in self._healthier_cells():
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
        arena: The ensemble's arena.
        members: The members of the fused group.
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
    """Return a row accessor for each tensor; `shapes` holds the request's variable shapes."""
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
