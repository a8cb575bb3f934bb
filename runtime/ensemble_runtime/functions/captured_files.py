"""Restores the open files that a notebook's function has captured. Pickles name these functions."""

from __future__ import annotations

import io
import sqlite3
from typing import IO, Any

_ROLLBACK_JOURNAL = b"\x01\x01"
"""The bytes 18 and 19 of a database's header. One in memory cannot have a write-ahead log."""


def load_database(content: bytes, row_factory: Any) -> sqlite3.Connection:
    """Return a connection to a copy in memory, so each worker has its own."""
    connection = sqlite3.connect(":memory:", check_same_thread=False)
    connection.deserialize(content[:18] + _ROLLBACK_JOURNAL + content[20:])
    connection.row_factory = row_factory
    return connection


def load_open_file(content: bytes, position: int, encoding: str | None) -> IO[Any]:
    """Return a file in memory. It is binary without an encoding."""
    file: IO[Any] = io.BytesIO(content) if encoding is None else io.TextIOWrapper(io.BytesIO(content), encoding)
    file.seek(position)
    return file
