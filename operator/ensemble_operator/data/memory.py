"""Opens the reader for rows that a caller of the Python API passes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ensemble_operator.data.arrays import DataFrameReader, MappingReader
from ensemble_operator.data.arrow_tables import ArrowReader
from ensemble_operator.data.formats import import_pyarrow
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.batches import TableReader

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
