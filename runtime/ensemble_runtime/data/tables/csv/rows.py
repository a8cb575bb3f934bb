"""Has PyArrow split the lines below a header into cells, and accounts for every line.

PyArrow reports no line numbers, and takes the rest of a file for one cell if a quote is never closed. So it gets a
block of lines at a time, followed by a row of empty cells. If that row does not come back, a quote is still open.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.arrow_arrays import cast_to_numpy, import_arrow, take_positions
from ensemble_runtime.data.tables.csv.header import CsvHeader
from ensemble_runtime.data.tables.parsing import Warn
from ensemble_runtime.errors import DataError

_BATCH_CELLS = 2**18
_MIN_BATCH_ROWS = 32
_MAX_BATCH_ROWS = 2**16
_MAX_QUOTED_CHARACTERS = 2**24
_LINE_END = r"\r\n|\r|\n"
_QUOTE_REMEDY = 'close the quote, or enclose the cell in quotes and write the quote as ""'
_MALFORMED = -1


@dataclass(frozen=True)
class Rows:
    """Consecutive rows of a file. Each of them is either in `cells` or in `errors`."""

    cells: Any
    """A `pyarrow.Table` of strings."""
    numbers: NDArray[np.int64]
    """The number of each row of `cells`, from 0."""
    lines: NDArray[np.int64]
    """The number of its first line, from 1."""
    errors: Mapping[int, str]
    """The reason for each malformed row, by its number."""


def join_rows(parts: Sequence[Rows]) -> Rows:
    """Concatenate rows, without copying their cells."""
    cells = import_arrow().concat_tables([part.cells for part in parts])
    numbers = np.concatenate([part.numbers for part in parts])
    lines = np.concatenate([part.lines for part in parts])
    errors: dict[int, str] = {}
    for part in parts:
        errors.update(part.errors)
    return Rows(cells, numbers, lines, errors)


class _Block(NamedTuple):
    """Parsed lines. The arrays have an element for each row, including the appended one."""

    cells: Any
    starts: NDArray[np.int64]
    """The index of the row's first line."""
    spans: NDArray[np.int64]
    """The number of its lines."""
    widths: NDArray[np.int64]
    """The number of its cells."""


class RowSplitter:
    """Reads the lines below a header once.

    Blank lines are not rows. pandas writes a line of only separators for a row of missing values, and spreadsheets
    write such lines below a table. So they are rows only if another row follows them.
    """

    def __init__(self, header: CsvHeader, source: str, warn: Warn) -> None:
        self._delimiter = header.delimiter
        self._width = len(header.names)
        self._source = source
        self._warn = warn
        self._batch_rows = min(max(_BATCH_CELLS // self._width, _MIN_BATCH_ROWS), _MAX_BATCH_ROWS)
        self._next_line = header.last_line + 1
        self._next_row = 0
        self._pending_separator_lines: list[int] = []
        self._kept_separator_lines: list[int] = []
        self._has_warned_of_quotes = False

    def split(self, lines: Iterator[str]) -> Iterator[Rows]:
        """Yield the rows in batches.

        Raises:
            DataError: A quote is not closed.
        """
        unfinished: list[str] = []
        # Reading as many lines again keeps the time linear for a cell with many lines.
        while following := self._take_lines(lines, max(self._batch_rows, len(unfinished))):
            block_lines = unfinished + following
            block = self._parse(block_lines)
            end = int(block.starts[-1])
            block_lines, unfinished = block_lines[:end], block_lines[end:]
            has_trimmed = self._trim_empty_cells(block, block_lines)
            if unfinished or has_trimmed:
                block = self._parse(block_lines)
            self._check_quotes(block, block_lines)
            yield from self._number_rows(block, block_lines)
            self._next_line += end
            if sum(map(len, unfinished)) > _MAX_QUOTED_CHARACTERS:
                break
        if unfinished:
            raise DataError(
                f"{self._source}: line {self._next_line} opens a quote that is never closed; {_QUOTE_REMEDY}"
            )
        self._report_separator_lines()

    def _take_lines(self, lines: Iterator[str], count: int) -> list[str]:
        """Return at least `count` lines. A block costs time for each column, so one of blank lines gets more."""
        taken: list[str] = []
        characters = 0
        while characters < self._batch_rows * self._width and (following := list(islice(lines, count))):
            taken += following
            characters += sum(map(len, following))
        return taken

    def _parse(self, lines: Sequence[str]) -> _Block:
        arrow = import_arrow()
        empty_row = '\n""' + self._delimiter * (self._width - 1) + "\n"
        content = ("\n" + self._unpad_quotes("".join(lines)) + empty_row).encode()
        malformed = {}

        def skip_row(row: Any) -> str:
            malformed[row.number - 1] = row
            return "skip"

        names = list(map(str, range(self._width)))
        try:
            cells = arrow.csv.read_csv(
                arrow.py_buffer(content),
                arrow.csv.ReadOptions(column_names=names, use_threads=False, block_size=len(content) + 1),
                arrow.csv.ParseOptions(
                    delimiter=self._delimiter, newlines_in_values=True, invalid_row_handler=skip_row
                ),
                arrow.csv.ConvertOptions(column_types=dict.fromkeys(names, arrow.string()), check_utf8=False),
            )
        except (arrow.ArrowException, OverflowError) as error:
            raise DataError(f"{self._source}: from line {self._next_line}: {error}; split the file") from error

        count = cells.num_rows + len(malformed)
        widths = np.full(count, self._width)
        widths[list(malformed)] = [row.actual_columns for row in malformed.values()]
        spans = np.ones(count, np.int64)
        if count == len(lines) + 1:
            return _Block(cells, np.arange(count), spans, widths)
        if any('"' in line for line in lines):
            for column in cells.columns:
                line_ends = arrow.compute.count_substring_regex(column, _LINE_END)
                spans[widths == self._width] += cast_to_numpy(line_ends, "int64")
            for index, row in malformed.items():
                spans[index] += len(re.findall(_LINE_END, row.text))
        return _Block(cells, _find_first_lines(lines, spans), spans, widths)

    def _unpad_quotes(self, text: str) -> str:
        """Remove the spaces before a quoted cell, after which PyArrow would take the quotes for text."""
        if '"' not in text or ' "' not in text:
            return text
        cell_start = rf"(?<![^\r\n{re.escape(self._delimiter)}])"
        return re.sub(rf'{cell_start} *+("(?:[^"]++|"")*+"?)', r"\1", text) if self._delimiter != " " else text

    def _trim_empty_cells(self, block: _Block, lines: list[str]) -> bool:
        """Remove the empty cells beyond the last column from `lines`, and return whether there were any."""
        has_trimmed = False
        for row in np.flatnonzero(block.widths[:-1] > self._width):
            last = block.starts[row] + block.spans[row] - 1
            surplus = block.widths[row] - self._width
            kept, *extra = lines[last].rsplit(self._delimiter, surplus)
            if len(extra) == surplus and all(map(_is_empty_cell, extra)) and not _is_empty_cell(kept):
                lines[last] = kept + "\n"
                has_trimmed = True
        return has_trimmed

    def _check_quotes(self, block: _Block, lines: Sequence[str]) -> None:
        """Check each row of several lines, because two stray quotes join all rows between them."""
        for row in np.flatnonzero(block.spans > 1):
            first = self._next_line + block.starts[row]
            last = first + block.spans[row] - 1
            joined = lines[block.starts[row] : block.starts[row] + block.spans[row]]
            if not _ends_quotes_with_cells(joined, self._delimiter):
                raise DataError(
                    f"{self._source}: line {first} opens a quote that is not closed properly, and joins the lines "
                    f"up to {last} into one row; {_QUOTE_REMEDY}"
                )
            look_like_rows = all(line.count(self._delimiter) == block.widths[row] - 1 > 0 for line in joined)
            if look_like_rows and not self._has_warned_of_quotes:
                self._has_warned_of_quotes = True
                self._warn(
                    f"warning: {self._source}: lines {first} to {last} look like rows, but quotes make them one "
                    "row; check that the quotes are intended"
                )

    def _number_rows(self, block: _Block, lines: Sequence[str]) -> Iterator[Rows]:
        is_blank, has_only_separators = self._find_empty_lines(lines)
        starts = block.starts[:-1]
        is_complete = block.widths[:-1] == self._width
        positions = np.where(is_complete, np.cumsum(is_complete) - 1, _MALFORMED)
        empty_row = block.cells.num_rows - 1
        positions[has_only_separators[starts]] = empty_row

        filled = np.flatnonzero(~(is_blank | has_only_separators)[starts])
        end = filled[-1] + 1 if len(filled) else 0
        line_numbers = self._next_line + starts
        is_separator_row = has_only_separators[starts]
        if end:
            pending = np.array(self._pending_separator_lines, np.int64)
            yield from self._take_rows(block, np.full(len(pending), empty_row), pending, np.zeros_like(pending))
            kept = np.flatnonzero(~is_blank[starts[:end]])
            yield from self._take_rows(block, positions[kept], line_numbers[kept], block.widths[kept])
            self._kept_separator_lines += [*pending, *line_numbers[:end][is_separator_row[:end]]]
            self._pending_separator_lines.clear()
        self._pending_separator_lines += line_numbers[end:][is_separator_row[end:]].tolist()

    def _find_empty_lines(self, lines: Sequence[str]) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
        """Return whether each line is blank, and whether it has only separators."""
        is_blank = np.zeros(len(lines), np.bool_)
        has_only_separators = np.zeros(len(lines), np.bool_)
        fillers = f'{self._delimiter}" \t\r\n\u00a0'
        for index in [index for index, line in enumerate(lines) if not line.lstrip(fillers)]:
            cells = lines[index].split(self._delimiter)
            is_blank[index] = len(cells) == 1 and not cells[0].strip()
            has_only_separators[index] = len(cells) > 1 and all(map(_is_empty_cell, cells))
        return is_blank, has_only_separators

    def _take_rows(
        self, block: _Block, positions: NDArray[np.int64], lines: NDArray[np.int64], widths: NDArray[np.int64]
    ) -> Iterator[Rows]:
        """Yield the rows at these positions of the block's cells, under the next numbers."""
        for first in range(0, len(positions), self._batch_rows):
            batch = np.arange(first, min(first + self._batch_rows, len(positions)))
            errors = {}
            for row in batch[positions[batch] == _MALFORMED].tolist():
                reason = f"line {lines[row]} has {widths[row]} cells, the header has {self._width}"
                errors[self._next_row + row] = reason
            valid = batch[positions[batch] != _MALFORMED]
            is_unchanged = np.array_equal(positions[valid], np.arange(len(valid)))
            cells = block.cells.slice(0, len(valid)) if is_unchanged else take_positions(block.cells, positions[valid])
            yield Rows(cells, self._next_row + valid, lines[valid], errors)
        self._next_row += len(positions)

    def _report_separator_lines(self) -> None:
        if kept := self._kept_separator_lines:
            self._warn(
                f"{self._source}: lines of only separators between records are read as rows of missing values: "
                f"{len(kept):,}, such as line {kept[0]}"
            )
        if ignored := self._pending_separator_lines:
            self._warn(
                f"{self._source}: lines of only separators at the end are ignored: {len(ignored):,}, "
                f"from line {ignored[0]}"
            )


def _find_first_lines(lines: Sequence[str], spans: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the index of each row's first line. PyArrow skips the empty lines between rows."""
    starts = []
    index = 0
    for span in spans.tolist():
        while index < len(lines) and lines[index][0] in "\r\n":
            index += 1
        starts.append(index)
        index += span
    return np.array(starts, np.int64)


def _ends_quotes_with_cells(lines: Sequence[str], delimiter: str) -> bool:
    """Return whether each closing quote of a row ends its cell. If not, it is the opening quote of a later row."""
    padding = re.compile(rf'" +(?={re.escape(delimiter)}|[\r\n]|\Z)')
    unpadded = [padding.sub('"', line) for line in lines]
    try:
        next(csv.reader(unpadded, delimiter=delimiter, skipinitialspace=True, strict=True))
    except csv.Error:
        return False
    return True


def _is_empty_cell(text: str) -> bool:
    return text.strip() in ("", '""')
