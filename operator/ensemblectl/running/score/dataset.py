"""Lists a dataset, splits it into work units, and reads them in batches.

The units depend only on the files, so every process of a run computes the same ones without coordination.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Batch, Selection
from ensemble_runtime.data.tables.parsing import Warn, ignore_warning
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError, EnsembleError
from ensemble_runtime.util.filesystems import storage_errors
from ensemblectl.data.file_layout import Item
from ensemblectl.data.listing import DataFile, list_files
from ensemblectl.data.readers.arrays import read_npy_header
from ensemblectl.data.readers.arrow_tables import ParquetReader
from ensemblectl.data.readers.formats import (
    SIGNATURE_BYTES,
    TextFormat,
    detect_binary_format,
    detect_codec,
    get_format,
)
from ensemblectl.data.sources import Source, read_batches
from ensemblectl.util.messages import format_names, note

_UNITS = 64
"""A dataset is split into about this many units, unless they would exceed the following sizes."""
_UNIT_IMAGES, _UNIT_ROWS, _UNIT_BYTES = 2048, 2**17, 2**26
_MIN_UNIT_FILES = 16


class RowCountError(EnsembleError):
    """The rows that were read differ from those that were scored or listed as errors."""


@dataclass(frozen=True, slots=True)
class RowError:
    """A row that was not scored. `row` counts from 0 within the file, and is None for an image."""

    file: str
    row: int | None
    reason: str


@dataclass(frozen=True, slots=True)
class WorkUnit:
    """The rows that become one output part: some images, some row groups or rows of a file, or a whole file."""

    files: tuple[DataFile, ...]
    format: str | None
    rows: int | None = None
    first_row: int = 0
    row_groups: tuple[int, ...] = ()
    index: int = 0
    weight: int = 0
    """The amount of work: rows if the dataset's rows are known, and otherwise bytes."""
    items: tuple[Item, ...] = ()
    """The rows, if they are files that the server decodes."""
    has_paths: bool = False
    """Whether its table names files. The unit may then be only some of the rows that its `source` yields."""

    @property
    def source(self) -> Source:
        """The rows of a unit that is not of images."""
        rows = None if self.rows is None else range(self.first_row, self.first_row + self.rows)
        return replace(Source.from_file(self.files[0]), row_groups=self.row_groups, rows=rows)


@dataclass(frozen=True)
class Dataset:
    """The work units of a run. `fingerprint` changes with any file's name, size or version."""

    units: tuple[WorkUnit, ...]
    rows: int | None
    is_images: bool
    """Whether each row is a file, or an item of several files."""
    has_many_files: bool
    fingerprint: str
    tables: tuple[str, ...] = ()
    """The names of all table files, including those without rows."""

    @property
    def sources(self) -> list[Source]:
        """One source for each table file that has rows."""
        return [unit.source for unit in self.units if unit.first_row == 0 and not self.is_images]


def read_unit(
    unit: WorkUnit, schema: TableSchema, text_format: TextFormat, warn: Warn
) -> Iterator[tuple[Batch, Selection]]:
    """Read a unit that is not of images. Only .npz, .json and Fortran-order .npy files are read whole.

    Raises:
        DataError: The file is malformed, or changed after it was listed.
        StorageError: The file cannot be read.
    """
    for batch, selection in read_batches(unit.source, schema, text_format, warn):
        yield (_clip_batch(batch, unit) if unit.has_paths else batch), selection
    require_unchanged(unit)


def check_row_numbers(rows: NDArray[np.int64], bad_rows: Collection[int], first_row: int, name: str) -> int:
    """Check that a batch has each row from `first_row` on exactly once, and return the number of the next row."""
    numbers = np.sort(np.append(rows, list(bad_rows))) if bad_rows else rows
    end = first_row + len(numbers)
    if not np.array_equal(numbers, np.arange(first_row, end)):
        raise RowCountError(f"{name}: the reader lost or repeated a row after row {first_row}; please report this")
    return end


def to_unicode(name: str) -> str:
    """Escape the bytes of a file name that are not UTF-8."""
    return os.fsencode(name).decode(errors="backslashreplace")


def require_unchanged(unit: WorkUnit) -> None:
    """Raise `DataError` if the table of a unit has changed since it was listed."""
    (file,) = unit.files
    with storage_errors(file.name):
        if file.has_changed():
            raise DataError(f"{file.name}: the file changed during the run; score it again with another --out")


def _clip_batch(batch: Batch, unit: WorkUnit) -> Batch:
    """Return those rows of a batch that belong to a unit."""
    assert unit.rows is not None
    numbers = range(unit.first_row, unit.first_row + unit.rows)
    part = slice(*batch.rows.searchsorted([numbers.start, numbers.stop]).tolist())
    return replace(
        batch,
        rows=batch.rows[part],
        columns={name: values[part] for name, values in batch.columns.items()},
        ids=[values[part] for values in batch.ids],
        errors={row: reason for row, reason in batch.errors.items() if row in numbers},
    )


def list_dataset(patterns: Sequence[str], exclude: str | None = None) -> Dataset:
    """List files, folders, globs and `-` (standard input), without the files in the folder `exclude`.

    Raises:
        DataError: A pattern matches nothing, or a file has an unsupported format.
        StorageError: A location cannot be read.
    """
    files = list_files(patterns, note, exclude)
    images = sum(file.is_image for file in files)
    if images:
        if images < len(files):
            raise DataError("--data: got both images and tables; score them in separate runs")
        size = _count_unit_images(images)
        units = [WorkUnit(x := tuple(files[i : i + size]), "images", len(x)) for i in range(0, images, size)]
    else:
        with ThreadPoolExecutor(16) as pool:
            units = list(chain.from_iterable(pool.map(lambda file: _split_file(file, len(files)), files)))
    if not units:
        raise DataError(f"--data: {format_names(file.name for file in files)}: no rows")
    is_counted = all(unit.rows is not None for unit in units)
    weights = [(unit.rows or 0) if is_counted else unit.weight for unit in units]
    indexed = tuple(replace(unit, index=i, weight=weights[i]) for i, unit in enumerate(units))
    tables = () if images else tuple(file.name for file in files)
    rows = sum(weights) if is_counted else None
    return Dataset(indexed, rows, images > 0, len(files) > 1, _hash_units(units), tables)


def split_items(items: Sequence[Item]) -> Dataset:
    """Return the dataset of the files that a transform takes."""
    has_images = all(file.is_image for item in items for file in item.files)
    # Another item, such as a scan, may take minutes, so each is committed on its own.
    size = _count_unit_images(len(items)) if has_images else 1
    units = []
    for index, start in enumerate(range(0, len(items), size)):
        chosen = tuple(items[start : start + size])
        files = tuple(file for item in chosen for file in item.files)
        units.append(WorkUnit(files, "items", len(chosen), index=index, weight=len(chosen), items=chosen))
    return Dataset(tuple(units), len(items), is_images=True, has_many_files=True, fingerprint=_hash_units(units))


def split_path_tables(dataset: Dataset, text_format: TextFormat) -> Dataset:
    """Return a dataset of tables with paths in smaller units, since even a small table may be hours of work.

    Raises:
        DataError: A table is malformed.
    """
    counts = [count_rows(unit.source, text_format) if unit.rows is None else unit.rows for unit in dataset.units]
    # Each unit parses its table again, so their number is limited, and not their size.
    size = max(_MIN_UNIT_FILES, math.ceil(sum(counts) / _UNITS))
    units: list[WorkUnit] = []
    for whole, count in zip(dataset.units, counts, strict=True):
        for start in range(0, count, size):
            rows = min(size, count - start)
            first_row = whole.first_row + start
            units.append(replace(whole, rows=rows, first_row=first_row, index=len(units), weight=rows, has_paths=True))
    if not units:
        raise DataError(f"--data: {format_names(dataset.tables)}: no rows")
    return replace(dataset, units=tuple(units), rows=sum(counts), fingerprint=_hash_units(units))


def count_rows(source: Source, text_format: TextFormat) -> int:
    """Read a table, and return the number of its good and bad rows."""
    with source.open(text_format, ignore_warning) as reader:
        if reader.is_empty:
            return 0
        first_column = Selection(reader.names[:1], is_text=lambda _: True)
        return sum(len(batch.rows) + len(batch.errors) for batch in reader.read(first_column))


def _count_unit_images(total: int) -> int:
    return min(_UNIT_IMAGES, max(_MIN_UNIT_FILES, math.ceil(total / _UNITS)))


def _hash_units(units: Sequence[WorkUnit]) -> str:
    digest = hashlib.sha256()
    for unit in units:
        digest.update(json.dumps([unit.first_row, [(x.name, x.size, x.version) for x in unit.files]]).encode())
    return digest.hexdigest()


def _split_file(file: DataFile, files: int) -> list[WorkUnit]:
    """Split one of `files` table files into units, whose weights are in bytes."""
    whole = WorkUnit((file,), get_format(file.name), weight=file.size)
    if whole.format not in (None, "parquet", "npy"):
        return [whole] if file.size or whole.format == "npz" else []
    with whole.source.open_stream() as stream:
        head = stream.read(SIGNATURE_BYTES)
        if detect_codec(head):
            return [whole]
        whole = replace(whole, format=detect_binary_format(head) or whole.format)
        header = read_npy_header(stream) if whole.format == "npy" else None
        if whole.format == "parquet":
            groups = ParquetReader(stream, file.name).group_rows
            total = sum(groups)
        elif header is not None:
            groups = []
            total = header[0][0]
        else:
            return [whole] if file.size or whole.format else []
    return _split_rows(whole, total, groups, files)


def _split_rows(whole: WorkUnit, total: int, groups: Sequence[int], files: int) -> list[WorkUnit]:
    """Split a file of `total` rows, at the ends of its row groups if it has any. `groups` holds their sizes."""
    (file,) = whole.files
    target = max(1, min(_UNIT_ROWS, total * _UNIT_BYTES // file.size, max(256, total * files // _UNITS)))
    units: list[WorkUnit] = []
    first = rows = start = 0
    for i, count in enumerate(groups or [min(target, total - row) for row in range(0, total, target)], 1):
        rows += count
        if rows >= target or (rows and first + rows == total):
            weight = file.size * rows // total
            units.append(replace(whole, rows=rows, first_row=first, row_groups=tuple(range(start, i)), weight=weight))
            first, rows, start = first + rows, 0, i
    return units
