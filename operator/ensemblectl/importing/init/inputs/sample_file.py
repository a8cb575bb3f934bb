"""Reads `init --data`, which is either a table or the tensors of some rows."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.columns import match_columns
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.data.files import TextFormat, read_typed_rows
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.inputs.sample_table import describe_column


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
