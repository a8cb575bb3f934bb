"""Row leases: allocating a request's rows, viewing its tensors, and reading its outcome from the arena."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.models.combine.disagreement import SIGNALS
from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind, TraceHooks
from ensemble_runtime.server.shm.arena import SERVICES, Arena
from ensemble_runtime.server.shm.codes import (
    ARRIVED,
    BAD_SHAPE,
    BAD_VALUE,
    DIED,
    DONE_PARTIAL,
    FAILED,
    RAISED,
    REASONS,
    TIMED_OUT,
    UNREACHABLE,
)
from ensemble_runtime.server.shm.rings import view_packed_rows
from ensemble_runtime.server.shm.unknown_categories import UnknownRows
from ensemble_runtime.server.shm.versions import LiveVersion

_STRIP_ROWS = 16

Array = NDArray[np.generic]
FILLING, WAITING, ENDED = range(3)
"""States of a lease."""
UNSENT = -1
"""The generation of a lease that has not been sent; no completion matches it."""
_COMBINER = SERVICES.index("combiner")
_CODES_WITH_MESSAGE = (RAISED, BAD_VALUE, BAD_SHAPE, DIED, UNREACHABLE)
"""Codes for which the cell has an error message."""


class RowAllocator:
    """Allocates contiguous runs of rows, first fit, and merges freed ones with their neighbours.

    Single rows, the common case on the fast path, come from a strip, one after the other: requests that arrive together
    are adjacent then, and cells read them without a copy. Freed rows are merged when the strip is used up, and the next
    one is the lowest that fits, so that few distinct rows are used and stay in the processor's cache.
    """

    def __init__(self, rows: int, taken: Iterable[tuple[int, int]] = ()) -> None:
        """Manage `rows` rows, all free except the (start, count) runs in `taken`."""
        self.free = 0
        self._starts: list[int] = []
        self._lengths: list[int] = []
        self._strip: list[int] = []
        """Single rows to allocate next, in reverse order."""
        self._singles: list[int] = []
        begin = 0
        for start, count in (*sorted(taken), (rows, 0)):
            if start > begin:
                self.give(begin, start - begin)
            begin = start + count

    def take(self, count: int) -> int | None:
        """Allocate `count` contiguous rows and return the first; None if there is no such run."""
        if count == 1:
            if not self._strip:
                self._new_strip()
            if not self._strip:
                return None
            self.free -= 1
            return self._strip.pop()
        start = self._first_fit(count)
        if start is None and (self._singles or self._strip):
            self._merge_singles()
            start = self._first_fit(count)
        if start is not None:
            self.free -= count
        return start

    def give(self, start: int, count: int) -> None:
        """Free a run of rows."""
        self.free += count
        if count == 1:
            self._singles.append(start)
        else:
            self._insert(start, count)

    def _first_fit(self, count: int) -> int | None:
        for i, length in enumerate(self._lengths):
            if length >= count:
                start = self._starts[i]
                if length == count:
                    del self._starts[i], self._lengths[i]
                else:
                    self._starts[i] = start + count
                    self._lengths[i] = length - count
                return start
        return None

    def _new_strip(self) -> None:
        self._merge_singles()
        lengths = self._lengths
        if lengths:
            count = min(_STRIP_ROWS, max(lengths))
            start = self._first_fit(count)
            assert start is not None
            self._strip = list(range(start + count - 1, start - 1, -1))

    def _merge_singles(self) -> None:
        singles = sorted(self._singles + self._strip)
        self._singles, self._strip = [], []
        first = 0
        for place in range(1, len(singles) + 1):
            if place == len(singles) or singles[place] != singles[place - 1] + 1:
                self._insert(singles[first], place - first)
                first = place

    def _insert(self, start: int, count: int) -> None:
        starts, lengths = self._starts, self._lengths
        i = bisect_left(starts, start)
        if i < len(starts) and start + count == starts[i]:
            count += lengths[i]
            del starts[i], lengths[i]
        if i and starts[i - 1] + lengths[i - 1] == start:
            lengths[i - 1] += count
        else:
            starts.insert(i, start)
            lengths.insert(i, count)


class TensorViews:
    """The views of the arena that all leases of a gateway slice their tensors from."""

    def __init__(self, arena: Arena) -> None:
        self.arena, config = arena, arena.config
        self.members = [member.name for member in config.members]
        row_bytes = [spec.row_bytes if spec.fixed else 0 for spec in config.inputs]
        self.inputs = list(zip(arena.inputs, arena.geometry.input_strides, row_bytes, strict=True))
        fixed = [o for o, spec in enumerate(config.outputs) if spec.fixed]
        self.outputs = [arena.output_rows(o) if o in fixed else None for o in range(len(config.outputs))]
        """The rows of each combined output; None if its shape is variable."""
        self.member_outputs = {(name, o): arena.member_rows(m, o) for m, name in enumerate(self.members) for o in fixed}


@dataclass(slots=True, eq=False)
class RowLease:
    """The rows of one request; see `port.Lease`."""

    tensors: TensorViews
    slot: int
    base: int
    rows: int
    shapes: Sequence[tuple[int, ...]]
    generation: int = UNSENT
    """Sequence number, assigned each time the request is sent to the members."""
    version: LiveVersion | None = None
    """The version under which the request was submitted."""
    shadows: Sequence[int] = ()
    """The shadow members of that version that the request is meant for."""
    state: int = FILLING
    answered: bool = False
    """Whether there is a combined output to compare the members with."""
    sampled: bool = False
    """Whether the request was sampled to measure the agreement of non-shadow members."""
    members: Sequence[int] | None = None
    """The members that the request is sent to; None: all."""
    done: Callable[[InferenceOutcome], None] | None = None
    on_free: Callable[[RowLease], None] | None = None
    """Called before the rows are reused, when the shadow members have finished too."""
    trace: TraceHooks | None = None
    released: bool = False
    settled: bool = True
    """Whether no cell can write the rows any more."""
    is_background: bool = False
    """See `RequestOptions.is_background`."""
    counts_unknown_categories: bool = False
    """Whether the rows are a client's, as opposed to those that an analysis mirrors."""

    def input(self, index: int) -> memoryview:
        """See `port.Lease.input`."""
        area, stride, row_bytes = self.tensors.inputs[index]
        if not row_bytes:
            row_bytes = math.prod(self.shapes[index]) * self.tensors.arena.config.inputs[index].itemsize
        begin = self.base * stride
        return area[begin : begin + self.rows * row_bytes]

    def output(self, index: int) -> Array:
        """See `port.Lease.output`."""
        table = self.tensors.outputs[index]
        if table is not None:
            return table[self.base : self.base + self.rows]
        arena = self.tensors.arena
        return self._view_variable(arena.outputs[index], int(np.argmax(arena.requests.used[self.slot])), index)

    def member_output(self, member: str, index: int) -> Array:
        """See `port.Lease.member_output`."""
        table = self.tensors.member_outputs.get((member, index))
        if table is not None:
            return table[self.base : self.base + self.rows]
        m = self.tensors.members.index(member)
        return self._view_variable(self.tensors.arena.member_outputs[m][index], m, index)

    def disagreement(self) -> dict[str, NDArray[np.float32]]:
        """See `port.Lease.disagreement`."""
        rows = self.tensors.arena.disagreement[self.base : self.base + self.rows]
        return {name: rows[:, i] for i, name in enumerate(SIGNALS)}

    def read_unknown_categories(self, *, is_counted: bool) -> UnknownRows:
        """See `port.Lease.read_unknown_categories`."""
        self.counts_unknown_categories = is_counted
        return self.tensors.arena.gateway_tables.unknown_categories.read(self.base, self.rows)

    def find_results(self) -> list[bool]:
        """Return for each member whether it has computed all rows."""
        status = self.tensors.arena.status[:, self.base : self.base + self.rows].tolist()
        return [codes.count(ARRIVED) == self.rows for codes in status]

    def _view_variable(self, area: memoryview, member: int, index: int) -> NDArray[Any]:
        """Return a variable-shape output, in the shape that `member` gave it."""
        arena = self.tensors.arena
        spec, stride = arena.config.outputs[index], arena.geometry.output_strides[index]
        shape = tuple(arena.requests.output_shapes[self.slot, member, index, : len(spec.shape)].tolist())
        return view_packed_rows(area, stride, spec.numpy, shape, self.base, self.base, self.rows)


def read_outcome(arena: Arena, lease: RowLease, verdict: int) -> InferenceOutcome:
    """Return which members a request is missing and why, given the combiner's verdict or the gateway's timeout."""
    members, status = arena.config.members, arena.status[:, lease.base : lease.base + lease.rows]
    timed_out = verdict == TIMED_OUT
    if timed_out and not arena.service_pids[_COMBINER]:
        return InferenceOutcome(OutcomeKind.INTERRUPTED, {})
    combined = [m for m, member in enumerate(members) if not member.shadow] if lease.members is None else lease.members
    if verdict == DONE_PARTIAL:
        missing = [m for m in combined if not arena.requests.used[lease.slot, m]]
    else:
        missing = [m for m in combined if ((status[m] != ARRIVED) if timed_out else (status[m] > ARRIVED)).any()]
    reasons = {members[m].name: _describe_failure(arena, m, status[m]) for m in missing}
    if verdict == DONE_PARTIAL:
        return InferenceOutcome(OutcomeKind.PARTIAL, reasons)
    if not reasons:  # all members succeeded, but the combination failed
        reasons = {"combination": REASONS[0] if timed_out else f"{REASONS[RAISED]} ({arena.combiner_error.get()})"}
    return InferenceOutcome(OutcomeKind.TIMED_OUT if timed_out else OutcomeKind.MEMBER_FAILED, reasons)


def _describe_failure(arena: Arena, member: int, status: NDArray[np.uint8]) -> str:
    code = int(status.max()) if (status > ARRIVED).any() else 0
    cells = arena.geometry.cells_of[member] if code in _CODES_WITH_MESSAGE else ()
    if code == DIED:  # only a cell that exited by itself leaves a message
        cells = tuple(cell for cell in cells if arena.state[cell] == FAILED)
    detail = next((text for cell in cells if (text := arena.errors[cell].get())), "")
    return f"{REASONS[code]} ({detail})" if detail else REASONS[code]
