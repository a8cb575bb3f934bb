"""Selects the input columns of a table, which is a mapping of arrays or an Arrow table, before it is converted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.cli.client.server import ServedModel
from ensemble_runtime.util.columns import find_columns, select_columns
from ensemble_runtime.util.tables import Warn


def list_columns(table: Any) -> list[str]:
    """Return the column names of a table, without an unnamed pandas index."""
    names = table if isinstance(table, Mapping) else table.column_names
    return [name for name in names if not name.startswith("__index_level_")]


def find_input_columns(
    model: ServedModel, table: Any, warn: Warn, chosen: Sequence[str] = (), ids: Sequence[str] = ()
) -> list[str]:
    """Return the columns that the inputs read, in order. An id column is among them only if it is named as an input.

    Raises:
        DataError: Columns are missing, or the mapping is ambiguous.
    """
    names = list_columns(table)
    wanted = [name for tensor in model.inputs for name in (tensor.name, *tensor.columns)]
    excluded = set(ids) - {*chosen, *find_columns(wanted, names).values()}
    columns = {
        name: table[name] if isinstance(table, Mapping) else _make_example(table.schema.field(name).type)
        for name in names
        if name not in excluded
    }
    parts = select_columns(model.inputs, columns, chosen, warn)
    return list(dict.fromkeys(name for part in parts.values() for name in part))


def _make_example(kind: Any) -> NDArray[Any]:
    """Return a row that stands for an Arrow column in the selection, so that unused columns are never converted."""
    from pyarrow import types

    if types.is_nested(kind) and not types.is_struct(kind):
        return np.zeros((1, 1))
    is_number = types.is_integer(kind) or types.is_floating(kind) or types.is_boolean(kind) or types.is_decimal(kind)
    return np.zeros(1) if is_number or types.is_null(kind) else np.array(["text"])
