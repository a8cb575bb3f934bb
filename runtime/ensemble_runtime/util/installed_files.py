"""Distinguishes the files of Python and of installed packages from the user's own.

`pip install --target` writes into a folder of any name, so the installer's RECORD files are read too.
"""

from __future__ import annotations

import sysconfig
from functools import cache
from pathlib import Path

PACKAGE_FOLDERS = frozenset(("site-packages", "dist-packages"))
_STDLIB = sysconfig.get_path("stdlib")


def is_installed_file(path: Path) -> bool:
    """Return whether a file or a folder belongs to the standard library or to an installed package."""
    if not PACKAGE_FOLDERS.isdisjoint(path.parts) or path.is_relative_to(_STDLIB):
        return True
    return _has_installer_record(path)


@cache
def _has_installer_record(path: Path) -> bool:
    return any(entry.name in list_installed_entries(entry.parent) for entry in (path, *path.parents))


@cache
def list_installed_entries(folder: Path) -> frozenset[str]:
    """Return the names of the files and folders that an installer has written directly into a folder."""
    entries = set()
    for record in folder.glob("*.dist-info/RECORD"):
        for line in record.read_text(encoding="utf-8").splitlines():
            entries.add(line.partition(",")[0].partition("/")[0])
    entries.discard("..")  # pip records a package's scripts as `../../bin/NAME`
    return frozenset(entries)
