"""Recognizes pickled objects in a model file, without loading them."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import pickletools
import re
import warnings
import zipfile
import zlib
from collections.abc import Generator
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Any

_HEAD_BYTES = 2**16
_NUMPY_OBJECTS = re.compile(rb"\x93NUMPY.{4,6}\{[^\n]*['\"]\|?O\d*['\"]", re.DOTALL)
_NAME_OPCODES = {"GLOBAL", "STACK_GLOBAL", "EXT1", "EXT2", "EXT4"}
"""The instructions with which a pickle names a function or class."""
_CALL_OPCODES = {"REDUCE", "BUILD", "OBJ", "NEWOBJ", "NEWOBJ_EX"}
_DECODING_ERRORS = (ValueError, OverflowError, MemoryError, OSError, EOFError, lzma.LZMAError, zlib.error)


def has_pickle(path: Path) -> bool:
    """Return whether a file is a pickle of objects or a NumPy array of them, also if it is compressed or zipped.

    This covers what `pickle`, `joblib`, `torch.save` and `numpy.savez` write. It does not find a pickle that a format
    embeds after a header of its own.
    """
    with closing(_open_streams(path)) as streams:
        return any(_is_pickle(stream) for stream in streams)


def _open_streams(path: Path) -> Generator[Any, None, None]:
    """Yield the file, and each file that it may unpack to."""
    for open_file in (open, gzip.open, bz2.open, lzma.open):
        with open_file(path, "rb") as stream:
            yield stream
    with path.open("rb") as file, suppress(zlib.error):
        yield io.BytesIO(zlib.decompressobj().decompress(file.read(_HEAD_BYTES), _HEAD_BYTES))
    if zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as archive:
            for entry in archive.infolist():
                with archive.open(entry) as stream:
                    yield stream


def _is_pickle(stream: IO[bytes]) -> bool:
    """Parse the opcodes up to the first call. Old protocols have no header, and raw weights may start like one."""
    seen: set[str] = set()
    with suppress(*_DECODING_ERRORS), warnings.catch_warnings(action="ignore"):  # other data has invalid escapes
        if _NUMPY_OBJECTS.match(stream.read(_HEAD_BYTES)):
            return True
        stream.seek(0)
        for opcode, _, _ in pickletools.genops(stream):
            calls_named = opcode.name in _CALL_OPCODES and not seen.isdisjoint(_NAME_OPCODES)
            if calls_named or (opcode.name == "INST" and "MARK" in seen):
                return True
            seen.add(opcode.name)
    return False
