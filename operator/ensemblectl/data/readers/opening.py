"""Opens the reader for the format of a stream. `verify` uses this in environments that cannot import the operator."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import IO, Any

from ensemble_runtime.data.tables.batches import TableReader
from ensemble_runtime.data.tables.csv.reader import CsvReader
from ensemble_runtime.data.tables.decoding import decode_lines
from ensemble_runtime.data.tables.parsing import Warn
from ensemble_runtime.errors import DataError
from ensemblectl.data.readers.arrays import NpyRangeReader, NumpyReader
from ensemblectl.data.readers.arrow_tables import ParquetReader
from ensemblectl.data.readers.formats import (
    BINARY_FORMATS,
    SIGNATURE_BYTES,
    TextFormat,
    decompress,
    detect_binary_format,
    detect_codec,
    get_format,
)
from ensemblectl.data.readers.json_tables import JsonDocumentReader, JsonLinesReader, is_json_lines

_SNIFF_LINES = 16
_JSON_OBJECT = re.compile(r'\s*(\[\s*)?\{\s*"[^"]*"\s*:')
"""The start of JSON records. A bracket alone may also begin a CSV header."""
_MAX_DECOMPRESSED_BYTES = 2**32
"""The limit on compressed content that is held in memory as a whole."""


@dataclass(frozen=True)
class Content:
    """A file whose format is known, and which is decompressed and decoded as it is read."""

    kind: str
    """One of the values of `FORMATS`."""
    stream: IO[bytes]
    """The bytes of a binary format."""
    lines: Iterator[str]
    """The lines of a text format."""


def open_content(stream: IO[bytes], name: str, encoding: str | None, *, is_streamed: bool) -> Content:
    """Recognize the format of a seekable stream, by its content and its name.

    Raises:
        DataError: The format is unsupported, or the start of the file is damaged.
    """
    kind = get_format(name)
    head = stream.read(SIGNATURE_BYTES)
    stream.seek(0)
    codec = detect_codec(head)
    if codec is not None:
        decompressed = decompress(stream, codec, name)
        head = decompressed.peek(SIGNATURE_BYTES)
        stream = decompressed
    kind = detect_binary_format(head) or kind

    if kind is not None and kind in BINARY_FORMATS:
        if codec is not None:  # these formats need to seek
            stream = io.BytesIO(b"".join(_limit_size(iter(lambda: decompressed.read(2**20), b""), name)))
        return Content(kind, stream, iter(()))
    lines = decode_lines(stream, name, encoding)
    first_lines = list(islice(lines, _SNIFF_LINES))
    kind = _detect_text_format(first_lines, kind)
    lines = chain(first_lines, lines)
    is_limited = kind == "json" or (codec is not None and not is_streamed)
    return Content(kind, stream, _limit_size(lines, name) if is_limited else lines)


def _detect_text_format(head: Sequence[str], kind: str | None) -> str:
    text = "".join(head)
    if kind == "table" and _JSON_OBJECT.match(text):
        kind = None
    if kind == "table" or (kind is None and not text.lstrip().startswith(("{", "["))):
        return "table"
    return "lines" if is_json_lines(head, kind) else "json"


def _limit_size(pieces: Iterator[Any], source: str) -> Iterator[Any]:
    size = 0
    for piece in pieces:
        size += len(piece)
        if size > _MAX_DECOMPRESSED_BYTES:
            raise DataError(f"{source}: its content exceeds 4 GiB, and is read as a whole; split the file")
        yield piece


def open_reader(
    stream: IO[bytes],
    name: str,
    text_format: TextFormat,
    warn: Warn,
    *,
    is_streamed: bool,
    row_groups: Sequence[int] = (),
    rows: range | None = None,
) -> TableReader:
    """Open the reader of a seekable stream; see `Source`.

    Raises:
        DataError: The format is unsupported, or the start of the file is malformed.
    """
    content = open_content(stream, name, text_format.encoding, is_streamed=is_streamed)
    match content.kind:
        case "table":
            return CsvReader(content.lines, name, text_format.decimal, warn, is_streamed=is_streamed)
        case "lines":
            return JsonLinesReader(content.lines, name, warn)
        case "json":
            return JsonDocumentReader("".join(content.lines), name)
        case "parquet":
            return ParquetReader(content.stream, name, row_groups)
        case "npy" if rows is not None:
            return NpyRangeReader(content.stream, name, rows)
        case _:
            return NumpyReader(content.stream, name, content.kind)
