"""Estimates Shapley values by antithetic permutation sampling. Pure.

Each background row has one permutation of the columns, and two walks: one in the permutation's order, and one in the
reverse. A walk starts at its background row, and each step replaces one column with the record's value, until the row
is the record. The change of the result in a step is credited to that column.

The credits of a walk add up to the record's result minus that of the background row, so the values add up to the
prediction minus the base value. The two walks together are exact for interactions of two columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.explanation import list_explained_columns, name_explained_columns

Array = NDArray[Any]

_DIRECTIONS = 2


@dataclass(frozen=True, slots=True)
class Attribution:
    """The explanation of one number. `values` and `standard_errors` have one entry for each column."""

    prediction: float
    base_value: float
    values: NDArray[np.float64]
    standard_errors: NDArray[np.float64]


class Background:
    """The background rows and their permutations, which are the same for every record and on every replica."""

    def __init__(self, specs: Sequence[TensorSpec], inputs: Sequence[Array]) -> None:
        """`inputs` has the rows of each input, in the shape (rows, *shape)."""
        self.columns = list_explained_columns(specs)
        self.size = len(inputs[0])
        indices = {name: index for index, name in enumerate(self.columns)}
        self.column_indices = [np.array([indices[name] for name in name_explained_columns(spec)]) for spec in specs]
        """For each input, the positions of its columns among all."""
        self.tables = [
            values.reshape(self.size, len(own), -1) for values, own in zip(inputs, self.column_indices, strict=True)
        ]
        """For each input, an array of the shape (rows, columns, elements of a column)."""

        random = np.random.RandomState(0)  # unlike `default_rng`, its stream is the same in every version of NumPy
        permutations = np.array([random.permutation(len(self.columns)) for _ in range(self.size)])
        both_directions = np.stack([permutations, permutations[:, ::-1]], axis=1)
        self.orders = both_directions.reshape(self.size * _DIRECTIONS, -1)
        """For each walk, the column of each step."""
        self.ranks = self.orders.argsort(axis=1).astype(np.int16)
        """For each walk, the step of each column."""

    @property
    def max_rows_per_record(self) -> int:
        """The most rows that one explanation needs, with the record and the background rows."""
        return 1 + self.size + len(self.orders) * (len(self.columns) - 1)


class Walks:
    """The rows that explain one record: the background rows, and then those on the way from them to the record.

    A step whose column already has the record's value changes nothing, and needs no row.
    """

    def __init__(self, background: Background, record: Sequence[Array]) -> None:
        """`record` has one row of each input."""
        self._background = background
        self._record = [row.reshape(table.shape[1:]) for row, table in zip(record, background.tables, strict=True)]
        differs = self._find_differences().repeat(_DIRECTIONS, axis=0)
        self._walks, self._steps = np.nonzero(np.take_along_axis(differs, background.orders, axis=1))
        self._is_first = np.diff(self._walks, prepend=-1) != 0
        self._is_last = np.diff(self._walks, append=-1) != 0

        # A background row is the row of its walks before their first step. The last step reaches the record.
        starts = np.arange(background.size) * _DIRECTIONS
        self._row_walks = np.concatenate([starts, self._walks[~self._is_last]])
        self._row_steps = np.concatenate([np.full(background.size, -1), self._steps[~self._is_last]]).astype(np.int16)
        self.rows = len(self._row_walks)

    def _find_differences(self) -> NDArray[np.bool_]:
        """Return for each background row and column whether the record has another value."""
        background = self._background
        differs = np.zeros((background.size, len(background.columns)), np.bool_)
        for table, own, row in zip(background.tables, background.column_indices, self._record, strict=True):
            is_equal = table == row
            if table.dtype.kind == "f":
                is_equal |= np.isnan(table) & np.isnan(row)
            differs[:, own] |= ~is_equal.all(axis=2)
        return differs

    def build_rows(self, start: int, stop: int) -> list[Array]:
        """Return a range of the rows, as one array for each input."""
        background = self._background
        walks = self._row_walks[start:stop]
        is_replaced = background.ranks[walks] <= self._row_steps[start:stop, np.newaxis]
        sources = walks // _DIRECTIONS
        inputs = []
        for table, own, row in zip(background.tables, background.column_indices, self._record, strict=True):
            inputs.append(np.where(is_replaced[:, own, np.newaxis], row, table[sources]))
        return inputs

    def attribute(self, prediction: float, results: NDArray[np.float64]) -> Attribution:
        """Return the explanation, given the result of the record and those of all rows."""
        background = self._background
        start_results = results[: background.size]
        after = np.full(len(self._walks), prediction)
        after[~self._is_last] = results[background.size :]
        before = np.roll(after, 1)
        before[self._is_first] = start_results[self._walks[self._is_first] // _DIRECTIONS]

        credits = np.zeros(background.orders.shape)
        credits[self._walks, background.orders[self._walks, self._steps]] = after - before
        # The two walks of a background row are not independent, so their mean is one sample.
        samples = credits.reshape(background.size, _DIRECTIONS, -1).mean(axis=1)
        standard_errors = samples.std(axis=0, ddof=1) / np.sqrt(background.size)
        return Attribution(prediction, float(start_results.mean()), samples.mean(axis=0), standard_errors)
