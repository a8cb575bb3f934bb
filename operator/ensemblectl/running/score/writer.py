"""Appends scored batches to the file of a part."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Self

import numpy as np
import pyarrow
import pyarrow.parquet
from numpy.typing import NDArray

from ensemble_runtime.data.tables.parsing import Warn, ignore_warning
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import storage_errors
from ensemblectl.data.files import save_outputs
from ensemblectl.data.ids import to_arrow_array
from ensemblectl.util.choices import ScoreFormat
from ensemblectl.util.json_text import to_json

Outputs = Mapping[str, NDArray[Any]] | Sequence[Mapping[str, Any]]
"""Arrays by name. For JSON Lines, it may be the values of each row by name instead."""

_VARYING_SHAPES = "--format: CSV cannot hold outputs whose shape varies; use parquet or jsonl"
_ROW_GROUP_BYTES, _ROW_GROUP_BATCHES = 2**23, 1024
_DESTINATION = "the temporary folder (TMPDIR)"
_ESCAPED_CELLS = (
    "warning: ids and texts that look like formulas are prefixed with ' so that spreadsheets do not run them; "
    "--format parquet and jsonl keep them exactly"
)


class PartWriter:
    """Context manager that writes the layout of `predict --save`, after the columns that identify the rows."""

    def __init__(self, file: IO[bytes], format: ScoreFormat, warn: Warn = ignore_warning) -> None:
        self.rows = 0
        self._warn = warn
        self._file, self._format = file, format
        self._parquet: Any = None
        self._batches: list[Any] = []
        self._bytes = 0
        self._header = b""
        self._row_sizes: list[int] = []

    def write(self, keys: Mapping[str, Any], outputs: Outputs) -> None:
        """Append rows. `keys` are NumPy or Arrow arrays.

        Raises:
            DataError: A key has the name of an output, or the columns differ from those of earlier rows.
            StorageError: The disk is full.
        """
        if not isinstance(outputs, Mapping):
            self._write_lines(keys, outputs)
            return
        reject_name_clashes(keys, outputs)
        self.rows += len(next(iter(outputs.values())))
        with storage_errors(_DESTINATION):
            if self._format is not ScoreFormat.PARQUET:
                self._write_text({**{name: _to_numpy(key) for name, key in keys.items()}, **outputs})
                return
            columns = {name: to_arrow_array(values) for name, values in {**keys, **outputs}.items()}
            self._add_batch(pyarrow.RecordBatch.from_pydict(columns))

    def append_part(self, file: IO[bytes], rows: int) -> None:
        """Append a file with so many rows that another writer of this format has written; see `write`."""
        self.rows += rows
        with storage_errors(_DESTINATION):
            if self._format is ScoreFormat.PARQUET:
                for batch in pyarrow.parquet.ParquetFile(file).iter_batches(use_threads=False):
                    self._add_batch(batch)
            else:
                self._copy_text(file)

    def discard(self) -> None:
        """Drop the rows that have not been written yet."""
        self._batches = []

    def _write_lines(self, keys: Mapping[str, Any], rows: Sequence[Mapping[str, Any]]) -> None:
        self.rows += len(rows)
        key_rows = zip(*(_to_numpy(key).tolist() for key in keys.values()), strict=True)
        with storage_errors(_DESTINATION):
            for values, row in zip(key_rows, rows, strict=True):
                reject_name_clashes(keys, row)
                self._file.write(to_json({**dict(zip(keys, values, strict=True)), **row}).encode() + b"\n")

    def _add_batch(self, batch: Any) -> None:
        self._batches.append(batch)
        self._bytes += batch.nbytes
        if self._bytes >= _ROW_GROUP_BYTES or len(self._batches) >= _ROW_GROUP_BATCHES:
            self._write_row_group()

    def _write_row_group(self) -> None:
        table = pyarrow.Table.from_batches(self._batches)
        if self._parquet is None:
            # Scores and ids rarely repeat, so building a dictionary of them would be wasted time.
            texts = [field.name for field in table.schema if pyarrow.types.is_string(field.type)]
            self._parquet = pyarrow.parquet.ParquetWriter(self._file, table.schema, use_dictionary=texts)
        self._parquet.write_table(table)
        self._batches, self._bytes = [], 0

    def _write_text(self, columns: Mapping[str, NDArray[Any]]) -> None:
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, f"part.{self._format}")
            save_outputs(path, columns, warn=lambda _: self._warn(_ESCAPED_CELLS))
            # An empty row and a row of one value have the same header.
            row_sizes = [values[:1].size for values in columns.values()]
            if self._header and row_sizes != self._row_sizes:
                raise DataError(_VARYING_SHAPES)
            self._row_sizes = row_sizes
            with path.open("rb") as text:
                self._copy_text(text)

    def _copy_text(self, text: IO[bytes]) -> None:
        header = text.readline() if self._format is ScoreFormat.CSV else b""
        if not self._header:
            self._file.write(header)
        elif header != self._header:
            raise DataError(_VARYING_SHAPES)
        self._header = header
        shutil.copyfileobj(text, self._file)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        with storage_errors(_DESTINATION):
            if self._batches and failure is None:
                self._write_row_group()
            if self._parquet is not None:
                self._parquet.close()


def reject_name_clashes(keys: Collection[str], outputs: Collection[str]) -> None:
    """Raise `DataError` if a column that identifies the rows has the name of an output."""
    clashes = [name for name in keys if name in outputs]
    if clashes:
        raise DataError(f"--id: column '{min(clashes)}' has the name of an output; choose another id column")


def _to_numpy(key: Any) -> NDArray[Any]:
    """Convert a key for a text format: integers stay integers, and all else becomes text."""
    if isinstance(key, np.ndarray):
        return key if key.dtype.kind in "biufO" else key.astype(str)
    if pyarrow.types.is_integer(key.type):
        values = key.fill_null(0).to_numpy()
    else:
        values = np.array([str(value) for value in key.to_pylist()], object)
    return np.ma.masked_array(values, key.is_null().to_numpy(zero_copy_only=False))
