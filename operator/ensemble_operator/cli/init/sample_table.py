"""Describes the columns of `--data`: their types, and their first values. Pure."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.config.model_description import SampleColumn
from ensemble_runtime.util.column_values import ColumnValueError, convert_column
from ensemble_runtime.util.columns import is_text_column
from ensemble_runtime.util.tables import DataError

_ROWS = 32
"""The rows on which the models are tried."""
_MAX_TYPED_ROWS = 10_000
"""The rows whose strings are checked for dates."""
_DATE_LENGTH = len("2024-01-31")
_TYPE_OF_KIND = {"b": ColumnType.BOOLEAN, "i": ColumnType.INTEGER, "u": ColumnType.INTEGER, "f": ColumnType.FLOAT}


def describe_column(name: str, values: NDArray[Any]) -> SampleColumn:
    """Describe a column as the reader has parsed it. One that no type fits, such as nested objects, has no values."""
    column_type = _find_type(name, values)
    try:
        spelled = convert_column(name, values[:_ROWS], column_type, "BYTES").tolist()
    except ColumnValueError:
        spelled = [""] * len(values[:_ROWS])
    if column_type is ColumnType.BOOLEAN:
        spelled = [text and str(int(text == "true")) for text in spelled]
    column = SampleColumn(name=name, type=column_type, values=tuple(text[:TEXT_BYTES] for text in spelled))
    if column_type is ColumnType.INTEGER:
        largest = max((abs(value) for value in values.tolist() if isinstance(value, int)), default=0)
        return column.model_copy(update={"largest": largest})
    if column_type is not ColumnType.STRING:
        return column
    distinct = frozenset(value for value in values.tolist() if isinstance(value, str) and value)
    largest = max((len(text.encode(errors="replace")) for text in distinct), default=0)
    stray_cell = _describe_stray_cell(name, values)
    return column.model_copy(update={"distinct": distinct, "largest": largest, "stray_cell": stray_cell})


def _find_type(name: str, values: NDArray[Any]) -> ColumnType:
    if values.dtype.kind in _TYPE_OF_KIND:
        return _TYPE_OF_KIND[values.dtype.kind]
    if values.dtype.kind == "M":
        return ColumnType.DATE if values.dtype == "datetime64[D]" else ColumnType.TIMESTAMP
    first_rows = values[:_MAX_TYPED_ROWS]
    present = [value for value in first_rows.tolist() if value is not None and value != ""]
    if present and all(isinstance(value, int) for value in present):  # beyond 64 bits
        return ColumnType.INTEGER
    try:
        convert_column(name, first_rows, ColumnType.TIMESTAMP, "BYTES")
    except ColumnValueError:
        return ColumnType.STRING
    if not present:
        return ColumnType.STRING
    return ColumnType.DATE if all(len(str(value)) == _DATE_LENGTH for value in present) else ColumnType.TIMESTAMP


def _describe_stray_cell(name: str, values: NDArray[Any]) -> str:
    """Return the error for a column that mixes numbers and text. It applies only if a model takes numbers."""
    try:
        is_text_column(name, np.asarray(values[:_MAX_TYPED_ROWS]))
    except DataError as error:
        return str(error)
    return ""
