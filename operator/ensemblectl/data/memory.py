"""Converts the rows that a caller of the Python API passes into the inputs of a request."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import TableReader, read_columns
from ensemble_runtime.data.tables.columns import find_columns, list_json_columns
from ensemble_runtime.data.tables.parsing import Warn, ignore_warning
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.files import FileValue, to_object_array
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.path_columns import convert_table
from ensemblectl.data.readers.arrays import DataFrameReader, MappingReader
from ensemblectl.data.readers.arrow_tables import ArrowReader
from ensemblectl.data.readers.formats import import_pyarrow
from ensemblectl.data.readers.json_layouts import transpose_records

_SOURCE = "rows"


def open_rows(rows: Any, input_name: str) -> TableReader:
    """Open a mapping of arrays, a DataFrame, an Arrow table, or one array for the input `input_name`.

    Raises:
        DataError: A table does not convert to Arrow.
    """
    if isinstance(rows, Mapping):
        return MappingReader({str(name): _prefer_array(values) for name, values in rows.items()}, _SOURCE)
    if not hasattr(rows, "columns"):
        return MappingReader({input_name: _prefer_array(rows)}, _SOURCE)
    if hasattr(rows, "iloc"):
        return DataFrameReader(rows, _SOURCE)
    arrow, _ = import_pyarrow("a DataFrame")
    try:
        return ArrowReader(arrow.table(rows), _SOURCE)
    except (ValueError, TypeError) as error:
        raise DataError(f"{_SOURCE}: {error}; expected an array, a dict of arrays or a DataFrame") from error


def _prefer_array(values: Any) -> Any:
    """Treat nested lists of numbers as an array, so that token IDs for a text input are rejected, not made strings."""
    if not isinstance(values, list) or not values or type(values[0]) is not list:
        return values
    try:
        array = np.asarray(values)
    except ValueError:
        return values
    return array if array.dtype.kind in "biuf" else values


def list_records(rows: Any, server: ServedModel) -> Sequence[Mapping[Any, Any]] | None:
    """Return the rows as records for a model that `takes_records`, or None if they are its input tensors.

    Raises:
        DataError: The columns differ in length.
    """
    keys = server.record_keys
    if isinstance(rows, Mapping) and _holds_tensors(rows, server):
        return None
    if isinstance(rows, list | tuple):
        if rows and all(isinstance(row, Mapping) for row in rows):
            return rows
        are_texts = len(keys) == 1 and set(map(type, rows)) == {str}
        return [{keys[0]: text} for text in rows] if are_texts else None
    columns = _list_columns(rows, keys)
    if columns is None:
        return None
    if len(set(map(len, columns.values()))) > 1:
        raise DataError(f"{_SOURCE}: the columns differ in length; give each a value for every row")
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


def _holds_tensors(rows: Mapping[Any, Any], server: ServedModel) -> bool:
    """Records carry the rows of a matrix far more slowly than a tensor does, and have no key for a block of columns."""
    if rows.keys() != {tensor.name for tensor in server.inputs}:
        return False
    has_only_matrices = all(getattr(values, "ndim", 1) > 1 for values in rows.values())
    return has_only_matrices or rows.keys() != set(server.record_keys)


def _list_columns(rows: Any, keys: Sequence[str]) -> dict[Any, list[Any]] | None:
    if isinstance(rows, Mapping):
        return {name: _list_cells(name, values) for name, values in rows.items()}
    if not hasattr(rows, "columns"):
        return None
    if not hasattr(rows, "iloc"):
        arrow, _ = import_pyarrow("a DataFrame")
        return dict(arrow.table(rows).to_pydict())
    if not rows.columns.is_unique:
        raise DataError(f"{_SOURCE}: two columns have the same name; rename one")
    absent = set(keys).difference(rows.columns)
    indexed = [name for name in rows.index.names if name in absent]
    frame = rows.reset_index(indexed) if indexed else rows
    return {name: _list_cells(name, values) for name, values in frame.items()}


def _list_cells(name: Any, values: Any) -> list[Any]:
    if isinstance(values, str | bytes) or not hasattr(values, "__len__"):
        raise DataError(f"{_SOURCE}: got one {type(values).__name__} for '{name}', expected a value for every row")
    if hasattr(values, "isna") and values.dtype.kind != "f":  # pandas marks even a missing text with NaN
        cells = zip(values.tolist(), values.isna().tolist(), strict=True)
        return [None if is_missing else value for value, is_missing in cells]
    if isinstance(values, np.ndarray) and values.dtype.kind in "Mm":  # `tolist` would turn nanoseconds into integers
        return list(values)
    for method in ("tolist", "to_pylist"):
        if hasattr(values, method):
            return list(getattr(values, method)())
    return list(values)


def convert_rows(rows: Any, inputs: Sequence[TensorMetadata], warn: Warn) -> dict[str, NDArray[Any]]:
    """Return the inputs for a table, a mapping of columns, a list of records, or the values of the only input.

    Args:
        rows: A file is a path, which may be relative to the working directory, or its content as `bytes`.
        inputs: The inputs of a request.
        warn: Receives a message if columns are taken by position.

    Raises:
        DataError: The rows do not match the inputs, or a file is missing.
    """
    is_table = hasattr(rows, "columns")
    if not is_table:
        rows = _to_columns(rows, inputs)
    reader = open_rows(rows, inputs[0].name)
    is_whole_inputs = not is_table and set(reader.names) == {tensor.name for tensor in inputs}
    schema = TableSchema(inputs, warn=ignore_warning if is_whole_inputs else warn, reports_ignored=False)
    return convert_table(schema, inputs, read_columns(reader, schema.select(reader)))


def _to_columns(rows: Any, inputs: Sequence[TensorMetadata]) -> dict[str, Any]:
    is_records = isinstance(rows, list | tuple) and len(rows) > 0 and all(isinstance(row, Mapping) for row in rows)
    if is_records:
        rows = transpose_records(rows)
    is_one_json_column = inputs[0].is_json and len(inputs[0].columns) == 1
    only_name = inputs[0].columns[0] if is_one_json_column else inputs[0].name
    columns = dict(rows) if isinstance(rows, Mapping) else {only_name: rows}
    for tensor in inputs:
        if tensor.media_types and tensor.name in columns:
            columns[tensor.name] = _convert_item_list(tensor.name, columns[tensor.name])
    for name in find_columns(list_json_columns(inputs), list(map(str, columns))).values():
        if isinstance(columns.get(name), list):  # an array would give all their numbers one type
            columns[name] = tuple(columns[name])
    return columns


def _convert_item_list(name: str, items: Any) -> NDArray[Any]:
    if isinstance(items, np.ndarray) and items.dtype.kind in "biuf":
        return items
    if isinstance(items, str | bytes | os.PathLike) or not isinstance(items, Iterable):
        raise DataError(f"{_SOURCE}: got one {type(items).__name__} for '{name}', expected a list of items")
    converted = to_object_array(map(_convert_item, items))
    if len({isinstance(item, np.ndarray) for item in converted if item is not None}) > 1:
        raise DataError(f"{_SOURCE}: got both files and arrays for '{name}'; pass them in separate calls")
    return converted


def _convert_item(item: Any) -> FileValue | NDArray[Any] | None:
    if item is None or isinstance(item, float):  # a missing value, whose row is reported later
        return None
    if isinstance(item, str | os.PathLike):
        return Path(item)
    if isinstance(item, bytes | bytearray | memoryview):
        return bytes(item)
    return np.asarray(item)
