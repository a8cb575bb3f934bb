"""Converts Python values and NumPy arrays into the columns of a `Batch`, whichever way they mark a missing value."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Batch, Selection
from ensemble_runtime.data.tables.json_values import MAX_DEPTH, JsonValueError, dump_json
from ensemble_runtime.data.tables.parsing import parse_column, to_number_array
from ensemble_runtime.errors import DataError

Array = NDArray[Any]

_NUMBER_TYPES = {bool, int, float, type(None)}
_PLAIN_TYPES = _NUMBER_TYPES | {str}
_NULL_TYPE_NAMES = ("NAType", "NaTType", "MaskedConstant")
"""pandas is optional, so its markers are recognized by name."""


def convert_values(
    values: Sequence[Any], *, is_text: bool = False, is_typed: bool = False, decimal: str = "."
) -> Array:
    """Convert one value for each row. This never fails: values that fit no array type stay objects.

    Args:
        values: Scalars, or lists. Lists of one length become further axes, and lists of numbers that differ in
            length become an array of arrays.
        is_text: Whether strings stay strings. Otherwise they are parsed if they are all numbers.
        is_typed: Whether the other values of a text column keep their types, instead of becoming strings.
        decimal: The decimal mark in strings.
    """
    kinds = set(map(type, values))
    if not is_text and kinds and kinds <= {list, np.ndarray}:
        numbers = _stack_numbers(values)
        if numbers is not None:
            return numbers
    if not kinds <= _PLAIN_TYPES:
        values = [_to_plain_value(value) for value in values]
        kinds = set(map(type, values))
    if kinds == {list}:
        return _convert_lists(values, partial(convert_values, is_text=is_text, is_typed=is_typed, decimal=decimal))
    if is_text:
        return _to_objects(values if kinds == {str} else [_to_text(value, is_typed=is_typed) for value in values])
    if kinds <= _NUMBER_TYPES:
        return to_number_array(values)
    if kinds <= _PLAIN_TYPES:
        return parse_column(["" if _is_null(value) else str(value).strip() for value in values], decimal)
    return _to_objects(values)


def convert_array(array: Array, *, is_text: bool = False, is_typed: bool = False) -> Array:
    """Replace the markers of missing values in a NumPy array."""
    is_masked = np.ma.is_masked(array)
    if array.dtype.kind in "Mm":
        return np.asarray(np.ma.filled(array, array.dtype.type("NaT", np.datetime_data(array.dtype))))
    if array.dtype != object and not is_masked:
        return np.asarray(array)
    if array.dtype.kind == "f" and not is_text:
        return np.asarray(np.ma.filled(array, np.nan))
    return convert_values(array.tolist(), is_text=is_text, is_typed=is_typed)


def convert_json_values(name: str, values: Iterable[Any]) -> Array:
    """Return the JSON text of each row.

    Raises:
        DataError: A value has no JSON form.
    """
    try:
        # The server checks the exact depth, so that such a value fails only its own row.
        return _to_objects([dump_json(value, allow_nan=True, levels=4 * MAX_DEPTH) for value in values])
    except JsonValueError as error:
        raise DataError(f"data: column '{name}': {error}") from None


def add_axis(flat: Array, rows: int, length: int) -> Array:
    """Split the first axis into (rows, length)."""
    return fill_gaps(flat).reshape(rows, length, *flat.shape[1:])


def fill_gaps(column: Array) -> Array:
    """Convert masked integers or Booleans into floats with NaN."""
    if not np.ma.is_masked(column):
        return np.asarray(column)
    return np.asarray(np.ma.filled(column.astype(np.float64), np.nan))


def take_rows(batch: Batch, rows: slice, selection: Selection) -> dict[str, Array]:
    """Return some rows of a batch. One bad value makes a whole column objects, so such a column is converted again."""
    columns = {}
    for name, column in batch.columns.items():
        part = column[rows]
        is_text = selection.is_text(name)
        has_lists = part.dtype == object and part.ndim == 1 and isinstance(part[0], list)
        if has_lists or (part.dtype.kind in "OU" and not is_text):
            is_typed = selection.is_typed(name)
            part = convert_values(part.tolist(), is_text=is_text, is_typed=is_typed, decimal=batch.decimal)
        columns[name] = part
    return columns


def _stack_numbers(rows: Sequence[Any]) -> Array | None:
    """Convert rows that hold only numbers with NumPy, which keeps their dtype. Return None for any other rows."""
    try:
        # NumPy warns when it converts `np.ma.masked` to NaN, which is the intended result.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            array = np.asarray(rows)
    except ValueError:  # they differ in shape
        is_numeric = all(isinstance(row, np.ndarray) and row.dtype.kind in "biuf" for row in rows)
        return _to_objects(rows) if is_numeric else None
    return array if array.dtype.kind in "biuf" else None


def _convert_lists(rows: Sequence[list[Any]], convert: Callable[[Sequence[Any]], Array]) -> Array:
    lengths = set(map(len, rows))
    if len(lengths) == 1:
        return add_axis(convert([item for row in rows for item in row]), len(rows), lengths.pop())
    arrays = [fill_gaps(convert(row)) for row in rows]
    return _to_objects(arrays if all(array.dtype != object for array in arrays) else rows)


def _to_plain_value(value: Any) -> Any:
    """Return None for a marker of a missing value, and the built-in type for a number, a string or a sequence."""
    if type(value).__name__ in _NULL_TYPE_NAMES:
        return None
    if isinstance(value, np.datetime64 | np.timedelta64):
        return None if np.isnat(value) else value
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    if isinstance(value, Decimal):
        is_integer = value.is_finite() and value == value.to_integral_value()
        return None if value.is_nan() else int(value) if is_integer else float(value)
    return list(value) if isinstance(value, tuple) else value


def _is_null(value: Any) -> bool:
    return value is None or (isinstance(value, float) and value != value)


def _to_text(value: Any, *, is_typed: bool) -> Any:
    if _is_null(value):
        return None if is_typed else ""  # in a Text column, the empty string is a value
    # Lists and objects stay, so that they are rejected instead of being scored as their `repr`.
    return value if is_typed or isinstance(value, str | bytes | list | dict) else str(value)


def _to_objects(values: Sequence[Any]) -> Array:
    return np.fromiter(values, object, len(values))
