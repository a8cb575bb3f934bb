"""Selects the padded batch size for a model that keeps the cuDNN plans of only one shape.

ONNX Runtime's convolutions do so before release 1.32. Each change of the batch size plans all of them again, which
takes many times as long as a batch. A session for each size would avoid that, but would hold the weights and the
activations again.
"""

from __future__ import annotations

from collections.abc import Callable

_MIN_PATIENCE = 8
_MAX_PATIENCE = 4096
"""Even the worst sequence of sizes then plans in fewer than one of a thousand batches."""
_BACKOFF = 8


class StickyBatchSize:
    """Stays at the size that is planned, unless a batch is larger or many in a row are smaller.

    Whenever a decrease is followed by an increase, the next decrease needs a longer run of small batches.
    """

    def __init__(self, is_serving: Callable[[], bool]) -> None:
        """Until `is_serving` returns true, each size runs as it is, so that verification and profiles cover it."""
        self._is_serving = is_serving
        self._planned = 0
        self._patience = _MIN_PATIENCE
        self._has_decreased = False
        self._small_batches = 0
        self._largest_small = 0
        self.may_decrease = True
        """False while the model computes only samples and retries, which say little about the next batches."""

    def select(self, size: int) -> int:
        """Return the size at which a batch of `size` rows runs."""
        if not self._is_serving():
            return self.restart(size)
        if size >= self._planned:
            if size > self._planned and self._has_decreased:
                self._patience = min(_BACKOFF * self._patience, _MAX_PATIENCE)
                self._has_decreased = False
            return self.restart(size)

        self._small_batches += 1
        self._largest_small = max(self._largest_small, size)
        if self.may_decrease and self._small_batches >= self._patience:
            self._has_decreased = True
            return self.restart(self._largest_small)
        return self._planned

    def restart(self, size: int) -> int:
        """Record that the model plans this size now, and return it."""
        self._planned = size
        self._small_batches = 0
        self._largest_small = 0
        return size
