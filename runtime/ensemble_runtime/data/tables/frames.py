"""The one conversion between tensors and the columns of a DataFrame, for members and for the functions of `save`.

A column gets its recorded `dtype`, or else the one that `pandas.read_csv` gives such values. Either way, as in pandas,
integers with a null become floats, and Booleans with a null become objects. A batch mixes the rows of several requests,
and one must not change the dtypes of another, so callers convert each group of `group_rows` on its own.

pandas is optional, and is imported only by the functions that need it.
"""

from __future__ import annotations

import math
import re
from base64 import b64decode
from collections.abc import Callable, Sequence
from datetime import date
from functools import cache, partial
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.column_values import Array
from ensemble_runtime.data.tables.frame_columns import (
    INTEGER_DTYPES,
    FrameColumn,
    InputColumn,
    flatten_inputs,
)
from ensemble_runtime.data.tables.value_types import load_value, parse_timestamp, resolve_null

_PARSERS: dict[ColumnType | None, Callable[[str], Any]] = {
    ColumnType.FLOAT: float,
    ColumnType.INTEGER: int,
    ColumnType.BOOLEAN: lambda text: text.lower() in ("true", "1"),
}
_UTC_OFFSET = re.compile(r"T.*([+-]\d\d:\d\d)$")
_MAX_INT64 = 2**63
_ZONED_DTYPE = re.compile(r"datetime64\[\w+, (?P<zone>.+)\]|timestamp\[\w+, tz=(?P<arrow_zone>.+)\]\[pyarrow\]")
FLOAT_DTYPES = frozenset(("float16", "float32", "float64"))
_IRREGULAR_DTYPES = {1: "float64", 2: "int64"}
"""The dtype of an integer column with a null, and with a value beyond its own dtype; see `_find_dtype_keys`."""


def parse_value(text: str, column_type: ColumnType | None) -> Any:
    """Return the number, Boolean or string that a BYTES input spells."""
    return _PARSERS.get(column_type, str)(text)


def decode_values(column: FrameColumn, elements: Array) -> list[Any]:
    """Return a column's elements as Python values, with the column's own object for null."""
    null = get_null(column)
    if not _is_spelled(elements):
        return [null if math.isnan(number) else _convert_number(column, number) for number in elements.tolist()]

    spellings = elements.tolist()
    if elements.dtype.kind != "S":  # `blocks.encode_frame` returns strings
        spellings = [text.encode() if isinstance(text, str) else text for text in spellings]
    parse = _get_parser(column)
    null_element = column.null_element
    return [null if text == null_element else parse(text.decode()) for text in spellings]


def decode_elements(column: FrameColumn, elements: Array) -> Array:
    """Like `decode_values`, as an array of objects."""
    values = np.empty(len(elements), object)
    values[:] = decode_values(column, elements)
    return values


def _is_spelled(elements: Array) -> bool:
    return elements.dtype.kind in "SOU"


def _convert_number(column: FrameColumn, number: float) -> float:
    if column.type is ColumnType.BOOLEAN:
        return bool(number)
    # A column that had only integers in the sample may be declared as a Float.
    if column.type is ColumnType.INTEGER and float(number).is_integer():
        return int(number)
    return float(number)


def get_null(column: FrameColumn) -> Any:
    """Return the object that stands for a missing value."""
    return resolve_null(column.null)


def find_time_zone(column: FrameColumn) -> str | None:
    """Return the name of the time zone that all timestamps of a column had in the sample, if there is one."""
    match = _ZONED_DTYPE.fullmatch(column.dtype)
    return None if match is None else match["zone"] or match["arrow_zone"]


def has_pandas_values(column: FrameColumn) -> bool:
    """Return whether decoding a column needs pandas, even without a DataFrame."""
    is_nested = column.value_type is not None and column.value_type.needs_pandas
    return is_nested or column.is_pandas_timestamp or find_time_zone(column) is not None


def _get_parser(column: FrameColumn) -> Callable[[Any], Any]:
    if column.value_type is not None:
        return partial(load_value, str(column.name), column.value_type)
    # Without a recorded dtype, dates stay strings, which `_to_datetimes` parses together.
    if column.dtype and column.type is ColumnType.DATE:
        return date.fromisoformat
    if column.dtype and column.type is ColumnType.TIMESTAMP:
        return partial(parse_timestamp, zone=find_time_zone(column), is_pandas=column.is_pandas_timestamp)
    return _PARSERS.get(column.type, str)


def to_pandas(column: FrameColumn, elements: Array) -> Any:
    """Return a column's elements with their dtype, as an array that a DataFrame can hold."""
    if column.dtype:
        return _to_recorded_dtype(column, elements)
    return _to_default_dtype(column, elements)


def _to_recorded_dtype(column: FrameColumn, elements: Array) -> Any:
    import pandas

    is_number = elements.dtype.kind == "f"
    if is_number and column.dtype in FLOAT_DTYPES:
        return elements.astype(column.dtype)
    if is_number and column.dtype in INTEGER_DTYPES:
        keys = _find_dtype_keys(column, elements)
        irregular = keys[keys > 0]
        return elements.astype(_IRREGULAR_DTYPES[irregular.min()] if len(irregular) else column.dtype)
    values = decode_values(column, elements)
    if column.dtype == "category":
        return _to_categorical(column, values)
    dtype = column.dtype
    if column.has_varying_dtype and _find_dtype_keys(column, elements).any():
        dtype = "object" if column.dtype == "bool" else "float64"
    if column.arrow_schema is not None:
        return _to_arrow_series(column, values)
    if dtype == "object":  # pandas would take lists of one length for a further axis
        return pandas.Series(np.fromiter(values, object, len(values)), dtype=object)
    try:
        return pandas.Series(values, dtype=dtype)
    except (OverflowError, TypeError) as error:
        raise ValueError(f"{column.name}: expected values of the dtype {column.dtype}") from error


def _to_arrow_series(column: FrameColumn, values: list[Any]) -> Any:
    import pandas
    import pyarrow

    (field,) = pyarrow.ipc.read_schema(pyarrow.py_buffer(b64decode(column.arrow_schema or "")))
    try:
        array = pyarrow.array(values, field.type, from_pandas=True)
        if has_lost_fractions(values, array.to_pylist()):
            raise TypeError("a fraction")
    except (TypeError, ValueError, OverflowError) as error:
        raise ValueError(f"{column.name}: expected values of the dtype {column.dtype}") from error
    return pandas.Series(pandas.arrays.ArrowExtensionArray(array))


def has_lost_fractions(given: Any, converted: Any) -> bool:
    """Return whether a float in nested values has been truncated, which Arrow and Polars do without an error."""
    if isinstance(given, dict) and isinstance(converted, dict):
        return any(has_lost_fractions(given.get(key), value) for key, value in converted.items())
    if isinstance(given, list | tuple) and isinstance(converted, list | tuple):
        return any(map(has_lost_fractions, given, converted))
    return isinstance(converted, int) and given != converted


def list_categories(column: FrameColumn) -> Sequence[Any]:
    """Return the recorded categories of a column as Python values."""
    categories = column.categories or ()
    return categories if column.value_type is None else list(map(_get_parser(column), categories))


def _to_categorical(column: FrameColumn, values: list[Any]) -> Any:
    import pandas

    if column.categories is None:
        return pandas.Categorical(values, ordered=column.is_ordered)
    codes = {category: code for code, category in enumerate(list_categories(column))}
    if column.extends_categories:
        null = get_null(column)
        for value in values:
            if value is not null:
                codes.setdefault(value, len(codes))
    is_extended = len(codes) > len(column.categories)
    dtype = pandas.CategoricalDtype(list(codes), column.is_ordered) if is_extended else _get_categorical_dtype(column)
    return pandas.Categorical.from_codes(np.array([codes.get(value, -1) for value in values]), dtype=dtype)


@cache
def _get_categorical_dtype(column: FrameColumn) -> Any:
    """Creating a dtype takes longer than filling its column, for the rows of a batch."""
    import pandas

    return pandas.CategoricalDtype(list(list_categories(column)), ordered=column.is_ordered)


def _to_default_dtype(column: FrameColumn, elements: Array) -> Any:
    import pandas

    is_spelled = _is_spelled(elements)
    values = decode_elements(column, elements) if is_spelled else elements
    if column.type in (ColumnType.DATE, ColumnType.TIMESTAMP):
        return _to_datetimes(column, values)
    if column.type is ColumnType.CATEGORY:
        return pandas.Categorical(values if is_spelled else _narrow_to_integers(values))
    if column.type is ColumnType.INTEGER:
        return _narrow_to_integers(values)
    if column.type is ColumnType.BOOLEAN:
        is_null = pandas.isna(values)
        booleans = values.astype(bool)
        return np.where(is_null, np.nan, booleans.astype(object)) if is_null.any() else booleans
    return values.astype(np.float64) if column.type is ColumnType.FLOAT else values


def _narrow_to_integers(values: Array) -> Array:
    """Return integers if all values are integral, and otherwise floats."""
    floats = values.astype(np.float64)
    is_integral = np.isfinite(floats) & (floats == np.trunc(floats))
    if not is_integral.all():
        return floats
    if (np.abs(floats) < _MAX_INT64).all():
        return values.astype(np.int64)
    exact = [int(value) for value in values.tolist()]
    fits_unsigned = min(exact) >= 0 and max(exact) < 2 * _MAX_INT64
    return np.array(exact, np.uint64 if fits_unsigned else object)


def _to_datetimes(column: FrameColumn, texts: Array) -> Any:
    import pandas

    if pandas.isna(texts).all() and column.example:  # only the example shows the time zone
        return pandas.to_datetime([column.example, *texts], format="ISO8601")[1:]
    return pandas.to_datetime(texts, format="ISO8601")


def group_rows(columns: Sequence[FrameColumn], tensors: Any) -> list[Array] | None:
    """Return the groups of rows that get the same dtypes, or None if all rows do. See `select` for `tensors`."""
    varying = []
    new_categories = []
    for column in columns:
        if not column.has_varying_dtype:
            continue
        keys = _find_dtype_keys(column, column.select(tensors))
        is_uniform = not keys.any() or (keys == keys[0]).all()
        if is_uniform:
            continue
        if column.extends_categories:
            new_categories.append(keys)
        else:
            varying.append(keys)
    # `save` has found that the code ignores the list of categories, so all rows with new ones can share a call.
    if new_categories:
        varying.append(np.any(new_categories, axis=0))
    if not varying:
        return None
    _, groups = np.unique(np.stack(varying, axis=1), axis=0, return_inverse=True)
    return [np.flatnonzero(groups.ravel() == group) for group in range(groups.max() + 1)]


def map_row_groups(
    function: Callable[[Sequence[Array]], Sequence[Array]], columns: Sequence[InputColumn], inputs: Sequence[Array]
) -> list[Array]:
    """Apply a function to each group of rows that get the same dtypes, and return its results in the rows' order.

    Args:
        function: Maps some rows of `inputs` to arrays with as many rows.
        columns: The columns whose dtype varies, and matters to the function.
    """
    groups = group_rows(columns, flatten_inputs(inputs)) if columns else None
    if groups is None:
        return list(function(inputs))
    results = []
    for rows in groups:
        results.append(function([values[rows] for values in inputs]))
    order = np.argsort(np.concatenate(groups))
    return [np.concatenate(parts)[order] for parts in zip(*results, strict=True)]


def _find_dtype_keys(column: FrameColumn, elements: Array) -> Array:
    """Return a number for each row that is equal for equal dtypes, and 0 if the recorded dtype holds its value."""
    if column.extends_categories:
        known = {*list_categories(column), get_null(column)}
        return np.array([value not in known for value in decode_values(column, elements)])
    if column.type is ColumnType.TIMESTAMP:
        return _number_utc_offsets(column, elements)
    if elements.dtype.kind == "S":
        return np.asarray(elements == column.null_element)
    if _is_spelled(elements):
        null = get_null(column)
        return np.array([value is null for value in decode_values(column, elements)])
    if not column.dtype:
        return np.asarray(np.isnan(elements))
    if column.dtype == "bool":
        return np.asarray((elements != 0) & (elements != 1), int)
    needs_float = np.asarray(elements != np.floor(elements), int)  # NaN too
    if column.dtype == "int64":
        return needs_float
    limits = np.iinfo(column.dtype)
    return np.where((elements < limits.min) | (elements > limits.max), 2, needs_float)


def _number_utc_offsets(column: FrameColumn, elements: Array) -> Array:
    offsets = []
    for element in elements.tolist():
        match = _UTC_OFFSET.search(element.decode() or column.example)
        offsets.append(match[1] if match else "")
    return np.unique(offsets, return_inverse=True)[1]
