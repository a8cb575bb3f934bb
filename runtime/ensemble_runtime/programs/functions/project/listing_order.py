"""Lists the folders of a private copy in the order of the file system of `save`.

Code often takes its folds or its class names from an unsorted `glob` or `os.listdir`, whose order differs on each disk.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Self

_list_folder = os.listdir
_scan_folder = os.scandir


class _Entries:
    """Stands in for the iterator of `os.scandir`."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the iteration."""
        self._entries = iter(())


class ListingOrder:
    """The recorded order of some folders. Entries that the code has created come last."""

    def __init__(self, listings: Mapping[str, Sequence[str]]) -> None:
        self._positions = {}
        for folder, names in listings.items():
            self._positions[folder] = {name: position for position, name in enumerate(names)}

    def install(self) -> None:
        """Replace the functions of `os`, which `glob`, `pathlib` and `os.walk` call too."""
        os.listdir = self._list
        os.scandir = self._scan
        globber = getattr(glob, "_StringGlobber", None)
        if globber is not None and globber.scandir is _scan_folder:  # `Path.glob` of Python 3.13 has its own reference
            globber.scandir = staticmethod(self._scan)

    def _find_positions(self, path: Any) -> Mapping[str, int] | None:
        if isinstance(path, int):  # a file descriptor
            return None
        return self._positions.get(os.path.abspath(os.fsdecode(path or ".")))  # noqa: PTH100 - it also removes `..`

    def _list(self, path: Any = None) -> list[Any]:
        names = _list_folder(path)
        positions = self._find_positions(path)
        if positions is not None:
            names.sort(key=lambda name: positions.get(os.fsdecode(name), len(positions)))
        return names

    def _scan(self, path: Any = None) -> Any:
        entries = _scan_folder(path)
        positions = self._find_positions(path)
        if positions is None:
            return entries
        return _Entries(sorted(entries, key=lambda entry: positions.get(os.fsdecode(entry.name), len(positions))))
