"""Runs a batch through a model, from input rows to output rows: as cells serve it, and as profiles measure it."""

from __future__ import annotations

import mmap
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import (
    check_outputs,
    exclude_nan_inputs,
    find_non_finite_rows,
    random_rows,
    warm_up,
)
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.engines.fusion.sums import FusedSums
from ensemble_runtime.members.preprocess_cache import PreprocessCache, Rows

__all__ = ["BatchAdapter", "Rows", "SyntheticBatches", "allocate_shared_table"]


@dataclass(frozen=True, slots=True)
class BatchAdapter:
    """A model between the table that its rows stand in and the table that its answers go to; all shapes are fixed."""

    member: str
    model: Model
    inputs: Sequence[Array]
    """(rows, *shape) of each input."""
    outputs: Sequence[Array]
    """The same of each output."""
    specs: Sequence[TensorSpec]
    """Of the outputs."""
    shared: PreprocessCache | None = None
    """Where other members may have prepared its rows."""
    sums: FusedSums | None = None
    """Of a fold that adds up its members."""

    @property
    def written(self) -> list[Array]:
        """All tables that answers go to: those of the outputs, and of sums."""
        return [*self.outputs, *(self.sums.tables if self.sums else ())]

    def compute(self, rows: Rows, *, individually: bool = True) -> NDArray[np.bool_] | None:
        """Gather rows (adjacent ones are read in place), compute and check them, and write the answers.

        Args:
            rows: Of the tables.
            individually: Of a fold with sums: write what each member answers as well. Where a sum is no number that is
                done in any case, so that the member at fault can be told.

        Returns:
            Which rows hold a NaN or an infinity though none came in with them; None if none does.

        Raises:
            Exception: whatever the model raises; ModelInvalidError where its answers have another shape or datatype.
        """
        inputs = [table[rows] for table in self.inputs]
        shared = self.shared
        answers = self.model.predict(inputs) if shared is None else shared.predict(self.model, rows, inputs)
        return self.put(rows, answers, len(inputs[0]), individually=individually)

    def put(
        self, rows: Rows, answers: list[Array], count: int, *, individually: bool = True
    ) -> NDArray[np.bool_] | None:
        """Check and write the answers of so many rows; see `compute`."""
        check_outputs(self.member, answers, self.specs, count)
        if self.sums is not None and self.sums.add_up(rows, answers) and not individually:
            return None
        return self.write_outputs(rows, answers)

    def write_outputs(self, rows: Rows, answers: Sequence[Array]) -> NDArray[np.bool_] | None:
        """Write answers that have been checked, and no sums; see `compute`."""
        for table, values in zip(self.outputs, answers, strict=True):
            table[rows] = values
        bad = find_non_finite_rows(answers)
        return None if bad is None else exclude_nan_inputs(bad, [table[rows] for table in self.inputs])

    def add_up(self, rows: Rows) -> None:
        """Write the sums of answers that are in the tables already, where they are wanted."""
        if self.sums is not None:
            self.sums.add_up(rows, [table[rows] for table in self.outputs])


class SyntheticBatches:
    """A member and made-up rows for it, with which it computes as its cell does.

    The rows stand in memory that is shared, as the arena's are: it is not counted as the cell's. Rows of a batch are
    not adjacent, as those of many small requests are not. Variable dimensions have their maximum length.
    """

    def __init__(
        self, member: str, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], largest: int
    ) -> None:
        """`largest`: the largest batch that will be asked for."""
        self._inputs, self._outputs = inputs, outputs
        self._random = np.random.default_rng(0)
        self._made = 0
        self._warm: set[int] = set()
        """Sizes that the model has seen."""
        self.adapter = BatchAdapter(
            member,
            model,
            [allocate_shared_table(spec, largest) for spec in inputs],
            [allocate_shared_table(spec, largest) for spec in outputs],
            outputs,
        )

    def rows(self, size: int) -> Rows:
        """A batch of so many, for which the model is warmed up."""
        adapter = self.adapter
        if size not in self._warm:
            warm_up(adapter.member, adapter.model, self._inputs, self._outputs, size)
        for row in range(self._made, size):  # a row at a time: made-up rows take twice their room while they are made
            for table, spec in zip(adapter.inputs, self._inputs, strict=True):
                table[row] = random_rows(spec, 1, spec.max_length, self._random)[0]
        self._made = max(self._made, size)
        return slice(0, 1) if size == 1 else self._random.permutation(size)

    def batch(self, size: int) -> Callable[[], object]:
        """What computes a batch of so many rows, warmed up for it."""
        times = 1 if size in self._warm else 2
        adapter, rows = self.adapter, self.rows(size)

        def compute() -> object:
            return adapter.compute(rows)

        for _ in range(times):
            compute()
        self._warm.add(size)
        return compute


def allocate_shared_table(spec: TensorSpec, rows: int) -> Array:
    """A table of so many rows in shared memory; pages that are never written take no room."""
    shape = [spec.max_length if dimension == -1 else dimension for dimension in spec.shape]
    memory = mmap.mmap(-1, max(1, rows * int(np.prod(shape)) * np.dtype(spec.numpy).itemsize))
    table: Array = np.frombuffer(memory, spec.numpy, rows * int(np.prod(shape))).reshape(rows, *shape)
    return table
