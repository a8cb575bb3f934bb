"""Reads selected columns of a CSV or TSV file as typed batches. The CLI and the web UI share this reader."""

from __future__ import annotations

import io
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.tables.batches import Batch, Selection, TableReader, read_columns
from ensemble_runtime.tables.csv_records import CsvRecords, Record
from ensemble_runtime.tables.parsing import (
    NULL_WORDS,
    DecimalMarkDetector,
    TextColumns,
    Warn,
    compose_accents,
    ignore_warning,
    no_text_columns,
    parse_column,
    parse_number,
)
from ensemble_runtime.tables.table_schema import TableSchema

Array = NDArray[Any]

_BATCH_CELLS = 2**16
_SAMPLE_ROWS = 100
_TOTAL = re.compile(r"(grand )?(sub)?totals?:?|sum:?", re.IGNORECASE)
_TOTAL_TOLERANCE = 1e-3
"""The relative difference that the rounding of displayed numbers can cause in a sum."""


def read_table(
    text: str,
    source: str,
    decimal: str | None = None,
    is_text: TextColumns = no_text_columns,
    warn: Warn = ignore_warning,
    schema: TableSchema | None = None,
) -> dict[str, Array]:
    """Parse a table into its columns by name.

    Args:
        text: The file's content.
        source: The file's name in messages.
        decimal: The decimal mark given by the user, if any.
        is_text: Selects the columns to keep as text, if there is no `schema`.
        warn: Receives a message for each line that is skipped.
        schema: Selects the columns to parse; by default all.

    Raises:
        DataError: The table is malformed or ambiguous; the message says how to resolve the ambiguity.
    """
    reader = CsvReader(iter(io.StringIO(text, newline="")), source, decimal, warn, is_streamed=False)
    selection = schema.select(reader) if schema else Selection(reader.names, is_text=is_text)
    return read_columns(reader, selection)


class CsvReader(TableReader):
    """Reads a table with a header line. Unless it `is_streamed`, the whole table is one batch."""

    def __init__(
        self, lines: Iterator[str], source: str, decimal: str | None, warn: Warn, *, is_streamed: bool
    ) -> None:
        self.source = source
        self._decimal = decimal
        self._warn = warn
        self._records = CsvRecords(lines, source, warn)
        self._width = len(self._records.names)
        self._indices = {name: i for i, name in enumerate(self._records.names) if name is not None}
        self.names = list(self._indices)
        self._batch_rows = max(1, _BATCH_CELLS // self._width) if is_streamed else None
        self._first_records = self._take_records()
        self.is_empty = not self._first_records
        self._marks = self._make_detector()
        self._sums: dict[str, float] = {}

    def sample(self, name: str) -> Array:
        records = [record for record in islice(self._first_records, _SAMPLE_ROWS) if self._is_complete(record)]
        texts = self._get_texts(records, name)
        if not any(texts):
            texts = self._get_texts(list(filter(self._is_complete, self._first_records)), name)
        values = parse_column(texts, ".")
        if values.dtype != object:
            return values
        # Make the numbers recognizable whichever mark they have; the file's mark is decided when it is read.
        return parse_column([text if parse_number(text, ",") is None else "0" for text in texts], ".")

    def read(self, selection: Selection) -> Iterator[Batch]:
        first_row = 0
        records = self._first_records
        while records:
            following = self._take_records()
            yield self._convert_records(records, first_row, selection, is_last=not following)
            first_row += len(records)
            records = following

    def _take_records(self) -> list[Record]:
        return list(islice(self._records.rows, self._batch_rows))

    def _make_detector(self) -> DecimalMarkDetector:
        return DecimalMarkDetector(self.source, points_may_group=self._records.delimiter != ",")

    def _is_complete(self, record: Record) -> bool:
        count = len(record.cells)
        return count == self._width or (count > self._width and record.width <= self._width)

    def _get_texts(self, records: Sequence[Record], name: str) -> list[str]:
        index = self._indices[name]
        texts = [record.cells[index].strip() for record in records]
        return texts if "".join(texts).isascii() else list(map(compose_accents, texts))

    def _get_cells(self, records: Sequence[Record], name: str, selection: Selection) -> list[Any]:
        """Return a column's cells. Those of a typed text column are what `pandas.read_csv` gave to the training."""
        if not (selection.is_text(name) and selection.is_typed(name)):
            return self._get_texts(records, name)
        cells = (self._records.get_exact_cell(record, self._indices[name]) for record in records)
        nulls = (NULL_WORDS | {""}).difference(selection.literal_values.get(name, ()))
        return [None if cell in nulls else cell for cell in cells]

    def _number_records(self, records: Sequence[Record], first_row: int) -> tuple[dict[int, Record], dict[int, str]]:
        """Return the complete records, and the reason for each of the others, by row number."""
        complete: dict[int, Record] = {}
        errors: dict[int, str] = {}
        for row, record in enumerate(records, first_row):
            if self._is_complete(record):
                complete[row] = record
            else:
                errors[row] = f"line {record.line} has {len(record.cells)} cells, the header has {self._width}"
        return complete, errors

    def _convert_records(self, records: list[Record], first_row: int, selection: Selection, *, is_last: bool) -> Batch:
        complete, errors = self._number_records(records, first_row)
        texts = {name: self._get_cells(list(complete.values()), name, selection) for name in selection.columns}
        numeric = {name: cells for name, cells in texts.items() if not selection.is_text(name)}
        decimal = self._decimal or self._detect_decimal_mark(list(complete.values()), numeric, selection)

        last_row = first_row + len(records) - 1
        if is_last and last_row in complete and self._is_totals_row(records[-1], numeric, decimal):
            errors[last_row] = f"line {records[-1].line} holds totals; remove it"
            del complete[last_row]
            for cells in texts.values():
                cells.pop()

        columns = {
            name: parse_column(cells, decimal) if name in numeric else np.array(cells, object)
            for name, cells in texts.items()
        }
        if not is_last:
            for name in numeric:
                self._sums[name] = self._sums.get(name, 0.0) + _sum_numbers(columns[name], decimal)
        ids = [
            [self._records.get_exact_cell(record, self._indices[name]) for record in complete.values()]
            for name in selection.ids
        ]
        return Batch(np.array(list(complete), np.int64), columns, ids, errors, decimal)

    def _detect_decimal_mark(
        self, records: Sequence[Record], numeric: Mapping[str, list[str]], selection: Selection
    ) -> str:
        """Decide from the selected columns. Other columns may resolve an ambiguity, but never cause an error."""
        lines = [record.line for record in records]
        for texts in numeric.values():
            self._marks.add(texts, lines)
        if self._marks.is_ambiguous:
            others = self._make_detector()
            for name in self.names:
                if name not in (*selection.columns, *selection.ids):
                    others.add(self._get_texts(records, name), lines)
            cell = self._marks.adopt(others)
            if cell is not None:
                self._warn(f"{self.source}: the decimal mark is taken from '{cell.text}' in line {cell.line}")
        return self._marks.decide()

    def _is_totals_row(self, last: Record, numeric: Mapping[str, list[str]], decimal: str) -> bool:
        """Return whether the last record sums up the table. The word alone may also be a category."""
        filled = [cell.strip() for cell in last.cells if cell.strip()]
        if not any(map(_TOTAL.fullmatch, filled)):
            return False
        is_sum: list[bool] = []
        for name, texts in numeric.items():
            value = parse_number(texts[-1], decimal)
            total = self._sums.get(name, 0.0) + _sum_numbers(parse_column(texts[:-1], decimal), decimal)
            if value and math.isfinite(value):
                is_sum.append(math.isclose(value, total, rel_tol=_TOTAL_TOLERANCE))
        if is_sum and 2 * sum(is_sum) >= len(is_sum):  # a row of totals may have means in some columns
            return True
        if _TOTAL.fullmatch(filled[0]):
            self._warn(
                f"{self.source}: line {last.line} begins with '{filled[0]}', but does not hold the sums of its "
                "columns, so it is read as a row"
            )
        return False


def _sum_numbers(column: Array, decimal: str) -> float:
    """Sum a column, without its missing values and the cells that are not numbers."""
    if column.dtype == object:
        column = np.array([parse_number(text, decimal) for text in column], np.float64)
    with np.errstate(all="ignore"):
        return float(np.nansum(np.ma.filled(column, 0), dtype=np.float64))
