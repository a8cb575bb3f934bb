"""Requests that belong to a trace: what cells and shards have to know of them, and what cells have noted."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.dispatch.port import MemberBatch, RequestOptions
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import PROPAGATES_TRACE, TIMED
from ensemble_runtime.shm.traces import CELL_SHIFT, ROWS_MASK, TAKEN


class RequestTracer:
    """Those of a pipeline."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._names = [member.name for member in arena.config.members]

    def begin(self, lease: RowLease, options: RequestOptions) -> int:
        """A request is about to be sent to members; returns the bits that its flags need."""
        trace, traces = options.trace, self._arena.traces
        assert trace is not None
        lease.trace = trace
        if traces.carries:
            traces.put_context(lease.slot, str(trace.context), trace.context.state)
        records_batches = TIMED if trace.records_batches and len(traces.times) else 0
        trace.sent(options.only)
        return records_batches | (PROPAGATES_TRACE if traces.carries else 0)

    def end(self, lease: RowLease) -> None:
        """No cell has rows of a request any more: tell when they had."""
        trace = lease.trace
        if trace is None or not trace.records_batches:
            return
        times = self._arena.traces.times[:, lease.base : lease.base + lease.rows]
        noted = np.argwhere(times[:, :, TAKEN] >= trace.since).tolist()
        trace.settled([self._batch(member, *times[member, row].tolist()) for member, row in noted])

    def _batch(self, member: int, taken: int, began: int, ended: int, cell_and_rows: int) -> MemberBatch:
        cell = self._arena.config.cells[cell_and_rows >> CELL_SHIFT]
        rows = cell_and_rows & ROWS_MASK
        return MemberBatch(self._names[member], cell.device, cell.batch_size, rows, taken, began, ended)
