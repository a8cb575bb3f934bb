"""Building blocks of the terminal reports: tables that adapt to the terminal's width."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from textwrap import fill
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderableType
    from rich.measure import Measurement
    from rich.table import Table


_PIPE_WIDTH = 10_000
"""Large enough that lines written to a pipe never wrap."""
_PIPE_CHART_WIDTH = 160
_PADDING = 3
"""Terminal columns between two table columns."""
_MIN_TEXT_WIDTH = 12
"""Narrowest column in which wrapped text is still readable."""
_MAX_LABEL_WIDTH = 40
"""A longer phrase in the first column, such as a list of members, wraps like a sentence."""


def titled_table(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]], *, left: int = 1) -> RenderableType:
    """Return a table with a title. The first `left` columns are left-aligned; empty names hide the header."""
    from rich.console import Group
    from rich.text import Text

    return Group(Text(title, style="bold"), _ResponsiveTable(columns, rows, left))


@dataclass(frozen=True, slots=True)
class _ResponsiveTable:
    """A table that adapts to the terminal width.

    As the terminal narrows, headers and sentences wrap first, then names. Numbers and the rows' labels never wrap.
    If the table still does not fit, each row is printed as a list.
    """

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    left: int

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        edges = [i >= self.left for i in range(len(self.columns))]
        edges[0] = not any(_is_long_phrase(row[0]) for row in self.rows)
        names = [not any(" " in row[i] for row in self.rows) for i in range(len(self.columns))]
        edges_and_names = [is_edge or is_name for is_edge, is_name in zip(edges, names, strict=True)]
        if natural_width(table := self._table()) <= options.max_width:
            yield table
        elif self._min_width(edges_and_names) <= options.max_width:
            yield self._table(edges_and_names)
        elif self._min_width(edges) <= options.max_width:
            yield self._table(edges)
        else:
            yield from self._lists()

    def __rich_measure__(self, _: Console, options: ConsoleOptions) -> Measurement:
        from rich.measure import Measurement

        return Measurement(1, min(options.max_width, natural_width(self._table())))

    def _table(self, no_wrap: Sequence[bool] = ()) -> Table:
        """Build the table; `no_wrap` marks the columns whose cells must stay on one line."""
        from rich import box
        from rich.table import Table

        table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_header=any(self.columns))
        for i, column in enumerate(self.columns):
            fixed = bool(no_wrap) and no_wrap[i]
            name = self._wrap_header(i) if fixed else column
            table.add_column(name, justify="left" if i < self.left else "right", overflow="fold", no_wrap=fixed)
        for row in self.rows:
            table.add_row(*row)
        return table

    def _wrap_header(self, column: int) -> str:
        """Wrap the header of a non-wrapping column to the width of its cells."""
        name = self.columns[column]
        widest = max([len(row[column]) for row in self.rows] + [len(word) for word in name.split()], default=1)
        return fill(name, max(widest, 1), break_long_words=False, break_on_hyphens=False)

    def _min_width(self, no_wrap: Sequence[bool]) -> int:
        """Return the minimum table width if only the columns marked in `no_wrap` stay on one line."""
        from rich.cells import cell_len

        total = 0
        for i, column in enumerate(self.columns):
            widest = max([cell_len(row[i]) for row in self.rows] + [len(word) for word in column.split()], default=0)
            total += _PADDING + (widest if no_wrap[i] else min(widest, _MIN_TEXT_WIDTH))
        return total

    def _lists(self) -> Iterator[RenderableType]:
        from rich.text import Text

        for first, *others in self.rows:
            lines = [f"  {name}: {cell}" for name, cell in zip(self.columns[1:], others, strict=True) if cell]
            yield Text("\n".join(("", first, *lines)))


def _is_long_phrase(cell: str) -> bool:
    return " " in cell and len(cell) > _MAX_LABEL_WIDTH


def natural_width(renderable: RenderableType) -> int:
    """Return the width that a renderable needs without wrapping."""
    return _plain_console(_PIPE_WIDTH).measure(renderable).maximum


def fits_stdout(renderable: RenderableType) -> bool:
    """Return whether a renderable fits the terminal, or a readable width if stdout is a pipe."""
    console = stdout_console()
    return natural_width(renderable) <= (console.width if console.is_terminal else _PIPE_CHART_WIDTH)


def has_colour() -> bool:
    """Return whether stdout shows colours."""
    console = stdout_console()
    return console.is_terminal and console.color_system is not None and not console.no_color


def stdout_console() -> Console:
    """Return the console on which results are printed. Lines never wrap in a pipe."""
    console = _plain_console()
    return console if console.is_terminal else _plain_console(_PIPE_WIDTH)


def _plain_console(width: int | None = None) -> Console:
    """Return a console that prints strings literally: messages and names may contain brackets and colons."""
    from rich.console import Console

    return Console(highlight=False, markup=False, emoji=False, width=width)
