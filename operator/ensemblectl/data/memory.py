"""Opens the reader for rows that a caller of the Python API passes."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.errors import DataError
from ensemble_runtime.tables.batches import TableReader
from ensemblectl.client.files import FileValue, to_object_array
from ensemblectl.client.server import TensorMetadata
from ensemblectl.data.readers.arrays import DataFrameReader, MappingReader
from ensemblectl.data.readers.arrow_tables import ArrowReader
from ensemblectl.data.readers.formats import import_pyarrow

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


def convert_items(rows: Any, inputs: Sequence[TensorMetadata]) -> dict[str, NDArray[Any]]:
    """Return the inputs of an ensemble that takes files, from one list or from lists by input name.

    Raises:
        DataError: A file is not in a list, or a list holds both files and arrays.
    """
    values = rows if isinstance(rows, Mapping) else {inputs[0].name: rows}
    file_inputs = {tensor.name for tensor in inputs if tensor.media_types}
    return {
        name: _convert_item_list(name, items) if name in file_inputs else np.asarray(items)
        for name, items in values.items()
    }


def _convert_item_list(name: str, items: Any) -> NDArray[Any]:
    if isinstance(items, np.ndarray) and items.dtype.kind in "biuf":
        return items
    if isinstance(items, str | bytes | os.PathLike) or not isinstance(items, Iterable):
        raise DataError(f"{_SOURCE}: got one {type(items).__name__} for '{name}', expected a list of items")
    converted = to_object_array(map(_convert_item, items))
    if len({isinstance(item, np.ndarray) for item in converted}) > 1:
        raise DataError(f"{_SOURCE}: got both files and arrays for '{name}'; pass them in separate calls")
    return converted


def _convert_item(item: Any) -> FileValue | NDArray[Any]:
    if isinstance(item, str | os.PathLike):
        return Path(item)
    if isinstance(item, bytes | bytearray | memoryview):
        return bytes(item)
    return np.asarray(item)
