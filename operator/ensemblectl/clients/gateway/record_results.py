"""Arranges the JSON results of saved functions in columns, without changing a value. Pure."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.json_values import JsonText
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.inference import Arrays, InferenceResult, holds_json, join_rows, merge_responses
from ensemblectl.clients.gateway.results import list_rows
from ensemblectl.clients.gateway.server import ServedModel

_UNNAMED = "prediction"
"""The output of a function that returns no mapping."""
_JSON_TYPES: dict[str, set[type]] = {
    "f": {float, int, type(None)},
    "i": {int},
    "u": {int},
    "b": {bool},
    "U": {str},
}
"""The classes of the values that each kind of dtype holds. JSON spells NaN as null."""


@dataclass(frozen=True)
class JsonResults(InferenceResult):
    """A response that has no tensors."""

    rows: Sequence[Mapping[str, Any]] = ()
    """The result of each record, from `name_result`."""


def name_result(result: Any, server: ServedModel) -> Mapping[str, Any]:
    """Return a parsed result by output name. A response omits the name of a single output."""
    if len(server.outputs) != 1:
        return result if isinstance(result, dict) else {_UNNAMED: result}
    ((name, spec),) = server.outputs.items()
    if not isinstance(result, dict):
        return {name: result}
    is_value = _is_json(spec) and (name == _UNNAMED or name not in result)
    return {name: result} if is_value else result


def join_results(results: Sequence[InferenceResult], specs: Mapping[str, TensorSpec]) -> InferenceResult:
    """Join responses. A column that does not fit its spec, or has none, holds `JsonText`, with null for absent keys."""
    if any(isinstance(result, JsonResults) for result in results):
        names = dict.fromkeys(name for result in results for name in _list_names(result))
        columns = {name: _list_pieces(results, name, specs.get(name)) for name in names}
        results = [
            replace(result, outputs={name: pieces[index] for name, pieces in columns.items()})
            for index, result in enumerate(results)
        ]
    return merge_responses(results, partial(join_rows, allows_ragged=True))


def _list_names(result: InferenceResult) -> list[str]:
    rows = result.rows if isinstance(result, JsonResults) else [result.outputs]
    return [name for row in rows for name in row]


def _list_pieces(results: Sequence[InferenceResult], name: str, spec: TensorSpec | None) -> list[NDArray[Any]]:
    """Return one column of each response."""
    pieces = []
    for result in results:
        if isinstance(result, JsonResults):
            values = [row.get(name) for row in result.rows]
            column = None if spec is None else fit_column(values, spec)
            pieces.append(_dump_column(values) if column is None else column)
        elif name in result.outputs:
            pieces.append(result.outputs[name])
        else:
            pieces.append(_dump_column([None] * count_rows(result)))
    if not any(map(holds_json, pieces)):
        return pieces
    return [piece if holds_json(piece) else _dump_column(list_rows(piece)) for piece in pieces]


def count_rows(result: InferenceResult) -> int:
    """Return the number of records of a response."""
    return len(result.rows if isinstance(result, JsonResults) else next(iter(result.outputs.values())))


def fit_column(values: Sequence[Any], spec: TensorSpec) -> NDArray[Any] | None:
    """Return parsed values as the rows of an output, or None if that would change one. Floats may lose digits."""
    if _is_json(spec):
        return _dump_column(values)
    dtype = np.dtype(np.str_ if spec.text else spec.numpy)
    with suppress(ValueError, OverflowError):  # they are ragged, or out of range
        cells = np.array(values, object)
        shape = cells.shape[1:]
        has_shape = len(shape) == len(spec.shape) and all(map(_fits_dimension, shape, spec.shape))
        if not has_shape or not set(map(type, cells.flat)) <= _JSON_TYPES[dtype.kind]:
            return None
        column = np.array(values, dtype)
        pairs = zip(cells.flat, column.ravel().tolist(), strict=True)
        has_rounded_integers = any(cell != kept for cell, kept in pairs if type(cell) is int)
        return None if has_rounded_integers else column
    return None


def fit_row(row: Mapping[str, Any], specs: Mapping[str, TensorSpec]) -> dict[str, NDArray[Any]] | None:
    """Return one result as the outputs of one row, in which a missing scalar is masked, or None if it does not fit."""
    if not row.keys() <= specs.keys():
        return None
    outputs = {}
    for name, spec in specs.items():
        value = row.get(name)
        column = fit_column([value], spec)
        if column is None and value is None and not spec.shape:
            column = np.ma.masked_array(np.zeros(1, np.str_ if spec.text else spec.numpy), True)
        if column is None:
            return None
        outputs[name] = column
    return outputs


def unquote_texts(outputs: Arrays, server: ServedModel) -> Arrays:
    """Return outputs for a CSV or Parquet file, in which those that are strings or null are masked texts."""
    columns = dict(outputs)
    for name, column in outputs.items():
        spec = server.outputs.get(name)
        if isinstance(spec, ItemSpec) and spec.nullable_text and holds_json(column):
            values = list_rows(column)
            # A record may give a value of another type than the sample did. It stays JSON.
            texts = [value if isinstance(value, str) else str(text) for value, text in zip(values, column, strict=True)]
            columns[name] = np.ma.masked_array(np.array(texts, np.str_), [value is None for value in values])
    return columns


def _fits_dimension(size: int, declared: int) -> bool:
    return declared in (-1, size)


def _is_json(spec: TensorSpec) -> bool:
    return isinstance(spec, ItemSpec) and spec.is_json


def _dump_column(values: Sequence[Any]) -> NDArray[Any]:
    return to_object_array(JsonText(json.dumps(value, ensure_ascii=False, separators=(",", ":"))) for value in values)
