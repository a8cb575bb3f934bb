"""Row leases: allocating a request's rows, viewing its tensors, and reading its outcome from the arena."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.disagreement import SIGNALS
from ensemble_runtime.dispatch.port import Outcome, Trace, Verdict
from ensemble_runtime.shm.arena import SERVICES, Arena
from ensemble_runtime.shm.codes import (
    ARRIVED,
    BAD_SHAPE,
    DIED,
    DONE_PARTIAL,
    FAILED,
    RAISED,
    REASONS,
    TIMED_OUT,
    UNREACHABLE,
)
from ensemble_runtime.shm.rings import view_packed_rows
from ensemble_runtime.shm.versions import LiveVersion

_STRIP_ROWS = 16

Array = NDArray[np.generic]
FILLING, WAITING, ENDED = range(3)
"""States of a lease."""
UNSENT = -1
"""The generation of a lease that has not been sent; no completion matches it."""
_COMBINER = SERVICES.index("combiner")
_CODES_WITH_MESSAGE = (RAISED, BAD_SHAPE, DIED, UNREACHABLE)
"""Codes for which the cell has an error message."""


class RowAllocator:
    """Allocates contiguous runs of rows, first fit, and merges freed ones with their neighbours.

    Single rows, the common case on the fast path, come from a strip, one after the other: requests that arrive together
    are adjacent then, and cells read them in place. Freed rows are merged when the strip is used up, and the next one
    is the lowest that fits, so that few distinct rows are used and stay in the processor's cache.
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


class RowLease:
    """The rows of one request; see `port.Lease`."""

    __slots__ = (
        "_tensors",
        "answered",
        "base",
        "done",
        "generation",
        "members",
        "on_free",
        "released",
        "rows",
        "sampled",
        "settled",
        "shadows",
        "shapes",
        "slot",
        "state",
        "trace",
        "version",
    )

    def __init__(
        self, tensors: TensorViews, slot: int, base: int, rows: int, shapes: Sequence[tuple[int, ...]]
    ) -> None:
        self._tensors = tensors
        self.slot = slot
        self.base = base
        self.rows = rows
        self.shapes = shapes
        self.generation = UNSENT
        """Sequence number, assigned each time the request is sent to the members."""
        self.version: LiveVersion | None = None
        """The version under which the request was submitted."""
        self.shadows: Sequence[int] = ()
        """The shadow members of that version."""
        self.state = FILLING
        self.answered = False
        """Whether there is a combined output to compare the members with."""
        self.sampled = False
        """Whether the request was sampled to measure the agreement of non-shadow members."""
        self.members: Sequence[int] | None = None
        """The members that the request is sent to; None: all."""
        self.done: Callable[[Outcome], None] | None = None
        self.on_free: Callable[[RowLease], None] | None = None
        """Called before the rows are reused, when the shadow members have finished too."""
        self.trace: Trace | None = None
        self.released = False
        self.settled = True
        """Whether no cell can write the rows any more."""

    def input(self, index: int) -> memoryview:
        """See `port.Lease.input`."""
        return self._tensors.input(self, index)

    def output(self, index: int) -> NDArray[np.generic]:
        """See `port.Lease.output`."""
        return self._tensors.output(self, index)

    def member_output(self, member: str, index: int) -> NDArray[np.generic]:
        """See `port.Lease.member_output`."""
        return self._tensors.member_output(self, member, index)

    def disagreement(self) -> dict[str, NDArray[np.float32]]:
        """See `port.Lease.disagreement`."""
        return self._tensors.disagreement(self)

    def find_results(self) -> list[bool]:
        """Return for each member whether it has computed all rows."""
        return self._tensors.find_results(self)


class TensorViews:
    """Creates views of a lease's tensors in the arena."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._config = config = arena.config
        self._names = [member.name for member in config.members]
        row_bytes = [spec.row_bytes if spec.fixed else 0 for spec in config.inputs]
        self._inputs = list(zip(arena.inputs, arena.geometry.input_strides, row_bytes, strict=True))
        fixed = [o for o, spec in enumerate(config.outputs) if spec.fixed]
        self._fixed_outputs = [arena.output_rows(o) if o in fixed else None for o in range(len(config.outputs))]
        self._members_fixed = {(name, o): arena.member_rows(m, o) for m, name in enumerate(self._names) for o in fixed}

    def input(self, lease: RowLease, index: int) -> memoryview:
        """Return the writable bytes of an input."""
        area, stride, row_bytes = self._inputs[index]
        if not row_bytes:
            row_bytes = math.prod(lease.shapes[index]) * self._config.inputs[index].itemsize
        begin = lease.base * stride
        return area[begin : begin + lease.rows * row_bytes]

    def output(self, lease: RowLease, index: int) -> NDArray[np.generic]:
        """Return a combined output."""
        table = self._fixed_outputs[index]
        if table is not None:
            return table[lease.base : lease.base + lease.rows]
        member = int(np.argmax(self._arena.requests.used[lease.slot]))
        return self._variable(self._arena.outputs[index], lease, member, index)

    def member_output(self, lease: RowLease, member: str, index: int) -> NDArray[np.generic]:
        """Return one member's output."""
        table = self._members_fixed.get((member, index))
        if table is not None:
            return table[lease.base : lease.base + lease.rows]
        m = self._names.index(member)
        return self._variable(self._arena.member_outputs[m][index], lease, m, index)

    def disagreement(self, lease: RowLease) -> dict[str, NDArray[np.float32]]:
        """Return the disagreement signals of each row."""
        rows = self._arena.disagreement[lease.base : lease.base + lease.rows]
        return {name: rows[:, i] for i, name in enumerate(SIGNALS)}

    def find_results(self, lease: RowLease) -> list[bool]:
        """Return for each member whether it has computed all rows."""
        status = self._arena.status[:, lease.base : lease.base + lease.rows].tolist()
        return [codes.count(ARRIVED) == lease.rows for codes in status]

    def _variable(self, area: memoryview, lease: RowLease, member: int, index: int) -> NDArray[Any]:
        spec = self._config.outputs[index]
        shape = spec.shape
        if not spec.fixed:
            shape = tuple(self._arena.requests.output_shapes[lease.slot, member, index, : len(shape)].tolist())
        stride = self._arena.geometry.output_strides[index]
        return view_packed_rows(area, stride, spec.numpy, shape, lease.base, lease.base, lease.rows)


class OutcomeReader:
    """Explains partial responses and failed requests: which members are missing, and why."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._config = config = arena.config
        self._names = [member.name for member in config.members]
        self._combined = [i for i, member in enumerate(config.members) if not member.shadow]

    def of(self, lease: RowLease, verdict: int) -> Outcome:
        """Return a request's outcome, given the combiner's verdict or the gateway's timeout."""
        status = self._arena.status[:, lease.base : lease.base + lease.rows]
        combined = self._combined if lease.members is None else lease.members
        if verdict == DONE_PARTIAL:
            used = self._arena.requests.used[lease.slot]
            missing = [m for m in combined if not used[m]]
            return Outcome(Verdict.PARTIAL, {self._names[m]: self._reason(m, status[m]) for m in missing})
        timed_out = verdict == TIMED_OUT
        if timed_out and not self._arena.service_pids[_COMBINER]:
            return Outcome(Verdict.INTERRUPTED, {})
        missing = [m for m in combined if ((status[m] != ARRIVED) if timed_out else (status[m] > ARRIVED)).any()]
        reasons = {self._names[m]: self._reason(m, status[m]) for m in missing}
        if not reasons:  # all members succeeded, but the combination failed
            reason = f"{REASONS[RAISED]} ({self._arena.combiner_error.get()})"
            reasons = {"combination": REASONS[0] if timed_out else reason}
        return Outcome(Verdict.TIMED_OUT if timed_out else Verdict.MEMBER_FAILED, reasons)

    def _reason(self, member: int, status: NDArray[np.uint8]) -> str:
        code = int(status.max()) if (status > ARRIVED).any() else 0
        reason = REASONS[code]
        cells = self._arena.geometry.cells_of[member]
        if code == DIED:  # only a cell that exited by itself leaves a message
            cells = tuple(cell for cell in cells if self._arena.state[cell] == FAILED)
        texts = [self._arena.errors[cell].get() for cell in cells]
        detail = next((text for text in texts if text), "") if code in _CODES_WITH_MESSAGE else ""
        return f"{reason} ({detail})" if detail else reason
