"""The names of categories beyond ASCII in an XGBoost file.

XGBoost joins the names in UTF-8, but keeps only as many bytes as they have characters. The last names lose their end.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import NamedTuple

_CONTINUATIONS = (b"", b"\xa0", b"\xa0\xa0", b"\xa0\xa0\xa0", b"\x80", b"\x80\x80", b"\x80\x80\x80")
"""One of these completes any UTF-8 sequence that was cut."""
_FIRST_FILLER = 0x20000


class StoredName(NamedTuple):
    """What a file keeps of a category."""

    start: bytes
    length: int
    """The number of characters of the whole name."""
    is_complete: bool

    def matches(self, name: str) -> bool:
        """Return whether this can be the rest of a name."""
        return len(name) == self.length and name.encode().startswith(self.start)


def list_stored_names(names: Sequence[str]) -> list[StoredName]:
    """Return what a file keeps of these categories."""
    remaining = sum(map(len, names))
    stored = []
    for name in names:
        start = name.encode()[:remaining]
        remaining -= len(start)
        stored.append(StoredName(start, len(name), start == name.encode()))
    return stored


def read_stand_ins(content: bytes, offsets: Sequence[int]) -> list[str]:
    """Return distinct names that XGBoost would store as `content`. Their lost characters are arbitrary."""
    for continuation in _CONTINUATIONS:
        try:
            joined = (content + continuation).decode()
        except UnicodeDecodeError:
            continue
        bounds = enumerate(pairwise(offsets))
        return [joined[start:end].ljust(end - start, chr(_FIRST_FILLER + i)) for i, (start, end) in bounds]
    raise ValueError("the names of the categories are not UTF-8")


def complete_names(stand_ins: Sequence[str], values: Collection[str]) -> list[str] | None:
    """Return the real names, given the values that the column has elsewhere; None if they do not determine them."""
    stored = list_stored_names(stand_ins)
    complete = [name for name, own in zip(stand_ins, stored, strict=True) if own.is_complete]
    lost = stored[len(complete) :]
    candidates = sorted(set(values).difference(complete))
    if len(lost) > 1 and complete != sorted(complete):  # pandas sorts the categories, unless the user lists them
        return None
    if complete and not lost[-1].start:
        candidates = [value for value in candidates if value > complete[-1] or complete != sorted(complete)]
    candidates = [value for value in candidates if any(own.matches(value) for own in lost)]
    names = [*complete, *candidates]
    return names if list_stored_names(names) == stored else None
