"""The interface of executors, which run a member's batches on a GPU, and the threads that they run in."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array, Model, Rows
from ensemble_runtime.engines.batch_adapter import BatchAdapter
from ensemble_runtime.engines.cuda.memory import DeviceInputs, RequestIds

__all__ = [
    "BatchExecutor",
    "FinishBatch",
    "LaunchBatch",
    "RequestIds",
    "SyncExecutor",
    "ThreadBoundModel",
    "create_compute_thread",
]

FinishBatch = Callable[[], NDArray[np.bool_] | None]
"""Waits for a batch and writes its outputs. It returns and raises like `BatchAdapter.compute`."""
LaunchBatch = Callable[[], FinishBatch]
"""Enqueues the computation of a batch on the device."""


class BatchExecutor(Protocol):
    """Runs batches in three steps: begin, launch and finish.

    Each step is called in batch order. Different steps of different batches may overlap.
    """

    def begin(self, rows: Rows, requests: RequestIds, *, individually: bool = True) -> LaunchBatch:
        """Start uploading rows to the device. For `individually`, see `BatchAdapter.compute`."""

    def rebind(self, adapter: BatchAdapter, device_inputs: DeviceInputs) -> BatchExecutor:
        """Return the same executor, reading from and writing to other tables."""


class SyncExecutor:
    """An executor that calls the model directly, and blocks while it copies and computes."""

    def __init__(self, adapter: BatchAdapter) -> None:
        """Run the adapter's model."""
        self._adapter = adapter

    def rebind(self, adapter: BatchAdapter, _: object) -> SyncExecutor:
        """See `BatchExecutor.rebind`."""
        return SyncExecutor(replace(adapter, model=self._adapter.model))

    def begin(self, rows: Rows, _: RequestIds, *, individually: bool = True) -> LaunchBatch:
        """See `BatchExecutor.begin`."""

        def compute() -> FinishBatch:
            bad = self._adapter.compute(rows, individually=individually)
            return lambda: bad

        return compute


def create_compute_thread(name: str) -> ThreadPoolExecutor:
    """Return a single thread that runs its tasks in order, on its own CUDA stream."""
    return ThreadPoolExecutor(1, name, _use_own_stream)


class ThreadBoundModel:
    """A model that always runs in its compute thread, because a session with CUDA graphs supports only one thread."""

    def __init__(self, model: Model, thread: ThreadPoolExecutor) -> None:
        """Bind a model to a thread other than the caller's."""
        self._model, self._thread = model, thread

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self._thread.submit(self._model.predict, inputs).result()


def _use_own_stream() -> None:
    """Give this thread its own stream. By default, torch uses one stream for all threads of a process."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_available():
        torch.cuda.set_stream(torch.cuda.Stream())
