"""Keeps the other cells of a process off the GPU while one captures a CUDA graph.

A capture changes settings of the whole process. For example, it makes every synchronization an error.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class CaptureLock:
    """A readers-writer lock, which batches share. A capture that waits goes before new batches."""

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._batches = 0
        self._is_reserved = False

    @contextmanager
    def share(self) -> Iterator[None]:
        """Compute a batch beside others. It must have left the GPU at the end of the block."""
        with self._condition:
            self._condition.wait_for(lambda: not self._is_reserved)
            self._batches += 1
        try:
            yield
        finally:
            with self._condition:
                self._batches -= 1
                self._condition.notify_all()

    @contextmanager
    def reserve(self) -> Iterator[None]:
        """Have the GPU alone. Call this on behalf of a batch within `share`, or while there is no batch."""
        with self._condition:
            self._batches -= 1  # two batches that both want to capture must not wait for each other
            self._condition.notify_all()
            self._condition.wait_for(lambda: not self._is_reserved)
            self._is_reserved = True
            self._condition.wait_for(lambda: self._batches <= 0)
        try:
            yield
        finally:
            with self._condition:
                self._is_reserved = False
                self._batches += 1
                self._condition.notify_all()


CAPTURE_LOCK = CaptureLock()
"""A process is bound to one GPU."""
