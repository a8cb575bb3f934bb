"""The rows of a file or a CSV request as a function gets them: with all columns, and matched to no input."""

from __future__ import annotations

import io
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any

import numpy as np

from ensemble_runtime.data.tables.batches import Array, Batch, Selection, TableReader
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.csv.reader import CsvReader, limit_request_columns
from ensemble_runtime.data.tables.decoding import decode_lines
from ensemble_runtime.data.tables.parsing import NULL_WORDS, Warn, ignore_warning, parse_column, warn_of_stray_text
from ensemble_runtime.errors import DataError


@dataclass(frozen=True)
class RecordBatch:
    """Consecutive rows of one file. Each of them is either in `rows` or in `errors`."""

    rows: Sequence[int]
    """The number of each record in its file, from 0."""
    list_records: Callable[[], list[Any]]
    """Returns the records as Python values. A missing value is None."""
    build_frame: Callable[[], Any] | None = None
    """Returns them as a DataFrame of pandas. None if the file holds JSON records, and not a table."""
    errors: Mapping[int, str] = field(default_factory=dict)
    """The reason for each malformed row, by its number."""
    read_columns: Callable[[], Mapping[str, Array]] | None = None
    """Returns them as the argument of `list_column_records`, if each column has only numbers, Booleans or strings."""


@dataclass(frozen=True)
class KnownColumns:
    """The types that a sample has shown, which a CSV file does not record. Others get their cells' type."""

    texts: Mapping[str, Collection[str]] = field(default_factory=dict)
    """The columns that stay text even if all cells are digits, each with the words such as NA that are not null."""
    numbers: Collection[str] = ()
    """The columns in which each cell that is a number or a Boolean is converted, even if it is 007."""
    dates: Collection[str] = ()
    """The columns among `texts` whose dates are respelled in ISO 8601."""
    casts_numbers: bool = False
    """Whether the caller gives the columns `numbers` a dtype, so that their type may differ between batches."""


NO_KNOWN_COLUMNS = KnownColumns()


def read_csv_request(
    body: bytes, source: str, max_rows: int, warn: Warn = ignore_warning, known: KnownColumns = NO_KNOWN_COLUMNS
) -> list[dict[str, Any]]:
    """Return the records of a CSV body; see `read_csv_records`. This needs no pandas.

    Raises:
        DataError: The table is malformed or ambiguous, or has no rows or too many.
    """
    max_columns = limit_request_columns(()) + len(known.texts) + len(known.numbers)

    def open_reader(warn: Warn) -> CsvReader:
        lines = decode_lines(io.BytesIO(body), source)
        return CsvReader(lines, source, None, warn, is_streamed=True, max_rows=max_rows, max_columns=max_columns)

    records = []
    for batch in read_csv_records(open_reader, warn, known):
        if batch.errors:
            raise DataError(f"{source}: {next(iter(batch.errors.values()))}")
        records += batch.list_records()
    if not records:
        raise DataError(f"{source}: the table has no rows")
    return records


def read_csv_records(
    open_reader: Callable[[Warn], TableReader], warn: Warn, known: KnownColumns = NO_KNOWN_COLUMNS
) -> Iterator[RecordBatch]:
    """Yield the rows of a CSV file. A column has one type throughout, so the file is read twice, unless all are known.

    A column is text if a cell is neither a number nor a Boolean, or is a code such as 01234. Its empty cells are
    None, and a word such as NA stays a word. Dates stay text, as in a JSON record.

    Raises:
        DataError: The table is malformed or ambiguous in a way that affects more than single rows.
    """
    reader = open_reader(ignore_warning)
    names = list(reader.names)
    spellings = find_columns([*known.texts, *known.numbers], names)
    words = {spellings[name]: tuple(known.texts[name]) for name in known.texts if name in spellings}
    numbers = {spellings[name] for name in known.numbers if name in spellings}
    unknown = set(names) - words.keys() - numbers
    typed = {*words, *numbers} if known.casts_numbers else words
    untyped = [name for name in names if name not in typed]
    first_pass = reader.read(Selection(untyped, may_be_text=unknown.__contains__)) if untyped else ()
    texts, floats = _find_types(first_pass)
    for name in filter(unknown.__contains__, texts):
        warn_of_stray_text(name, texts[name], warn)
        words[name] = tuple(NULL_WORDS)

    dates = {spellings.get(name) for name in known.dates}
    selection = Selection(
        names, is_text=words.__contains__, is_typed=words.__contains__, literal_values=words, is_date=dates.__contains__
    )
    for batch in open_reader(warn).read(selection):
        yield _to_record_batch(_unify_numbers(batch, words.keys(), floats))


def _unify_numbers(batch: Batch, texts: Collection[str], floats: Collection[str]) -> Batch:
    """Give the columns other than `texts` the types that they have in the whole file."""
    columns = dict(batch.columns)
    for name, column in columns.items():
        if column.dtype == object and name not in texts:
            columns[name] = _parse_each_cell(column, batch.decimal)
        elif name in floats and name not in texts:
            columns[name] = np.ma.filled(column.astype(np.float64), np.nan)
    return replace(batch, columns=columns)


def _find_types(batches: Iterable[Batch]) -> tuple[dict[str, Array], set[str]]:
    """Return the columns that have text, each with the cells of its first such batch, and those that have floats."""
    texts: dict[str, Array] = {}
    floats = set()
    for name, column in chain.from_iterable(batch.columns.items() for batch in batches):
        if column.dtype == object:
            texts.setdefault(name, column)
        elif column.dtype.kind == "f" and not np.isnan(column).all():
            floats.add(name)
    return texts, floats


def _parse_each_cell(column: Array, decimal: str) -> Array:
    """Convert the numbers among a column's texts, so that one bad cell fails only its own row."""
    return np.array([_list_values(parse_column([text], decimal))[0] for text in column], object)


def _to_record_batch(batch: Batch) -> RecordBatch:
    columns = batch.columns
    list_records = partial(list_column_records, columns)
    return RecordBatch(batch.rows.tolist(), list_records, partial(_build_frame, columns), batch.errors, columns.copy)


def list_column_records(columns: Mapping[str, Array]) -> list[Any]:
    """Return the rows of some columns as records. NaN and a masked value become None."""
    rows = zip(*map(_list_values, columns.values()), strict=True)
    return [dict(zip(columns, row, strict=True)) for row in rows]


def _list_values(column: Array) -> list[Any]:
    if column.dtype.kind == "f":
        column = np.ma.masked_array(column, np.isnan(column))
    values: list[Any] = column.tolist()
    return values


def _build_frame(columns: Mapping[str, Array]) -> Any:
    import pandas

    return pandas.DataFrame(columns)
