"""Reads rows from whatever people have them in: files of many kinds, folders of images, standard input."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zipfile import BadZipFile

from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.documents import read_json, read_json_lines
from ensemble_operator.cli.data.images import ImageFolder, list_images
from ensemble_operator.cli.data.parquet import read_parquet
from ensemble_operator.cli.data.tables import read_table
from ensemble_operator.cli.data.text import decode_text
from ensemble_operator.cli.data.texts import TextColumns, no_text_columns

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Arrays = Mapping[str, NDArray[Any]]

STDIN = Path("-")
_FORMATS = {
    ".npy": "npy",
    ".npz": "npz",
    ".json": "json",
    ".jsonl": "lines",
    ".ndjson": "lines",
    ".parquet": "parquet",
    ".pq": "parquet",
    ".csv": "table",
    ".tsv": "table",
    ".tab": "table",
    ".txt": "table",
}
_UNSUPPORTED = {
    ".xlsx": "a workbook; save its sheet as CSV",
    ".xls": "a workbook; save its sheet as CSV",
    ".ods": "a workbook; save its sheet as CSV",
    ".pkl": "pickled, which is never loaded; save the rows as .npz, .parquet or .csv",
    ".pickle": "pickled, which is never loaded; save the rows as .npz, .parquet or .csv",
    ".gz": "compressed; unpack it first",
    ".zip": "compressed; unpack it first",
}


@dataclass(frozen=True)
class TextFormat:
    """What only the user can say of a text file."""

    encoding: str | None = None
    decimal: str | None = None


@dataclass(frozen=True)
class RawFile:
    """What a file holds, before anybody knows what it is for."""

    file: Path
    source: str
    """Its name in messages."""
    raw: bytes = b""
    """Nothing of a folder."""


def read_rows(
    file: Path, spelling: TextFormat = TextFormat(), kept: TextColumns = no_text_columns
) -> Arrays | ImageFolder:
    """The rows of a file; see `read_raw` and `parse_rows`."""
    return parse_rows(read_raw(file), spelling, kept)


def read_raw(file: Path) -> RawFile:
    """Read a file, a folder of images, or ``-`` for standard input, whose kind is told from its content.

    Raises:
        DataError: It cannot be read, or is nothing that holds rows.
    """
    source = "standard input" if file == STDIN else str(file)
    if file.is_dir():
        return RawFile(file, source)
    if (foreign := _UNSUPPORTED.get(file.suffix.lower())) is not None:
        raise DataError(f"{source}: {foreign}")
    try:
        return RawFile(file, source, sys.stdin.buffer.read() if file == STDIN else file.read_bytes())
    except OSError as error:
        raise DataError(f"{source}: {error.strerror or error}") from error


def parse_rows(content: RawFile, spelling: TextFormat, kept: TextColumns) -> Arrays | ImageFolder:
    """Arrays by input or by column, a lone array under the name ``""``.

    Args:
        content: Of a file.
        spelling: How a text file is written, where that is open.
        kept: Which columns stay as they are written, and are not read as numbers.

    Raises:
        DataError: What it says is ambiguous; the message names what decides.
    """
    file, source, raw = content.file, content.source, content.raw
    if file.is_dir():
        return list_images(file)
    kind = _FORMATS.get(file.suffix.lower()) or _detect_binary_format(raw)
    match kind:
        case "npy" | "npz":
            return _read_numpy(raw, source, kind)
        case "parquet":
            return read_parquet(raw, source, kept)
    text = decode_text(raw, source, spelling.encoding)
    if kind == "table" or (kind is None and not text.lstrip().startswith(("{", "["))):
        return read_table(text, source, spelling.decimal, kept)
    return (read_json_lines if _is_json_lines(text, kind) else read_json)(text, source, kept)


def _detect_binary_format(raw: bytes) -> str | None:
    """What binary data is, by the mark that it begins with."""
    marks = {b"\x93NUMPY": "npy", b"PK\x03\x04": "npz", b"PAR1": "parquet"}
    return next((kind for mark, kind in marks.items() if raw.startswith(mark)), None)


def _is_json_lines(text: str, kind: str | None) -> bool:
    """Whether JSON has a row a line, told from it: exporters mix the names up."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not lines or lines[0].startswith("[{"):
        return False
    whole = lines[0][0] + lines[0][-1] in ("{}", "[]")
    return whole and (kind == "lines" or (len(lines) > 1 and lines[1][0] == lines[0][0]))


def _read_numpy(raw: bytes, source: str, kind: str) -> Arrays:
    import numpy as np

    try:
        loaded = np.load(BytesIO(raw), allow_pickle=False)
        return {"": loaded} if isinstance(loaded, np.ndarray) else {name: loaded[name] for name in loaded.files}
    except (OSError, ValueError, EOFError, BadZipFile) as error:
        if "Object arrays" in str(error):  # a column of pandas
            raise DataError(f"{source}: holds Python's objects; save text as text: array.astype(str)") from error
        raise DataError(f"{source}: not {kind} with numbers in it: {error}") from error
