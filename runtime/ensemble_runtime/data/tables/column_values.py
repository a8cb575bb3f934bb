"""Converts the values of a typed column to the elements of its input. Clients and the gateway share these rules.

In a numeric input, null is NaN and a Boolean is 0 or 1. In a BYTES input, null is the empty string, and every other
value has one spelling, so that a model sees the same bytes whichever format a row came from. Only in a Text
column is the empty string a value, and null is `NULL_TEXT`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.parsing import parse_number
from ensemble_runtime.errors import DataError

Array = NDArray[Any]

NULL_TEXT = "\uffff"
"""The spelling of null in a Text column. Unicode reserves this code point for such internal uses."""
INTEGER_LIMITS = {"BF16": 2**8, "FP16": 2**11, "FP32": 2**24, "FP64": 2**53}
"""From these magnitudes on, a float may be the result of rounding another integer."""
_MAX_FLOAT = {"BF16": 3.3895313892515355e38, "FP16": 65504.0, "FP32": 3.4028235677973362e38, "FP64": math.inf}
"""The largest magnitudes that do not round to infinity."""
_EXPECTED = {
    "Float": "a number",
    "Integer": "an integer",
    "Boolean": "true or false",
    "String": "a string",
    "Text": "a string",
    "Category": "a string, a number or a Boolean",
    "Date": "an ISO 8601 date such as 2024-01-31",
    "Timestamp": "an ISO 8601 timestamp such as 2024-01-31T09:30:00 or 2024-01-31T09:30:00+01:00",
}
_BOOLEAN_TEXTS = {"true": "true", "1": "true", "1.0": "true", "false": "false", "0": "false", "0.0": "false"}
_INTEGER = re.compile(r"([+-]?[0-9]{1,39})(\.0*)?")
_FLOAT = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_TIMESTAMP = re.compile(
    r"(?P<date>[0-9]{4}-[0-9]{2}-[0-9]{2})"
    r"([Tt ](?P<time>[0-9]{2}:[0-9]{2}(:[0-9]{2})?)"
    r"((?<=:[0-9]{2}:[0-9]{2})[.,](?P<fraction>[0-9]{1,9}))?"
    r"(?P<offset>[Zz]|[+-][0-9]{2}(:?[0-5][0-9])?)?)?"
)
"""`datetime.fromisoformat` alone would drop nanoseconds, and take a number such as 20240131 for a date."""
_EXCERPT_CHARACTERS = 40


class ColumnValueError(DataError):
    """A value does not fit its column.

    Attributes:
        column: The column's name.
        row: The position among the rows that were converted, from 0.
        reason: The message without the row, for a caller that numbers the rows differently.
    """

    def __init__(self, column: str, row: int, value: object, expected: str) -> None:
        found = _describe_value(value)
        super().__init__(f"data: column '{column}': got {found} in row {row}, expected {expected}")
        self.column = column
        self.row = row
        self.reason = f"column '{column}': got {found}, expected {expected}"


class _UnfitValueError(ValueError):
    """A value has the right type, but cannot be held. The message says what is expected."""


def convert_column(
    name: str,
    values: Array,
    column_type: str,
    datatype: str,
    max_bytes: int | None = None,
    *,
    allow_infinity: bool | None = False,
) -> Array:
    """Convert a column to the elements of an input.

    Args:
        name: The column's name in messages.
        values: Shape (rows, ...), of any dtype. Null is None, NaN, NaT, pandas' NA, a masked element, or "".
        column_type: A `ColumnType`.
        datatype: The `Datatype` of the input.
        max_bytes: The size limit of a BYTES element, if it is known.
        allow_infinity: Whether a Float column of a numeric input may hold infinite values.

    Returns:
        The same shape: strings as objects for BYTES, float64 for a float datatype, and otherwise the datatype itself.

    Raises:
        ColumnValueError: A value has another type, or the datatype cannot hold it.
    """
    column = _Column(name, values, column_type)
    if datatype == "BYTES":
        return column.to_texts(max_bytes).reshape(values.shape)
    can_be_infinite = bool(allow_infinity) and column_type == "Float" and datatype in _MAX_FLOAT
    return column.to_numbers(datatype, can_be_infinite).reshape(values.shape)


def spell_value(value: object, column_type: str) -> str:
    """Return the spelling of one value in a BYTES input, without checking its size or characters.

    Raises:
        ValueError, OverflowError: The value does not fit the type.
    """
    if column_type == "Text":
        is_null = not isinstance(value, str | bytes) and _is_null(value)
        return NULL_TEXT if is_null else _spell_code(value)
    return "" if value is None or _is_null(value) else _SPELLERS[column_type](value)


RowIds = tuple[str | None, ...]
"""The ID of each row of a request, or None for a row without one. It is empty if the request has none."""


def spell_id(value: object) -> str | None:
    """Return an ID as a table of labels would hold it, or None if the value is no ID."""
    if isinstance(value, str):
        return value or None
    if isinstance(value, float) and value.is_integer():  # pandas converts integers with gaps to floats
        return str(int(value))
    return str(value) if type(value) is int else None


def convert_untyped_texts(name: str, values: Array) -> Array:
    """Convert a column for a BYTES input without `columnTypes`, which takes any scalar as Python prints it.

    A plain numeric array is unchanged: it may hold token IDs, which the client then rejects.

    Raises:
        ColumnValueError: A value is a list or an object.
    """
    if values.dtype.kind in "SUbiuf" and not np.ma.isMaskedArray(values):
        return values
    if values.dtype.kind == "M":
        values = values.astype("datetime64[D]" if values.dtype == "datetime64[D]" else "datetime64[us]")
    texts = np.empty(len(values), object)
    for row, value in enumerate(values.tolist()):
        if isinstance(value, str | bytes):
            texts[row] = value
        elif isinstance(value, list | dict):
            raise ColumnValueError(name, row, value, "text")
        else:
            texts[row] = "" if _is_null(value) else str(value)
    return texts


class _Column:
    """The flattened values of one column."""

    def __init__(self, name: str, values: Array, column_type: str) -> None:
        self._name = name
        self._values = values.ravel()
        self._values_per_row = math.prod(values.shape[1:])
        self._type = column_type

    def to_texts(self, max_bytes: int | None) -> Array:
        """Return the spelling of each value."""
        texts = []
        spellings: dict[str, str] = {}  # categories and dates repeat
        for position, value in enumerate(self._list_values()):
            if not isinstance(value, str):
                texts.append(self._spell(position, value, max_bytes))
                continue
            if value not in spellings:
                spellings[value] = self._spell(position, value, max_bytes)
            texts.append(spellings[value])
        return np.array(texts, object)

    def _spell(self, position: int, value: object, max_bytes: int | None) -> str:
        try:
            return _check_text(spell_value(value, self._type), max_bytes)
        except _UnfitValueError as error:
            raise self._make_error(position, str(error)) from None
        except UnicodeError:
            raise self._make_error(position, "text in UTF-8") from None
        except (ValueError, OverflowError):
            raise self._make_error(position, _EXPECTED[self._type]) from None

    def to_numbers(self, datatype: str, can_be_infinite: bool) -> Array:
        """Return the values as numbers that `datatype` holds."""
        is_numeric = self._values.dtype.kind in "biuf"
        numbers = np.asarray(self._values) if is_numeric else self._collect_numbers()
        floats = numbers.astype(np.float64)
        if np.ma.is_masked(self._values):
            floats[np.ma.getmaskarray(self._values)] = np.nan
        is_null = np.isnan(floats)
        is_infinite = np.isinf(floats)
        if not can_be_infinite:
            self._reject(is_infinite, "a finite number")
        if self._type == "Boolean":
            self._reject(~is_null & (floats != 0) & (floats != 1), _EXPECTED["Boolean"])
        if self._type == "Integer" or datatype not in _MAX_FLOAT:
            self._reject(~is_null & (floats != np.trunc(floats)), _EXPECTED["Integer"])
        if datatype not in _MAX_FLOAT:
            self._reject(is_null, f"a value, because {datatype} has no null; declare the input as FP64")
            return self._cast_to_integers(numbers, datatype)
        self._reject(~is_infinite & (np.abs(floats) > _MAX_FLOAT[datatype]), f"a value that {datatype} can represent")
        if self._type in ("Integer", "Category"):
            limit = INTEGER_LIMITS[datatype]
            remedy = "a BYTES input" if datatype == "FP64" else "an FP64 input"
            expected = f"less than {limit} in magnitude, which {datatype} holds exactly; move the column to {remedy}"
            self._reject(np.abs(floats) >= limit, expected)
        return floats

    def _list_values(self) -> list[Any]:
        """Return the values as Python objects, with None for masked ones."""
        if self._values.dtype.kind not in "Mm":
            values: list[Any] = self._values.tolist()
            return values
        # `tolist` would turn nanoseconds into integers.
        pairs = zip(np.asarray(self._values), np.ma.getmaskarray(self._values), strict=True)
        return [None if is_masked else value for value, is_masked in pairs]

    def _collect_numbers(self) -> Array:
        """Return the values as an object array of numbers, in which integers stay exact."""
        values = self._list_values()
        numbers = [math.nan if _is_null(value) else _to_number(value) for value in values]
        wrong = [position for position, number in enumerate(numbers) if number is None]
        if wrong:
            # One bad cell leaves a whole CSV column as text. Name that cell, not the first one.
            position = next((position for position in wrong if not _is_number_as_text(values[position])), wrong[0])
            raise self._make_error(position, "a number" if self._type == "Category" else _EXPECTED[self._type])
        return np.array(numbers, object)

    def _cast_to_integers(self, numbers: Array, datatype: str) -> Array:
        dtype = np.dtype(datatype.lower())
        lowest = 0 if datatype == "BOOL" else np.iinfo(dtype).min
        highest = 1 if datatype == "BOOL" else np.iinfo(dtype).max
        if numbers.dtype == dtype:
            return numbers
        exact = numbers.astype(object)  # Python compares integers and floats without rounding
        self._reject((exact < lowest) | (exact > highest), f"{datatype} ({lowest} to {highest})")
        return exact.astype(dtype)

    def _reject(self, is_wrong: Array, expected: str) -> None:
        if is_wrong.any():
            raise self._make_error(int(is_wrong.argmax()), expected)

    def _make_error(self, position: int, expected: str) -> ColumnValueError:
        row = position // self._values_per_row
        return ColumnValueError(self._name, row, self._list_values()[position], expected)


def _is_null(value: object) -> bool:
    if isinstance(value, str | bytes):
        return not value
    if isinstance(value, float | np.floating | Decimal):
        return math.isnan(value)
    if isinstance(value, np.datetime64 | np.timedelta64):
        return bool(np.isnat(value))
    # pandas is optional, so its markers are recognized by name.
    return value is None or type(value).__name__ in ("NAType", "NaTType", "MaskedConstant")


def _to_number(value: object) -> int | float | None:
    """Return a number or a Boolean as a Python number, and None for any other value."""
    if isinstance(value, np.timedelta64):  # a subclass of np.integer
        return None
    if isinstance(value, int | np.integer | np.bool_):
        integer = int(value)
        if integer.bit_length() < np.finfo(np.float64).maxexp:
            return integer
        return math.inf if integer > 0 else -math.inf
    if isinstance(value, Decimal) and value.is_finite() and value == value.to_integral_value():
        return _to_number(int(value))
    return float(value) if isinstance(value, float | np.floating | Decimal) else None


def _is_number_as_text(value: object) -> bool:
    if not isinstance(value, str):
        return False
    return value.lower() in _BOOLEAN_TEXTS or any(parse_number(value, mark) is not None for mark in ".,")


def _describe_value(value: object) -> str:
    if _is_null(value):
        return "null"
    if isinstance(value, bool | np.bool_):
        return str(value).lower()
    if isinstance(value, list | dict):
        return "an array" if isinstance(value, list) else "an object"
    if isinstance(value, bytes):
        value = value.decode(errors="replace")
    # `repr` escapes control characters and lone surrogates.
    return repr(str(value)[:_EXCERPT_CHARACTERS]) if isinstance(value, str) else str(value)[:_EXCERPT_CHARACTERS]


def _check_text(text: str, max_bytes: int | None) -> str:
    size = len(text.encode())
    if max_bytes is not None and size > max_bytes:
        raise _UnfitValueError(f"at most {max_bytes} bytes, not {size}; raise `maxBytes` in the manifest")
    if "\0" in text:
        raise _UnfitValueError("text without a NUL character")
    return text


def _spell_string(value: object) -> str:
    if isinstance(value, bytes):
        return value.decode()
    if not isinstance(value, str):
        raise ValueError(value)
    return str(value)


def _spell_code(value: object) -> str:
    """Also accept an integer, such as a postal code. A float has several spellings, such as 110 and 110.0."""
    is_integer = isinstance(value, int | np.integer) and not isinstance(value, bool | np.timedelta64)
    return str(value) if is_integer else _spell_string(value)


def _spell_boolean(value: object) -> str:
    number = _to_number(value)
    text = _spell_string(value).lower() if number is None else str(number)
    if text not in _BOOLEAN_TEXTS:
        raise ValueError(value)
    return _BOOLEAN_TEXTS[text]


def _spell_integer(value: object) -> str:
    number = _to_number(value)
    if isinstance(number, float) and abs(number) >= INTEGER_LIMITS["FP64"]:
        raise _UnfitValueError("an integer or its digits, because a float of this size has lost digits")
    match = _INTEGER.fullmatch(_spell_string(value) if number is None else str(number))
    if match is None:
        raise ValueError(value)
    return str(int(match[1]))


def _spell_float(value: object) -> str:
    number = _to_number(value)
    text = _spell_string(value) if number is None else str(number)
    if not _FLOAT.fullmatch(text) or math.isinf(float(text)):
        raise ValueError(value)
    return repr(float(text))


def _spell_category(value: object) -> str:
    """Accept any scalar, because some model files do not show the type of their categories."""
    if isinstance(value, bool | np.bool_):
        return _spell_boolean(value)
    number = _to_number(value)
    if number is None:
        return _spell_string(value)
    is_integral = isinstance(number, int) or number.is_integer()
    return _spell_integer(number) if is_integral else _spell_float(number)


def _spell_timestamp(value: object) -> str:
    """Return `YYYY-MM-DDTHH:MM:SS`, then any fraction without trailing zeros, and any UTC offset as `+HH:MM`.

    The offset is kept, because a model may use the local hour as well as the instant.
    """
    if isinstance(value, np.datetime64):
        has_seconds = np.datetime_data(value.dtype)[0] in ("s", "ms", "us", "ns")
        text = str(value if has_seconds else value.astype("datetime64[s]"))
    else:
        text = value.isoformat() if isinstance(value, date) else _spell_string(value)
    match = _TIMESTAMP.fullmatch(text)
    if match is None:
        raise ValueError(value)
    offset = (match["offset"] or "").upper()
    spelled = datetime.fromisoformat(f"{match['date']}T{match['time'] or '00:00'}{offset}").isoformat()
    fraction = (match["fraction"] or "").rstrip("0")
    if not fraction:
        return spelled
    seconds_end = len("YYYY-MM-DDTHH:MM:SS")
    return f"{spelled[:seconds_end]}.{fraction}{spelled[seconds_end:]}"


def _spell_date(value: object) -> str:
    """Return `YYYY-MM-DD`. pandas holds a date as a timestamp at midnight, so that is accepted too."""
    day, _, time = _spell_timestamp(value).partition("T")
    is_midnight = time.startswith("00:00:00") and "." not in time
    if not is_midnight:
        raise _UnfitValueError("a date without a time of day; declare the column as a Timestamp")
    return day


_SPELLERS: dict[str, Callable[[object], str]] = {
    "Float": _spell_float,
    "Integer": _spell_integer,
    "Boolean": _spell_boolean,
    "String": _spell_code,
    "Category": _spell_category,
    "Date": _spell_date,
    "Timestamp": _spell_timestamp,
}
