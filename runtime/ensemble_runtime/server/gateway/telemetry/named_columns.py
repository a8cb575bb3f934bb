"""Adds a column of the prediction log for each column of a table, with the user's name and the declared type."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pyarrow as pa
from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType, TensorSpec
from ensemble_runtime.config.prediction_log import format_input_column
from ensemble_runtime.config.record_columns import has_scalar_keys, list_record_keys

_ARROW_TYPES = {ColumnType.INTEGER: pa.int64(), ColumnType.BOOLEAN: pa.bool_()}


def add_named_columns(columns: dict[str, pa.Array], inputs: Sequence[TensorSpec]) -> None:
    """Split the logged inputs into their columns. A name that the log itself uses gets its input's as a prefix."""
    reserved = set(columns)
    for spec in inputs:
        source = format_input_column(spec.name)
        if source not in reserved or not has_scalar_keys(spec) or columns[source].null_count:
            continue
        values = columns[source]
        for _ in spec.shape:
            values = values.flatten()
        names = list_record_keys(spec)
        table = values.to_numpy(zero_copy_only=False).reshape(-1, len(names))
        for position, name in enumerate(names):
            column_type = spec.column_types[position] if spec.column_types else None
            column = _convert_column(table[:, position], column_type, is_text=spec.text)
            columns[f"{source}.{name}" if name in reserved else name] = column


def _convert_column(values: NDArray[Any], column_type: ColumnType | None, *, is_text: bool) -> pa.Array:
    if is_text:
        has_empty_nulls = column_type not in (None, ColumnType.TEXT)
        return pa.array(values, pa.string(), mask=values == "" if has_empty_nulls else None)
    numbers = pa.array(values, from_pandas=True)  # NaN becomes null
    if column_type in _ARROW_TYPES and values.dtype.kind == "f":
        return numbers.cast(_ARROW_TYPES[column_type])
    return numbers
