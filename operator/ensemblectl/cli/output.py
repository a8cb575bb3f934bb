"""Command output: results go to stdout as a table, JSON or YAML; messages and progress go to stderr.

Stdout is often piped into a file or another program, so it holds nothing but the result. If stderr is not a terminal, a
long step writes log lines instead of a progress bar.
"""

from __future__ import annotations

import logging
import os
import shutil
import sys
import textwrap
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from ensemble_runtime.errors import DataError
from ensemblectl.util.json_text import to_json
from ensemblectl.util.messages import announce, logger, note, set_progress_display
from ensemblectl.util.reports.terminal import stdout_console

if TYPE_CHECKING:
    from rich.console import RenderableType


_DEFAULT_WIDTH = 80
BAD_ROWS_EXIT_CODE = 3
"""The exit code of a command that has finished, except for bad rows."""
INTERVAL_SECONDS = 15.0
"""A shorter step logs nothing."""


class OutputFormat(StrEnum):
    """Format of a command's result."""

    TABLE = "table"
    JSON = "json"
    YAML = "yaml"


@dataclass
class _Task:
    description: str
    total: float | None
    completed: float = 0.0
    detail: str = ""
    visible: bool = True

    def describe(self) -> str:
        parts = [self.detail] if self.detail else []
        if self.total:
            parts.append(f"{self.completed / self.total:.0%}")
        return f"{self.description}: {', '.join(parts)}" if parts else self.description


def emit(output: OutputFormat, document: Any, render: Callable[[], RenderableType]) -> None:
    """Write a result to stdout.

    Args:
        output: The format.
        document: The result as plain values; in YAML each item of a list becomes a document.
        render: Builds the table; called only for the table format.
    """
    if output is OutputFormat.JSON:
        sys.stdout.write(to_json(document, indent=2) + "\n")
    elif output is OutputFormat.YAML:
        import yaml

        documents = document if isinstance(document, list) else [document]
        yaml.safe_dump_all(documents, sys.stdout, sort_keys=False, allow_unicode=True)
    else:
        stdout_console().print(render())
    sys.stdout.flush()


def check_html_path(file: Path | None) -> Path | None:
    """Check an `--html` path before the command starts its work.

    Raises:
        DataError: The path is not writable.
    """
    if file is not None:
        if not file.parent.is_dir():
            raise DataError(f"--html: there is no folder {file.parent}; create it first")
        if file.is_dir() or not os.access(file if file.exists() else file.parent, os.W_OK):
            raise DataError(f"--html: cannot write {file}; choose a writable file")
    return file


def save_html(file: Path, text: str) -> None:
    """Write an HTML report.

    Raises:
        DataError: The file cannot be written.
    """
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from error
    note(f"wrote {file}")


class _StderrHandler(logging.Handler):
    """Prints messages on the current `sys.stderr`, which a progress bar replaces while it is shown."""

    def emit(self, record: logging.LogRecord) -> None:
        repeats_progress_bar = getattr(record, "is_progress", False) and sys.stderr.isatty()
        if repeats_progress_bar:
            return
        prefix = "warning: " if record.levelno == logging.WARNING else ""
        text = f"{prefix}{record.getMessage()}"
        is_prose = record.levelno < logging.ERROR  # the runtime's log is passed on unchanged
        sys.stderr.write(f"{_wrap_text(text) if is_prose and sys.stderr.isatty() else text}\n")
        sys.stderr.flush()


def _wrap_text(text: str) -> str:
    """Break lines between words. An indented line is a command, and stays whole so that it can be copied."""
    wrapper = textwrap.TextWrapper(_get_stderr_width(), subsequent_indent="  ", break_on_hyphens=False)
    wrapper.break_long_words = False
    return "\n".join(line if line.startswith(" ") else wrapper.fill(line) for line in text.split("\n"))


def _get_stderr_width() -> int:
    # `shutil` measures only stdout, which `init` redirects to the manifest.
    fallback = os.get_terminal_size(sys.stderr.fileno())
    return shutil.get_terminal_size((fallback.columns or _DEFAULT_WIDTH, fallback.lines)).columns


def _open_progress_bar() -> Any:
    """Return a transient `Progress` bar on stderr, or a log of the progress if stderr is not a terminal."""
    from rich.console import Console

    console = Console(stderr=True)
    if not console.is_terminal:
        return ProgressLog()
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    detail = TextColumn("{task.fields[detail]}", markup=False)  # file names may contain brackets
    columns = (TextColumn("{task.description}"), BarColumn(), detail, TimeElapsedColumn())
    return Progress(*columns, console=console, transient=True)


def show_messages_on_stderr() -> None:
    """Show the library's messages and progress for the rest of this process."""
    logger.handlers = [_StderrHandler()]
    logger.setLevel(logging.INFO)
    logger.propagate = False
    set_progress_display(_open_progress_bar)


class ProgressLog:
    """A `ProgressDisplay` with its own thread, so that a step which blocks without any update is still reported."""

    def __init__(self, interval: float = INTERVAL_SECONDS) -> None:
        self._interval = interval
        self._tasks: list[_Task] = []
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._log_tasks, name="progress", daemon=True)

    def __enter__(self) -> Self:
        """Start logging."""
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop logging."""
        self._is_closed.set()
        self._thread.join()

    def add_task(self, description: str, *, total: float | None = None, **fields: Any) -> _Task:
        """See `ProgressDisplay.add_task`."""
        task = _Task(description, total, **fields)
        self._tasks.append(task)
        return task

    def update(self, task: _Task, /, **fields: Any) -> None:
        """See `ProgressDisplay.update`."""
        task.completed += fields.pop("advance", 0)
        for name, value in fields.items():
            if value is not None:  # as in rich, None leaves a field unchanged
                setattr(task, name, value)

    def _log_tasks(self) -> None:
        started = time.monotonic()
        while not self._is_closed.wait(self._interval):
            for task in self._tasks:
                if task.visible:
                    announce(f"{task.describe()} (after {time.monotonic() - started:.0f} s)")
