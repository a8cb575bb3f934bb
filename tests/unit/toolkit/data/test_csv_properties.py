"""PyArrow's cells and numbers equal those of the `csv` module and of `parse_column`, wherever a batch ends."""

from __future__ import annotations

import csv
import io
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_runtime.data.tables.csv import rows as csv_rows
from ensemble_runtime.data.tables.csv.header import CsvHeader
from ensemble_runtime.data.tables.csv.numbers import cast_numbers
from ensemble_runtime.data.tables.csv.reader import read_table
from ensemble_runtime.data.tables.parsing import ignore_warning, parse_column
from ensemble_runtime.errors import DataError

CELLS = st.text('a1 ,;"\n\ré', max_size=5)
ROWS = st.lists(st.lists(CELLS, min_size=0, max_size=4), max_size=12)


def split(text: str, batch_rows: int) -> dict[int, tuple]:
    """Return each row's line and cells, or its error, for a table of three columns."""
    found = {}
    with patch.object(csv_rows, "_MAX_BATCH_ROWS", batch_rows):
        splitter = csv_rows.RowSplitter(CsvHeader(",", ["a", "b", "c"], 0, is_padded=False), "rows", ignore_warning)
    for rows in splitter.split(iter(io.StringIO(text, newline=""))):
        cells = [list(row.values()) for row in rows.cells.to_pylist()]
        found |= dict(zip(rows.numbers.tolist(), zip(rows.lines.tolist(), cells, strict=True), strict=True))
        found |= {number: (int(reason.split()[1]), None) for number, reason in rows.errors.items()}
    return found


@settings(max_examples=200)
@given(rows=ROWS, batch_rows=st.integers(1, 5), newline=st.sampled_from(["\n", "\r\n", "\r"]))
def test_rows_keep_their_cells_and_lines(rows, batch_rows, newline):
    text = ""
    expected = []
    for cells in [*rows, ["the", "last", "row"]]:
        written = io.StringIO()
        csv.writer(written).writerow(cells)
        line = len(io.StringIO(text, newline="").readlines()) + 1
        text += written.getvalue().removesuffix("\r\n") + newline
        if not written.getvalue().strip():
            continue
        is_empty = [not cell.strip(" ") for cell in cells]
        if len(cells) > 1 and all(is_empty):
            expected.append((line, ["", "", ""]))
        else:
            expected.append((line, cells[:3] if len(cells) >= 3 and all(is_empty[3:]) else None))
    assert split(text, batch_rows) == dict(enumerate(expected))


@settings(max_examples=200)
@given(text=st.text('a ,,"\n\n\r\0\ufeff', max_size=40), batch_rows=st.integers(1, 3))
def test_size_of_batches_changes_no_row_and_no_error(text, batch_rows):
    def split_or_reject(size):
        try:
            return split(text, size)
        except DataError:
            return "rejected"

    assert split_or_reject(batch_rows) == split_or_reject(1000)


NUMBERS = st.text("0123456789+-.,eEx ", max_size=5) | st.sampled_from(["", "NA", "nan", "inf", "-0", str(2**63), "1.0"])


@settings(max_examples=300)
@given(texts=st.lists(NUMBERS | st.integers().map(str) | st.floats().map(str), min_size=1, max_size=3))
def test_numbers_of_pyarrow_equal_ours(texts):
    numbers = cast_numbers(pa.chunked_array([texts[:1], texts[1:]], pa.string()))
    if numbers is not None:
        expected = parse_column([text.strip() for text in texts], numbers.mark or ".")
        assert numbers.values.dtype == expected.dtype
        np.testing.assert_array_equal(np.array(numbers.values.tolist(), float), np.array(expected.tolist(), float))
        assert expected.dtype.kind == "f" or numbers.values.tolist() == expected.tolist()


def test_open_quote_is_rejected_before_the_end_of_a_large_file(monkeypatch):
    monkeypatch.setattr(csv_rows, "_MAX_QUOTED_CHARACTERS", 100)
    with pytest.raises(DataError, match="line 2 opens a quote"):
        split('1,2,3\n1,2,"3\n' + "1,2,3\n" * 100 + '"\n', 2)


def test_number_of_columns_is_limited():
    with pytest.raises(DataError, match="expected at most 262,144"):
        read_table("a," * 2**18 + "a\n", "rows")
