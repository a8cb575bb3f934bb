"""Reads `data` from a file or a folder, as the records that clients will send."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas

from ensemble_runtime.data.tables.file_records import RecordBatch
from ensemble_runtime.errors import DataError
from ensemblectl.data.files import read_bytes
from ensemblectl.data.function_records import read_records
from ensemblectl.data.readers.formats import (
    TextFormat,
)
from ensemblectl.data.sources import Source
from ensemblectl.util.messages import note

_RECORD_FILE_SUFFIXES = (".json", ".jsonl", ".ndjson", ".parquet")


@dataclass(frozen=True)
class DataFiles:
    """The content of `data`."""

    paths: Sequence[Path]
    records: Any = None
    """A list or a DataFrame. None if each file is itself a record."""


def read_data(path: Path, *, is_batched: bool) -> DataFiles:
    """Read JSON Lines, JSON, CSV or Parquet, or list a folder. A batched function gets a table as a DataFrame.

    Raises:
        DataError: There are no records, or they are malformed.
    """
    paths = _list_folder(path) if path.is_dir() else [path]
    if path.is_dir() and paths[0].suffix.lower() not in _RECORD_FILE_SUFFIXES:
        return DataFiles(paths)
    batches = [batch for each in paths for batch in _read_file(each, is_in_folder=path.is_dir())]
    if not any(batch.rows for batch in batches):
        raise DataError(f"{path}: it has no records; add some as clients will send them")
    frame_builders = [batch.build_frame for batch in batches if batch.build_frame is not None]
    if is_batched and len(frame_builders) == len(batches):
        return DataFiles(paths, pandas.concat([build() for build in frame_builders], ignore_index=True))
    return DataFiles(paths, [record for batch in batches for record in batch.list_records()])


def _list_folder(folder: Path) -> list[Path]:
    """Return the files of the commonest kind, without a README or a file of labels beside them."""
    visible = [path for path in sorted(folder.rglob("*")) if not any(map(_is_hidden, path.relative_to(folder).parts))]
    files = list(filter(Path.is_file, visible))
    if not files:
        raise DataError(f"{folder}: the folder has no files; add some as clients will send them")
    ((kind, count),) = Counter(map(_find_kind, files)).most_common(1)
    if count < len(files):
        note(f"{folder}: using the {count:,} files of the kind {kind or 'without a suffix'}, of {len(files):,}")
    return [path for path in files if _find_kind(path) == kind]


def _is_hidden(name: str) -> bool:
    return name.startswith((".", "__MACOSX")) or name == "Thumbs.db"


def _find_kind(path: Path) -> str:
    suffix = path.suffix.lower()
    return "image" if suffix in (".jpg", ".jpeg", ".png", ".webp", ".bmp") else suffix


def _read_file(path: Path, *, is_in_folder: bool) -> list[RecordBatch]:
    source = Source.from_bytes(read_bytes(path), str(path))
    try:
        batches = list(read_records(source, TextFormat(), note, may_be_one_record=is_in_folder))
    except DataError as error:
        raise DataError(error.message) from error  # `save` has neither --decimal nor --encoding
    for batch in batches:
        if batch.errors:
            raise DataError(f"{path}: {next(iter(batch.errors.values()))}; correct it, or remove the record")
    return batches
