"""The interface of ways to execute a member's batches on a GPU."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows

if TYPE_CHECKING:
    from ensemble_runtime.members.gpu.memory import DeviceInputs

RequestIds = NDArray[np.integer[Any]]
"""For each row of a batch the number of its request, which no other request has meanwhile."""
FinishBatch = Callable[[], NDArray[np.bool_] | None]
"""Waits for a batch and writes its answers; returns and raises what `TableAdapter.compute` does."""
LaunchBatch = Callable[[], FinishBatch]
"""Has the device compute a batch."""


class BatchExecutor(Protocol):
    """A member's way. Of its batches each step is taken in their order; a step of one may be beside another's."""

    def begin(self, rows: Rows, requests: RequestIds, *, individually: bool = True) -> LaunchBatch:
        """Begin to copy rows to the device; for `individually` see `TableAdapter.compute`."""

    def through(self, adapter: BatchAdapter, uploads: DeviceInputs) -> BatchExecutor:
        """The same way between other tables."""


class SyncExecutor:
    """The way of a model that copies and computes by itself, while its caller waits."""

    def __init__(self, adapter: BatchAdapter) -> None:
        """By way of its adapter."""
        self._adapter = adapter

    def through(self, adapter: BatchAdapter, _: object) -> SyncExecutor:
        """See `Way.through`."""
        return SyncExecutor(replace(adapter, model=self._adapter.model))

    def begin(self, rows: Rows, _: RequestIds, *, individually: bool = True) -> LaunchBatch:
        """See `Way.begin`."""

        def compute() -> FinishBatch:
            bad = self._adapter.compute(rows, individually=individually)
            return lambda: bad

        return compute
