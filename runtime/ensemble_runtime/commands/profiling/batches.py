"""Batches for timing, each with other rows than the last.

Repeated rows warm the caches and the branch predictor, which makes a tree ensemble appear several times as fast.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import classify_error, make_longest_batch, summarize_error
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, SyntheticBatches

Sample = Sequence[Sequence[Array]]
"""The user's rows in groups of one shape, with one array per input in each group. It is empty if there are none."""

_POOL_ROWS, _POOL_BYTES = 4096, 16 * 2**20
"""Limits of the rows that batches are drawn from, unless one batch has more."""
_CHUNK_BYTES = 2**16
"""Rows are generated in chunks, because the temporary arrays count as the member's memory."""


def read_sample(path: Path, inputs: int) -> Sample:
    """Read the file that `ensemblectl` writes for ``--data``: the arrays of all groups, in order."""
    with np.load(path, allow_pickle=False) as file:
        arrays = [file[f"arr_{i}"] for i in range(len(file.files))]
    return [arrays[start : start + inputs] for start in range(0, len(arrays), inputs)]


class VariedBatches(SyntheticBatches):
    """Batches that rotate through a pool of rows from the sample, or else from `make_batch`."""

    def __init__(
        self,
        member: str,
        model: Model,
        inputs: Sequence[TensorSpec],
        outputs: Sequence[TensorSpec],
        largest: int,
        sample: Sample = (),
    ) -> None:
        """`largest` is the maximum batch size."""
        self._row_bytes = max(1, sum(spec.row_bytes for spec in inputs))
        self._pool_rows = min(_POOL_ROWS, _POOL_BYTES // (self._row_bytes + sum(spec.row_bytes for spec in outputs)))
        super().__init__(member, model, inputs, outputs, max(largest, self._pool_rows))
        self._sample, self._is_fixed = sample, all(spec.fixed for spec in inputs)
        self._sample_rows = [(group, row) for group, arrays in enumerate(sample) for row in range(len(arrays[0]))]
        self._random.shuffle(self._sample_rows)
        self._adapters = [self.adapter]
        self._warm_copies: set[tuple[int, int]] = set()
        self._position = 0

    def add_copy(self, model: Model) -> None:
        """Make another copy of the model take turns with the first, as the members that share a device do."""
        self._adapters.append(replace(self.adapter, model=model))

    def skip_warm_up(self, size: int) -> None:
        """Time a batch size from its first call, for a model that has already run it."""
        self._warm.add(size)
        self._warm_copies.add((0, size))

    def batch(self, size: int) -> Callable[[], object]:
        """Return a warmed-up function that runs the next batch of this size on the next copy."""
        pool = max(size, self._pool_rows)
        self._fill(pool)
        for copy, adapter in enumerate(self._adapters):
            if (copy, size) not in self._warm_copies:
                self._warm_copies.add((copy, size))
                # Variable dimensions have their maximum length here, so that the memory bounds every request.
                self._run(adapter.compute, self.rows(size))
        self._warm.add(size)
        order, turns = self._random.permutation(size), itertools.cycle(self._adapters)

        def compute() -> None:
            start = self._position if self._position + size <= pool else 0
            self._position = start + size
            if self._sample and not self._is_fixed:
                self._compute_by_shape(next(turns), start, size)
            else:
                self._run(next(turns).compute, slice(start, start + 1) if size == 1 else order + start)

        return compute

    def _run(self, compute: Callable[[Any], object], rows: object) -> object:
        try:
            return compute(rows)
        except Exception as error:  # a model may raise anything
            if not self._sample:
                raise
            message = f"member '{self.adapter.member}': fails on the rows of --data: {summarize_error(error)}"
            raise classify_error(error, message) from error

    def _fill(self, rows: int) -> None:
        step = max(1, _CHUNK_BYTES // self._row_bytes)
        for start in range(self._filled_rows, rows, step):
            end = min(rows, start + step)
            if self._sample and self._is_fixed:
                batch = [values.take(range(start, end), axis=0, mode="wrap") for values in self._sample[0]]
            else:
                batch = make_longest_batch(self._inputs, end - start, self._random)
            for table, values in zip(self.adapter.inputs, batch, strict=True):
                table[start:end] = values
        self._filled_rows = max(self._filled_rows, rows)

    def _compute_by_shape(self, adapter: BatchAdapter, start: int, size: int) -> None:
        """Run one part for each shape in the batch, as a cell does."""
        taken = sorted(self._sample_rows[i % len(self._sample_rows)] for i in range(start, start + size))
        for group, part in itertools.groupby(taken, key=lambda entry: entry[0]):
            rows = [row for _, row in part]
            self._run(adapter.model.predict, [values[rows] for values in self._sample[group]])
