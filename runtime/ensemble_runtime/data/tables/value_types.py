"""Restores the Python types that a column of JSON values had in the sample. Pure.

A `ValueType` is not a schema: other keys, lengths, nulls and scalars pass as JSON has them. Only the classes that are
named here are ever constructed, and a request cannot choose among them. A place with files is strict, because
the function would open a string there as a path on the server.
"""

from __future__ import annotations

import json
import math
import re
from base64 import b64decode
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property
from importlib import import_module
from typing import Any, Literal
from uuid import UUID

import numpy as np
from pydantic import BaseModel, ConfigDict

from ensemble_runtime.data.tables.column_values import NULL_TEXT, spell_value
from ensemble_runtime.data.tables.json_values import A_FILE, BASE64_KEY, MAX_DEPTH, decode_file

Null = Literal["None", "NaN", "NA", "NaT"]

SEQUENCE_KINDS = ("list", "tuple", "set", "frozenset", "ndarray", "Interval")
FILE_KIND = "Path"
"""Its values are restored as `FileContent`, which `functions.inputs.uploads` then writes."""
_PANDAS_KINDS = ("Timestamp", "Timedelta", "Period", "Interval")
_MAX_DECIMAL_DIGITS = 1000
"""Also the limit of the exponent: converting 1e999999999 to an integer would take hours."""
_DURATION = re.compile(r"(-?)P(?=.*\d)(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?")
_DURATION_SECONDS = (86400, 3600, 60, 1)
_TOO_DEEP = f"expected at most {MAX_DEPTH} levels of nesting"


class ValueType(BaseModel):
    """The Python type of the values at one place of a column."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    kind: str = ""
    """The name of their class, or `numpy` for its scalars. It is empty if they have several of JSON's types."""
    detail: str = ""
    """The dtype, the time zone, the frequency of a Period, the closed side of an Interval, or a file's suffix."""
    null: Null = "None"
    keeps_nan: bool = False
    """Whether NaN is a value besides `null`."""
    fields: tuple[tuple[str, ValueType], ...] = ()
    """The types under the keys of a mapping, or at the positions of a sequence."""
    items: ValueType | None = None
    """The type of all other elements."""
    keys: ValueType | None = None
    """The type of a mapping's keys, unless they are strings."""
    row_shape: tuple[int, ...] = ()
    """The further axes of an array, which JSON does not show for an empty one."""

    @cached_property
    def types_by_key(self) -> dict[str, ValueType]:
        """The `fields` as a mapping."""
        return dict(self.fields)

    @cached_property
    def has_decimals(self) -> bool:
        """Whether some number must keep all its digits."""
        return any(part.kind == "Decimal" for part in self.list_parts())

    @cached_property
    def has_files(self) -> bool:
        """Whether it or some value within it is a file."""
        return any(part.kind == FILE_KIND for part in self.list_parts())

    @property
    def is_json(self) -> bool:
        """Whether parsed JSON already has all the types and nulls."""
        for part in self.list_parts():
            if part.kind in _BUILDERS or part.null != "None" or part.keys is not None:
                return False
        return True

    @property
    def needs_pandas(self) -> bool:
        """Whether restoring a value may import pandas."""
        for part in self.list_parts():
            has_zone = part.kind == "datetime" and bool(part.detail)
            if has_zone or part.kind in _PANDAS_KINDS or part.null in ("NA", "NaT"):
                return True
        return False

    def list_parts(self) -> Iterator[ValueType]:
        """Yield this type and all within it."""
        yield self
        for child in (*self.types_by_key.values(), self.items, self.keys):
            if child is not None:
                yield from child.list_parts()


_UNCHANGED = ValueType(keeps_nan=True)


def resolve_null(null: Null) -> Any:
    """Return the object that stands for a missing value."""
    if null in ("None", "NaN"):
        return None if null == "None" else math.nan
    return getattr(import_module("pandas"), null)


def parse_timestamp(text: str, zone: str | None, *, is_pandas: bool) -> Any:
    """Return a timestamp in the time zone of the sample, if that had one."""
    if not zone and not is_pandas:
        return datetime.fromisoformat(text)
    import pandas

    timestamp = pandas.Timestamp(text)
    if zone:
        # A function that reads the hour expects that of the column's zone, whichever offset the client has sent.
        is_naive = timestamp.tzinfo is None
        timestamp = timestamp.tz_localize(zone) if is_naive else timestamp.tz_convert(zone)
    return timestamp if is_pandas else timestamp.to_pydatetime(warn=False)


def load_value(name: str, value_type: ValueType, text: str) -> Any:
    """Return the Python value for an element of the column `name`.

    Raises:
        ValueError: The text is malformed or too deep, or does not fit the type. The message has the place.
    """
    try:
        value = json.loads(text, parse_float=Decimal if value_type.has_decimals else None)
    except RecursionError:
        raise ValueError(f"{name}: {_TOO_DEEP}") from None
    except (ValueError, ArithmeticError) as error:
        if text.lstrip().startswith(("[", "{", '"')):
            raise ValueError(f"{name}: not valid JSON: {error}") from None
        value = None if text in ("", NULL_TEXT) else text  # in a CSV cell, a string has no quotes
    return restore_value(name, value_type, value)


def restore_value(name: str, value_type: ValueType, value: Any) -> Any:
    """Like `load_value`, for parsed JSON."""
    return _restore(value, value_type, name, MAX_DEPTH)


def _restore(value: Any, value_type: ValueType, place: str, levels: int) -> Any:
    kind = value_type.kind
    is_nan = isinstance(value, float) and math.isnan(value)
    if value is None or (is_nan and not value_type.keeps_nan):
        return resolve_null(value_type.null)
    if is_nan and kind != "numpy":
        return value
    _check_container(place, value, value_type)

    if isinstance(value, dict | list):
        value = _restore_children(value, value_type, place, levels)
    elif isinstance(value, Decimal) and kind != "Decimal":
        value = float(value)
    if kind not in _BUILDERS:
        return value
    build, expected = _BUILDERS[kind]
    try:
        return build(value, value_type)
    except (ValueError, TypeError, LookupError, ArithmeticError):
        raise _describe_mismatch(place, value, expected) from None


def _check_container(place: str, value: Any, value_type: ValueType) -> None:
    kind = value_type.kind
    if kind in SEQUENCE_KINDS and kind != "list" and not isinstance(value, list):
        raise _describe_mismatch(place, value, "an array")
    if not value_type.has_files or kind == FILE_KIND:
        return
    # A loop over an object, in place of an array of files, would get the client's keys as its paths.
    container, expected = (dict, "an object") if kind == "dict" else (list, "an array")
    if not isinstance(value, container):
        raise _describe_mismatch(place, value, f"{expected} with {A_FILE}")


def _restore_children(value: Any, value_type: ValueType, place: str, levels: int) -> Any:
    if not levels:
        raise ValueError(f"{place[:80]}: {_TOO_DEEP}")
    types = value_type.types_by_key
    default = value_type.items or _UNCHANGED
    if isinstance(value, list):
        if not types and _are_restored_floats(value, default):
            return list(value)
        items = []
        for index, item in enumerate(value):
            items.append(_restore(item, types.get(str(index), default), f"{place}[{index}]", levels - 1))
        return items
    mapping = {}
    for key, item in value.items():
        typed_key = key if value_type.keys is None else load_value(place, value_type.keys, key)
        mapping[typed_key] = _restore(item, types.get(key, default), f"{place}.{key[:40]}", levels - 1)
    return mapping


def _are_restored_floats(values: list[Any], value_type: ValueType) -> bool:
    """Return whether `_restore` would change no element. For a series, that loop costs more than small networks."""
    has_only_floats = value_type.kind == "float" and set(map(type, values)) == {float}
    return has_only_floats and not math.isnan(sum(values))


def _describe_mismatch(place: str, value: Any, expected: str) -> ValueError:
    containers: dict[type, str] = {dict: "an object", list: "an array"}
    found = containers.get(type(value)) or repr(value)[:40]
    return ValueError(f"{place}: got {found}, expected {expected}")


def _to_decimal(value: Any, _: ValueType) -> Decimal:
    text = str(value)
    number = Decimal(text)
    if max(len(text), abs(number.adjusted())) > _MAX_DECIMAL_DIGITS:
        raise ValueError(value)
    return number


def _to_timestamp(value: Any, value_type: ValueType) -> Any:
    text = spell_value(value, "Timestamp")
    return parse_timestamp(text, value_type.detail, is_pandas=value_type.kind == "Timestamp")


def _parse_nanoseconds(text: str) -> int:
    match = _DURATION.fullmatch(text) if len(text) <= _MAX_DECIMAL_DIGITS else None
    if match is None:
        raise ValueError(text)
    sign, *amounts = match.groups("0")
    seconds = sum(Decimal(amount) * unit for amount, unit in zip(amounts, _DURATION_SECONDS, strict=True))
    return int(seconds * 10**9) * (-1 if sign else 1)


def _to_duration(value: Any, value_type: ValueType) -> Any:
    if value_type.kind == "timedelta":
        return timedelta(microseconds=_parse_nanoseconds(value) // 1000)
    is_spelled_by_pandas = isinstance(value, str) and (" days" in value or value.startswith("P-"))
    return import_module("pandas").Timedelta(value if is_spelled_by_pandas else _parse_nanoseconds(value))


def _to_numpy(value: Any, value_type: ValueType) -> Any:
    """Return an array or a scalar in the sample's dtype, or in a wider one if that would change an integer."""
    dtype = np.dtype(value_type.detail)
    if dtype.kind == "O":
        return np.array(value, object) if value_type.row_shape else np.fromiter(value, object, len(value))
    if dtype.kind == "m" and isinstance(value, str):
        value = np.timedelta64(_parse_nanoseconds(value), "ns")
    cells = np.array(value, object)
    if dtype.kind in "biuf" and any(isinstance(cell, str) for cell in cells.flat):
        raise TypeError(value)
    values = np.array(value) if dtype.kind in "biu" else cells
    if values.shape == (0,):
        return np.zeros((0, *value_type.row_shape), dtype)
    with np.errstate(invalid="ignore"):
        cast = values.astype(dtype)
    is_changed = dtype.kind in "biu" and not np.array_equal(cast, values)
    return (values if is_changed else cast)[()]


def _to_file(value: Any, value_type: ValueType) -> Any:
    if value == "":  # it stands for no file, and names none
        return value
    if not isinstance(value, dict):
        raise TypeError(value)
    return decode_file("", value, value_type.detail)


def _to_period(value: Any, value_type: ValueType) -> Any:
    return import_module("pandas").Period(str(value), value_type.detail)


def _to_interval(value: Any, value_type: ValueType) -> Any:
    left, right = value
    return import_module("pandas").Interval(left, right, value_type.detail)


_A_TIMESTAMP = "an ISO 8601 timestamp such as 2024-01-31T09:30:00+01:00"
_A_DURATION = "an ISO 8601 duration such as P1DT2H30M"
_BUILDERS: dict[str, tuple[Callable[[Any, ValueType], Any], str]] = {
    "Decimal": (_to_decimal, f"a number of at most {_MAX_DECIMAL_DIGITS} digits"),
    "complex": (lambda value, _: complex(value), "a complex number such as 1+2j"),
    "date": (lambda value, _: date.fromisoformat(spell_value(value, "Date")), "an ISO 8601 date such as 2024-01-31"),
    "time": (lambda value, _: time.fromisoformat(value), "a time of day such as 09:30:00"),
    "datetime": (_to_timestamp, _A_TIMESTAMP),
    "Timestamp": (_to_timestamp, _A_TIMESTAMP),
    "timedelta": (_to_duration, _A_DURATION),
    "Timedelta": (_to_duration, _A_DURATION),
    "Period": (_to_period, "a period such as 2024-01"),
    "Interval": (_to_interval, "[left, right]"),
    "UUID": (lambda value, _: UUID(str(value)), "a UUID"),
    "bytes": (lambda value, _: b64decode(value[BASE64_KEY], validate=True), f'{{"{BASE64_KEY}": TEXT}}'),
    FILE_KIND: (_to_file, A_FILE),
    "tuple": (lambda value, _: tuple(value), "an array"),
    "set": (lambda value, _: set(value), "an array of scalars"),
    "frozenset": (lambda value, _: frozenset(value), "an array of scalars"),
    "ndarray": (_to_numpy, "a rectangular array of the sample's type"),
    "numpy": (_to_numpy, "a value of the sample's type"),
}
"""By kind: the function that makes a value from parsed JSON, and what it expects."""
RESTORED_KINDS = frozenset(_BUILDERS)
