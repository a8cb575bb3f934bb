"""Tells whether files have changed: certificates and keys are renewed while the server runs."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path


class FileWatcher:
    """What some files, and those in some folders, looked like last. Names that begin with a dot do not count."""

    def __init__(self, paths: Iterable[str]) -> None:
        """Look for the first time."""
        self._paths = tuple(map(Path, paths))
        self._seen = self._look()

    def changed(self) -> bool:
        """Whether any is another than the last time. A mounted Secret changes by links, which are followed."""
        before, self._seen = self._seen, self._look()
        return before != self._seen

    def _look(self) -> frozenset[tuple[str, int, int, int]]:
        return frozenset(_stat_file(file) for path in self._paths for file in list_files(path))


def list_files(path: Path) -> list[Path]:
    """A file itself, or what is in a folder."""
    if not path.is_dir():
        return [path]
    return sorted(file for file in path.iterdir() if not file.name.startswith(".") and file.is_file())


def _stat_file(file: Path) -> tuple[str, int, int, int]:
    try:
        found = file.stat()
    except OSError:  # between two versions
        return str(file), 0, 0, 0
    return str(file), found.st_ino, found.st_mtime_ns, found.st_size
