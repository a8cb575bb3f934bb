"""Finds the files that the user's code opens, which a pod will not have."""

from __future__ import annotations

import os
import sys
import sysconfig
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

_MAX_PATHS = 4096
_SYSTEM_FOLDERS = ("/dev", "/proc", "/sys", "/etc/localtime", "/etc/ssl", sysconfig.get_path("stdlib"))
_LIBRARY_FOLDERS = {"site-packages", "dist-packages", "__pycache__", "zoneinfo"}
_opened: ContextVar[set[str] | None] = ContextVar("opened", default=None)


@contextmanager
def record_opened_files(paths: set[str]) -> Iterator[None]:
    """Add each path that this thread opens in the block. Compiled libraries can open files unnoticed."""
    _add_audit_hook()
    token = _opened.set(paths)
    try:
        yield
    finally:
        _opened.reset(token)


@cache
def _add_audit_hook() -> None:
    """A hook cannot be removed, so a process gets only one."""
    sys.addaudithook(_handle_event)


def _handle_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in ("open", "sqlite3.connect"):
        return
    paths = _opened.get()
    if paths is None or len(paths) >= _MAX_PATHS or _is_importing():
        return
    with suppress(TypeError):  # a file descriptor
        paths.add(os.fsdecode(arguments[0]))


def _is_importing() -> bool:
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_code.co_filename.startswith("<frozen importlib") for frame, _ in frames)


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
