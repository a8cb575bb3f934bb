"""Recognizes the format and the compression of a data file."""

from __future__ import annotations

import io
import re
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import IO, Any

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.installation import suggest_extras

FORMATS = {
    ".npy": "npy",
    ".npz": "npz",
    ".json": "json",
    **dict.fromkeys((".jsonl", ".ndjson"), "lines"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    **dict.fromkeys((".csv", ".tsv", ".tab", ".txt"), "table"),
}
BINARY_FORMATS = ("npy", "npz", "parquet")
_COMPRESSION_SUFFIXES = (".gz", ".gzip", ".zst", ".zstd", ".bz2")
_UNSUPPORTED = {
    **dict.fromkeys((".xlsx", ".xls", ".ods"), "workbooks are not supported; save the sheet as CSV"),
    **dict.fromkeys((".pkl", ".pickle"), "pickle files are never loaded; save the rows as .npz, .parquet or .csv"),
    **dict.fromkeys(
        (".zip", ".tar", ".tgz", ".7z", ".rar", ".xz", ".lz4", ".snappy", ".deflate"),
        "only gzip, zstd and bzip2 files are decompressed; extract it first",
    ),
    **dict.fromkeys((".avro", ".orc", ".feather", ".arrow"), "the format is not supported; save the rows as Parquet"),
}
_BINARY_SIGNATURES = {b"\x93NUMPY": "npy", b"PK\x03\x04": "npz", b"PAR1\x15": "parquet"}
"""Parquet's includes the first byte of a Thrift structure, because a CSV header may begin with PAR1."""
_CODEC_SIGNATURES = {"gzip": rb"\x1f\x8b", "zstd": rb"\x28\xb5\x2f\xfd", "bz2": rb"BZh[1-9](1AY&SY|\x17rE8P\x90)"}
SIGNATURE_BYTES = 10
_PART_NAME = re.compile(r"part-[\w-]+|\d+_\d+")
"""The names that Spark and Hive give to files without a suffix."""


@dataclass(frozen=True)
class TextFormat:
    """The user's overrides for parsing a text file."""

    encoding: str | None = None
    decimal: str | None = None


def _get_suffix(name: str) -> str:
    """Return a file's suffix, below that of its compression."""
    path = PurePosixPath(name.lower())
    return (path.with_suffix("") if path.suffix in _COMPRESSION_SUFFIXES else path).suffix


def get_format(name: str) -> str | None:
    """Return the format that a file's name states, or None if its content must decide.

    Raises:
        DataError: The format is not supported.
    """
    suffix = _get_suffix(name)
    if suffix in _UNSUPPORTED:
        raise DataError(f"{name}: {_UNSUPPORTED[suffix]}")
    return FORMATS.get(suffix)


def is_table_name(name: str) -> bool:
    """Return whether a file in a folder is read as a table."""
    return (
        _get_suffix(name) in FORMATS or _PART_NAME.fullmatch(PurePosixPath(name).name.removesuffix(".gz")) is not None
    )


def may_hold_rows(name: str) -> bool:
    """Return whether a name suggests rows, as `day.xlsx` and `day.csv.1` do, but `README.md` does not."""
    suffixes = PurePosixPath(name.lower()).suffixes
    if suffixes[-1:] in ([".crc"], [".md5"], [".sha256"], [".dvc"]):  # describes the file that it is named after
        return False
    return any(suffix in (*FORMATS, *_UNSUPPORTED, *_COMPRESSION_SUFFIXES) for suffix in suffixes)


def detect_binary_format(head: bytes) -> str | None:
    """Detect a binary format by its magic bytes."""
    return next((kind for signature, kind in _BINARY_SIGNATURES.items() if head.startswith(signature)), None)


def detect_codec(head: bytes) -> str | None:
    """Detect the compression by its magic bytes. Names mislead: `rows.parquet.gzip` is usually plain Parquet."""
    return next((codec for codec, signature in _CODEC_SIGNATURES.items() if re.match(signature, head)), None)


def decompress(stream: IO[bytes], codec: str, source: str) -> io.BufferedReader:
    """Return a stream of the decompressed content, which raises `DataError` where the file is damaged."""
    arrow, _ = import_pyarrow("a compressed file")
    return io.BufferedReader(_DecompressedStream(arrow.CompressedInputStream(stream, codec), codec, source), 2**16)


class _DecompressedStream(io.RawIOBase):
    def __init__(self, stream: Any, codec: str, source: str) -> None:
        self._stream = stream
        self._codec = codec
        self._source = source

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            return int(self._stream.readinto(buffer))
        except OSError as error:
            if is_storage_failure(error):
                raise
            raise DataError(f"{self._source}: not a valid {self._codec} file: {error}; copy it again") from error


def is_storage_failure(error: Exception) -> bool:
    """Return whether an error comes from a disk or an object store. For bad content, Arrow raises a bare OSError."""
    return isinstance(error, OSError) and (type(error) is not OSError or error.errno is not None)


def import_pyarrow(purpose: str = "Parquet") -> tuple[Any, Any]:
    """Return the modules `pyarrow` and `pyarrow.parquet`."""
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError as error:
        raise DataError(f"{purpose} requires pyarrow; {suggest_extras('data')}") from error
    return pyarrow, pyarrow.parquet


def import_pillow() -> Any:
    """Return the module `PIL.Image`."""
    try:
        from PIL import Image
    except ImportError as error:
        raise DataError(f"reading images requires Pillow: {suggest_extras('data')}") from error
    return Image
