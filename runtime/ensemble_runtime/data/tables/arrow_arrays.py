"""Imports PyArrow when the first table is read, and exchanges its arrays with NumPy.

`pyarrow.array` and `Array.to_numpy` import pandas wherever it is installed, which would cost a gateway 40 MiB. These
functions share the buffers instead.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.installation import suggest_extras

Column = Any
"""A `pyarrow.ChunkedArray` without nulls."""


def import_arrow() -> Any:
    """Return the module `pyarrow`, with `csv` and `compute`.

    Raises:
        DataError: It is not installed.
    """
    try:
        import pyarrow
        import pyarrow.compute
        import pyarrow.csv
    except ImportError as error:
        raise DataError(f"reading CSV requires pyarrow; {suggest_extras('data')}") from error
    return pyarrow


def cast_to_numpy(column: Column, dtype: str) -> NDArray[Any]:
    """Convert a column to a numeric type such as `float64`.

    Raises:
        ValueError: A value does not fit the type.
    """
    pieces: list[NDArray[Any]] = [np.empty(0, dtype)]
    for chunk in column.cast(dtype).chunks:
        if len(chunk):
            pieces.append(np.frombuffer(chunk.buffers()[1], dtype, chunk.offset + len(chunk))[chunk.offset :])
    return np.concatenate(pieces)


def wrap_numbers(values: NDArray[Any]) -> Any:
    """Return a flat array of numbers or Booleans as an Arrow array."""
    arrow = import_arrow()
    content = np.packbits(values, bitorder="little") if values.dtype == np.bool_ else np.ascontiguousarray(values)
    return arrow.Array.from_buffers(arrow.from_numpy_dtype(values.dtype), len(values), [None, arrow.py_buffer(content)])


def join_cells(column: Column) -> bytes:
    """Return the concatenated strings of a column, which are much faster to search than its cells."""
    pieces = []
    for chunk in filter(len, column.chunks):
        _, offset_buffer, characters = chunk.buffers()
        offsets = np.frombuffer(offset_buffer, np.int32, chunk.offset + len(chunk) + 1)
        pieces.append(memoryview(characters)[offsets[chunk.offset] : offsets[-1]])
    return b"".join(pieces)


def replace_character(column: Column, old: bytes, new: bytes) -> Column:
    """Replace one ASCII character by another. The cells keep their offsets, unlike in `replace_substring`."""
    arrow = import_arrow()
    chunks = []
    for chunk in column.chunks:
        _, offsets, characters = chunk.buffers()
        buffers = [None, offsets, arrow.py_buffer(characters.to_pybytes().replace(old, new))]
        chunks.append(arrow.Array.from_buffers(chunk.type, len(chunk), buffers, offset=chunk.offset))
    return arrow.chunked_array(chunks, column.type)


def match_cells(column: Column, pattern: str) -> NDArray[np.bool_]:
    """Return whether each cell contains a match of a regular expression, in the syntax of RE2."""
    return cast_to_numpy(import_arrow().compute.match_substring_regex(column, pattern), "int8").view(np.bool_)


def take_positions(values: Any, positions: NDArray[np.int64]) -> Any:
    """Return some rows of a table or a column."""
    return values.take(wrap_numbers(np.asarray(positions, np.int64)))
