"""Converts columns of scalars between tensors and what the user's functions see: Python values or a DataFrame."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from datetime import date, datetime
from functools import cache
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.functions.layout import Column
from ensemble_runtime.tables.column_values import NULL_TEXT, convert_column
from ensemble_runtime.transforms.base import Array, Tensors

NUMBERS_SUFFIX = "numbers"
"""Ends the name of each tensor that holds its columns as FP64. The others spell them as text."""

_PARSERS: dict[ColumnType, Callable[[Any], Any]] = {
    ColumnType.FLOAT: float,
    # A column that had only integers in the sample may be declared as a Float.
    ColumnType.INTEGER: lambda value: value if isinstance(value, float) and not value.is_integer() else int(value),
    ColumnType.BOOLEAN: bool,
    ColumnType.TEXT: str,
    ColumnType.DATE: date.fromisoformat,
    ColumnType.TIMESTAMP: datetime.fromisoformat,
}
_ZONED_DTYPE = re.compile(r"datetime64\[\w+, (?P<zone>.+)\]|timestamp\[\w+, tz=(?P<arrow_zone>.+)\]\[pyarrow\]")
_INTEGER_DTYPES = frozenset(f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64))
_FLOAT_DTYPES = frozenset(("float16", "float32", "float64"))
_IRREGULAR_DTYPES = {1: "float64", 2: "int64"}
"""The dtype of an integer column with a null, and with a value beyond its own dtype; see `_find_dtype_keys`."""


def group_by_tensor(columns: Sequence[Column]) -> dict[str, list[Column]]:
    """Return the columns of each tensor, in order."""
    groups: dict[str, list[Column]] = {}
    for column in columns:
        groups.setdefault(column.tensor, []).append(column)
    return groups


def encode_frame(columns: Sequence[Column], frame: Any) -> dict[str, Array]:
    """Return the tensors of a DataFrame that has these columns. Texts are arrays of `str` objects.

    Raises:
        ColumnValueError: A value does not have its column's type.
    """
    tensors = {}
    for tensor, own in group_by_tensor(columns).items():
        if tensor.endswith(NUMBERS_SUFFIX):
            positions = [frame.columns.get_loc(column.name) for column in own]
            tensors[tensor] = frame.take(positions, axis=1).to_numpy(np.float64, na_value=np.nan)
            continue
        spelled = []
        for column in own:
            values = frame[column.name].to_numpy(object)
            spelled.append(convert_column(str(column.name), values, column.type, "BYTES"))
        tensors[tensor] = np.stack(spelled, axis=1)
    return tensors


def decode_values(column: Column, tensors: Tensors) -> list[Any]:
    """Return a column as Python values, with the sample's own object for null."""
    elements = tensors[column.tensor][:, column.position].tolist()
    null = get_null(column)
    parse = _get_parser(column)
    if column.tensor.endswith(NUMBERS_SUFFIX):
        return [null if math.isnan(number) else parse(number) for number in elements]
    null_text = NULL_TEXT if column.type is ColumnType.TEXT else ""
    texts = [element.decode() if isinstance(element, bytes) else element for element in elements]
    return [null if text == null_text else parse(text) for text in texts]


def get_null(column: Column) -> Any:
    """Return the object that stands for a missing value."""
    if column.null in ("None", "NaN"):
        return None if column.null == "None" else math.nan
    import pandas

    return getattr(pandas, column.null)


def find_time_zone(column: Column) -> str | None:
    """Return the name of the time zone that all timestamps of a column had in the sample, if there is one."""
    match = _ZONED_DTYPE.fullmatch(column.dtype)
    return None if match is None else match["zone"] or match["arrow_zone"]


def _get_parser(column: Column) -> Callable[[Any], Any]:
    if column.type is not ColumnType.TIMESTAMP:
        return _PARSERS[column.type]
    zone = find_time_zone(column)
    if zone is None and not column.is_pandas_timestamp:
        return _PARSERS[column.type]
    import pandas

    def parse(text: str) -> Any:
        timestamp = pandas.Timestamp(text)
        if zone is not None:
            # A function that reads the hour expects that of the column's zone, whichever offset the client has sent.
            is_naive = timestamp.tzinfo is None
            timestamp = timestamp.tz_localize(zone) if is_naive else timestamp.tz_convert(zone)
        return timestamp if column.is_pandas_timestamp else timestamp.to_pydatetime(warn=False)

    return parse


def decode_series(column: Column, tensors: Tensors) -> Any:
    """Return a column with its dtype, as an array that a DataFrame can hold.

    As in pandas, integers with a null become floats, and Booleans with a null become objects; see `group_rows`.
    """
    import pandas

    elements = tensors[column.tensor][:, column.position]
    is_number = elements.dtype.kind == "f"
    if is_number and column.dtype in _FLOAT_DTYPES:
        return elements.astype(column.dtype)
    if is_number and column.dtype in _INTEGER_DTYPES:
        keys = _find_dtype_keys(column, tensors)
        irregular = keys[keys > 0]
        return elements.astype(_IRREGULAR_DTYPES[irregular.min()] if len(irregular) else column.dtype)
    values = decode_values(column, tensors)
    if column.dtype == "category":
        return _to_categorical(column, values)
    dtype = column.dtype
    if has_varying_dtype(column) and _find_dtype_keys(column, tensors).any():
        dtype = "object" if column.dtype == "bool" else "float64"
    return pandas.Series(values, dtype=dtype)


def _to_categorical(column: Column, values: list[Any]) -> Any:
    import pandas

    if column.categories is None:
        return pandas.Categorical(values, ordered=column.is_ordered)
    codes = {category: code for code, category in enumerate(column.categories)}
    if column.extends_categories:
        null = get_null(column)
        for value in values:
            if value is not null:
                codes.setdefault(value, len(codes))
    is_extended = len(codes) > len(column.categories)
    dtype = pandas.CategoricalDtype(list(codes), column.is_ordered) if is_extended else _get_categorical_dtype(column)
    return pandas.Categorical.from_codes(np.array([codes.get(value, -1) for value in values]), dtype=dtype)


@cache
def _get_categorical_dtype(column: Column) -> Any:
    """Creating a dtype takes longer than filling its column, for the rows of a batch."""
    import pandas

    return pandas.CategoricalDtype(list(column.categories or ()), ordered=column.is_ordered)


def has_varying_dtype(column: Column) -> bool:
    """Return whether some values change the dtype of the whole column."""
    return column.dtype in _INTEGER_DTYPES or column.dtype == "bool" or column.extends_categories


def group_rows(columns: Sequence[Column], tensors: Tensors) -> list[Array] | None:
    """Return the groups of rows that get the same dtypes, or None if all rows do.

    A batch mixes the records of several requests. A null in one of them must not turn the others' integers into floats.
    """
    keys = [_find_dtype_keys(column, tensors) for column in columns if has_varying_dtype(column)]
    varying = [key for key in keys if key.any() and (key != key[0]).any()]
    if not varying:
        return None
    _, groups = np.unique(np.stack(varying, axis=1), axis=0, return_inverse=True)
    return [np.flatnonzero(groups.ravel() == group) for group in range(groups.max() + 1)]


def _find_dtype_keys(column: Column, tensors: Tensors) -> Array:
    """Return a number for each row that is 0 if the sample's dtype holds its value, and equal for equal dtypes."""
    if column.extends_categories:
        keys = dict.fromkeys((*(column.categories or ()), get_null(column)), 0)
        return np.array([keys.setdefault(value, len(keys)) for value in decode_values(column, tensors)])
    elements = tensors[column.tensor][:, column.position]
    if elements.dtype.kind != "f":
        null = get_null(column)
        return np.array([value is null for value in decode_values(column, tensors)], int)
    if column.dtype == "bool":
        return np.asarray((elements != 0) & (elements != 1), int)
    needs_float = np.asarray(elements != np.floor(elements), int)  # NaN too
    if column.dtype == "int64":
        return needs_float
    limits = np.iinfo(column.dtype)
    return np.where((elements < limits.min) | (elements > limits.max), 2, needs_float)
