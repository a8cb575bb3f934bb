"""Stores SQLite databases whole. While a service has one open, its latest rows may be only in the write-ahead log."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.project.files.selection import FileSelection

_HEADER = b"SQLite format 3\0"
_SIDE_SUFFIXES = ("-wal", "-journal", "-shm")


def is_database(path: Path) -> bool:
    """Return whether a file is a SQLite database."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(len(_HEADER)) == _HEADER
    return False


def snapshot_open_databases(selection: FileSelection) -> dict[Path, bytes]:
    """Return the committed content of each stored database that is in use, and drop its side files from the selection.

    Raises:
        SaveError: One cannot be read.
    """
    snapshots = {}
    for path in sorted(selection.stored):
        names = selection.listings.get(path.parent, [])
        side_files = list(filter(Path.exists, (Path(f"{path}{suffix}") for suffix in _SIDE_SUFFIXES)))
        if not side_files or not is_database(path):
            continue
        snapshots[path] = _serialize_database(path)
        for side in side_files:
            selection.stored.pop(side, None)
            selection.left_out.pop(side, None)
            with suppress(ValueError):
                names.remove(side.name)
    return snapshots


def _serialize_database(path: Path) -> bytes:
    try:
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as database:
            return database.serialize()
    except (sqlite3.Error, MemoryError) as error:
        remedy = "stop the program that has it open, or leave it out with --exclude"
        raise SaveError(f"{path.name}: the database is in use, and cannot be copied ({error}); {remedy}") from error
