"""A simulated device that copies some batches while it computes others."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.simulated import SimulatedModel
from ensemble_runtime.config import IN_FLIGHT
from ensemble_runtime.devices.simulated_clock import STAGES
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.engines.cuda.executor import RequestIds
from ensemble_runtime.shm.doorbells import wait_for_ring_timeout
from ensemble_runtime.workers.instances import BatchFuture, ComputeFunction, NonFiniteRows

_WAKE_LATENCY = 0.001
"""Seconds by which a process that waits for a doorbell may wake late."""
_COMPUTE_STAGE = STAGES.index("seconds")


class _PendingBatch(NamedTuple):
    """A batch whose answers are known, and written when its time is over."""

    end: float
    adapter: BatchAdapter
    rows: Rows
    answers: list[Array]

    def done(self) -> bool:
        """See `Running.done`."""
        return time.monotonic() >= self.end

    def result(self) -> NonFiniteRows:
        """See `Running.result`."""
        if (rest := self.end - time.monotonic()) > 0:
            time.sleep(rest)
        return self.adapter.put(self.rows, self.answers, len(self.answers[0]))


class SimulatedInstance:
    """Batches go up, compute and come down; each of the three takes one batch at a time, in their order."""

    batches = IN_FLIGHT
    in_order = True

    def __init__(self, adapters: Mapping[int, BatchAdapter]) -> None:
        """`adapters`: of simulated models, by cell."""
        self._adapters = adapters
        self._free = [0.0] * len(STAGES)
        """When each stage is done with all that it was given."""
        self._ends: deque[float] = deque()

    def begin(self, cell: int, rows: Rows, _: RequestIds | None = None, *, individually: bool = True) -> BatchFuture:
        """See `Overlapping.begin`."""
        adapter = self._adapters[cell]
        model = adapter.model
        assert isinstance(model, SimulatedModel), "nothing else is simulated"
        inputs = [table[rows] for table in adapter.inputs]
        end = time.monotonic()
        for stage, seconds in enumerate(model.seconds(len(inputs[0]))):
            end = self._free[stage] = max(end, self._free[stage]) + seconds
        self._ends.append(end)
        return _PendingBatch(end, adapter, rows, model.answers(inputs))

    def computing(self, cell: int) -> ComputeFunction:
        """See `Instance.computing`."""
        return lambda rows, *, individually=True: self.begin(cell, rows, individually=individually).result()

    def model(self, cell: int) -> Model:
        """See `Instance.model`."""
        return self._adapters[cell].model

    def idle(self, _: int) -> bool:
        """See `Overlapping.idle`."""
        return time.monotonic() >= self._free[_COMPUTE_STAGE]

    def sleep(self, doorbell: int, seconds: float) -> None:
        """See `Overlapping.sleep`."""
        now = time.monotonic()
        if self._ends and self._ends[0] <= now:
            self._ends.popleft()
            return
        rest = min([seconds, *(end - now for end in (*self._ends, self._free[_COMPUTE_STAGE]) if end > now)])
        if rest > _WAKE_LATENCY:
            wait_for_ring_timeout(rest - _WAKE_LATENCY, doorbell)
        else:
            time.sleep(rest)
