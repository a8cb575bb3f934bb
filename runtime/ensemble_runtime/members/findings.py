"""What loading a model has shown: whoever loads it next on the same device need not try everything again.

A process that replaces another one serves sooner so.
"""

from __future__ import annotations

import json
from typing import Protocol


class TextStore(Protocol):
    """Text that outlives a process."""

    def get(self) -> str:
        """Read it."""

    def set(self, message: str) -> None:
        """Write it."""


class TuningCache:
    """By name, each a short word or a number."""

    def __init__(self, note: TextStore | None = None) -> None:
        """Go on from a note; None: start from nothing, and leave nothing."""
        self._note = note

    def __getitem__(self, name: str) -> str | int | None:
        """What was found; None if nothing was."""
        return self._all().get(name)

    def __setitem__(self, name: str, found: str | int) -> None:
        if self._note is not None:
            self._note.set(json.dumps({**self._all(), name: found}))

    def _all(self) -> dict[str, str | int]:
        try:
            found: dict[str, str | int] = json.loads((self._note and self._note.get()) or "{}")
        except ValueError:  # whoever wrote it died meanwhile
            return {}
        return found
