"""Splits the lines of a CSV or TSV file into a header and records, detecting the delimiter."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

from ensemble_runtime.errors import DataError
from ensemble_runtime.tables.parsing import Warn, compose_accents, parse_number

_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\x1f"
"""Delimiter for single-column files; it does not occur in text."""
_SNIFF_LINES = 100
_MAX_CELL_CHARACTERS = 2**24
_QUOTE_REMEDY = 'close the quote, or enclose the cell in quotes and write the quote as ""'


class Record(NamedTuple):
    """One row of the file. Its cells lack their leading spaces."""

    cells: list[str]
    line: int
    """The number of its first line, from 1."""
    text: str
    """Its lines as they are in the file."""

    @property
    def width(self) -> int:
        """The number of cells up to the last non-empty one."""
        return max((i + 1 for i, cell in enumerate(self.cells) if cell.strip()), default=0)

    @property
    def has_only_separators(self) -> bool:
        """Whether it has several cells, and all are empty."""
        return len(self.cells) > 1 and not any(map(str.strip, self.cells))


class CsvRecords:
    """The header of a table, and an iterator over the records below it.

    Attributes:
        delimiter: The detected delimiter.
        names: The name of each column, or None for the index that pandas writes.
        head: The first records, which `rows` also yields.
        rows: The records. Blank lines are not records.
    """

    def __init__(self, lines: Iterator[str], source: str, warn: Warn) -> None:
        """Read the header.

        Raises:
            DataError: The header is missing, or the delimiter is ambiguous.
        """
        self._source = source
        self._warn = warn
        csv.field_size_limit(max(csv.field_size_limit(), _MAX_CELL_CHARACTERS))
        first_lines = list(islice(lines, 10 * _SNIFF_LINES))
        hint = re.match(r'"?sep=(.)"?[\r\n]', "".join(first_lines[:1]))  # Excel's delimiter hint
        self.delimiter = hint[1] if hint else _detect_delimiter(first_lines, source)
        if hint:
            first_lines[0] = "\n"
        records = self._split_lines(chain(first_lines, lines))
        header, width, below = self._find_header(records)
        self._is_padded = f"{self.delimiter} " in header.text
        self.names = self._name_columns(header, width, below)
        rows = self._resolve_separator_lines(chain(below, records))
        self.head = list(islice(rows, _SNIFF_LINES))
        self.rows = chain(self.head, rows)

    def get_exact_cell(self, record: Record, index: int) -> str:
        """Return a cell with its outer spaces, unless the header shows that spaces only pad the columns."""
        cell = record.cells[index]
        if self._is_padded:
            return cell.strip()
        if " " not in record.text:
            return cell
        try:
            exact = next(csv.reader(io.StringIO(record.text, newline=""), delimiter=self.delimiter))
        except csv.Error:
            return cell
        is_same_cell = len(exact) == len(record.cells) and exact[index].strip() == cell.strip()
        return exact[index] if is_same_cell else cell

    def _split_lines(self, lines: Iterator[str]) -> Iterator[Record]:
        consumed: list[str] = []

        def feed_lines() -> Iterator[str]:
            for line in lines:
                consumed.append(line)
                yield line
            if consumed:  # the csv module would return the rest of the file as one cell
                raise DataError(f"{self._source}: line {number} opens a quote that is never closed; {_QUOTE_REMEDY}")

        number = 1
        has_warned = False
        try:
            for cells in csv.reader(feed_lines(), delimiter=self.delimiter, skipinitialspace=True):
                record = Record(cells, number, "".join(consumed))
                if len(consumed) > 1:
                    self._check_quotes(record, len(consumed))
                    has_warned = has_warned or self._warn_of_enclosed_rows(record, consumed)
                number += len(consumed)
                consumed.clear()
                if len(cells) > 1 or record.text.strip():
                    yield record
        except csv.Error as error:
            raise DataError(f"{self._source}: line {number}: {error}; check it for an unclosed quote") from error

    def _check_quotes(self, record: Record, line_count: int) -> None:
        """Reject a record of several lines whose quote ends within a cell: it is the opening quote of a later row."""
        delimiter = re.escape(self.delimiter)
        unpadded = re.sub(rf'" +(?={delimiter}|[\r\n]|\Z)', '"', record.text)
        try:
            lines = io.StringIO(unpadded, newline="")
            next(csv.reader(lines, delimiter=self.delimiter, skipinitialspace=True, strict=True))
        except csv.Error as error:
            raise DataError(
                f"{self._source}: line {record.line} opens a quote that is not closed properly, and joins the lines "
                f"up to {record.line + line_count - 1} into one row; {_QUOTE_REMEDY}"
            ) from error

    def _warn_of_enclosed_rows(self, record: Record, lines: Sequence[str]) -> bool:
        """Warn if each line of a record could be a row. Two stray quotes can enclose rows and still be valid CSV."""
        separators = len(record.cells) - 1
        if separators < 1 or any(line.count(self.delimiter) != separators for line in lines):
            return False
        self._warn(
            f"warning: {self._source}: lines {record.line} to {record.line + len(lines) - 1} look like rows, but "
            "quotes make them one row; check that the quotes are intended"
        )
        return True

    def _find_header(self, records: Iterator[Record]) -> tuple[Record, int, list[Record]]:
        """Return the header, the table's width, and the records that were read below the header."""
        first = next((record for record in records if record.width), None)
        if first is None:
            raise DataError(f"{self._source}: the file is empty; expected a header line followed by rows")
        head = [first, *islice(records, _SNIFF_LINES - 1)]
        filled = [record for record in head if record.width]
        counts = Counter(record.width for record in filled)
        width = max(counts, key=lambda candidate: (counts[candidate], candidate))
        while len(filled) > 1 and filled[0].width == 1 < width:
            title = filled.pop(0)
            self._warn(f"{self._source}: skipped line {title.line} as a title: {title.cells[0].strip()[:60]}")
        header = filled[0]
        return header, max(header.width, width), [record for record in head if record.line > header.line]

    def _name_columns(self, header: Record, width: int, below: Sequence[Record]) -> list[str | None]:
        texts = [compose_accents(cell.strip()) for cell in header.cells[:width]]
        texts += [""] * (width - len(texts))
        if all(parse_number(text, ".") is not None for text in texts) and not _is_index_sequence(texts):
            raise DataError(f"{self._source}: line {header.line} is all numbers; add a header line with column names")
        repeated = [text for text, count in Counter(texts).items() if text and count > 1]
        if repeated:
            raise DataError(f"{self._source}: two columns are named '{repeated[0]}'; rename one")
        names: list[str | None] = [text or f"column {i + 1}" for i, text in enumerate(texts)]
        if not texts[0] and _is_pandas_index(below):
            names[0] = None
        return names

    def _resolve_separator_lines(self, records: Iterator[Record]) -> Iterator[Record]:
        """Keep lines of only separators as rows if a record follows them, and drop them at the end of the file.

        pandas writes such a line for a row of missing values, and spreadsheets for an empty row.
        """
        pending: list[int] = []
        kept = 0
        first_kept = 0
        for record in records:
            if record.has_only_separators:
                pending.append(record.line)
                continue
            if pending:
                yield from (Record([""] * len(self.names), line, "") for line in pending)
                first_kept = first_kept or pending[0]
                kept += len(pending)
                pending.clear()
            yield record
        if kept:
            self._warn(
                f"{self._source}: lines of only separators between records are read as rows of missing values: "
                f"{kept:,}, such as line {first_kept}"
            )
        if pending:
            self._warn(
                f"{self._source}: lines of only separators at the end are ignored: {len(pending):,}, "
                f"from line {pending[0]}"
            )


def _detect_delimiter(lines: Sequence[str], source: str) -> str:
    """Return the delimiter that splits the header, and the most lines into equally many cells."""
    head = [line for line in lines if line.strip()][:_SNIFF_LINES]
    scores: dict[str, int] = {}
    for delimiter in _DELIMITERS:
        try:
            rows = list(csv.reader(head, delimiter=delimiter))
        except csv.Error:
            continue
        if any(len(row) > 1 for row in rows) and _splits_header(rows):
            scores[delimiter] = max(Counter(len(row) for row in rows if len(row) > 1).values())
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
    return first == 0 or any(not _is_number(cell) for cell in rows[first])


def _is_number(cell: str) -> bool:
    """Return whether a cell is a number with either decimal mark."""
    return any(parse_number(cell.strip(), mark) is not None for mark in ".,")


def _is_index_sequence(texts: list[str]) -> bool:
    """Return whether the column names are 0, 1, 2 ... or 1, 2, 3 ..."""
    return any(texts == [str(i + start) for i in range(len(texts))] for start in (0, 1))


def _is_pandas_index(records: Sequence[Record]) -> bool:
    """Return whether the first column counts the rows from 0."""
    cells = [record.cells[0].strip() for record in records if record.width]
    return cells == [str(i) for i in range(len(cells))]
