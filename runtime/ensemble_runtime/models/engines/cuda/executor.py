"""The interface of executors, which run a member's batches on a GPU, and the threads that they run in."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.checks.comparators import Scale
from ensemble_runtime.models.backends.base import Array, Model, Rows
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs, RequestIds

FinishBatch = Callable[[], NDArray[np.bool_] | None]
"""Waits for a batch and writes its outputs. It returns and raises like `BatchAdapter.compute`."""
LaunchBatch = Callable[[], FinishBatch]
"""Enqueues the computation of a batch on the device."""


class BatchExecutor(Protocol):
    """Runs batches in three steps: begin, launch and finish.

    Each step is called in batch order. Different steps of different batches may overlap.
    """

    scales: Sequence[Scale]
    """The scale of each written table in the verification; see `EngineGuard`."""

    def begin(self, rows: Rows, requests: RequestIds, *, individually: bool = True) -> LaunchBatch:
        """Start uploading rows to the device. For `individually`, see `BatchAdapter.compute`."""

    def rebind(self, adapter: BatchAdapter, device_inputs: DeviceInputs) -> BatchExecutor:
        """Return the same executor, reading from and writing to other tables."""


class SyncExecutor:
    """An executor that calls the model directly, and blocks while it copies and computes."""

    def __init__(self, adapter: BatchAdapter) -> None:
        """Run the adapter's model."""
        self._adapter, self.model = adapter, adapter.model
        self.scales: Sequence[Scale] = ()

    def rebind(self, adapter: BatchAdapter, _: object) -> SyncExecutor:
        return SyncExecutor(replace(adapter, model=self._adapter.model))

    def begin(self, rows: Rows, _: RequestIds, *, individually: bool = True) -> LaunchBatch:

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
        return self._thread.submit(self._model.predict, inputs).result()


@contextmanager
def search_convolution_algorithms() -> Iterator[None]:
    """Let cuDNN time its algorithms for the shapes that this thread runs in torch for the first time.

    The search repeats for each thread and batch size and delays readiness, so it pays off only for full batches.
    """
    if (torch := _find_torch()) is None:
        yield
        return
    before, torch.backends.cudnn.benchmark = torch.backends.cudnn.benchmark, True
    try:
        yield
    finally:
        torch.backends.cudnn.benchmark = before


def release_device_memory() -> None:
    """Return the device memory of discarded objects to the driver. torch would keep it in its cache."""
    gc.collect()
    if (torch := _find_torch()) is not None:
        torch.cuda.empty_cache()


def _use_own_stream() -> None:
    """Give this thread its own stream. By default, torch uses one stream for all threads of a process."""
    if (torch := _find_torch()) is not None:
        torch.cuda.set_stream(torch.cuda.Stream())


def _find_torch() -> Any:
    """Return torch if a member has imported it and it can use the GPU."""
    torch = sys.modules.get("torch")
    return torch if torch is not None and torch.cuda.is_available() else None
