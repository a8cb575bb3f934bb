"""Infers the type of a column from its values, whether they come from a file or from a DataFrame. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import date, datetime
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType

_TYPES_OF_CLASS: Sequence[tuple[Any, ColumnType]] = (
    (bool | np.bool_, ColumnType.BOOLEAN),
    (int | np.integer, ColumnType.INTEGER),
    (float | np.floating, ColumnType.FLOAT),
    (str, ColumnType.STRING),
    (datetime | np.datetime64, ColumnType.TIMESTAMP),
    (date, ColumnType.DATE),
)
"""The first match wins: a bool is also an int, and a datetime also a date."""
_TYPES_OF_KIND = {
    "b": ColumnType.BOOLEAN,
    "i": ColumnType.INTEGER,
    "u": ColumnType.INTEGER,
    "f": ColumnType.FLOAT,
    "M": ColumnType.TIMESTAMP,
}


class ColumnTypeError(ValueError):
    """No type holds all values of a column. The message continues a sentence that begins with the column."""


def find_type_of_dtype(dtype: Any) -> ColumnType | None:
    """Return the type that a NumPy or pandas dtype implies, or None if only the values can show it."""
    if str(dtype) == "datetime64[D]":
        return ColumnType.DATE
    return _TYPES_OF_KIND.get(dtype.kind)


def infer_type_of_values(values: Iterable[Any], string_type: ColumnType = ColumnType.STRING) -> ColumnType | None:
    """Return the narrowest type that holds some values, or None if there are none.

    Args:
        values: Python or NumPy scalars, without nulls.
        string_type: String, or Text if the empty string is a value.

    Raises:
        ColumnTypeError: A value is not a scalar, or strings, numbers and dates are mixed.
    """
    types = set()
    for value_class in set(map(type, values)):
        column_type = _find_type_of_class(value_class)
        types.add(string_type if column_type is ColumnType.STRING else column_type)
    if len(types) <= 1:
        return next(iter(types), None)

    if any(column_type.needs_text for column_type in types):
        listed = " and ".join(sorted(types))
        raise ColumnTypeError(f"mixes the types {listed}; convert it to one, as `astype` does")
    return ColumnType.FLOAT if ColumnType.FLOAT in types else ColumnType.INTEGER


def _find_type_of_class(value_class: type) -> ColumnType:
    is_duration = issubclass(value_class, np.timedelta64)  # a subclass of np.integer
    for base, column_type in _TYPES_OF_CLASS:
        if issubclass(value_class, base) and not is_duration:
            return column_type
    raise ColumnTypeError(
        f"holds a {value_class.__name__}, expected numbers, Booleans, strings or dates, and in `data` also arrays, "
        "or a pathlib.Path for each file"
    )
