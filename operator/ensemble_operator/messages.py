"""Messages and progress for the user."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.progress import Progress


_MAX_NAMES = 8


def note(message: str) -> None:
    """Print a message on stderr."""
    sys.stderr.write(message + "\n")
    sys.stderr.flush()


def note_if_no_tty(message: str) -> None:
    """Print a status message if stderr is not a terminal and so cannot show a progress bar."""
    if not sys.stderr.isatty():
        note(message)


def progress(*, quiet: bool = False) -> Progress:
    """Return a transient progress bar on stderr; it is disabled if `quiet` or if stderr is not a terminal."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    console = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), TextColumn("{task.fields[detail]}"), TimeElapsedColumn())
    return Progress(*columns, console=console, transient=True, disable=quiet or not console.is_terminal)


def format_number(value: float) -> str:
    """Format a number with at least three significant digits and thousands separators: 0.0123, 4.57, 12,345."""
    if value == 0 or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"


def format_names(names: Iterable[str]) -> str:
    """Join the first few names, and count the rest."""
    listed = list(names)
    rest = len(listed) - _MAX_NAMES
    return ", ".join(listed[:_MAX_NAMES]) + (f" and {rest} more" if rest > 0 else "")
