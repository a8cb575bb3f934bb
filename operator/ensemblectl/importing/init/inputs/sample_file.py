"""Reads `init --data`, which is either a table or the tensors of some rows.

Many model files record neither the types of their columns nor the shapes of their inputs. A table supplies each
column's type and first values, and tensors supply the shape of their largest row.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.config.model_description import SampleColumn
from ensemble_runtime.data.tables.column_values import ColumnValueError, convert_column, convert_untyped_texts
from ensemble_runtime.data.tables.columns import is_text_column, match_columns
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.data.files import TextFormat, read_typed_rows
from ensemblectl.data.type_inference import find_type_of_dtype
from ensemblectl.importing.authoring.typical_values import list_typical_numbers
from ensemblectl.importing.init.evidence import Hints

_ROWS = 32
"""The rows on which the models are tried."""
_MAX_CHECKED_ROWS = 10_000
"""The rows whose strings are checked for numbers, and whose numbers give the examples."""
_MAX_CATEGORIES = 4096
"""A numeric column with more distinct values is not taken for a `category`."""


def add_sample(hints: Hints, file: Path, text_format: TextFormat, labels: str | None) -> Hints:
    """Return the hints with the typed columns of a table, or with the shapes of tensors. `labels` is left out.

    Raises:
        DataError: The file is unreadable or holds neither, or it has no column `labels`.
    """
    columns = read_typed_rows(file, text_format)
    if labels:
        for name in match_columns([labels], columns):
            del columns[name]
    shapes = {name: _measure_largest_row(column.values) for name, column in columns.items()}
    is_array_file = file.suffix.lower() in (".npy", ".npz")
    if any(shapes.values()) and (is_array_file or all(shapes.values())):
        return replace(hints, row_shapes=shapes)
    if not columns or "" in columns:
        raise DataError(f"--data: {file} has no named columns; expected a table such as CSV, Parquet or JSON records")
    return replace(hints, table={name: describe_column(name, *column) for name, column in columns.items()})


def _measure_largest_row(values: NDArray[Any]) -> tuple[int, ...]:
    if is_ragged(values):
        return max((np.shape(row) for row in values), key=lambda shape: max(shape, default=0))
    return values.shape[1:]


def describe_column(
    name: str, values: NDArray[Any], found_type: ColumnType | None, keeps_null_words: bool = False
) -> SampleColumn:
    """Describe a column as the reader has parsed it. One without a type, such as a nested object, has no values."""
    is_category = found_type is ColumnType.CATEGORY
    column_type = find_type_of_dtype(values.dtype) if is_category else found_type
    column_type = column_type or ColumnType.STRING
    spelled = [_spell_value(name, values[row : row + 1], column_type) for row in range(min(len(values), _ROWS))]
    cells = convert_untyped_texts(name, values[:_ROWS]).tolist() if found_type else spelled
    texts = [str(cell)[:TEXT_BYTES] if own else "" for cell, own in zip(cells, spelled, strict=True)]
    column = SampleColumn(
        name=name,
        type=column_type,
        is_category=is_category,
        values=tuple(spelled),
        texts=tuple(texts),
        keeps_null_words=keeps_null_words,
    )
    return column if found_type is None else _summarize_rows(column, values)


def _summarize_rows(column: SampleColumn, values: NDArray[Any]) -> SampleColumn:
    """Add the facts that need all rows: the distinct values, the typical ones, and the largest one."""
    if column.is_numeric:
        numbers = {value for value in values.tolist() if value is not None and value == value}
        may_be_category = column.is_category or len(numbers) <= _MAX_CATEGORIES
        has_categories = may_be_category and column.type is not ColumnType.BOOLEAN
        distinct = frozenset(map(str, numbers) if has_categories else ())
        has_infinity = not numbers.isdisjoint((np.inf, -np.inf))
        column = column.model_copy(update={"distinct": distinct, "is_empty": not numbers, "has_infinity": has_infinity})
        if numbers:
            typical = list_typical_numbers(values[:_MAX_CHECKED_ROWS].tolist())
            column = column.model_copy(update={"typical": tuple(typical)})
    if column.type is ColumnType.INTEGER:
        largest = max((abs(value) for value in values.tolist() if isinstance(value, int)), default=0)
        return column.model_copy(update={"largest": largest})
    return _summarize_strings(column, values) if column.type is ColumnType.STRING else column


def _summarize_strings(column: SampleColumn, values: NDArray[Any]) -> SampleColumn:
    distinct = frozenset(value for value in values.tolist() if isinstance(value, str) and value)
    largest = max((len(text.encode(errors="replace")) for text in distinct), default=0)
    stray_cell = _describe_stray_cell(column.name, values)
    return column.model_copy(update={"distinct": distinct, "largest": largest, "stray_cell": stray_cell})


def _spell_value(name: str, cell: NDArray[Any], column_type: ColumnType) -> str:
    """Return a value as `SampleColumn` spells it. One that does not fit the type counts as null."""
    try:
        text: str = convert_column(name, cell, column_type, "BYTES").item()
    except (ColumnValueError, ValueError):
        return ""
    if column_type is ColumnType.BOOLEAN and text:
        return str(int(text == "true"))
    return text[:TEXT_BYTES]


def _describe_stray_cell(name: str, values: NDArray[Any]) -> str:
    """Return the error for a column that mixes numbers and text. It applies only if a model takes numbers."""
    try:
        is_text_column(name, np.asarray(values[:_MAX_CHECKED_ROWS]))
    except DataError as error:
        return str(error)
    return ""
