"""Guards batched transforms while they serve: an item must get the same row alone as among other requests' items.

No check at load time finds every dependence, because it may need one unusual item. A sample of the merged batches is
therefore compared, and those between two samples are not. This module does no I/O.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np

from ensemble_runtime.transforms.base import Array, InvalidItemError, Tensors, TransformError, slice_rows
from ensemble_runtime.transforms.chain import count_rows

SAMPLE_INTERVAL = 50
"""After a sample, the process computes for this multiple of the sample's time, so samples take under 2% of it."""
_ROUNDING = 1e-4
"""A matrix product may round a row differently in another batch. Consecutive years differ by more."""


class MergeGuard:
    """Decides when to sample a batch of several requests, and repeats one of its items alone."""

    def __init__(
        self, preprocess: Callable[[Tensors], Tensors], read_cpu_seconds: Callable[[], float] = time.process_time
    ) -> None:
        self._preprocess = preprocess
        self._read_cpu_seconds = read_cpu_seconds
        self._next_sample_seconds = 0.0
        self._random = np.random.default_rng(0)

    def is_sample_due(self) -> bool:
        """Return whether the budget allows a call of `find_dependent_tensor`."""
        return self._read_cpu_seconds() >= self._next_sample_seconds

    def find_dependent_tensor(self, inputs: Tensors, rows: Tensors) -> str | None:
        """Return the name of a tensor of `rows` in which a random item has other values than alone, or None.

        The transforms must not share memory with the arguments; see `copy_tensors`.
        """
        started = self._read_cpu_seconds()
        try:
            return self._compare_item(inputs, rows, int(self._random.integers(count_rows(inputs))))
        except (InvalidItemError, TransformError):  # there is no row to compare with
            return None
        finally:
            finished = self._read_cpu_seconds()
            self._next_sample_seconds = finished + SAMPLE_INTERVAL * (finished - started)

    def _compare_item(self, inputs: Tensors, rows: Tensors, item: int) -> str | None:
        alone = self._preprocess(copy_tensors(slice_rows(inputs, item, 1)))
        differing = [name for name, values in rows.items() if not _is_same_row(values, item, alone[name][0, ...])]
        if not differing:
            return None
        # A transform that is random, or reads the clock, also differs when the whole batch is repeated.
        repeated = self._preprocess(copy_tensors(inputs))
        for name in differing:
            if _is_same_row(rows[name], item, repeated[name][item, ...]):
                return name
        return None


def copy_tensors(tensors: Tensors) -> Tensors:
    """Return copies, because a transform may modify its inputs, and reuse the memory of its rows."""
    return {name: values.copy() for name, values in tensors.items()}


def _is_same_row(batch: Array, item: int, row: Array) -> bool:
    """Return whether a row equals one of a batch, apart from rounding and padding."""
    expected = batch[item, ...]
    if expected.shape != row.shape:  # only the members could show whether the padding matters
        return True
    if batch.dtype.kind != "f":
        return bool(np.array_equal(expected, row))
    # A sum whose terms cancel rounds like the other values of its column.
    magnitudes = np.median(np.nan_to_num(np.abs(batch), posinf=0), axis=0)
    relative = max(_ROUNDING, float(np.finfo(batch.dtype).resolution))
    absolute = np.maximum(relative * magnitudes, relative / 10)
    return bool(np.allclose(expected, row, rtol=relative, atol=absolute, equal_nan=True))
