"""Delimited text with a header, as spreadsheets and programs save it, to a column a name."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.cells import Cell, detect_decimal_mark, parse_column, parse_number
from ensemble_operator.cli.data.texts import TextColumns, no_text_columns, to_text_array
from ensemble_operator.cli.output import note

if TYPE_CHECKING:
    from numpy.typing import NDArray

_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\x1f"
"""Divides the lines of a file with one column: no text has it."""
_SNIFF_LINES = 100
_TOTAL = re.compile(r"(grand )?(sub)?totals?:?|sum:?", re.IGNORECASE)
_Row = list[Cell]


def read_table(
    text: str, source: str, decimal: str | None = None, kept: TextColumns = no_text_columns
) -> dict[str, NDArray[Any]]:
    """The columns of a table by name.

    Args:
        text: The file's.
        source: Its name in messages.
        decimal: The decimal mark, where the user says so.
        kept: Which columns stay as they are written.

    Raises:
        DataError: No table with a header, or one that can be read in two ways; the message says what decides.
    """
    stated = re.match(r'"?sep=(.)"?\r?\n', text)  # for Excel, which takes it away again
    delimiter = stated[1] if stated else _detect_delimiter(text, source)
    rows = _split_rows(text, delimiter, source)
    if stated:
        rows = rows[1:]
    names, rows = _split_header(rows, source)
    texts = [name is not None and kept(name) for name in names]
    figures = (cell for row in rows for cell, text in zip(row, texts, strict=True) if not text)
    mark = decimal or detect_decimal_mark(figures, source, points_may_group=delimiter != ",")
    if not rows:
        raise DataError(f"{source}: a header and no rows")
    if any(_TOTAL.fullmatch(cell.text) for cell in rows[-1]):
        raise DataError(f"{source}: line {rows[-1][0].line} holds totals; remove it")
    return {
        name: to_text_array([row[i].text for row in rows]) if texts[i] else parse_column([row[i] for row in rows], mark)
        for i, name in enumerate(names)
        if name is not None
    }


def _detect_delimiter(text: str, source: str) -> str:
    """What cuts the lines into the same number of cells, the names of the columns before all."""
    head = "\n".join([line for line in text.splitlines() if line.strip()][:_SNIFF_LINES])
    fitting: dict[str, int] = {}
    for delimiter in _DELIMITERS:
        rows = list(csv.reader(io.StringIO(head), delimiter=delimiter))
        if any(len(row) > 1 for row in rows) and _splits_header(rows):
            fitting[delimiter] = max(Counter(len(row) for row in rows if len(row) > 1).values())
    winners = [delimiter for delimiter, lines in fitting.items() if lines == max(fitting.values())]
    if len(winners) > 1:
        raise DataError(
            f"{source}: {' and '.join(map(repr, winners))} both divide its lines into columns; "
            f"put `sep={winners[0]}` into a line above them to say which it is"
        )
    return winners[0] if winners else _NO_DELIMITER


def _splits_header(rows: list[list[str]]) -> bool:
    """Whether names are cut as well: below a header of one column, 1,5 is one number and not two."""
    first = next(i for i, row in enumerate(rows) if len(row) > 1)
    return first == 0 or any(not _is_number(cell) for cell in rows[first])


def _is_number(cell: str) -> bool:
    """With either decimal mark."""
    return any(parse_number(cell.strip(), mark) is not None for mark in ".,")


def _split_rows(text: str, delimiter: str, source: str) -> list[_Row]:
    """The rows that hold anything, their cells without blanks around them."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True)
    rows = []
    try:
        for cells in reader:
            row = [Cell(text.strip(), reader.line_num) for text in cells]
            if any(cell.text for cell in row):
                rows.append(row)
    except csv.Error as error:
        raise DataError(f"{source}: line {reader.line_num}: {error}") from error
    return rows


def _split_header(rows: list[_Row], source: str) -> tuple[list[str | None], list[_Row]]:
    """Names of the columns (None of one to leave out), and the rows below them, all of one width."""
    widths = Counter(_width(row) for row in rows[:_SNIFF_LINES])
    if not rows:
        raise DataError(f"{source}: empty; expected a line with names of columns, and rows below it")
    width = max(widths, key=lambda found: (widths[found], found))
    while len(rows) > 1 and _width(rows[0]) == 1 < width:
        note(f"{source}: line {rows[0][0].line} is taken for a title: {rows[0][0].text[:60]}")
        rows = rows[1:]
    header, *below = rows
    width = max(_width(header), width)
    texts = [cell.text for cell in header[:width]] + [""] * (width - len(header))
    if all(parse_number(text, ".") is not None for text in texts) and not _is_index_sequence(texts):
        raise DataError(
            f"{source}: line {header[0].line} is all numbers; put a line with names of the columns above it"
        )
    cut = []
    for row in below:
        if _width(row) > width or len(row) < width:
            raise DataError(f"{source}: line {row[0].line} has {len(row)} cells, the header has {width}")
        cut.append(row[:width])
    if repeated := [text for text, count in Counter(texts).items() if text and count > 1]:
        raise DataError(f"{source}: two columns are called '{repeated[0]}'; rename one")
    names: list[str | None] = [text or f"column {i + 1}" for i, text in enumerate(texts)]
    if not texts[0] and [row[0].text for row in cut] == [str(i) for i in range(len(cut))]:
        names[0] = None  # the index that pandas writes
    return names, cut


def _width(row: _Row) -> int:
    """Cells up to the last that holds anything."""
    return max((i + 1 for i, cell in enumerate(row) if cell.text), default=0)


def _is_index_sequence(texts: list[str]) -> bool:
    """Whether columns are called 0, 1, 2 ... or 1, 2, 3 ..."""
    return any(texts == [str(i + start) for i in range(len(texts))] for start in (0, 1))
