"""Applies the `columnTypes` of the inputs to requests.

Values are first decoded as for an input without types, which is fast. Only if that fails are they converted one by one,
which accepts nulls and other representations, or else names the row and the column. `TypedInputCheck` then completes
the work in the arena, for every protocol alike.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType, TensorSpec
from ensemble_runtime.data.tables.column_values import INTEGER_LIMITS, ColumnValueError, convert_column
from ensemble_runtime.data.tables.sent_records import parse_number_text
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.util.wire_elements import encode_texts, round_to_bf16

Array = NDArray[Any]

_ZERO_AND_ONE = frozenset((0, 1))


def convert_values(spec: TensorSpec, values: Array, start: int = 0) -> Array:
    """Convert a client's values to the elements of a typed input. Texts become `bytes` objects, without padding.

    Args:
        spec: The input.
        values: Shape (rows, width), of any dtype: one column, or the whole input.
        start: The position of the first of them within the input's flattened row.

    Raises:
        RequestError: 400 with the row and the column of a value that does not fit its type.
    """
    count = len(spec.column_types or ())
    converted = np.empty(values.shape, object if spec.text else spec.numpy)
    for offset in range(min(count, values.shape[1])):
        converted[:, offset::count] = _convert_column(spec, (start + offset) % count, values[:, offset::count])
    return round_to_bf16(converted) if spec.datatype == "BF16" else converted


def to_wire_format(elements: Array) -> Array:
    """Return the result of `convert_values` as `decode_tensor` would: flat, and texts with their length prefixes."""
    flat = elements.ravel()
    return np.frombuffer(encode_texts(flat.tolist()), np.uint8) if flat.dtype.kind == "O" else flat


def _convert_column(spec: TensorSpec, column: int, values: Array) -> Array:
    assert spec.columns is not None and spec.column_types is not None
    if not spec.text and values.dtype == object:
        values = np.fromiter(map(parse_number_text, values.flat), object, values.size).reshape(values.shape)
    try:
        converted = convert_column(
            spec.columns[column],
            values,
            spec.column_types[column],
            spec.datatype,
            spec.itemsize,
            allow_infinity=spec.allow_infinity,
        )
    except ColumnValueError as error:
        raise bad_request(f"inputs: {error.message.removeprefix('data: ')}") from None
    if not spec.text:
        return converted
    return np.array([text.encode() for text in converted.ravel().tolist()], object).reshape(values.shape)


def _find_columns(spec: TensorSpec, *types: ColumnType) -> list[int]:
    return [column for column, column_type in enumerate(spec.column_types or ()) if column_type in types]


class TypedInputCheck:
    """Checks the columns of one input whose datatype holds more values than their types allow."""

    def __init__(self, spec: TensorSpec) -> None:
        self._spec = spec
        self._dtype = np.dtype(spec.numpy)
        self._width = len(spec.column_types or ())
        self.columns = self._select_columns(spec)
        """The columns that need the check."""
        self.screen = None if spec.text else NumberScreen(spec, self.columns)

    @staticmethod
    def _select_columns(spec: TensorSpec) -> list[int]:
        if spec.text:
            parsed = (ColumnType.FLOAT, ColumnType.INTEGER, ColumnType.BOOLEAN, ColumnType.DATE, ColumnType.TIMESTAMP)
            return _find_columns(spec, *parsed)
        if spec.datatype.fractions:
            return _find_columns(spec, ColumnType.INTEGER, ColumnType.BOOLEAN, ColumnType.CATEGORY)
        return [] if spec.datatype == "BOOL" else _find_columns(spec, ColumnType.BOOLEAN)

    def check(self, raw: memoryview, rows: int) -> None:
        """Check a request's rows in the arena, and rewrite texts in their one spelling.

        Raises:
            RequestError: 400 with the row and the column of a value that does not fit its type.
        """
        if self.screen is not None and self.screen.is_valid(raw):
            return
        table = np.frombuffer(raw, self._dtype).reshape(rows, -1, self._width)
        for column in self.columns:
            table[..., column] = _convert_column(self._spec, column, table[..., column])


class NumberScreen:
    """Recognizes valid numeric rows much faster than converting them column by column."""

    def __init__(self, spec: TensorSpec, columns: Sequence[int]) -> None:
        self._dtype = np.dtype(spec.numpy)
        types = spec.column_types or ()
        self._width = len(types)
        self._limit = INTEGER_LIMITS.get(spec.datatype, math.inf)
        self._columns = np.array(columns, np.intp)
        self._is_integral = np.array([types[column] is not ColumnType.CATEGORY for column in columns])
        is_boolean = np.array([types[column] is ColumnType.BOOLEAN for column in columns])
        self._lower_bounds = np.where(is_boolean, -1.0, -self._limit)
        self._upper_bounds = np.where(is_boolean, 2.0, self._limit)
        # For a single row, `struct` is several times faster than numpy.
        self._row_bytes = self._width * self._dtype.itemsize if spec.datatype.fractions else None
        self._read_checked = self._compile_reader(columns)
        self._read_integers = self._compile_reader(_find_columns(spec, ColumnType.INTEGER))
        self._read_booleans = self._compile_reader(_find_columns(spec, ColumnType.BOOLEAN))

    def _compile_reader(self, columns: Sequence[int]) -> Any:
        """Return a function that unpacks these columns of one row, and skips the others."""
        wanted = set(columns)
        codes = (self._dtype.char if column in wanted else f"{self._dtype.itemsize}x" for column in range(self._width))
        return struct.Struct("<" + "".join(codes)).unpack

    def is_valid(self, raw: memoryview) -> bool:
        """Return whether every value fits its type."""
        if len(raw) == self._row_bytes and self._is_valid_row(raw):
            return True
        values = np.frombuffer(raw, self._dtype).reshape(-1, self._width).take(self._columns, axis=1)
        # Every comparison with NaN is false, so a null passes.
        is_wrong = (values <= self._lower_bounds) | (values >= self._upper_bounds)
        if self._dtype.kind == "f":
            is_wrong |= (values > np.floor(values)) & self._is_integral
        return not np.count_nonzero(is_wrong)

    def _is_valid_row(self, raw: memoryview) -> bool:
        """Return True only for a valid row. A null or a large number needs the general check."""
        return (
            math.hypot(*self._read_checked(raw)) < self._limit
            and all(map(float.is_integer, self._read_integers(raw)))
            and _ZERO_AND_ONE.issuperset(self._read_booleans(raw))
        )
