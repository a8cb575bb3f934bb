"""The profiles of the first release, which spelled device types differently, and recorded no row size."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

_DROPPED_SEPARATOR = re.compile(r"(?<=\dgb)(?=[a-z])|(?<=\b\d{4})(?=\d{4}\b)")
"""Matches the position of a dropped separator, as in MIG-1g.10gbme and RTX-60008000."""


@lru_cache(maxsize=4096)
def list_stored_device_types(device_type: str) -> tuple[str, ...]:
    """Return the spellings under which a device type may be stored, the current one first.

    The first release kept or replaced the separators that node labels cannot hold.
    """
    old_spellings = [_DROPPED_SEPARATOR.sub(separator, device_type) for separator in "+/-."]
    return tuple(dict.fromkeys([device_type, *old_spellings]))


def find_profile_file(path: Path, size_suffix: str) -> Path | None:
    """Find a profile's file. A file without a row size is adopted unless one exists for any size.

    Args:
        path: The current name of the file.
        size_suffix: The part of that name which has the row size, such as ``.16B``.
    """
    if path.exists():
        return path
    stem = path.name.removesuffix(f"{size_suffix}.json")
    unsized = path.with_name(f"{stem}.json")
    if path == unsized or not unsized.exists():
        return None
    sized = re.compile(rf"{re.escape(stem)}\.\d+B\.json")
    if any(sized.fullmatch(other.name) for other in path.parent.iterdir()):
        return None
    with suppress(OSError):  # the file is still usable on a read-only or linkless file system
        path.hardlink_to(unsized)  # files are replaced, never modified in place
    return unsized
