"""The kernels of the categorical encoders: look-up tables that the encoder itself has filled."""

from __future__ import annotations

import math
from itertools import chain
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.base import UnsupportedBatchError
from ensemble_runtime.models.engines.pipelines.step import copy_for_arrays
from ensemble_runtime.models.engines.pipelines.table import Table, to_matrix, to_numpy_column

_MAX_EXACT_INTEGER = 2**53
"""NumPy compares larger integers with floats after rounding them, and a dictionary does not."""
_UNKNOWN_TEXT = "\0unknown"
_NO_COLUMN = -1


class _Codes(dict[Any, int]):
    """Maps the values of one column to rows of an encoder's table. The row after its categories is for unknown ones."""

    def __init__(self, categories: Array, first_row: int, *, accepts_unknown: bool) -> None:
        self.takes_numbers = categories.dtype.kind in "biuf"
        if self.takes_numbers and (np.abs(categories.astype(float)) >= _MAX_EXACT_INTEGER).any():
            raise UnsupportedBatchError("a category is too large")
        self._unknown = first_row + len(categories) if accepts_unknown else None
        self._nan = self._unknown
        for row, value in enumerate(categories.tolist(), first_row):
            if value == value:
                self[value] = row
            else:
                self._nan = row

    def __missing__(self, value: Any) -> int:
        row = None
        if value is None or isinstance(value, str):
            row = self._unknown
        elif isinstance(value, int | float) and not math.isinf(value):
            row = self._nan if math.isnan(value) else self._unknown
        if row is None:
            raise UnsupportedBatchError("the encoder may reject a value")
        return row


class _Vocabulary:
    """The categories of all columns of an encoder, numbered consecutively."""

    def __init__(self, encoder: Any) -> None:
        accepts_unknown = getattr(encoder, "handle_unknown", None) != "error"
        self._codes: list[_Codes] = []
        self._values: list[Array] = []
        self.sizes: list[int] = []
        """The number of table rows of each column."""
        for categories in encoder.categories_:
            codes = _Codes(categories, sum(self.sizes), accepts_unknown=accepts_unknown)
            values = categories if codes.takes_numbers else categories.astype(object)
            if accepts_unknown:
                unknown = [float(_MAX_EXACT_INTEGER)] if codes.takes_numbers else np.array([_UNKNOWN_TEXT], object)
                values = np.concatenate((values, unknown))
            self._codes.append(codes)
            self._values.append(values)
            self.sizes.append(len(values))

    def build_frame(self) -> Any:
        """Return an input of the encoder in which each column begins with all its values, in the table's order."""
        columns = [pandas.Series(np.resize(values, max(self.sizes)), dtype=values.dtype) for values in self._values]
        return pandas.concat(columns, axis=1)

    def find_rows(self, features: Any) -> Array:
        """Return the table row of each value, with the shape of the features."""
        columns = map(to_numpy_column, features.arrays) if isinstance(features, Table) else to_matrix(features).T
        rows = []
        for codes, values in zip(self._codes, columns, strict=True):
            if values.dtype.kind not in ("biufO" if codes.takes_numbers else "O"):
                raise UnsupportedBatchError("a column has another type than its categories")
            rows.append(map(codes.__getitem__, values.tolist()))
        by_column = np.fromiter(chain.from_iterable(rows), np.intp, math.prod(features.shape))
        return by_column.reshape(len(rows), -1).T


class ValueEncoder:
    """The kernel of the ordinal and target encoders, which return equally many numbers for each column."""

    def __init__(self, encoder: Any) -> None:
        self._vocabulary = _Vocabulary(encoder)
        sizes = self._vocabulary.sizes
        encoded = copy_for_arrays(encoder).transform(self._vocabulary.build_frame())
        blocks = np.hsplit(encoded, len(sizes))
        self._table: Array = np.concatenate([block[:size] for block, size in zip(blocks, sizes, strict=True)])

    def __call__(self, features: Any) -> Array:
        rows = self._vocabulary.find_rows(features)
        return self._table.take(rows, axis=0).reshape(len(rows), -1)


class OneHotEncoder:
    """Its table holds the output column of each category, if the category has one."""

    def __init__(self, encoder: Any) -> None:
        self._vocabulary = _Vocabulary(encoder)
        unnamed = copy_for_arrays(encoder)
        unnamed.sparse_output = True  # a dense result would grow with the square of the number of categories
        encoded = unnamed.transform(self._vocabulary.build_frame())
        self._sparse_class = type(encoded) if encoder.sparse_output else None
        self._dtype = encoded.dtype
        self._width = 0
        tables = []
        for size, width in zip(self._vocabulary.sizes, encoder._n_features_outs, strict=True):
            rows, columns = encoded[:size, self._width : self._width + width].nonzero()
            table = np.full(size, _NO_COLUMN, np.int32)
            table[rows] = self._width + columns
            tables.append(table)
            self._width += width
        self._table = np.concatenate(tables)

    def __call__(self, features: Any) -> Any:
        columns = self._table.take(self._vocabulary.find_rows(features))
        shape = len(columns), self._width
        has_column = columns != _NO_COLUMN
        rows, _ = has_column.nonzero()
        if self._sparse_class is not None:
            row_starts = rows.searchsorted(np.arange(len(columns) + 1)).astype(np.int32)
            return self._sparse_class((np.ones(len(rows), self._dtype), columns[has_column], row_starts), shape)
        matrix = np.zeros(shape, self._dtype)
        matrix[rows, columns[has_column]] = 1
        return matrix
