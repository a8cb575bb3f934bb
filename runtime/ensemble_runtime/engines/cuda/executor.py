"""The interface of ways to execute a member's batches on a GPU."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows

if TYPE_CHECKING:
    from ensemble_runtime.engines.cuda.memory import DeviceInputs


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


# Threads in which members compute on a GPU, each in a stream of its own.


def create_compute_thread(name: str) -> ThreadPoolExecutor:
    """A single thread, whose work is done in its order."""
    return ThreadPoolExecutor(1, name, _use_own_stream)


class ThreadBoundModel:
    """A model that computes in the thread of its batches: a session of CUDA graphs bears no other beside it."""

    def __init__(self, model: Model, thread: ThreadPoolExecutor) -> None:
        """Of a thread that is not the caller's."""
        self._model, self._thread = model, thread

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self._thread.submit(self._model.predict, inputs).result()


def _use_own_stream() -> None:
    """Torch computes in one stream for all threads of a process unless it is told otherwise."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_available():
        torch.cuda.set_stream(torch.cuda.Stream())
