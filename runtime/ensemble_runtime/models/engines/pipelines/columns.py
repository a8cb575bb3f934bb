"""The kernel of a ColumnTransformer, which selects the columns of each branch and joins their results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain
from typing import Any

import numpy as np
from scipy import sparse

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.base import UnsupportedBatchError
from ensemble_runtime.models.engines.pipelines.step import Step, has_frame_output
from ensemble_runtime.models.engines.pipelines.table import Names, Table, from_library, to_library, to_matrix


@dataclass(frozen=True)
class _Branch:
    """One transformer, and its columns."""

    step: Step
    positions: list[int]
    """Among the columns of training."""
    takes_vector: bool
    weight: float | None

    def transform(self, features: Any, positions: list[int]) -> Any:
        """Transform the columns at these positions."""
        if isinstance(features, Table):
            table = features.select(positions)
            selected = table.build_frame()[table.names[0]] if self.takes_vector else table
        else:
            matrix = to_matrix(features)[:, positions]
            selected = matrix[:, 0] if self.takes_vector else matrix
        result = self.step(selected)
        return from_library(result if self.weight is None else to_library(result) * self.weight)


class ColumnTransformer:
    """Runs the branches one after another."""

    def __init__(self, transformer: Any, compile_step: Callable[[Any], Step]) -> None:
        self._training_names = getattr(transformer, "feature_names_in_", None)
        self._is_sparse = transformer.sparse_output_
        self._has_frame_output = has_frame_output(transformer)
        self._find_positions = lru_cache(maxsize=1)(self._match_columns)
        self._branches = []
        weights = transformer.transformer_weights or {}
        for name, step, columns in transformer.transformers_:
            positions = list(transformer._transformer_to_input_indices[name])
            if step != "drop" and positions:
                self._branches.append(_Branch(compile_step(step), positions, np.isscalar(columns), weights.get(name)))

    def __call__(self, features: Any) -> Any:
        selections = self._find_positions(features.names if isinstance(features, Table) else None)
        blocks = []
        for branch, positions in zip(self._branches, selections, strict=True):
            blocks.append(branch.transform(features, positions))
        if any(block.shape[0] != len(features) for block in blocks):
            raise UnsupportedBatchError("a branch has changed the number of rows")
        if self._is_sparse:
            return _join_sparse(blocks)
        if self._has_frame_output and all(isinstance(block, Table) for block in blocks):
            return _join_tables(blocks)
        return np.concatenate(list(map(_to_dense, blocks)), axis=1)

    def _match_columns(self, names: Names | None) -> list[list[int]]:
        """Return the positions of each branch's columns. A table may lack the dropped ones, or have another order."""
        if names is None or self._training_names is None:
            return [branch.positions for branch in self._branches]
        positions = {name: position for position, name in enumerate(names)}
        selections = []
        for branch in self._branches:
            selections.append([positions[name] for name in self._training_names[branch.positions]])
        return selections


def _to_dense(block: Any) -> Array:
    return to_matrix(block.toarray() if sparse.issparse(block) else block)


def _join_tables(tables: Sequence[Table]) -> Table:
    names = tuple(chain.from_iterable(table.names for table in tables))
    return Table(names, list(chain.from_iterable(table.arrays for table in tables)))


def _join_sparse(blocks: Sequence[Any]) -> Any:
    """Return what `sparse.hstack` does, which spends most of its time on validating intermediate matrices."""
    entries = []
    width = 0
    for block in blocks:
        rows, columns, values = _list_entries(block)
        entries.append((rows, columns + width, values))
        width += block.shape[1]
    rows, columns, values = map(np.concatenate, zip(*entries, strict=True))
    order = np.argsort(rows * width + columns, kind="stable")
    example = next(filter(sparse.issparse, blocks)).tocsr()
    height = example.shape[0]
    row_starts = rows[order].searchsorted(np.arange(height + 1))
    return type(example)((values[order], columns[order].astype(np.int32), row_starts.astype(np.int32)), (height, width))


def _list_entries(block: Any) -> tuple[Array, Array, Array]:
    """Return the row, the column and the value of each entry. Only a sparse block can have entries that are 0."""
    if sparse.issparse(block):
        compressed = block.tocsr()
        rows = np.arange(block.shape[0]).repeat(np.diff(compressed.indptr))
        return rows, compressed.indices, compressed.data
    matrix = to_matrix(block)
    if matrix.dtype == object:
        matrix = matrix.astype(np.float64)
    rows, columns = matrix.nonzero()
    return rows, columns, matrix[rows, columns]
