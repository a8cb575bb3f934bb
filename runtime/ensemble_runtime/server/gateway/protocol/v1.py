"""The JSON formats of KServe's V1 protocol, which is TensorFlow Serving's predict API.

The row format has `instances` and is answered with `predictions`. The columnar format has `inputs` and is answered with
`outputs`. Neither declares datatypes or shapes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.config.record_columns import has_scalar_keys, list_record_keys
from ensemble_runtime.data.tables import json_values
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.columns import Field, Gaps
from ensemble_runtime.server.gateway.protocol.json_tensors import DeferredArray
from ensemble_runtime.server.gateway.response import CHUNK_ELEMENTS

BASE64_KEY = json_values.BASE64_KEY
MAX_INLINE_OBJECTS = 512
"""Serializing this many rows of a response one at a time takes about a millisecond."""
_MAX_KEYS = 1 << 17
"""The limit on the distinct keys of a request's instances. Each one costs as much memory as many values."""


@dataclass(frozen=True, slots=True)
class Serialized:
    """A JSON value that is already serialized."""

    parts: Sequence[bytes]


Rows = NDArray[Any] | list[NDArray[Any]] | list[Serialized]
"""The rows of an output: a tensor, or a list if they differ in shape."""


def read_fields(key: str, value: object, specs: Sequence[TensorSpec], max_rows: int) -> dict[str, Field]:
    """Return the tensors of a request by name, given the key that holds its rows and that key's value.

    Raises:
        RequestError: 400 if the request is in neither format.
    """
    if isinstance(value, dict) and key == "inputs":
        return {name: describe_field(data) for name, data in value.items()}
    if not isinstance(value, (list, DeferredArray)) or value == []:
        raise bad_request(f"{key}: expected an array with at least one row")
    if isinstance(value, list) and isinstance(value[0], dict):
        if key == "inputs" and value[0].keys() >= {"name", "shape", "datatype"}:
            raise bad_request("inputs: got objects; send V2 tensors to /v2/models/NAME/infer, or rows as `instances`")
        return _transpose_instances(key, value, max_rows)
    if len(specs) > 1:
        keys = format_names(name for spec in specs for name in list_record_keys(spec))
        remedy = "; a row can be a list if the inputs have `positions`" if all(map(has_scalar_keys, specs)) else ""
        raise bad_request(f"{key}: expected objects with the keys {keys}{remedy}")
    return {specs[0].name: describe_field(value)}


def has_records(rows: object) -> bool:
    """Return whether rows are objects, or arrays of objects. Only KServe's clients send those as `inputs`."""
    if not isinstance(rows, list) or not rows:
        return False
    first = rows[0][0] if isinstance(rows[0], list) and rows[0] else rows[0]
    return isinstance(first, dict) and BASE64_KEY not in first


def _transpose_instances(key: str, instances: list[Any], max_rows: int) -> dict[str, Field]:
    """Collect each key's values. A key that some instances lack is an error only if an input requires it."""
    if len(instances) > max_rows:
        raise bad_request(f"{key}: got {len(instances)} rows, expected at most {max_rows}; send several requests")
    columns: dict[str, list[Any]] = {}
    for row, instance in enumerate(instances):
        if not isinstance(instance, dict):
            raise bad_request(f"{key}[{row}]: expected an object, like the first instance")
        for name, value in instance.items():
            columns.setdefault(name, []).append(value)
        if len(columns) > _MAX_KEYS:
            raise bad_request(f"{key}: got more than {_MAX_KEYS} distinct keys, expected the same ones in each row")
    fields = {}
    for name, values in columns.items():
        fields[name] = describe_field(values)
        if len(values) < len(instances):
            fields[name].gaps = Gaps(key, instances)
    return fields


def describe_field(data: object) -> Field:
    """Infer a tensor's shape and type from its first elements. Decoding checks the others."""
    shape, first = [], data
    while isinstance(first, list):
        shape.append(len(first))
        values, first = first, None
        for first in values:
            if first is not None:
                break
    if isinstance(first, DeferredArray):
        inner, first = first.inspect()
        shape += inner
    datatype = Datatype.BYTES if isinstance(first, str) else Datatype.BOOL if isinstance(first, bool) else None
    return Field(tuple(shape or (1,)), datatype, data if shape else [data])


def encode_predictions(key: str, outputs: Mapping[str, Rows], extra: Mapping[str, Any]) -> list[bytes]:
    """Serialize a response in parts. A single output is returned without its name, as in TensorFlow Serving.

    Args:
        key: `predictions` for the row format, or `outputs` for the columnar one.
        outputs: The tensors by name.
        extra: Further members of the response object.
    """
    parts = [b'{"%b":' % key.encode()]
    if len(outputs) == 1:
        _append_value(parts, *outputs.values())
    elif key == "outputs":
        _append_object(parts, outputs)
    else:
        for row in range(len(next(iter(outputs.values())))):
            parts.append(b"," if row else b"[")
            _append_object(parts, {name: _take_row(rows, row) for name, rows in outputs.items()})
        parts.append(b"]")
    return [*parts, b"," + orjson.dumps(extra)[1:] if extra else b"}"]


def dump_array(array: NDArray[Any]) -> bytes:
    """Serialize one array as `encode_predictions` does."""
    parts: list[bytes] = []
    _append_array(parts, array)
    return b"".join(parts)


def _take_row(rows: Rows, row: int) -> NDArray[Any] | Serialized:
    return rows[row] if isinstance(rows, list) else rows[row, ...]


def _append_value(parts: list[bytes], value: Rows | Serialized) -> None:
    if isinstance(value, np.ndarray):
        _append_array(parts, value)
    elif isinstance(value, Serialized):
        parts += value.parts
    else:
        for row in range(len(value)):
            parts.append(b"," if row else b"[")
            _append_value(parts, value[row])
        parts.append(b"]")


def _append_object(parts: list[bytes], arrays: Mapping[str, Rows | Serialized]) -> None:
    for position, (name, array) in enumerate(arrays.items()):
        parts.append(b"%b%b:" % (b"," if position else b"{", orjson.dumps(name)))
        _append_value(parts, array)
    parts.append(b"}")


def _append_array(parts: list[bytes], array: NDArray[Any]) -> None:
    """Serialize a nested array in chunks, each of which holds the GIL for a millisecond or two."""
    if array.size <= CHUNK_ELEMENTS:
        parts.append(dump_rows(array) if array.ndim else dump_rows(array[None])[1:-1])
        return
    step = CHUNK_ELEMENTS // prod(array.shape[1:])
    for at in range(0, len(array), step or 1):
        parts.append(b"," if at else b"[")
        if step:
            parts.append(dump_rows(array[at : at + step])[1:-1])
        else:
            _append_array(parts, array[at])
    parts.append(b"]")


def dump_rows(array: NDArray[Any]) -> bytes:
    """Serialize a small array that has at least one axis."""
    if array.dtype.kind in "SO":
        return orjson.dumps(array.tolist(), default=bytes.decode)
    return orjson.dumps(np.ascontiguousarray(array), option=orjson.OPT_SERIALIZE_NUMPY)
