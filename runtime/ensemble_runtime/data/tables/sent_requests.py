"""Parses the JSON body of a request, and lists its records for saved functions. Pure.

A record is never judged or changed here, because only the functions know what they accept. The layouts without keys,
such as rows of values, get the keys of the sample.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import orjson

from ensemble_runtime.data.tables.column_values import spell_id
from ensemble_runtime.data.tables.json_values import BASE64_KEY
from ensemble_runtime.errors import DataError

EXPECTED_BODY = (
    'instances: expected {"instances": [ROW, ...]}, or else exactly one of `inputs`, `dataframe_records` and '
    "`dataframe_split`"
)
ROW_KEYS = frozenset(("instances", "inputs", "dataframe_records", "dataframe_split"))
_MAX_CONTAINERS = 2**20
_MAX_VALUES = 2**23
"""Python objects take up to thirty times the memory of their JSON."""
_DIGITS_AND_DELIMITERS = bytes.maketrans(b"123456789 \t\r\n,[-", b"000000000:::::::")
_LONG_INTEGER = b":" + 19 * b"0"
"""The start of a number with 19 digits, after that translation. A regular expression is far slower."""

Record = dict[str, Any]


class SentRequest(NamedTuple):
    """The content of a body."""

    records: list[Record]
    params: dict[str, Any] | None
    """MLflow's arguments for the function."""
    id: str | None
    is_columnar: bool
    """Whether it has the columnar format of TensorFlow Serving."""


class RequestReader:
    """Reads the bodies of one ensemble."""

    def __init__(self, keys: Sequence[str]) -> None:
        """`keys` are those of the sample's records, in their order."""
        self._keys = keys

    def read(self, body: bytes, max_records: int) -> SentRequest:
        """Parse a body.

        Raises:
            DataError: It is malformed, or exceeds a limit.
        """
        document = _load_document(body)
        row_keys = ROW_KEYS.intersection(document)
        if len(row_keys) != 1:
            raise DataError(EXPECTED_BODY)
        (key,) = row_keys
        rows = document[key]
        is_columnar = key == "inputs" and not _begins_with_record(rows)

        if key == "dataframe_split":
            rows = _read_split_frame(rows)
        elif type(rows) is dict:
            rows = _transpose_columns(key, rows)
        if type(rows) is not list or not rows:
            raise DataError(f"{key}: expected an array with at least one row")
        records = self._list_records(key, rows)
        if len(records) > max_records:
            raise DataError(f"{key}: got {len(records)} rows, expected at most {max_records}; send several requests")

        if len(document) == 1:
            return SentRequest(records, None, None, is_columnar)
        return SentRequest(records, _read_params(document), spell_id(document.get("id")), is_columnar)

    def _list_records(self, key: str, rows: list[Any]) -> list[Record]:
        if key == "inputs" and _is_v2_tensor(rows[0]):
            raise DataError("inputs: got objects; send V2 tensors to /v2/models/NAME/infer, or rows as `instances`")
        records = []
        for index, row in enumerate(rows):
            if type(row) is dict:
                records.append(row)
            elif len(self._keys) == 1:
                records.append({self._keys[0]: row})
            elif _begins_with_record(row):  # KServe's clients send a DataFrame as one instance
                records += _require_records(f"{key}[{index}]", row)
            else:
                records.append(_name_values(f"{key}[{index}]", row, self._keys))
        return records


def load_json_text(text: bytes | bytearray | memoryview) -> Any:
    """Parse JSON, accepting the literals NaN and Infinity that Python's `json` and many clients write.

    Raises:
        orjson.JSONDecodeError: It is invalid.
    """
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError as error:
        copy = bytes(text)
        if b"NaN" in copy or b"Infinity" in copy or "infinity" in error.msg:
            with suppress(ValueError, RecursionError):
                return json.loads(copy)
        raise


def load_json_exactly(text: bytes) -> Any:
    """Like `load_json_text`, but keep the integers beyond 64 bits, which orjson rounds."""
    value = load_json_text(text)
    if _LONG_INTEGER in text.translate(_DIGITS_AND_DELIMITERS):
        with suppress(RecursionError, ValueError):
            return json.loads(text)
    return value


def _load_document(body: bytes) -> dict[str, Any]:
    if len(body) > _MAX_CONTAINERS:
        _check_value_count(body)
    try:
        document = load_json_exactly(body)
    except orjson.JSONDecodeError as error:
        raise DataError(f"the request is not valid JSON: {error}") from None
    if type(document) is not dict:
        raise DataError(EXPECTED_BODY)
    return document


def _check_value_count(body: bytes) -> None:
    containers = body.count(b"[") + body.count(b"{")
    if containers > _MAX_CONTAINERS or body.count(b",") > _MAX_VALUES:
        limits = f"{_MAX_CONTAINERS} arrays and objects, and {_MAX_VALUES} values"
        raise DataError(f"the request: expected at most {limits}; send several requests, or binary tensors")


def _read_params(document: dict[str, Any]) -> dict[str, Any] | None:
    params = document.get("params")
    if params is not None and type(params) is not dict:
        raise DataError("params: expected a JSON object")
    return params or None


def _is_v2_tensor(row: Any) -> bool:
    return type(row) is dict and row.keys() >= {"name", "shape", "datatype"}


def _begins_with_record(rows: Any) -> bool:
    """Return whether the first row is an object, or an array of objects. A file in base64 is no record."""
    if type(rows) is not list or not rows:
        return False
    if type(rows[0]) is list:
        return _begins_with_record(rows[0])
    return type(rows[0]) is dict and BASE64_KEY not in rows[0]


def _require_records(path: str, rows: list[Any]) -> list[Record]:
    if not all(type(row) is dict for row in rows):
        raise DataError(f"{path}: expected an object for each record")
    return rows


def _name_values(path: str, row: Any, names: Sequence[str]) -> Record:
    if type(row) is not list or len(row) != len(names):
        raise DataError(f"{path}: expected an object, or an array of {len(names)} values, one for each column")
    return dict(zip(names, row, strict=True))


def _read_split_frame(frame: Any) -> Any:
    if type(frame) is not dict or type(frame.get("data")) is not list:
        raise DataError('dataframe_split: expected {"columns": [NAME, ...], "data": [ROW, ...]}')
    columns = frame.get("columns")
    if columns is None:
        return frame["data"]
    if type(columns) is not list or not set(map(type, columns)) <= {str, int}:
        raise DataError("dataframe_split.columns: expected an array of names")
    names = list(map(str, columns))
    if len(set(names)) < len(names):
        raise DataError("dataframe_split.columns: a name is given twice")
    return [_name_values(f"dataframe_split.data[{index}]", row, names) for index, row in enumerate(frame["data"])]


def _transpose_columns(key: str, columns: dict[str, Any]) -> list[Record]:
    """Return the records of a mapping of columns. As for MLflow, a mapping of scalars is one record."""
    arrays = [column for column in columns.values() if type(column) is list]
    if not arrays:
        return [columns]
    if len(arrays) < len(columns) or len(set(map(len, arrays))) > 1:
        raise DataError(f"{key}: expected arrays of one length, with a value for each record")
    return [dict(zip(columns, row, strict=True)) for row in zip(*arrays, strict=True)]
