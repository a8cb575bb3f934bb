"""Reads a command's data file, folder or standard input, and writes outputs in the same formats.

A running ensemble has a schema that selects and converts the columns. `init` has none yet, so it reads all columns with
their types: Parquet states them, and in other formats they are inferred from the values.
"""

from __future__ import annotations

import csv
import glob
import math
import re
import sys
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.csv.reader import CsvReader
from ensemble_runtime.data.tables.parsing import (
    MISSING_VALUES,
    TextColumns,
    Warn,
    ignore_warning,
    no_text_columns,
    warn_of_stray_text,
)
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.installation import suggest_extras
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.inference import holds_json, is_ragged
from ensemblectl.clients.gateway.results import list_rows
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.listing import list_files
from ensemblectl.data.readers.arrow_tables import ArrowReader
from ensemblectl.data.readers.formats import TextFormat as TextFormat
from ensemblectl.data.readers.formats import get_format, import_pyarrow
from ensemblectl.data.readers.partitions import PartitionedReader
from ensemblectl.data.sources import Source, read_all_columns, read_selected_columns
from ensemblectl.data.type_inference import ColumnTypeError, find_type_of_dtype, infer_type_of_values
from ensemblectl.util.json_text import to_json
from ensemblectl.util.messages import note

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Arrays = Mapping[str, NDArray[Any]]


_FORMULA = re.compile(r"[\t\r]|\s*(?![+-]\d+(\.\d+)?\Z)[=+@-]")
"""Matches the start of a text that a spreadsheet would evaluate; a signed number is harmless."""

TABLE_SUFFIXES = (".csv", ".tsv", ".parquet", ".pq", ".json", ".jsonl", ".ndjson")
"""The formats of `save_outputs` that hold named columns."""
STDIN = Path("-")
_DETECTED = TextFormat()
Sources = Sequence[Source] | ImageFolder
_DATE = re.compile(r"\d{4}-\d{2}-\d{2}")
_TIMESTAMP = re.compile(r"\d{4}-\d{2}-\d{2}([T ]\d{2}:\d{2}(:\d{2}([.,]\d+)?)?(Z|[+-]\d{2}(:?\d{2})?)?)?")
_OTHER_DATE = re.compile(
    r"\d{1,4}([./-])\d{1,2}\1\d{2,4}|(\d{1,2}[ -][A-Za-z]{3,9}|[A-Za-z]{3,9} \d{1,2}),?[ -]\d{2,4}"
)


class FileColumn(NamedTuple):
    """A column as in a `Batch`, and its type. The type is None for lists, objects and other unusable values."""

    values: NDArray[Any]
    type: ColumnType | None
    keeps_null_words: bool = False
    """Whether the format has a null of its own, so that a word such as None is a value."""


def read_rows(
    file: Path, text_format: TextFormat = _DETECTED, is_text: TextColumns = no_text_columns
) -> Arrays | ImageFolder:
    """Read all columns of a file or a folder, by name; a single unnamed array has the name ``""``.

    To feed an ensemble, use `read_inputs`, which converts only the columns that it needs.

    Args:
        file: See `find_sources`.
        text_format: The user's overrides for text files.
        is_text: Selects the columns to keep as text.

    Raises:
        DataError: The content is malformed or ambiguous; the message says how to resolve the ambiguity.
    """
    sources = find_sources(file)
    if isinstance(sources, ImageFolder):
        return sources
    return read_all_columns(sources, is_text, text_format, cache(note))


def read_typed_rows(file: Path, text_format: TextFormat = _DETECTED) -> dict[str, FileColumn]:
    """Read all columns of a table with their types; see `read_rows`.

    Raises:
        DataError: The content is malformed or ambiguous.
    """
    sources = find_sources(file)
    return {} if isinstance(sources, ImageFolder) else _read_typed_columns(sources, text_format, cache(note))


def read_selected(sources: Sources, schema: TableSchema, text_format: TextFormat) -> Arrays | ImageFolder:
    """Read the columns that a schema selects; see `read_rows`. Images are decoded later."""
    if isinstance(sources, ImageFolder):
        return sources
    return read_selected_columns(sources, schema, text_format, cache(note))


def find_sources(file: Path) -> Sources:
    """Read a file or standard input (``-``) without parsing it, or list a folder or a glob as `score` does.

    Raises:
        DataError: The file is unreadable or has an unsupported format, or the folder has no data.
    """
    is_glob = glob.has_magic(str(file)) and not file.exists()
    if not is_glob and (file == STDIN or not file.is_dir()):
        name = "standard input" if file == STDIN else str(file)
        get_format(name)
        return [Source.from_bytes(read_bytes(file), name)]
    if find_spec("fsspec") is None:
        raise DataError(f"{file}: reading a folder requires fsspec; {suggest_extras('data')}")
    files = list_files([str(file)], note)
    if not files[0].is_image:
        # As in `score`, an empty file among others has no rows.
        non_empty = [listed for listed in files if listed.size]
        return [Source.from_file(listed) for listed in non_empty or files]
    folder = next(parent for parent in (file, *file.parents) if parent.is_dir())
    return ImageFolder(folder, tuple(folder / listed.name for listed in files))


def read_bytes(file: Path) -> bytes:
    """Read a file, or standard input for ``-``.

    Raises:
        DataError: The file is unreadable.
    """
    try:
        return sys.stdin.buffer.read() if file == STDIN else file.read_bytes()
    except OSError as error:
        raise DataError(f"{file}: {error.strerror or error}") from error


def save_outputs(file: Path, arrays: Arrays, names: Sequence[str] = (), warn: Warn = note) -> None:
    """Write outputs in the format of the file's suffix: .csv, .tsv, .parquet, .json, .jsonl, .npy, or else .npz.

    Args:
        file: The destination.
        arrays: The outputs, batch axis first. Masked values are saved as missing where the format allows it.
        names: Optional row names, such as image file names.
        warn: Receives a message if cells are changed.

    Raises:
        DataError: The file cannot be written, or its format cannot hold all outputs.
    """
    import numpy as np

    from ensemble_runtime.util.npz import write_npz

    _check_row_shapes(file, arrays)
    try:
        match file.suffix.lower():
            case ".csv" | ".tsv":
                _write_table(file, arrays, names, "\t" if file.suffix.lower() == ".tsv" else ",", warn)
            case ".parquet" | ".pq":
                _write_parquet(file, arrays, names)
            case ".json":
                labels = {"file": list(names)} if names else {}
                file.write_text(to_json(labels | {name: list_rows(values) for name, values in arrays.items()}) + "\n")
            case ".jsonl" | ".ndjson":
                with file.open("w") as lines:
                    lines.writelines(to_json(row) + "\n" for row in _to_records(arrays, names))
            case ".npy":
                if len(arrays) != 1:
                    raise DataError(f"{file}: .npy holds one array, but the outputs are {', '.join(arrays)}; use .npz")
                np.save(file, _to_numpy(next(iter(arrays.values()))), allow_pickle=False)
            case _:
                write_npz(file, {name: _to_numpy(x) for name, x in arrays.items()})
    except OSError as error:
        raise DataError(f"{file}: {error.strerror or error}") from error


def _to_numpy(values: NDArray[Any]) -> NDArray[Any]:
    """Return an output as a NumPy file holds it, without a mask or objects."""
    import numpy as np

    return np.asarray(values, str if holds_json(values) else None)


def _check_row_shapes(file: Path, arrays: Arrays) -> None:
    """Reject rows that differ in shape for a NumPy file, which could hold them only as a pickle."""
    for name, values in arrays.items():
        if is_ragged(values) and file.suffix.lower() not in TABLE_SUFFIXES:
            raise DataError(f"{file}: the shape of output '{name}' differs between rows; use .parquet, .jsonl or .csv")


def _to_records(arrays: Arrays, names: Sequence[str]) -> Iterator[dict[str, Any]]:
    for i in range(len(next(iter(arrays.values())))):
        yield ({"file": names[i]} if names else {}) | {
            name: list_rows(values[i : i + 1])[0] for name, values in arrays.items()
        }


def _write_table(file: Path, arrays: Arrays, names: Sequence[str], delimiter: str, warn: Warn) -> None:
    """Write one column per value, named `y`, or `y_0`, `y_1` ... if a row has several. Masked values stay empty.

    An output whose rows differ in shape, or are empty, has one column of JSON lists.
    """
    import numpy as np

    arrays = {name: _encode_varying_rows(values) for name, values in arrays.items()}
    columns: list[list[str]] = [["file", *names]] if names else []
    texts = set(range(len(columns)))
    for name, values in arrays.items():
        size = math.prod(values.shape[1:])
        flat = np.ma.filled(values.reshape(len(values), size).astype(str), "")
        for i, index in enumerate(product(*map(range, values.shape[1:]))):
            if values.dtype.kind not in "biuf":
                texts.add(len(columns))
            columns.append([name if size == 1 else f"{name}_{'_'.join(map(str, index))}", *flat[:, i].tolist()])
    escaped = 0
    for i, column in enumerate(columns):
        for row in range(len(column) if i in texts else 1):
            if _FORMULA.match(unicodedata.normalize("NFKC", column[row])):
                column[row], escaped = f"'{column[row]}", escaped + 1
    with file.open("w", newline="", encoding="utf-8") as opened:
        # The csv module quotes a carriage return only if it is part of the line terminator.
        has_returns = any("\r" in cell for i in texts for cell in columns[i])
        quoting: Any = csv.QUOTE_ALL if has_returns else csv.QUOTE_MINIMAL
        csv.writer(opened, delimiter=delimiter, lineterminator="\n", quoting=quoting).writerows(
            zip(*columns, strict=True)
        )
    if escaped:
        warn(
            f"{file}: prefixed {escaped} cells with ' so that spreadsheets do not run them as formulas; other formats "
            "keep the text"
        )


def unescape_formula(cell: str) -> str:
    """Return the text of a cell without the quote that `save_outputs` puts before a formula."""
    is_escaped = cell.startswith("'") and _FORMULA.match(unicodedata.normalize("NFKC", cell[1:]))
    return cell[1:] if is_escaped else cell


def _encode_varying_rows(values: NDArray[Any]) -> NDArray[Any]:
    has_empty_rows = 0 in values.shape[1:]
    if is_ragged(values) or has_empty_rows:
        return to_object_array(map(to_json, list_rows(values)))
    return values


def _write_parquet(file: Path, arrays: Arrays, names: Sequence[str]) -> None:
    """Write one column per output, as lists if a row has several values."""
    arrow, parquet = import_pyarrow()
    columns: dict[str, Any] = {"file": list(names)} if names else {}
    for name, values in arrays.items():
        if values.ndim > 2 or hasattr(values, "mask") or is_ragged(values):
            columns[name] = list_rows(values)
        else:  # arrays keep their dtype
            columns[name] = values if values.ndim == 1 else list(values)
    parquet.write_table(arrow.table(columns), str(file))


def _read_typed_columns(sources: Sequence[Source], text_format: TextFormat, warn: Warn) -> dict[str, FileColumn]:
    """Read all columns. Parquet states their types; in other formats, they are inferred from the values.

    Raises:
        DataError: A source is malformed.
    """
    with sources[0].open(text_format, ignore_warning) as reader:
        file_reader = reader.file_reader if isinstance(reader, PartitionedReader) else reader
        stored_types = file_reader.types if isinstance(file_reader, ArrowReader) else {}
    strings = {name for name, kind in stored_types.items() if _holds_strings(kind)}
    categories = {name for name, kind in stored_types.items() if hasattr(kind, "index_type")}
    typed = {}
    for name, values in read_all_columns(sources, strings.__contains__, text_format, warn).items():
        column_type = ColumnType.STRING if name in strings else _infer_type(values)
        if column_type is ColumnType.STRING and name not in strings:
            _warn_of_doubtful_text(name, values.tolist(), warn)
        is_category = name in categories and column_type in (ColumnType.STRING, ColumnType.INTEGER, ColumnType.FLOAT)
        typed[name] = FileColumn(
            values, ColumnType.CATEGORY if is_category else column_type, not isinstance(file_reader, CsvReader)
        )
    return typed


def _warn_of_doubtful_text(name: str, values: Sequence[str | None], warn: Warn) -> None:
    """Report a column that is taken as text although it seems to hold numbers or dates."""
    texts = [text for text in values if text is not None and text.lower() not in MISSING_VALUES]
    warn_of_stray_text(name, texts, warn)
    if texts and all(map(_OTHER_DATE.match, texts)):
        warn(f"warning: column '{name}' is taken as text, because a date such as '{texts[0][:40]}' is not in ISO 8601")


def _holds_strings(kind: Any) -> bool:
    from pyarrow import types

    kind = kind.value_type if types.is_dictionary(kind) else kind
    return bool(types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind))


def _infer_type(values: NDArray[Any]) -> ColumnType | None:
    if values.ndim != 1:
        return None
    if values.dtype.kind not in "OU":
        return find_type_of_dtype(values.dtype)
    present = [value for value in values.tolist() if value is not None]
    try:
        column_type = infer_type_of_values(present)
    except ColumnTypeError:
        return None
    # Readers give numbers and dates a dtype if any holds them. Timestamps with an offset stay objects, even as nulls.
    if column_type in (None, ColumnType.TIMESTAMP):
        return ColumnType.TIMESTAMP
    if column_type is not ColumnType.STRING:
        return None
    return _infer_text_type({text for text in present if text.lower() not in MISSING_VALUES})


def _infer_text_type(texts: set[str]) -> ColumnType:
    if texts and all(map(_DATE.fullmatch, texts)):
        return ColumnType.DATE
    return ColumnType.TIMESTAMP if texts and all(map(_TIMESTAMP.fullmatch, texts)) else ColumnType.STRING
