"""Turns the inputs in a prediction log into those of another ensemble, whose columns may have changed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from ensemble_runtime.config.prediction_log import format_file_column, format_input_column
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.columns import map_columns
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.inference import Arrays, validate_inputs
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.prediction_log import to_array
from ensemblectl.util.messages import note


def list_input_columns(specs: Sequence[ItemSpec]) -> list[str]:
    """Return the columns of a log that may hold these inputs."""
    return [column for spec in specs for column in _list_columns(spec)]


def _list_columns(spec: ItemSpec) -> list[str]:
    tensor = format_input_column(spec.name)
    files = [format_file_column(tensor)] if spec.media_types else []
    return files if spec.is_file else [*files, tensor]


def _select_column(table: pa.Table, spec: ItemSpec) -> str:
    """Return the column with the most values. Clients may have sent both files and tensors, and a run takes one."""
    return min(_list_columns(spec), key=lambda column: table[column].null_count)


def find_rows_with_inputs(table: pa.Table, specs: Sequence[ItemSpec]) -> NDArray[np.bool_]:
    """Return a mask of the rows that can be sent again. Of a large value, the log has only the digest."""
    has_inputs = np.ones(len(table), np.bool_)
    for spec in specs:
        has_inputs &= table[_select_column(table, spec)].is_valid().to_numpy()
    return has_inputs


def convert_logged_inputs(table: pa.Table, specs: Sequence[ItemSpec], server: ServedModel) -> Arrays:
    """Return the inputs of `server` for rows that were logged with the inputs `specs`. Columns are matched by name.

    Raises:
        DataError: The server needs a column that was not logged, or a value does not fit it.
    """
    wanted_columns = {tensor.name: tuple(tensor.columns) for tensor in server.inputs}
    unchanged: dict[str, NDArray[Any]] = {}
    others: dict[str, NDArray[Any]] = {}
    for spec in specs:
        values = _read_input(table, spec)
        if wanted_columns.get(spec.name) == (spec.columns or ()):
            unchanged[spec.name] = values
        elif spec.columns and len(spec.shape) == 1:
            others |= dict(zip(spec.columns, values.T, strict=True))
        else:
            others[spec.name] = values
    changed = [tensor for tensor in server.inputs if tensor.name not in unchanged]
    inputs, _ = validate_inputs(server, {**unchanged, **map_columns(changed, others, warn=note)})
    return inputs


def _read_input(table: pa.Table, spec: ItemSpec) -> NDArray[Any]:
    name = _select_column(table, spec)
    column = table[name]
    if pa.types.is_binary(column.type):
        return to_object_array(column.to_pylist())
    if spec.fixed:
        return to_array(column, name, spec)
    return to_object_array(to_array(column.slice(row, 1), name, spec)[0] for row in range(len(column)))
