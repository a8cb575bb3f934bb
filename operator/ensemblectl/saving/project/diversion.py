"""Stands in for the `overlay` where the system has none, as on macOS and in most containers.

It gives the survey a private copy of each file to which Python adds rows: one that the code appends to, opens as a
database, or reads and then replaces. Any other write reaches the real folder, because a compiled library may be about
to read that file, and would not find the copy.
"""

from __future__ import annotations

import builtins
import io
import os
import shutil
import sqlite3
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from ensemblectl.saving.packing.audit import hide_audit_events, is_library_housekeeping
from ensemblectl.saving.packing.outside import is_cache_file, read_database_path

_open = io.open
_JOURNAL_SUFFIXES = ("-wal", "-journal")
"""SQLite keeps them beside its file."""


class Diversion:
    """The private copies of one process. Its functions stay for the life of the process."""

    def __init__(self, folder: Path, copies_folder: Path) -> None:
        self.copies: dict[str, str] = {}
        """By the absolute path of each original."""
        self._folder = folder
        self._copies_folder = copies_folder
        self._is_state: dict[str, bool] = {}
        """By path, whether the first use of a file has read what was there before."""
        self._lock = threading.RLock()

    def install(self) -> None:
        """Replace the functions through which Python opens, inspects, renames and removes a file."""
        builtins.open = io.open = self._open_file
        sqlite3.connect = sqlite3.dbapi2.connect = partial(self._connect, sqlite3.connect)
        for name in ("rename", "replace"):
            setattr(os, name, partial(self._rename, getattr(os, name)))
        for name in ("stat", "remove", "unlink"):
            original = getattr(os, name)
            replacement = partial(self._call_on_copy, original)
            setattr(os, name, replacement)
            for supporting in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
                if original in supporting:
                    supporting.add(replacement)

    def _call_on_copy(self, function: Callable[..., Any], path: Any, **keywords: Any) -> Any:
        has_copies = bool(self.copies) and keywords.get("dir_fd") is None
        return function(self.copies.get(_to_absolute(path), path) if has_copies else path, **keywords)

    def _open_file(self, file: Any, *arguments: Any, **keywords: Any) -> Any:
        # With an opener, the audit event and the file object keep the original name.
        is_in_folder = Path(_to_absolute(file)).is_relative_to(self._folder)
        if is_in_folder and keywords.get("opener") is None:
            keywords["opener"] = self._open_descriptor
        return _open(file, *arguments, **keywords)

    def _open_descriptor(self, name: Any, flags: int) -> int:
        chosen = self._choose_file(name, flags)
        with hide_audit_events():
            return os.open(chosen, flags, 0o666)

    def _connect(self, connect: Callable[..., Any], database: Any, *arguments: Any, **keywords: Any) -> Any:
        path = read_database_path(database)
        text = os.fsdecode(database)
        is_file = path not in ("", ":memory:") and "mode=memory" not in text
        copy = self._choose_file(path, os.O_RDWR) if is_file else path
        if copy == path:
            return connect(database, *arguments, **keywords)
        sys.audit("sqlite3.connect", database)
        name = f"file:{quote(copy)}?{text.partition('?')[2]}" if text.startswith("file:") else copy
        with hide_audit_events():
            return connect(name, *arguments, **keywords)

    def _rename(self, rename: Callable[..., None], src: Any, dst: Any, **descriptors: int | None) -> None:
        if any(descriptors.values()) or os.path.isdir(src):  # noqa: PTH112 - it may be bytes
            rename(src, dst, **descriptors)
            return
        source = self.copies.get(_to_absolute(src), src)
        destination = self._choose_file(dst, os.O_WRONLY | (os.O_TRUNC if source is src else os.O_APPEND))
        if source is src and destination is dst:
            rename(src, dst)
            return
        sys.audit("os.rename", src, dst, -1, -1)
        _copy_content(source, destination)  # it may be on another file system
        os.unlink(source)  # noqa: PTH108 - it may be bytes

    def _choose_file(self, name: Any, flags: int) -> Any:
        """Return the name of the file to open with these flags."""
        path = _to_absolute(name)
        with self._lock:
            if path not in self.copies and self._adds_rows(path, flags):
                self._copy_file(Path(path))
            return self.copies.get(path, name)

    def _adds_rows(self, path: str, flags: int) -> bool:
        if not Path(path).is_relative_to(self._folder) or is_cache_file(Path(path)) or not Path(path).parent.is_dir():
            return False
        only_reads = flags & os.O_ACCMODE == os.O_RDONLY
        is_state = self._is_state.setdefault(path, only_reads and Path(path).is_file())
        is_special = Path(path).exists() and not Path(path).is_file()
        if only_reads or is_special or flags & os.O_EXCL or is_library_housekeeping():
            return False
        return is_state or not flags & os.O_TRUNC

    def _copy_file(self, path: Path) -> None:
        copy = self._copies_folder / path.relative_to(self._folder)
        copy.parent.mkdir(parents=True, exist_ok=True)
        for suffix in ("", *_JOURNAL_SUFFIXES):
            original = Path(f"{path}{suffix}")
            if original.is_file():
                status = original.stat()
                _copy_content(original, f"{copy}{suffix}")
                os.utime(f"{copy}{suffix}", ns=(status.st_atime_ns, status.st_mtime_ns))
            self.copies[str(original)] = f"{copy}{suffix}"


def _copy_content(source: Any, destination: Any) -> None:
    """The observers must not take this for a read or a write of the project."""
    with hide_audit_events(), _open(source, "rb") as content, _open(destination, "wb") as file:
        shutil.copyfileobj(content, file)


def _to_absolute(name: Any) -> str:
    """Return an empty text for a file descriptor."""
    is_path = isinstance(name, str | bytes | os.PathLike)
    return os.path.abspath(os.fsdecode(name)) if is_path else ""  # noqa: PTH100 - it also removes `..`
