"""Finds the files that the user's code opens, which a pod will not have, and those that it writes."""

from __future__ import annotations

import os
import tempfile
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from ensemble_runtime.util.installed_files import is_installed_file
from ensemblectl.saving.packing.audit import (
    is_import_frame,
    is_library_housekeeping,
    list_calling_frames,
    receive_audit_events,
)
from ensemblectl.saving.reading.project import UsedPaths

_MAX_PATHS = 4096
_SYSTEM_FOLDERS = ("/dev", "/proc", "/sys", "/etc/localtime", "/etc/ssl")
_LIBRARY_FOLDERS = {"__pycache__", "zoneinfo"}
_DOWNLOAD_FOLDERS = {".cache", "gensim-data", "nltk_data", "scikit_learn_data", "stanza_resources"}
_DATABASE_SUFFIXES = ("", "-wal", "-journal")

Stamp = tuple[tuple[int, int] | None, ...]


def stamp_file(path: str) -> Stamp:
    """Return a value that changes when a file is written, or a SQLite database in any of its files."""
    stamps: list[tuple[int, int] | None] = []
    for suffix in _DATABASE_SUFFIXES:
        try:
            status = Path(path + suffix).stat()
        except (OSError, ValueError):
            stamps.append(None)
        else:  # a reader of a database creates an empty write-ahead log
            stamps.append((status.st_mtime_ns, status.st_size) if status.st_size or not suffix else None)
    return tuple(stamps)


def read_database_path(name: Any) -> str:
    """Return the path in the argument of `sqlite3.connect`."""
    text = os.fsdecode(name)
    return unquote(urlsplit(text).path) if text.startswith("file:") else text


@dataclass
class OpenedFiles:
    """The paths that live functions have opened, or hold open, as the code spells them."""

    paths: set[str] = field(default_factory=set)
    read: set[str] = field(default_factory=set)
    """Those that existed, and whose first opening could read them."""
    writes: Counter[str] = field(default_factory=Counter)
    """How often each has been opened for writing."""
    overwritten: set[str] = field(default_factory=set)
    stamps: dict[str, Stamp] = field(default_factory=dict)
    """The first state of each that was opened for both reading and writing, as a database is."""

    def add(self, path: str, flags: int) -> None:
        """Record that a file is about to be opened."""
        is_written = bool(flags & (os.O_WRONLY | os.O_TRUNC))
        if path not in self.paths and not is_written and os.path.isfile(path):  # noqa: PTH113 - it accepts any text
            self.read.add(path)
        self.paths.add(path)
        if is_written or flags & os.O_RDWR:
            self.writes[path] += 1
        if flags & os.O_TRUNC:
            self.overwritten.add(path)
        if flags & os.O_RDWR and not is_written:
            self.stamps.setdefault(path, stamp_file(path))

    def add_held_file(self, path: str) -> None:
        """Record a file that a pickled object opens again, and appends to."""
        self.writes[path] += 2

    def add_held_database(self, path: str, *, is_written: bool) -> None:
        """Record the file of a pickled connection."""
        self.read.add(path)
        if is_written:
            self.add_held_file(path)

    def describe(self, sent: Collection[Path]) -> UsedPaths:
        """Return those that a server needs. A relative path to read is left to the check, which does not find it."""
        written = set()
        for path, count in self.writes.items():
            is_unchanged = self.stamps.get(path) == stamp_file(path)
            is_held = path not in self.paths
            if not is_unchanged and _is_lasting(Path(path)) and (is_held or select_user_files([path])):
                has_fixed_name = count > 1 or path in self.stamps
                written.add(os.path.normpath(path) if has_fixed_name else f"{Path(path).parent}/")
        read = select_user_files(filter(os.path.isabs, self.read)).difference(sent)
        external = [os.path.normpath(path) for path in read if not is_cache_file(path)]
        has_shared_file = any(self.writes[path] > 1 and Path(path).exists() for path in self.overwritten)
        return UsedPaths.from_paths(external, written, overwrites_files=has_shared_file)


def _is_lasting(path: Path) -> bool:
    """A pod has a temporary folder of its own, and nobody expects the files in it to stay."""
    return path.absolute().parent != Path(tempfile.gettempdir()) and not path.is_relative_to("/dev")


def is_cache_file(path: Path) -> bool:
    """Return whether a file is among the downloads of a library, which do not change however often it reads them."""
    nltk_folders = filter(os.path.isabs, os.environ.get("NLTK_DATA", "").split(os.pathsep))
    is_in_named_folder = any(part in _DOWNLOAD_FOLDERS or part.startswith("models--") for part in path.parts)
    return is_in_named_folder or any(map(path.is_relative_to, nltk_folders))


@contextmanager
def record_opened_files(files: OpenedFiles) -> Iterator[None]:
    """Add each path that this thread opens in the block. Compiled libraries can open files unnoticed."""
    thread = threading.get_ident()

    def handle_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in ("open", "sqlite3.connect", "os.rename") or threading.get_ident() != thread:
            return
        frames = list(list_calling_frames())
        if len(files.paths) >= _MAX_PATHS or not frames or any(map(is_import_frame, frames)):
            return
        with suppress(TypeError):  # a file descriptor
            if event == "sqlite3.connect":
                files.add(read_database_path(arguments[0]), os.O_RDWR)
            elif is_library_housekeeping():
                files.paths.add(os.fsdecode(arguments[0]))
            elif event == "open":
                files.add(os.fsdecode(arguments[0]), arguments[2])
            else:
                files.add(os.fsdecode(arguments[1]), os.O_WRONLY | os.O_TRUNC)

    with receive_audit_events(handle_event):
        yield


def select_user_files(paths: Iterable[str]) -> set[Path]:
    """Return the files that still exist, without those of the system and of installed packages."""
    files = set()
    for name in paths:
        path = Path(name).absolute()
        is_code = path.suffix in (".py", ".pyc") or not _LIBRARY_FOLDERS.isdisjoint(path.parts)
        if is_code or any(map(path.is_relative_to, _SYSTEM_FOLDERS)):
            continue
        with suppress(OSError):  # a text may be too long for a path
            if path.is_file() and not is_installed_file(path):
                files.add(path)
    return files
