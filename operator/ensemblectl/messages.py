"""Messages and progress for the user.

The library prints nothing. Messages go to `logger`, and progress goes to a display that the application may install.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Protocol

from ensemble_runtime.util.formatting import format_number

logger = logging.getLogger("ensemble_operator.messages")  # the name is released


_MAX_NAMES = 8


def note(message: str) -> None:
    """Log a message for the user."""
    logger.info(message)


def warn(message: str) -> None:
    """Log a warning. Unlike a note, it is shown even if the application has not configured logging."""
    logger.warning(message)


def note_if_no_tty(message: str) -> None:
    """Log a status message for users who do not see a progress bar."""
    logger.info(message, extra={"is_progress": True})


@contextmanager
def show_notes() -> Iterator[None]:
    """Show the notes of an interactive call on standard error, unless the application handles this logger itself."""
    if logger.handlers:
        yield
        return
    handler = logging.StreamHandler()
    level = logger.level
    propagates = logger.propagate
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagates


class ProgressDisplay(Protocol):
    """The methods of `rich.progress.Progress` that the library calls. Each task has the field `detail`."""

    def add_task(self, description: str, *, total: float | None = ..., **fields: Any) -> Any:
        """Start a task, and return its ID."""

    def update(self, task: Any, /, **fields: Any) -> None:
        """Set fields of a task, such as `completed`, `total` and `detail`, or `advance` it."""


class _SilentDisplay:
    def add_task(self, description: str, *, total: float | None = None, **fields: Any) -> None:
        pass

    def update(self, task: Any, /, **fields: Any) -> None:
        pass


_open_display: Callable[[], AbstractContextManager[ProgressDisplay]] | None = None


def set_progress_display(open_display: Callable[[], AbstractContextManager[ProgressDisplay]]) -> None:
    """Install the function that opens a display for each long operation of this process."""
    global _open_display  # one for the process, like the handlers of a logger
    _open_display = open_display


def progress(*, quiet: bool = False) -> AbstractContextManager[ProgressDisplay]:
    """Open the installed progress display. It shows nothing if there is none, or if `quiet` is set."""
    if quiet or _open_display is None:
        return nullcontext(_SilentDisplay())
    return _open_display()


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit of which it has at least one: 41.7 µs, 253 ms, 18.2 s."""
    rounded = float(f"{seconds:.3g}")  # 999.7 ms is 1 s
    if rounded >= 1 or rounded == 0:
        return f"{format_number(seconds)} s"
    if rounded >= 1e-3:
        return f"{format_number(rounded * 1e3)} ms"
    return f"{format_number(rounded * 1e6)} µs"


def format_names(names: Iterable[str], limit: int = _MAX_NAMES) -> str:
    """Join the first few names, and count the rest."""
    listed = list(names)
    rest = len(listed) - limit
    return ", ".join(listed[:limit]) + (f" and {rest} more" if rest > 0 else "")
