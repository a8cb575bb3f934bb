"""Reads selected columns of a CSV or TSV file as typed batches. All commands and the gateway share this reader."""

from __future__ import annotations

import io
import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.tables.arrow_arrays import Column, match_cells
from ensemble_runtime.data.tables.batches import Batch, Selection, TableReader, read_columns
from ensemble_runtime.data.tables.csv.dates import DateSpeller
from ensemble_runtime.data.tables.csv.header import HEAD_LINES, find_header
from ensemble_runtime.data.tables.csv.numbers import DecimalMarkDetector, PlainNumbers, cast_numbers
from ensemble_runtime.data.tables.csv.rows import Rows, RowSplitter, join_rows
from ensemble_runtime.data.tables.csv.totals import TotalsDetector
from ensemble_runtime.data.tables.parsing import (
    NULL_WORDS,
    TextColumns,
    Warn,
    compose_accents,
    ignore_warning,
    is_number,
    no_text_columns,
    parse_column,
    parse_number,
)
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError

Array = NDArray[Any]

_MAX_FILE_COLUMNS = 2**18
_SPARE_REQUEST_COLUMNS = 2**12
_SAMPLE_ROWS = 100
_CODE = r"^\s*(0\d+|\d{20,})\s*$"
"""Digits that a number would not keep, such as the postal code 01234."""


def limit_request_columns(inputs: Sequence[TensorSpec]) -> int:
    """Return the number of columns that a request may have. Each costs about 14 KiB, even if it is not used."""
    count = _SPARE_REQUEST_COLUMNS
    for tensor in inputs:
        variable_size = tensor.max_length or 1
        count += math.prod(size if size >= 0 else variable_size for size in tensor.shape)
    return min(count, _MAX_FILE_COLUMNS)


def read_table(
    text: str,
    source: str,
    decimal: str | None = None,
    is_text: TextColumns = no_text_columns,
    warn: Warn = ignore_warning,
    schema: TableSchema | None = None,
    max_columns: int = _MAX_FILE_COLUMNS,
) -> dict[str, Array]:
    """Parse a table into its columns by name.

    Args:
        text: The file's content.
        source: The file's name in messages.
        decimal: The decimal mark given by the user, if any.
        is_text: Selects the columns to keep as text, if there is no `schema`.
        warn: Receives a message for each line that is skipped.
        schema: Selects the columns to parse; by default all.
        max_columns: The limit on the width of the table.

    Raises:
        DataError: The table is malformed or ambiguous; the message says how to resolve the ambiguity.
    """
    reader = CsvReader(
        iter(io.StringIO(text, newline="")), source, decimal, warn, is_streamed=False, max_columns=max_columns
    )
    selection = schema.select(reader) if schema else Selection(reader.names, is_text=is_text)
    return read_columns(reader, selection)


class CsvReader(TableReader):
    """Reads a table with a header line. Unless it `is_streamed`, the whole table is one batch."""

    def __init__(
        self,
        lines: Iterator[str],
        source: str,
        decimal: str | None,
        warn: Warn,
        *,
        is_streamed: bool,
        max_rows: int | None = None,
        max_columns: int = _MAX_FILE_COLUMNS,
    ) -> None:
        """Read the header and the first batch. `max_rows` and `max_columns` are the limits of a request."""
        self._max_rows = max_rows
        self.source = source
        self._decimal = decimal
        self._warn = warn
        head = list(islice(lines, HEAD_LINES))
        self._header = find_header(head, source, warn, max_columns)
        self._indices = {name: i for i, name in enumerate(self._header.names) if name is not None}
        self.names = list(self._indices)
        self._batches = RowSplitter(self._header, source, warn).split(chain(head[self._header.last_line :], lines))
        first = list(islice(self._batches, 1 if is_streamed else None))
        self._first_rows = join_rows(first) if first else None
        self.is_empty = not first
        self._marks = self._make_detector()
        self._dates = DateSpeller(source)

    def sample(self, name: str) -> Array:
        if self._first_rows is None:
            return parse_column([])
        column = self._get_column(self._first_rows, name)
        texts = _list_texts(column[:_SAMPLE_ROWS])
        if not any(texts):
            texts = _list_texts(column)
        values = parse_column(texts, ".")
        if values.dtype != object:
            return values
        # Make the numbers recognizable whichever mark they have; the file's mark is decided when it is read.
        return parse_column([text if parse_number(text, ",") is None else "0" for text in texts], ".")

    def read(self, selection: Selection) -> Iterator[Batch]:
        if self._first_rows is None:
            return
        count = 0
        totals = TotalsDetector()
        for rows in chain([self._first_rows], self._batches):
            count += len(rows.numbers) + len(rows.errors)
            if self._max_rows is not None and count > self._max_rows:
                raise DataError(f"{self.source}: expected at most {self._max_rows} rows; send several requests")
            yield totals.reject_totals(self._convert_rows(rows, selection), rows)

    def _make_detector(self) -> DecimalMarkDetector:
        return DecimalMarkDetector(self.source, points_may_group=self._header.delimiter != ",")

    def _get_column(self, rows: Rows, name: str) -> Column:
        return rows.cells.column(self._indices[name])

    def _list_exact_cells(self, rows: Rows, name: str) -> list[str]:
        """Return the cells with their outer spaces, unless the header shows that spaces only pad the columns."""
        cells: list[str] = self._get_column(rows, name).to_pylist()
        return list(map(str.strip, cells)) if self._header.is_padded else cells

    def _convert_rows(self, rows: Rows, selection: Selection) -> Batch:
        numeric = {}
        for name in selection.columns:
            if not selection.is_text(name):
                column = self._get_column(rows, name)
                numbers = cast_numbers(column)
                if not (selection.may_be_text(name) and _holds_text(column, numbers)):
                    numeric[name] = numbers
        decimal = self._decimal or self._detect_decimal_mark(rows, numeric, selection)

        columns = {}
        for name in selection.columns:
            if name not in numeric:
                columns[name] = np.array(self._list_text_cells(rows, name, selection), object)
            elif (numbers := numeric[name]) is not None and numbers.mark in (None, decimal):
                columns[name] = numbers.values
            else:
                columns[name] = parse_column(_list_texts(self._get_column(rows, name)), decimal)
        ids = [self._list_exact_cells(rows, name) for name in selection.ids]
        return Batch(rows.numbers, columns, ids, rows.errors, decimal)

    def _list_text_cells(self, rows: Rows, name: str, selection: Selection) -> list[Any]:
        """Return a column's cells. Those of a typed text column are what `pandas.read_csv` gave to the training."""
        if not selection.is_typed(name):
            return _list_texts(self._get_column(rows, name))
        nulls = (NULL_WORDS | {""}).difference(selection.literal_values.get(name, ()))
        cells = [None if cell in nulls else cell for cell in self._list_exact_cells(rows, name)]
        return self._dates.spell(name, cells, rows.lines) if selection.is_date(name) else cells

    def _detect_decimal_mark(self, rows: Rows, numeric: Mapping[str, PlainNumbers | None], selection: Selection) -> str:
        """Decide from the selected columns. Other columns may resolve an ambiguity, but never cause an error."""
        for name, numbers in numeric.items():
            self._marks.add(self._get_column(rows, name), rows.lines, numbers)
        if self._marks.is_ambiguous:
            others = self._make_detector()
            selected = {*selection.columns, *selection.ids}
            for name in self.names:
                if name not in selected:
                    column = self._get_column(rows, name)
                    others.add(column, rows.lines, cast_numbers(column))
            cell = self._marks.adopt(others)
            if cell is not None:
                self._warn(f"{self.source}: the decimal mark is taken from '{cell.text}' in line {cell.line}")
        return self._marks.decide()


def _list_texts(column: Column) -> list[str]:
    texts = list(map(str.strip, column.to_pylist()))
    return texts if "".join(texts).isascii() else list(map(compose_accents, texts))


def _holds_text(column: Column, numbers: PlainNumbers | None) -> bool:
    """Return whether a cell is a code, or is neither a number with some decimal mark nor a Boolean."""
    if match_cells(column, _CODE).any():
        return True
    if numbers is not None:
        return False
    if len(column) > _SAMPLE_ROWS and _holds_text(column[:_SAMPLE_ROWS], None):  # most text shows at once
        return True
    texts = _list_texts(column.unique())
    words = [text for text in texts if not is_number(text)]
    return parse_column(words).dtype == object
