"""Runs a model on rows of shared-memory tables, in the same way for serving and for profiling."""

from __future__ import annotations

import mmap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.models.backends.base import Array, Model, Rows, SumTerms
from ensemble_runtime.models.backends.checks import (
    check_outputs,
    exclude_nan_inputs,
    find_non_finite_rows,
    make_longest_batch,
    warm_up,
)

__all__ = ["BatchAdapter", "FusedSums", "Rows", "SyntheticBatches", "allocate_shared_table"]

_BLOCK_ELEMENTS = 2**15
"""Larger rows are summed in blocks of this size, whose intermediate results stay in the CPU's cache."""


@dataclass(frozen=True, slots=True)
class FusedSums:
    """The weighted sums of a fused group and their destination tables, one for each output of the ensemble.

    They are computed in the group's cell, so that only the sum leaves the cell when the rule is a sum.
    """

    terms: Sequence[SumTerms]
    tables: Sequence[Array]
    """The table of each output, of shape (rows, *shape)."""

    def add_up(self, rows: Rows, outputs: Sequence[Array]) -> bool:
        """Compute and write the sums of all members' outputs; see `put`."""
        is_finite = True
        for table, terms in zip(self.tables, self.terms, strict=True):
            if table.size > _BLOCK_ELEMENTS * len(table):
                is_finite &= _write_sum_in_blocks(table, rows, outputs, terms)
            else:
                table[rows] = total = weighted_sum(outputs, terms)
                is_finite &= find_non_finite_rows([total]) is None
        return is_finite

    def put(self, rows: Rows, sums: Sequence[Array]) -> bool:
        """Write the sums, and return whether they are finite, which implies that all their terms are."""
        for table, values in zip(self.tables, sums, strict=True):
            table[rows] = values
        return find_non_finite_rows(sums) is None


def _write_sum_in_blocks(table: Array, rows: Rows, outputs: Sequence[Array], terms: SumTerms) -> bool:
    """Write a weighted sum without temporary tensors of its size, and return whether it is finite."""
    is_finite = True
    for position, row in enumerate(np.arange(len(table))[rows]):
        destination = table[row].reshape(-1)
        sources = {index: outputs[index][position].reshape(-1) for index, _ in terms}
        for start in range(0, len(destination), _BLOCK_ELEMENTS):
            block = slice(start, start + _BLOCK_ELEMENTS)
            total = weighted_sum({index: source[block] for index, source in sources.items()}, terms)
            destination[block] = total
            is_finite &= find_non_finite_rows([total]) is None
    return is_finite


def weighted_sum(outputs: Sequence[Array] | Mapping[int, Array], terms: SumTerms) -> Array:
    """Return the weighted sum of tensors, with the same rounding as the combiner."""
    (first, weight), *others = terms
    total: Array = outputs[first] * weight
    for index, weight in others:
        total += outputs[index] * weight
    return total


class RowCache(Protocol):
    """A cache that needs to know which table rows a batch consists of; see `members.preprocess_cache`."""

    def predict(self, model: Model, rows: Rows, inputs: Sequence[Array]) -> list[Array]:
        """Run the model on `inputs`, which were gathered from `rows`."""


@dataclass(frozen=True, slots=True)
class BatchAdapter:
    """Connects a model to its input and output tables. All shapes are fixed."""

    member: str
    model: Model
    inputs: Sequence[Array]
    """One table of shape (rows, *shape) per input."""
    outputs: Sequence[Array]
    """One table of shape (rows, *shape) per output."""
    specs: Sequence[TensorSpec]
    shared: RowCache | None = None
    """The cache of preprocessed rows that this member shares with others."""
    sums: FusedSums | None = None
    """Set for a fused group that sums its members' outputs."""

    @property
    def written(self) -> list[Array]:
        """All tables that are written: outputs and sums."""
        return [*self.outputs, *(self.sums.tables if self.sums else ())]

    def compute(self, rows: Rows, *, individually: bool = True) -> NDArray[np.bool_] | None:
        """Gather rows (contiguous rows are not copied), run the model, and check and write the outputs.

        Args:
            rows: Row indices into the tables.
            individually: For a fused group with sums, also write each member's outputs. They are always written if a
                sum is not finite, so that the responsible member can be identified.

        Returns:
            A mask of the rows with non-finite outputs and no NaN in their inputs, or None if there are none.

        Raises:
            Exception: Any error of the model; `ModelInvalidError` if an output has the wrong shape or datatype.
        """
        inputs = [table[rows] for table in self.inputs]
        shared = self.shared
        results = self.model.predict(inputs) if shared is None else shared.predict(self.model, rows, inputs)
        return self.put(rows, results, len(inputs[0]), individually=individually)

    def put(
        self, rows: Rows, results: list[Array], count: int, *, individually: bool = True
    ) -> NDArray[np.bool_] | None:
        """Check and write the outputs of `count` rows; see `compute`."""
        check_outputs(self.member, results, self.specs, count)
        if self.sums is not None and self.sums.add_up(rows, results) and not individually:
            return None
        return self.write_outputs(rows, results)

    def write_outputs(self, rows: Rows, results: Sequence[Array]) -> NDArray[np.bool_] | None:
        """Write outputs that have already been checked, without sums; see `compute`."""
        for table, values in zip(self.outputs, results, strict=True):
            if values.shape[1:] == table.shape[1:]:
                table[rows] = values
            else:  # a variable dimension of `SyntheticBatches`
                table[:, *map(slice, values.shape[1:])][rows] = values
        bad = find_non_finite_rows(results)
        return None if bad is None else exclude_nan_inputs(bad, [table[rows] for table in self.inputs])

    def add_up(self, rows: Rows) -> None:
        """Write the sums, if there are any, of outputs that are already in the tables."""
        if self.sums is not None:
            self.sums.add_up(rows, [table[rows] for table in self.outputs])


class SyntheticBatches:
    """Synthetic batches that run through a `BatchAdapter`, as they would in a cell.

    Like the arena, the tables are in shared memory, which does not count as the cell's memory. A batch's rows are
    shuffled, as those of many small requests are. Variable dimensions have their maximum length.
    """

    def __init__(
        self, member: str, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], largest: int
    ) -> None:
        """`largest` is the maximum batch size."""
        self._inputs, self._outputs = inputs, outputs
        self._random = np.random.default_rng(0)
        self._filled_rows = 0
        self._warm: set[int] = set()
        """Batch sizes that have been warmed up."""
        self.adapter = BatchAdapter(
            member,
            model,
            [allocate_shared_table(spec, largest) for spec in inputs],
            [allocate_shared_table(spec, largest) for spec in outputs],
            outputs,
        )

    def rows(self, size: int) -> Rows:
        """Warm up the model for a batch size, and return the row indices of such a batch."""
        adapter = self.adapter
        if size not in self._warm:
            warm_up(adapter.member, adapter.model, self._inputs, self._outputs, size)
        for row in range(self._filled_rows, size):  # one by one, because generating rows doubles their memory
            for table, values in zip(adapter.inputs, make_longest_batch(self._inputs, 1, self._random), strict=True):
                table[row] = values[0]
        self._filled_rows = max(self._filled_rows, size)
        return slice(0, 1) if size == 1 else self._random.permutation(size)

    def batch(self, size: int) -> Callable[[], object]:
        """Return a warmed-up function that runs a batch of this size."""
        times = 1 if size in self._warm else 2
        compute = partial(self.adapter.compute, self.rows(size))
        for _ in range(times):
            compute()
        self._warm.add(size)
        return compute


def allocate_shared_table(spec: TensorSpec, rows: int) -> Array:
    """Allocate a table in shared memory; untouched pages use no memory."""
    shape = [spec.max_length if dimension == -1 else dimension for dimension in spec.shape]
    memory = mmap.mmap(-1, max(1, rows * int(np.prod(shape)) * np.dtype(spec.numpy).itemsize))
    table: Array = np.frombuffer(memory, spec.numpy, rows * int(np.prod(shape))).reshape(rows, *shape)
    return table
