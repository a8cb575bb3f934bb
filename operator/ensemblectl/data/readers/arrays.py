"""Reads NumPy files, and arrays and DataFrames that are in memory."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import IO, Any
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Batch, Selection, TableReader
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.npz import load_numpy_file
from ensemblectl.data.readers.values import convert_array, convert_json_values, convert_values

Array = NDArray[Any]

_BATCH_BYTES = 2**23
_SAMPLE_ROWS = 100


class MappingReader(TableReader):
    """Reads arrays, lists or pandas Series by name, as one batch."""

    def __init__(self, columns: Mapping[str, Any], source: str) -> None:
        self.source = source
        self.names = list(columns)
        self._columns = columns

    def sample(self, name: str) -> Array:
        try:
            column = self._load(name)
            has_lists = len(column) > 0 and isinstance(column[0], list | np.ndarray)
            values = _convert_column(column[: 1 if has_lists else _SAMPLE_ROWS])  # lists may differ in length
            is_all_missing = values.ndim == 1 and values.dtype.kind == "f" and np.isnan(values).all()
            return _convert_column(column) if is_all_missing else values
        except (DataError, RecursionError):
            return np.array(["text"])

    def read(self, selection: Selection) -> Iterator[Batch]:
        columns = {name: self._read_column(name, selection) for name in selection.columns}
        ids = [self._load_ids(name) for name in selection.ids]
        lengths = {len(column) for column in (*columns.values(), *ids)}
        if len(lengths) != 1 or 0 in lengths:
            raise DataError(
                f"{self.source}: got arrays of {sorted(lengths)} rows, expected one positive number of rows"
            )
        yield Batch(np.arange(lengths.pop()), columns, ids)

    def _read_column(self, name: str, selection: Selection) -> Array:
        if not selection.is_json(name):
            return self._convert(name, is_text=selection.is_text(name), is_typed=selection.is_typed(name))
        column = self._columns[name]
        return convert_json_values(name, column.tolist() if hasattr(column, "iloc") else self._load(name))

    def _load(self, name: str) -> Array | list[Any]:
        column = self._columns[name]
        if isinstance(column, list | tuple):
            return list(column)
        # For integers with gaps, pandas would otherwise return rounded floats.
        is_extension = hasattr(column, "iloc") and not isinstance(getattr(column, "dtype", None), np.dtype)
        try:
            array: Array = column.astype(object).to_numpy() if is_extension else np.asanyarray(column)
        except (ValueError, TypeError) as error:
            raise DataError(f"{self.source}: '{name}': {error}; expected an array") from error
        if array.ndim == 0:
            subject = f"{self.source}: '{name}'" if name else self.source
            raise DataError(f"{subject}: got a single value, expected a sequence of rows")
        return array

    def _convert(self, name: str, *, is_text: bool, is_typed: bool) -> Array:
        return _convert_column(self._load(name), is_text=is_text, is_typed=is_typed)

    def _load_ids(self, name: str) -> Any:
        return self._load(name)


def _convert_column(column: Array | list[Any], *, is_text: bool = False, is_typed: bool = False) -> Array:
    if isinstance(column, list):
        return convert_values(column, is_text=is_text, is_typed=is_typed)
    return convert_array(column, is_text=is_text, is_typed=is_typed)


class DataFrameReader(MappingReader):
    """Reads a pandas DataFrame. Its index is not a column."""

    def __init__(self, frame: Any, source: str) -> None:
        super().__init__({str(name): column for name, column in frame.items()}, source)
        self._all_names = [str(name) for name in frame.columns]

    def sample(self, name: str) -> Array:
        column = self._columns[name]
        has_strings = any(isinstance(value, str) for value in column.iloc[:_SAMPLE_ROWS])
        if has_strings or column.dtype.name == "category":  # as in Parquet, digits in a string are not a number
            return np.array(["text"])
        return super().sample(name)

    def read(self, selection: Selection) -> Iterator[Batch]:
        for name in selection.columns:
            if self._all_names.count(name) > 1:
                raise DataError(f"{self.source}: two columns are named '{name}'; rename one")
        return super().read(selection)

    def _convert(self, name: str, *, is_text: bool, is_typed: bool) -> Array:
        if is_text and not is_typed:  # numbers become strings, as they do in a file
            return convert_values(self._columns[name].tolist(), is_text=True)
        return super()._convert(name, is_text=is_text, is_typed=is_typed)


class NumpyReader(MappingReader):
    """Reads a whole .npy or .npz file, without pickle."""

    def __init__(self, stream: IO[bytes], source: str, kind: str) -> None:
        self.source = source
        self._kind = kind
        with self._report_errors():
            loaded = load_numpy_file(stream)
        super().__init__({"": loaded} if isinstance(loaded, np.ndarray) else loaded, source)
        self._loaded: dict[str, Array | list[Any]] = {}

    def _load(self, name: str) -> Array | list[Any]:
        if name not in self._loaded:
            with self._report_errors():
                self._loaded[name] = super()._load(name)
        return self._loaded[name]

    def sample(self, name: str) -> Array:
        try:
            array = np.asarray(self._load(name))
        except DataError:
            # A file's only array is selected, so that reading it reports the cause.
            return np.zeros((1, 1)) if len(self.names) == 1 else np.array(["text"])
        return array[:_SAMPLE_ROWS]

    @contextmanager
    def _report_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError, EOFError, BadZipFile, zlib.error) as error:
            if "Object arrays" in str(error):  # typically a pandas string column
                message = "object arrays are never loaded; save text with array.astype(str)"
                raise DataError(f"{self.source}: {message}") from error
            raise DataError(f"{self.source}: not a valid .{self._kind} file: {error}") from error


def read_npy_header(stream: IO[bytes]) -> tuple[tuple[int, ...], np.dtype[Any]] | None:
    """Return the shape and the dtype if the rows can be read one by one."""
    stream.seek(0)
    try:
        np.lib.format.read_magic(stream)
        shape, is_fortran, dtype = np.lib.format.read_array_header_1_0(stream)
    except ValueError:
        return None
    return None if is_fortran or dtype.hasobject or not shape or 0 in shape[1:] else (shape, dtype)


class NpyRangeReader(TableReader):
    """Reads a range of rows from a .npy file for which `read_npy_header` succeeds."""

    def __init__(self, stream: IO[bytes], source: str, rows: range) -> None:
        self.source = source
        self.names = [""]
        header = read_npy_header(stream)
        self._start = stream.tell()
        if header is None or self._start + math.prod(header[0]) * header[1].itemsize > stream.seek(0, 2):
            raise DataError(f"{source}: not a valid .npy file: it is truncated")
        self._shape = header[0][1:]
        self._dtype = header[1]
        self._stream = stream
        self._rows = rows

    def sample(self, name: str) -> Array:
        return np.full((1, *self._shape), "text" if self._dtype.kind in "SU" else 0)

    def read(self, selection: Selection) -> Iterator[Batch]:
        row_bytes = math.prod(self._shape) * self._dtype.itemsize
        step = max(1, _BATCH_BYTES // row_bytes)
        self._stream.seek(self._start + self._rows.start * row_bytes)
        for first in self._rows[::step]:
            rows = np.arange(first, min(self._rows.stop, first + step))
            values = np.frombuffer(self._stream.read(len(rows) * row_bytes), self._dtype)
            yield Batch(rows, {"": values.reshape(-1, *self._shape)})
