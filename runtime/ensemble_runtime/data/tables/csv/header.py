"""Finds the delimiter and the header of a CSV or TSV file, from its first lines.

PyArrow needs both before it can parse a row, so the `csv` module splits these lines, whose widths may differ.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ensemble_runtime.data.tables.parsing import Warn, compose_accents, is_number, parse_number
from ensemble_runtime.errors import DataError

HEAD_LINES = 200
"""The number of lines that `find_header` needs."""
_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\x1f"
"""The delimiter of a file with one column; it does not occur in text."""
_EXCEL_HINT = re.compile(r'"?sep=([\t !#-~])"?[,;\t]*[\r\n]')
_MAX_CELL_CHARACTERS = 2**24


@dataclass(frozen=True)
class CsvHeader:
    """The layout of a table."""

    delimiter: str
    names: Sequence[str | None]
    """The name of each column, or None for the index that pandas writes."""
    last_line: int
    """The number of the header's last line, from 1."""
    is_padded: bool
    """Whether a space follows the delimiter, so that the spaces around a cell are not part of it."""


class _Row(NamedTuple):
    cells: list[str]
    last_line: int
    width: int
    """The number of cells up to the last one that is not empty."""


def find_header(lines: Sequence[str], source: str, warn: Warn, max_columns: int) -> CsvHeader:
    """Return the layout of the table that begins with these lines. `warn` receives each title that is skipped.

    Raises:
        DataError: The header is missing or too wide, or the delimiter is ambiguous.
    """
    csv.field_size_limit(max(csv.field_size_limit(), _MAX_CELL_CHARACTERS))
    hint = _EXCEL_HINT.match(lines[0]) if lines else None
    if hint:
        lines = ["\n", *lines[1:]]
    delimiter = hint[1] if hint else _detect_delimiter(lines, source)
    rows = _split_lines(lines, delimiter, source)
    if not rows:
        raise DataError(f"{source}: the file is empty; expected a header line followed by rows")

    counts = Counter(row.width for row in rows)
    usual_width = max(counts, key=lambda width: (counts[width], width))
    while len(rows) > 1 and rows[0].width == 1 < usual_width:
        title = rows.pop(0)
        warn(f"{source}: skipped line {title.last_line} as a title: {title.cells[0][:60]}")

    header = rows[0]
    width = min(max(header.width, usual_width), len(header.cells))
    if width > max_columns:
        raise DataError(f"{source}: got {width:,} columns, expected at most {max_columns:,}; remove the unused ones")
    names = _name_columns(header, width, source)
    is_pandas_index = not header.cells[0] and all(row.cells[0] == str(i) for i, row in enumerate(rows[1:]))
    is_padded = f"{delimiter} " in lines[header.last_line - 1]
    return CsvHeader(delimiter, [None, *names[1:]] if is_pandas_index else names, header.last_line, is_padded)


def _split_lines(lines: Sequence[str], delimiter: str, source: str) -> list[_Row]:
    """Return the rows that have a value."""
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    rows = []
    try:
        for cells in reader:
            stripped = [cell.strip() for cell in cells]
            width = max((i + 1 for i, cell in enumerate(stripped) if cell), default=0)
            if width:
                rows.append(_Row(stripped, reader.line_num, width))
    except csv.Error as error:
        raise DataError(f"{source}: line {reader.line_num}: {error}; check it for an unclosed quote") from error
    return rows


def _name_columns(header: _Row, width: int, source: str) -> list[str]:
    place = f"{source}: line {header.last_line}"
    texts = list(map(compose_accents, header.cells[:width]))
    if any("\0" in text for text in texts):
        raise DataError(f"{place} is not text; save the file as UTF-8", "its encoding, e.g. --encoding utf-16-le")
    if all(parse_number(text, ".") is not None for text in texts) and not _is_index_sequence(texts):
        raise DataError(f"{place} is all numbers; add a header line with column names")
    repeated = [text for text, count in Counter(filter(None, texts)).items() if count > 1]
    if repeated:
        raise DataError(f"{source}: two columns are named '{' '.join(repeated[0].split())}'; rename one")
    return [text or f"column {i + 1}" for i, text in enumerate(texts)]


def _detect_delimiter(lines: Sequence[str], source: str) -> str:
    """Return the delimiter that splits the header, and the most lines into equally many cells.

    `csv.Sniffer` takes the decimal commas of `1,5;2,5` for delimiters, and fails on a title or a single column.
    """
    scores: dict[str, int] = {}
    for delimiter in _DELIMITERS:
        try:
            rows = list(csv.reader(filter(str.strip, lines), delimiter=delimiter, skipinitialspace=True))
        except csv.Error:
            continue
        widths = Counter(len(row) for row in rows if len(row) > 1)
        if widths and _splits_header(rows):
            scores[delimiter] = max(widths.values())
    winners = [delimiter for delimiter, count in scores.items() if count == max(scores.values())]
    if len(winners) > 1:
        raise DataError(
            f"{source}: {' and '.join(map(repr, winners))} are both possible delimiters; "
            f"add a first line such as `sep={winners[0]}` to select one"
        )
    return winners[0] if winners else _NO_DELIMITER


def _splits_header(rows: list[list[str]]) -> bool:
    """Return whether the delimiter also splits the header: below a one-column header, 1,5 is one number."""
    first = next(i for i, row in enumerate(rows) if len(row) > 1)
    return first == 0 or any(not is_number(cell.strip()) for cell in rows[first])


def _is_index_sequence(texts: list[str]) -> bool:
    """Return whether the column names are 0, 1, 2 ... or 1, 2, 3 ..."""
    return any(texts == [str(i + start) for i in range(len(texts))] for start in (0, 1))
