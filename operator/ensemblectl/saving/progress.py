"""Shows the steps of a slow `save`."""

from __future__ import annotations

import time

from ensemblectl.util.messages import note, show_notes

_PROGRESS_SECONDS = 2.0


class Progress:
    """Prints a step if the previous line is some seconds old, so that a quick `save` prints only its report."""

    def __init__(self) -> None:
        self._printed = time.monotonic()

    def show(self, step: str, *, is_slow: bool = False) -> None:
        """Report a step. A slow one is always printed."""
        if is_slow or time.monotonic() - self._printed > _PROGRESS_SECONDS:
            with show_notes():
                note(f"{step} ...")
            self._printed = time.monotonic()
