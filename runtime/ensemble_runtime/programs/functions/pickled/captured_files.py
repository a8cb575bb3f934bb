"""Restores the open files and the loggers that a notebook's function has captured. Pickles name these functions."""

from __future__ import annotations

import io
import logging
import sqlite3
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import IO, Any

_ROLLBACK_JOURNAL = b"\x01\x01"
"""The bytes 18 and 19 of a database's header. One in memory cannot have a write-ahead log."""


def load_database(content: bytes, row_factory: Any) -> sqlite3.Connection:
    """Return a connection to a copy of a database in memory, so each worker has its own."""
    connection = sqlite3.connect(":memory:", check_same_thread=False)
    connection.deserialize(content[:18] + _ROLLBACK_JOURNAL + content[20:])
    connection.row_factory = row_factory
    return connection


def load_open_file(content: bytes, position: int, encoding: str | None) -> IO[Any]:
    """Return a file in memory. It is binary without an encoding."""
    file: IO[Any] = io.BytesIO(content) if encoding is None else io.TextIOWrapper(io.BytesIO(content), encoding)
    file.seek(position)
    return file


def connect_database(path: str, attributes: Mapping[str, Any]) -> sqlite3.Connection:
    """Return a connection to a database file, which must exist."""
    connection = sqlite3.connect(f"{Path(path).as_uri()}?mode=rw", uri=True, check_same_thread=False)
    for name, value in attributes.items():
        setattr(connection, name, value)
    return connection


def append_to_file(path: str, encoding: str | None, errors: str | None) -> IO[Any]:
    """Return a file that continues one which was open for writing. It is binary without an encoding."""
    if encoding is None:
        return Path(path).open("ab")
    return Path(path).open("a", encoding=encoding, errors=errors, newline="")


def find_handler_stream(stream: object) -> object:
    """Return the stream to store for a log handler. A notebook may have replaced the standard ones meanwhile."""
    name = str(getattr(stream, "name", "")).strip("<>")
    if name == "stdout":
        return sys.stdout
    is_file = type(stream) is io.TextIOWrapper and Path(name).is_file()
    return stream if is_file else sys.stderr


def load_logger(
    name: str, level: int, propagates: bool, handlers: Sequence[logging.Handler], filters: Sequence[Any], *_: object
) -> logging.Logger:
    """Return a logger with its setup, unless it has one. Further arguments are loggers that come along."""
    logger = logging.getLogger(name)
    if logger.handlers:  # `save` loads its own pickle, and a process may load several
        return logger
    logger.setLevel(level)
    logger.propagate = propagates
    logger.filters = logger.filters or list(filters)
    for handler in handlers:
        logging._addHandlerRef(handler)  # type: ignore[attr-defined]  # `logging.shutdown` flushes these
        logger.addHandler(handler)
    return logger


def load_logging(*_: logging.Logger) -> ModuleType:
    """Return the module `logging`. The arguments are the loggers that the code may get from it."""
    return logging
