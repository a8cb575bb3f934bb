"""Finds the files that the user's code opens, which a pod will not have."""

from __future__ import annotations

import os
import sysconfig
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from ensemblectl.saving.packing.capture.audit import is_import_frame, list_calling_frames, receive_audit_events

_MAX_PATHS = 4096
_SYSTEM_FOLDERS = ("/dev", "/proc", "/sys", "/etc/localtime", "/etc/ssl", sysconfig.get_path("stdlib"))
_LIBRARY_FOLDERS = {"site-packages", "dist-packages", "__pycache__", "zoneinfo"}


@contextmanager
def record_opened_files(paths: set[str]) -> Iterator[None]:
    """Add each path that this thread opens in the block. Compiled libraries can open files unnoticed."""
    thread = threading.get_ident()

    def handle_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in ("open", "sqlite3.connect") or threading.get_ident() != thread:
            return
        if len(paths) < _MAX_PATHS and not any(map(is_import_frame, list_calling_frames())):
            with suppress(TypeError):  # a file descriptor
                paths.add(os.fsdecode(arguments[0]))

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
            if path.is_file():
                files.add(path)
    return files
