"""Turns the reading of a file that `save` has left out into an error, even if the code catches the exception.

An audit hook sees what Python opens. A compiled library gets a placeholder that is empty, and has no permissions.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from ensemble_runtime.programs.functions.project.index import ProjectIndex


class LeftOutError(RuntimeError):
    """The code has opened a file that is not stored. It is no `ValueError`, because the request is not at fault."""


def create_placeholder(path: Path) -> None:
    """Create the file that stands for one which is left out."""
    path.touch(0)


def _is_placeholder(path: str) -> bool:
    with suppress(OSError):
        status = Path(path).stat()
        return status.st_size == 0 and stat.S_IMODE(status.st_mode) == 0
    return False


class FileGuard:
    """Watches the files of one private copy. Its hook stays for the life of the process."""

    def __init__(self, index: ProjectIndex, root: Path) -> None:
        self._root = str(root)
        self._working_folder = Path(index.entry.working_folder)
        self._left_out = frozenset(index.left_out)
        self._absent = frozenset(map(Path, index.absent))
        self._violations: list[str] = []
        """The latest is enough. A call that has begun before it keeps the earlier list, because calls may overlap."""
        sys.addaudithook(self._handle_event)

    @contextmanager
    def enforce(self) -> Iterator[None]:
        """Raise `LeftOutError` if the block has opened such a file, whatever else it has returned or raised."""
        earlier = self._violations
        try:
            yield
        except Exception as error:
            path = self._find_named_file(str(error)) if self._violations is earlier else self._violations[0]
            if path is None:
                raise
            raise self._describe(path) from error
        if self._violations is not earlier:
            raise self._describe(self._violations[0])

    def _find_named_file(self, message: str) -> str | None:
        """The error of a compiled library usually names the file."""
        words = set(message.translate(str.maketrans("/'\":,()", "       ")).split())
        return next((path for path in self._left_out if path.rpartition("/")[2] in words), None)

    def _describe(self, stored: str) -> LeftOutError:
        path = Path(stored)
        name = path.relative_to(self._working_folder) if path.is_relative_to(self._working_folder) else path
        return LeftOutError(f"the project opens {name}, which `save` has left out; save again with --include {name}")

    def _handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._check(arguments[0], flags=arguments[2])
        elif event == "sqlite3.connect":
            self._check(arguments[0], flags=os.O_RDONLY)

    def _check(self, name: Any, flags: int) -> None:
        if isinstance(name, int):  # a file descriptor
            return
        path = os.path.abspath(os.fsdecode(name))  # noqa: PTH100 - it also removes `..`
        if not path.startswith(self._root):
            return
        stored = path.removeprefix(self._root)
        only_writes = flags & os.O_ACCMODE == os.O_WRONLY or flags & os.O_TRUNC
        if stored in self._left_out and _is_placeholder(path):
            if only_writes:
                Path(path).chmod(0o644)
                return
        elif only_writes or flags & os.O_CREAT or not self._is_absent(stored, path):
            return
        self._violations = [stored]
        raise self._describe(stored)

    def _is_absent(self, stored: str, path: str) -> bool:
        is_covered = not self._absent.isdisjoint([Path(stored), *Path(stored).parents])
        return is_covered and not os.path.lexists(path)
