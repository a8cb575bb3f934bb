"""Data goes to stdout, as a table for people or as JSON or YAML for programs; all else goes to stderr."""

from __future__ import annotations

import json
import math
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from textwrap import fill
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.command_errors import DataError

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderableType
    from rich.measure import Measurement
    from rich.progress import Progress
    from rich.table import Table


_PIPE_WIDTH = 10_000
"""Programs read lines, and no lines of lines."""
_PIPE_CHART_WIDTH = 160

_PADDING = 3
"""Columns of the terminal between two of a table."""
_MIN_TEXT_WIDTH = 12
"""Columns of the terminal in which words can still be read."""


class OutputFormat(StrEnum):
    """How data is written."""

    TABLE = "table"
    JSON = "json"
    YAML = "yaml"


def emit(output: OutputFormat, document: Any, render: Callable[[], RenderableType]) -> None:
    """Write data to stdout.

    Args:
        output: The form.
        document: The data as plain values; in YAML a list becomes one document an item.
        render: Makes the table; called only for it.
    """
    if output is OutputFormat.JSON:
        sys.stdout.write(to_json(document, indent=2) + "\n")
    elif output is OutputFormat.YAML:
        import yaml

        documents = document if isinstance(document, list) else [document]
        yaml.safe_dump_all(documents, sys.stdout, sort_keys=False, allow_unicode=True)
    else:
        _stdout_console().print(render())
    sys.stdout.flush()


def to_json(document: Any, indent: int | None = None) -> str:
    """Plain values as JSON, which has no NaN and no infinity: they are null."""
    try:
        return json.dumps(document, indent=indent, allow_nan=False)
    except ValueError:
        return json.dumps(_replace_non_finite(document), indent=indent, allow_nan=False)


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_non_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def note(message: str) -> None:
    """Print a message on stderr."""
    sys.stderr.write(message + "\n")
    sys.stderr.flush()


def note_if_no_tty(message: str) -> None:
    """Say what begins, where no bar can show it since stderr is no terminal."""
    if not sys.stderr.isatty():
        note(message)


def progress(*, quiet: bool = False) -> Progress:
    """A bar on stderr that vanishes when its work is done; nothing if quiet, or where stderr is no terminal."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    console = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), TextColumn("{task.fields[detail]}"), TimeElapsedColumn())
    return Progress(*columns, console=console, transient=True, disable=quiet or not console.is_terminal)


def titled_table(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]], *, left: int = 1) -> RenderableType:
    """A table under a title: words in the first `left` columns, figures in the others; no head without names."""
    from rich.console import Group
    from rich.text import Text

    return Group(Text(title, style="bold"), _ResponsiveTable(columns, rows, left))


@dataclass(frozen=True, slots=True)
class _ResponsiveTable:
    """A table as wide as its terminal lets it be.

    Where that is too narrow, heads and sentences go on in the next line, then names, but never figures and the first
    column, by which a line is found; and where this is too narrow, too, each row is a list of its own.
    """

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    left: int

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        edges = [i == 0 or i >= self.left for i in range(len(self.columns))]
        names = [not any(" " in row[i] for row in self.rows) for i in range(len(self.columns))]
        if natural_width(table := self._table()) <= options.max_width:
            yield table
        elif self._narrowest(whole := [a or b for a, b in zip(edges, names, strict=True)]) <= options.max_width:
            yield self._table(whole)
        elif self._narrowest(edges) <= options.max_width:
            yield self._table(edges)
        else:
            yield from self._lists()

    def __rich_measure__(self, _: Console, options: ConsoleOptions) -> Measurement:
        from rich.measure import Measurement

        return Measurement(1, min(options.max_width, natural_width(self._table())))

    def _table(self, whole: Sequence[bool] = ()) -> Table:
        """`whole`: of each column, whether its cells have to stay in one line."""
        from rich import box
        from rich.table import Table

        table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_header=any(self.columns))
        for i, column in enumerate(self.columns):
            fixed = bool(whole) and whole[i]
            name = self._head(i) if fixed else column
            table.add_column(name, justify="left" if i < self.left else "right", overflow="fold", no_wrap=fixed)
        for row in self.rows:
            table.add_row(*row)
        return table

    def _head(self, column: int) -> str:
        """The name of a column whose cells stay whole, on as many lines as it takes to be no wider than they are."""
        name = self.columns[column]
        widest = max([len(row[column]) for row in self.rows] + [len(word) for word in name.split()], default=1)
        return fill(name, max(widest, 1), break_long_words=False, break_on_hyphens=False)

    def _narrowest(self, whole: Sequence[bool]) -> int:
        """Columns of the terminal that the table needs if only these stay whole."""
        from rich.cells import cell_len

        total = 0
        for i, column in enumerate(self.columns):
            widest = max([cell_len(row[i]) for row in self.rows] + [len(word) for word in column.split()], default=0)
            total += _PADDING + (widest if whole[i] else min(widest, _MIN_TEXT_WIDTH))
        return total

    def _lists(self) -> Iterator[RenderableType]:
        from rich.text import Text

        for first, *others in self.rows:
            lines = [f"  {name}: {cell}" for name, cell in zip(self.columns[1:], others, strict=True) if cell]
            yield Text("\n".join(("", first, *lines)))


def natural_width(shown: RenderableType) -> int:
    """Columns of a terminal in which everything has a line to itself."""
    from rich.console import Console

    return Console(width=_PIPE_WIDTH).measure(shown).maximum


def fits_stdout(shown: RenderableType) -> bool:
    """Whether stdout is wide enough for it; of a pipe, whether people would still look at it."""
    console = _stdout_console()
    return natural_width(shown) <= (console.width if console.is_terminal else _PIPE_CHART_WIDTH)


def has_colour() -> bool:
    """Whether colours can say something on stdout."""
    console = _stdout_console()
    return console.is_terminal and console.color_system is not None and not console.no_color


def format_number(value: float) -> str:
    """A figure of three digits or more, grouped by thousands: 0.0123, 4.57, 12,345."""
    if value == 0 or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"


def _stdout_console() -> Console:
    from rich.console import Console

    console = Console(highlight=False)
    return console if console.is_terminal else Console(highlight=False, width=_PIPE_WIDTH)


# HTML pages that commands write beside what they print.


def check_html_path(file: Path | None) -> Path | None:
    """A page's place, looked at before the work.

    Raises:
        DataError: Nothing can be written there.
    """
    if file is not None:
        if not file.parent.is_dir():
            raise DataError(f"--html: there is no folder {file.parent}")
        if file.is_dir() or not os.access(file if file.exists() else file.parent, os.W_OK):
            raise DataError(f"--html: {file} cannot be written")
    return file


def save_html(file: Path, text: str) -> None:
    """Write a page.

    Raises:
        DataError: It cannot be written.
    """
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from error
    note(f"wrote {file}")
