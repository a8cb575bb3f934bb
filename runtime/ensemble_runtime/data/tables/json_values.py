"""Converts between Python values and the JSON texts of a tensor with `encoding: JSON`.

Such a tensor carries what no datatype holds: nested values, and scalars such as a `Decimal`. The text has no type
tags, so it is what a client would write by hand. `value_types` restores the Python types of a record.
A `Path` stands for its file, so writing one reads that file.
"""

from __future__ import annotations

import binascii
import dataclasses
import json
import math
from base64 import b64encode
from collections.abc import Container, Mapping, Set
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy as np

from ensemble_runtime.data.tables.file_values import FileContent, read_path

MAX_DEPTH = 32
"""The limit on the levels of arrays and objects in one value."""
BASE64_KEY = "b64"
"""The key of an object that stands for binary data."""
NAME_KEY = "name"
"""The key beside it that holds the name of a file."""
A_FILE = f'a file as {{"{BASE64_KEY}": TEXT, "{NAME_KEY}": NAME}}'

_NULL_CLASSES = ("NoneType", "NAType", "NaTType", "MaskedConstant")
"""pandas is optional, so its classes are recognized by name."""
_dump_plain = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
_dump_simplified = json.JSONEncoder(separators=(",", ":"), default=lambda value: simplify_value(value)).encode


class JsonValueError(ValueError):
    """A value has no JSON form, or is nested too deeply."""


class JsonText(str):
    """The text of a JSON value, which a writer of JSON must not quote."""

    __slots__ = ()


def dump_json(value: Any, *, allow_nan: bool = False, levels: int = MAX_DEPTH) -> JsonText:
    """Return a value as JSON. Without `allow_nan`, NaN and infinity become null.

    Raises:
        JsonValueError: It holds an object of an unknown class, or has more than so many levels.
    """
    return JsonText(_dump(value, allow_nan, levels))


def dump_record(record: Any, decimal_keys: Container[str] = ()) -> str:
    """Return a record as the JSON that a client sends, in ASCII and with the literals NaN and Infinity.

    A server parses numbers as floats, so each `Decimal` under one of `decimal_keys` is sent as a string.

    Raises:
        JsonValueError: It holds an object of an unknown class, or has too many levels.
    """
    with suppress(ValueError, TypeError, RecursionError):  # the fast encoder lacks Decimal, and keys such as dates
        return _dump_simplified(record)
    if not isinstance(record, Mapping):
        return _dump_simplified(json.loads(dump_json(record, allow_nan=True)))
    plain = {}
    for key, value in record.items():
        value = _spell_decimals(value, MAX_DEPTH) if key in decimal_keys else value
        plain[spell_key(key)] = json.loads(dump_json(value, allow_nan=True))
    return _dump_simplified(plain)


def _spell_decimals(value: Any, levels: int) -> Any:
    if levels and isinstance(value, Mapping):
        return {key: _spell_decimals(item, levels - 1) for key, item in value.items()}
    if levels and isinstance(value, list | tuple | np.ndarray):
        return [_spell_decimals(item, levels - 1) for item in value]
    return str(value) if isinstance(value, Decimal) else value


def _dump(value: Any, allow_nan: bool, levels: int) -> str:
    if value is None or isinstance(value, str | int):
        return _dump_plain(value)
    if isinstance(value, Decimal) and value.is_finite():
        return str(value)  # with all its digits, which the `json` module cannot write
    if isinstance(value, float | Decimal):
        if math.isfinite(value):
            return repr(float(value))
        return _dump_plain(float(value)) if allow_nan else "null"
    if not isinstance(value, list | tuple | range | Mapping):
        return _dump(simplify_value(value), allow_nan, levels)

    if not levels:
        raise JsonValueError(f"expected at most {MAX_DEPTH} levels of nesting")
    if not isinstance(value, Mapping):
        return "[" + ",".join([_dump(item, allow_nan, levels - 1) for item in value]) + "]"
    entries = []
    for key, item in value.items():
        entries.append(f"{_dump_plain(spell_key(key))}:{_dump(item, allow_nan, levels - 1)}")
    return "{" + ",".join(entries) + "}"


def spell_key(key: Any) -> str:
    """Return the key of a mapping as that of a JSON object."""
    if isinstance(key, str):
        return key
    if isinstance(key, Path):
        return key.name
    text = dump_json(key)
    return str(json.loads(text) if text.startswith('"') else text)


def simplify_value(value: Any) -> Any:
    """Return the value in a form that is one step closer to JSON."""
    class_name = type(value).__name__
    if class_name in _NULL_CLASSES:
        return None
    if isinstance(value, np.datetime64 | np.timedelta64):
        return _simplify_numpy_time(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        microseconds = value // timedelta(microseconds=1)
        return _spell_duration(1000 * microseconds + getattr(value, "nanoseconds", 0))
    if isinstance(value, UUID | complex) or class_name == "Period":
        return str(value)
    if class_name == "Interval":
        return [value.left, value.right]
    if isinstance(value, bytes):
        return {BASE64_KEY: b64encode(value).decode()}
    if isinstance(value, Path | FileContent):
        return _encode_file(value)
    if isinstance(value, np.floating):
        return float(value)
    return value.value if isinstance(value, Enum) else _simplify_container(value)


def _encode_file(file: Path | FileContent) -> dict[str, str]:
    try:
        file = read_path(file) if isinstance(file, Path) else file
    except ValueError as error:
        raise JsonValueError(str(error)) from None
    return {BASE64_KEY: b64encode(file.content).decode(), NAME_KEY: file.name}


def decode_file(key: str, value: Any, sample_suffix: str = "") -> FileContent:
    """Return the file in a parsed object or in a base64 string, or raise a `ValueError`."""
    fields = value if isinstance(value, dict) else {BASE64_KEY: value}
    text = fields.get(BASE64_KEY)
    name = fields.get(NAME_KEY) or ""
    if isinstance(text, str) and isinstance(name, str):
        with suppress(ValueError):
            return FileContent(binascii.a2b_base64(text, strict_mode=True), name, sample_suffix=sample_suffix)
    raise ValueError(f"{key}: expected {A_FILE}")


def _simplify_numpy_time(value: Any) -> str | None:
    if np.isnat(value):
        return None
    if isinstance(value, np.datetime64):
        return str(value)
    return _spell_duration(int(value.astype("timedelta64[ns]")))


def _spell_duration(nanoseconds: int) -> str:
    """Return a duration in ISO 8601."""
    sign = "-" if nanoseconds < 0 else ""
    seconds = Decimal(abs(nanoseconds)) / 10**9
    return f"{sign}PT{seconds:f}S"


def _simplify_container(value: Any) -> Any:
    if isinstance(value, Set):
        return sorted(value, key=dump_json)  # the order of a set differs between processes
    if isinstance(value, np.ndarray) and value.dtype.kind in "Mm":  # `tolist` would turn nanoseconds into integers
        return list(value) if value.ndim else value[()]
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if hasattr(type(value), "iterrows"):
        return value.to_dict("records")
    for method in ("tolist", "to_list", "to_dicts", "model_dump"):  # arrays, Polars and pydantic
        if hasattr(type(value), method):
            return getattr(value, method)()
    raise JsonValueError(f"got a {type(value).__name__}, expected numbers, strings, dates, None, lists or mappings")
