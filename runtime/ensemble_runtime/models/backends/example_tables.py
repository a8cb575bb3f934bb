"""The tables on which a backend tries a model whose file does not record its signature."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.config.base import DEFAULT_EXAMPLES
from ensemble_runtime.config.model_description import ColumnSignature, FeatureUse
from ensemble_runtime.models.backends.base import Array


def name_columns(columns: Sequence[ColumnSignature]) -> tuple[str, ...]:
    """Return the names that `make_example_inputs` gives the columns."""
    return tuple(column.name or f"column {i}" for i, column in enumerate(columns))


def make_example_inputs(columns: Sequence[ColumnSignature], numbers: Array) -> tuple[list[TensorSpec], list[Array]]:
    """Return the inputs that a manifest would have for a model's columns, and rows of their examples.

    Args:
        numbers: The values of the numeric columns that have no examples, of shape (rows, columns).
    """
    names = name_columns(columns)
    specs = []
    arrays = []
    for datatype in (Datatype.FP64, Datatype.BYTES):
        own = [i for i, column in enumerate(columns) if _is_spelled(column) is (datatype is Datatype.BYTES)]
        if not own:
            continue
        fields: dict[str, Any] = {
            "columns": tuple(names[i] for i in own),
            "column_types": tuple(columns[i].type or ColumnType.FLOAT for i in own),
        }
        # Not validated: a model may use names that are too long for a manifest.
        specs.append(TensorSpec.model_construct(name=datatype, datatype=datatype, shape=(len(own),), **fields))
        arrays.append(np.stack([_make_elements(columns[i], numbers[:, i]) for i in own], axis=1))
    return specs, arrays


def _is_spelled(column: ColumnSignature) -> bool:
    return column.is_text or column.type is ColumnType.INTEGER  # FP64 may round integers


def _make_elements(column: ColumnSignature, numbers: Array) -> Array:
    if _is_spelled(column):
        examples = column.examples or DEFAULT_EXAMPLES[column.type or ColumnType.STRING]
        return np.resize(np.array([example.encode() for example in examples]), len(numbers))
    if column.examples:
        return np.resize(np.array([float(example or "nan") for example in column.examples]), len(numbers))
    is_float = column.type in (None, ColumnType.FLOAT) and column.use is not FeatureUse.HASHED
    return numbers.astype(np.float64) if is_float else (numbers > 0).astype(np.float64)
