"""Runs the code of some records until each needs members, and joins their rows. This module does no I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from ensemble_runtime.shm.transform_channel import Shapes
from ensemble_runtime.transforms.base import Array, Tensors, slice_rows
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.records import MemberCall, RunContext, Steps, WorkerBusyError
from ensemble_runtime.workers.transform.record_executor import RecordExecutor


class CallKey(NamedTuple):
    """Calls with equal keys can share a lease."""

    members: tuple[str, ...] | None
    shapes: Shapes


@dataclass(slots=True, eq=False)
class _Run:
    """The code of one record, or of several if the function takes batches."""

    positions: Sequence[int]
    steps: Steps
    rows: Tensors = field(default_factory=dict)
    """The rows of its current call."""
    count: int = 0
    written: int = 0
    received: int = 0
    outputs: list[Tensors] = field(default_factory=list)
    """The outputs of its `received` rows, by lease."""

    def list_owners(self, count: int) -> Sequence[int | None]:
        """Return the record of each of its next rows."""
        if len(self.positions) == self.count:
            return self.positions[self.written : self.written + count]
        owner = self.positions[0] if len(self.positions) == 1 else None
        return [owner] * count


class RecordGroup:
    """The records of one task. Its methods are never called concurrently."""

    def __init__(self, executor: RecordExecutor, items: Sequence[Tensors], context: RunContext) -> None:
        self.outcomes: dict[int, Tensors | Exception] = {}
        """Those of the records that have ended, by position, until the caller removes them."""
        self.unfinished = len(items)
        self.rows_per_record = 1
        """The most rows that one record has had in one call."""
        self._executor = executor
        self._items = items
        self._context = context
        self._specs = executor.transform.context.parts.inputs
        self._runs: set[_Run] = set()
        self._runnable: deque[_Run] = deque()
        self._unwritten: dict[CallKey, deque[_Run]] = {}
        self._leases: deque[list[tuple[_Run, int]]] = deque()
        """For each lease whose outputs are due, its runs with their numbers of rows."""
        self._start_runs(range(len(items)), are_batched=executor.can_batch)

    @property
    def progress(self) -> float:
        """The fraction of the rows of the current calls that have their outputs."""
        rows = sum(run.count for run in self._runs)
        return sum(run.received for run in self._runs) / max(1, rows)

    def advance(self) -> None:
        """Continue each record that has the outputs of its last call.

        Raises:
            WorkerBusyError, RunAborted: The group cannot continue.
        """
        while self._runnable:
            run = self._runnable.popleft()
            try:
                step = self._executor.advance(run.steps, _join_outputs(run.outputs))
            except WorkerBusyError:
                raise
            except Exception as error:
                self._fail(run, error)
                continue
            if isinstance(step, MemberCall):
                self._queue_call(run, step)
            else:
                self._finish(run, step)

    def find_next_rows(self, limit: int) -> tuple[CallKey, list[int | None]] | None:
        """Return the key of the rows that `write_rows` writes next, and the record of up to `limit` of them."""
        if not self._unwritten:
            return None
        key, runs = next(iter(self._unwritten.items()))
        owners: list[int | None] = []
        for run in runs:
            owners += run.list_owners(min(run.count - run.written, limit - len(owners)))
        return key, owners

    def write_rows(self, key: CallKey, views: Sequence[Array]) -> None:
        """Fill the rows of a lease, given a view of each input."""
        runs = self._unwritten[key]
        shares = []
        first = 0
        while first < len(views[0]):
            run = runs[0]
            count = min(run.count - run.written, len(views[0]) - first)
            rows = slice_rows(run.rows, run.written, count)
            for spec, view in zip(self._specs, views, strict=True):
                # An input that its members do not read must not keep the values of an earlier request.
                view[first : first + count] = rows[spec.name] if spec.name in rows else view.dtype.type()
            shares.append((run, count))
            first += count
            run.written += count
            if run.written == run.count:
                run.rows = {}
                runs.popleft()
        self._leases.append(shares)
        if not runs:
            del self._unwritten[key]

    def add_outputs(self, outputs: Tensors) -> None:
        """Give each record its rows of the oldest lease's outputs, which must not be views of the arena."""
        first = 0
        for run, count in self._leases.popleft():
            run.outputs.append(slice_rows(outputs, first, count))
            first += count
            run.received += count
            if run.received == run.count:
                self._runnable.append(run)

    def close(self) -> None:
        """End the code of the unfinished records."""
        self._executor.abandon([run.steps for run in self._runs])

    def _start_runs(self, positions: Sequence[int], *, are_batched: bool) -> None:
        size = len(positions) if are_batched else 1
        for first in range(0, len(positions), size):
            batch = positions[first : first + size]
            items = [self._items[position] for position in batch]
            run = _Run(batch, self._executor.start(items, self._context))
            self._runs.add(run)
            self._runnable.append(run)

    def _queue_call(self, run: _Run, call: MemberCall) -> None:
        run.rows = call.rows
        run.count = count_rows(call.rows)
        run.written = 0
        run.received = 0
        run.outputs = []
        self.rows_per_record = max(self.rows_per_record, run.count // len(run.positions))
        shapes = []
        for spec in self._specs:
            values = call.rows.get(spec.name)
            shapes.append(tuple(map(abs, spec.shape)) if values is None else values.shape[1:])
        self._unwritten.setdefault(CallKey(call.members, tuple(shapes)), deque()).append(run)

    def _fail(self, run: _Run, error: Exception) -> None:
        if len(run.positions) == 1:
            self._finish(run, [error])
            return
        self._runs.remove(run)
        self._start_runs(run.positions, are_batched=False)  # only the record at fault gets the error

    def _finish(self, run: _Run, outcomes: Sequence[Tensors | Exception]) -> None:
        self._runs.remove(run)
        self.outcomes.update(zip(run.positions, outcomes, strict=True))
        self.unfinished -= len(outcomes)


def _join_outputs(pieces: Sequence[Tensors]) -> Tensors | None:
    if len(pieces) <= 1:
        return pieces[0] if pieces else None
    names = set(pieces[0]).intersection(*pieces)  # with a quorum, a member may miss some rows
    return {name: np.concatenate([piece[name] for piece in pieces]) for name in names}
