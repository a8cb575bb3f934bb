"""Recognizes pickles and skops files by their first bytes, whatever their names. Nothing is unpickled."""

from __future__ import annotations

import bz2
import gzip
import lzma
import pickletools
import re
import warnings
import zipfile
import zlib
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO

SAVED_OBJECT_SUFFIXES = (".pkl", ".pickle", ".joblib", ".skops")
"""For remote files, whose content is not at hand."""
READ_ERRORS = (OSError, EOFError, KeyError, ValueError, RuntimeError, zipfile.BadZipFile, zlib.error, lzma.LZMAError)
"""The errors that `read_chunks` raises for an unreadable or damaged file."""

_CHUNK_BYTES = 2**20
_MAX_OPCODES = 2048
_PICKLE = re.compile(rb"\x80[\x02-\x05](?!\x8a\x0a\x6c\xfc)|ccopy_re")
"""The start of a pickle, except that of an old `torch.save`. The protocols 0 and 1 have no header."""
_MODEL_MODULE = re.compile(rb"(sklearn|imblearn|xgboost|lightgbm|catboost)\.\w")
_CLASS_REFERENCE = re.compile(rb"(?s)\x8c.([\w.]+)\x94?\x8c.[\w.]+\x94?\x93")
"""The first reference to a module in protocols 4 and 5. `pickletools` would stop at the first array of joblib."""
_SKOPS_CLASS = re.compile(rb'\s*\{\s*"__class__":\s*"(\w+)",\s*"__module__":\s*"([\w.]+)"')
_CONTAINERS = {"EMPTY_LIST": "list", "EMPTY_DICT": "dict"}


@dataclass(frozen=True)
class SavedObject:
    """The outermost object of a file."""

    module: str
    class_name: str
    may_hold_estimator: bool
    """Whether the file refers to a library of tabular models, or to a Python module beside it."""


def identify_saved_object(path: Path) -> SavedObject | None:
    """Return what a pickle or a skops file holds, and None for any other or an unreadable file."""
    start = _read_start(path)
    if match := _SKOPS_CLASS.match(start):
        return SavedObject(match[2].decode(), match[1].decode(), may_hold_estimator=True)
    return _identify_pickle(start, path.parent) if _PICKLE.match(start) else None


def list_saved_libraries(path: Path) -> tuple[str, ...]:
    """Return the libraries of tabular models that the start of a pickle or of a skops file refers to."""
    return tuple(sorted({name.decode() for name in _MODEL_MODULE.findall(_read_start(path))}))


def list_pickled_modules(path: Path) -> list[str]:
    """Return the modules of the classes and functions that the start of a pickle refers to."""
    return [name.decode() for name in _CLASS_REFERENCE.findall(_read_start(path))]


def _read_start(path: Path) -> bytes:
    try:
        with closing(read_chunks(path)) as chunks:
            return next(chunks, b"")
    except READ_ERRORS:
        return b""


def is_pickle_header(header: bytes) -> bool:
    """Return whether a file's first bytes are those of an uncompressed pickle."""
    return _PICKLE.match(header) is not None


def may_hold_estimator(path: Path) -> bool:
    """Return whether a file is a pickle or a skops file that the format SKLearn should try to load."""
    saved = identify_saved_object(path)
    return saved is not None and saved.may_hold_estimator


def read_chunks(path: Path) -> Generator[bytes, None, None]:
    """Yield the decompressed content of a pickle, or the schema of a skops file."""
    if not path.is_file():
        return
    with path.open("rb") as file:
        start = file.read(2)
        file.seek(0)
        if start.startswith(b"x"):
            yield from _inflate(file)
            return
        stream: IO[bytes] | gzip.GzipFile
        if start == b"PK":
            stream = zipfile.ZipFile(file).open("schema.json")  # noqa: SIM115 - closing `file` is enough
        elif start == b"\x1f\x8b":
            stream = gzip.GzipFile(fileobj=file)
        elif start == b"BZ":
            stream = bz2.BZ2File(file)
        elif start in (b"\xfd7", b"]\0"):
            stream = lzma.LZMAFile(file)  # noqa: SIM115 - closing `file` is enough
        elif start.startswith((b"\x80", b"cc")):  # protocols 0 and 1 begin with the module copy_reg
            stream = file
        else:
            return
        yield from iter(partial(stream.read, _CHUNK_BYTES), b"")


def _inflate(file: IO[bytes]) -> Iterator[bytes]:
    decompressor = zlib.decompressobj()
    while not decompressor.eof:
        compressed = decompressor.unconsumed_tail or file.read(_CHUNK_BYTES)
        if not compressed:
            return
        yield decompressor.decompress(compressed, _CHUNK_BYTES)


def _identify_pickle(start: bytes, folder: Path) -> SavedObject | None:
    opcodes = []
    words: list[str] = []
    # The pickle goes on, or joblib has inserted an array, whose bytes may look like any length or escape.
    with suppress(ValueError, OverflowError), warnings.catch_warnings(action="ignore"):
        for opcode, argument, _ in islice(pickletools.genops(start), _MAX_OPCODES):
            if opcode.name not in ("PROTO", "FRAME"):
                opcodes.append(opcode.name)
            if isinstance(argument, str) and argument != "copy_reg _reconstructor":
                words += argument.split()
    if not opcodes:
        return None
    module, class_name = [*words, "", ""][:2]
    if opcodes[0] in _CONTAINERS:
        module, class_name = "builtins", _CONTAINERS[opcodes[0]]
    own_modules = {file.stem for file in folder.glob("*.py")}
    has_model_module = _MODEL_MODULE.search(start) is not None or not own_modules.isdisjoint(words)
    return SavedObject(module, class_name, has_model_module)
