"""Messages and progress for the user.

The library prints nothing. Messages go to `logger`, and progress goes to a display that the application may install.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Protocol

from ensemble_runtime.util.formatting import format_number

logger = logging.getLogger("ensemble_operator.messages")  # the name is released


_MAX_NAMES = 8
_MAX_GROUPED_NAMES = 3
_SUBJECT = re.compile(r"(?P<lead>(?:member|column|skipped) )?(?P<subject>\S+?)(?P<rest>:? .*)", re.DOTALL)
"""A message that begins with the member or the file that it is about."""
_MEMBER_OPTION = re.compile(r"(--columns|--classes) \S+=")
"""An option for one member, which makes otherwise equal messages differ."""


def detail(message: str) -> None:
    """Log a message that needs no action. Only `--verbose` shows it."""
    logger.debug(message)


def note(message: str) -> None:
    """Log a message for the user."""
    logger.info(message)


def warn(message: str) -> None:
    """Log a warning. Unlike a note, it is shown even if the application has not configured logging."""
    logger.warning(message)


def note_if_no_tty(message: str) -> None:
    """Log a status message for users who do not see a progress bar."""
    logger.info(message, extra={"is_progress": True})


def announce(message: str) -> None:
    """Log a command's result or its progress at once, ahead of the notes that `summarize_messages` holds back."""
    logger.info(message, extra={"is_result": True})


@contextmanager
def summarize_messages(status: str, *, verbose: bool) -> Iterator[None]:
    """Log `status` in place of all status messages, and the notes and warnings at the end, with equal ones grouped.

    With `verbose`, every message is logged at once, including the details. Errors always are.
    """
    held: list[logging.LogRecord] = []
    has_logged_status = False

    def hold(record: logging.LogRecord) -> bool:
        nonlocal has_logged_status
        if verbose or record.levelno >= logging.ERROR or getattr(record, "is_result", False):
            return True
        if not getattr(record, "is_progress", False):
            held.append(record)
            return False
        is_first = not has_logged_status
        has_logged_status = True
        record.msg = status
        return is_first

    previous_level = logger.level
    if verbose:
        logger.setLevel(logging.DEBUG)
    logger.addFilter(hold)
    try:
        yield
    finally:
        logger.removeFilter(hold)
        logger.setLevel(previous_level)
        for level in sorted({record.levelno for record in held}):
            for message in group_messages(record.getMessage() for record in held if record.levelno == level):
                logger.log(level, message)


def group_messages(messages: Iterable[str]) -> list[str]:
    """Drop repeated messages, and join those that differ only in the member or the file that they begin with."""
    groups: dict[str | tuple[str, str], list[str]] = {}
    for message in dict.fromkeys(messages):
        match = _SUBJECT.fullmatch(message)
        key = (match["lead"] or "", _MEMBER_OPTION.sub(r"\1 MEMBER=", match["rest"])) if match else message
        groups.setdefault(key, []).append(message)
    lines = []
    for key, equal in groups.items():
        lines.append(equal[0] if isinstance(key, str) or len(equal) == 1 else _join_messages(*key, equal))
    return lines


def _join_messages(lead: str, rest: str, messages: list[str]) -> str:
    subjects = [_SUBJECT.sub(r"\g<subject>", message) for message in messages]
    plural = {"member ": "members ", "column ": "columns "}.get(lead, lead)
    has_verb = not rest.startswith((":", " ("))
    return f"{plural}{format_names(subjects, _MAX_GROUPED_NAMES)}{': each' if has_verb else ''}{rest}"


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
