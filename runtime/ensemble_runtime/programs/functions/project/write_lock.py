"""Keeps the workers from overwriting each other's files.

Code for one process often writes its input to a fixed name, and reads it again. From the moment at which a call
overwrites such a file, it holds a lock until it ends. Logs and files with unique names need none.
"""

from __future__ import annotations

import fcntl
import os
import re
import sys
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

_UNIQUE_NAME = re.compile(r"\btmp\w{8}(\W|$)|[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}")
"""A name from `tempfile`, or a UUID."""


def _is_overwriting(flags: int) -> bool:
    """Return whether a file is opened to replace its content."""
    return bool(flags & os.O_TRUNC) and not flags & os.O_EXCL


class WriteLock:
    """The lock of one private copy. Its audit hook stays for the life of the process."""

    def __init__(self, root: Path, always_held: Sequence[Path]) -> None:
        """`always_held` are the folders of files that a hook would lock too late, or not at all.

        A call may read a counter before it overwrites it, and libraries and child processes write unseen.
        """
        self._root = root
        self._always_held = always_held
        self._held: dict[Path, int] = {}
        self._caller: int | None = None
        """The process that is in a call. One that the code forks shares its locks."""
        self._calls = 0
        self._mutex = threading.RLock()
        sys.addaudithook(self._handle_event)

    @contextmanager
    def cover_call(self) -> Iterator[Collection[Path]]:
        """Release the locks that the block takes at its end. It gets a live view of the locked folders.

        The calls of an ASGI app overlap. Each releases the locks of all, so that the other workers get their turn.
        """
        with self._mutex:
            self._caller = os.getpid()
            self._calls += 1
        try:
            for folder in self._always_held:
                self._acquire(folder)
            yield self._held.keys()
        finally:
            with self._mutex:
                self._calls -= 1
                if not self._calls:
                    self._caller = None
                while self._held:
                    _, descriptor = self._held.popitem()
                    fcntl.flock(descriptor, fcntl.LOCK_UN)  # a fork may still have the descriptor
                    os.close(descriptor)

    def _handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or not _is_overwriting(arguments[2]):
            return
        if self._caller != os.getpid() or isinstance(arguments[0], int):
            return
        path = Path(os.fsdecode(arguments[0])).absolute()
        if path.is_relative_to("/dev") or self._has_unique_name(path):
            return
        path = path.resolve()  # a kept file is a link
        is_in_copy = path.is_relative_to(self._root)
        # The copy's lock comes first, so that no two workers wait for each other.
        self._acquire(self._root)
        if not is_in_copy and path.parent.is_dir():  # other versions and replicas use this file too
            self._acquire(path.parent)

    def _has_unique_name(self, path: Path) -> bool:
        """Only the part below the working directory counts, which may itself be a temporary folder."""
        folder = Path.cwd()
        name = path.relative_to(folder) if path.is_relative_to(folder) else Path(*path.parts[-2:])
        return _UNIQUE_NAME.search(str(name)) is not None

    def _acquire(self, folder: Path) -> None:
        with self._mutex:
            if folder not in self._held:
                self._held[folder] = os.open(folder, os.O_RDONLY)
                fcntl.flock(self._held[folder], fcntl.LOCK_EX)
