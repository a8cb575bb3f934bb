"""Instances execute batches on a device, some of them asynchronously."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Model
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.engines.cuda.executor import RequestIds

NonFiniteRows = NDArray[np.bool_] | None
"""Which rows of a batch hold a NaN or an infinity; None if none does."""


class ComputeFunction(Protocol):
    """Computes a batch while its caller waits."""

    def __call__(self, rows: Rows, *, individually: bool = True) -> NonFiniteRows:
        """See `TableAdapter.compute`."""


class ModelInstance(Protocol):
    """Executes the batches of some cells of one device."""

    def computing(self, cell: int) -> ComputeFunction:
        """What computes a cell's batches.

        Rows are read, and answers written, where they are in the arena. Their shapes have to be fixed.
        """

    def model(self, cell: int) -> Model:
        """A cell's model: for rows whose shapes vary."""


class BatchFuture(Protocol):
    """A batch that an instance has begun."""

    def done(self) -> bool:
        """Whether `result` has nothing to wait for."""

    def result(self) -> NonFiniteRows:
        """Wait until the answers are written; returns and raises what `TableAdapter.compute` does."""


class AsyncInstance(ModelInstance, Protocol):
    """An instance that has several batches in flight: its device copies some while it computes others."""

    batches: int
    """How many it may have at once, of all its cells together."""
    in_order: bool
    """Whether batches of all cells end in the order in which they were begun, and not only those of each."""

    def begin(self, cell: int, rows: Rows, requests: RequestIds, *, individually: bool = True) -> BatchFuture:
        """Begin a batch.

        Args:
            cell: Whose it is.
            rows: Of the arena.
            requests: For each row the number of its request: what another cell has copied need not be copied again.
            individually: See `TableAdapter.compute`.

        Raises:
            Exception: whatever the model raises at once.
        """

    def idle(self, cell: int) -> bool:
        """Whether the device could compute a batch of the cell at once. Until then one that may still grow can wait."""

    def sleep(self, doorbell: int, seconds: float) -> None:
        """Sleep until the doorbell is rung, a batch is done, or the device is idle, but no longer than so.

        It may end early. The seconds may be infinite.
        """


class SyncInstance:
    """Models on cores, which two batches at once would only have to share."""

    def __init__(self, models: Mapping[int, Model], adapters: Mapping[int, BatchAdapter]) -> None:
        """By cell: the models, and their ways through the arena where all shapes are fixed."""
        self._models = models
        self._adapters = adapters

    def computing(self, cell: int) -> ComputeFunction:
        """See `Instance.computing`."""
        return self._adapters[cell].compute if self._adapters else _reject_variable_shapes

    def model(self, cell: int) -> Model:
        """See `Instance.model`."""
        return self._models[cell]


def _reject_variable_shapes(rows: Rows, *, individually: bool = True) -> NonFiniteRows:
    raise AssertionError("rows whose shapes vary have no adapter")
