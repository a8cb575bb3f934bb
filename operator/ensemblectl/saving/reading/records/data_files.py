"""Reads `data` from a file or a folder, as the records that clients will send."""

from __future__ import annotations

import io
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas

from ensemble_runtime.config import ColumnType
from ensemble_runtime.errors import DataError
from ensemble_runtime.tables.parsing import decode_lines
from ensemblectl.data.files import read_bytes, read_rows, read_typed_rows
from ensemblectl.data.readers.formats import SIGNATURE_BYTES, decompress, detect_codec, get_format, import_pyarrow
from ensemblectl.data.readers.json_tables import is_json_lines
from ensemblectl.messages import note

_RECORD_FILE_SUFFIXES = (".json", ".jsonl", ".ndjson", ".parquet")
_WRAPPER_KEYS = ("instances", "dataframe_records")
_SNIFFED_LINES = 20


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
    parts = [_read_file(each, is_batched=is_batched) for each in paths]
    if isinstance(parts[0], pandas.DataFrame):
        return DataFiles(paths, pandas.concat(parts, ignore_index=True))
    records = [record for part in parts for record in part]
    if not records:
        raise DataError(f"{path}: it has no records; add some as clients will send them")
    return DataFiles(paths, records)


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


def _read_file(path: Path, *, is_batched: bool) -> Any:
    kind = get_format(path.name)
    if kind in ("npy", "npz"):
        raise DataError(f"{path}: got an array, expected records; save them as JSON Lines, JSON, CSV or Parquet")
    content = read_bytes(path)
    if content.startswith(b"PAR1"):
        return _read_parquet(path, is_batched=is_batched)
    stream: Any = io.BytesIO(content)
    if (codec := detect_codec(content[:SIGNATURE_BYTES])) is not None:
        stream = decompress(stream, codec, str(path))
    lines = list(decode_lines(stream, str(path)))
    is_json = "".join(lines[:_SNIFFED_LINES]).lstrip().startswith(("{", "["))
    if kind in ("json", "lines") or is_json:
        return _parse_json(lines, kind, path)
    frame = _read_table(path)
    return frame if is_batched else frame.astype(object).where(frame.notna(), None).to_dict("records")


def _read_parquet(path: Path, *, is_batched: bool) -> Any:
    arrow, parquet = import_pyarrow()
    try:
        table = parquet.read_table(path)
    except (arrow.ArrowException, OSError) as error:
        raise DataError(f"{path}: not a valid Parquet file: {error}; copy it again") from error
    table = table.select([name for name in table.column_names if not name.startswith("__index_level_")])
    return table.to_pandas() if is_batched else table.to_pylist()


def _read_table(path: Path) -> Any:
    """Dates stay texts, as in a JSON record."""
    dated = (ColumnType.DATE, ColumnType.TIMESTAMP)
    typed = read_typed_rows(path)
    texts = {name for name, column in typed.items() if column.type in dated}
    columns = {name: column.values for name, column in typed.items()}
    if texts:
        reread = read_rows(path, is_text=texts.__contains__)
        assert isinstance(reread, dict)
        columns |= {name: reread[name] for name in texts}
    return pandas.DataFrame(columns)


def _parse_json(lines: list[str], kind: str | None, path: Path) -> list[Any]:
    filled = [(number, line) for number, line in enumerate(lines, 1) if line.strip()]
    has_only_texts = kind == "lines" and all(line.lstrip().startswith('"') for _, line in filled)
    if not filled or has_only_texts or is_json_lines(lines[:_SNIFFED_LINES], kind):
        return [_parse(line, f"{path}, line {number}") for number, line in filled]
    document = _parse("".join(lines), str(path))
    for key in _WRAPPER_KEYS:
        if isinstance(document, dict) and isinstance(document.get(key), list):
            return list(document[key])
    return document if isinstance(document, list) else [document]


def _parse(text: str, place: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise DataError(f"{place}: not JSON: {error}; correct it, or remove the record") from error
