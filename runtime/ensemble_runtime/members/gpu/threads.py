"""Threads in which members compute on a GPU, each in a stream of its own."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from ensemble_runtime.backends.base import Array, Model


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
