"""Converts arrays, tables and results between tensors and the types that the user's code works with."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ensemble_runtime.data.tables.blocks import decode_frame, encode_frame
from ensemble_runtime.programs.functions.layout import Form, Leaf, Value
from ensemble_runtime.programs.functions.matrices import check_columns, decode_matrix, encode_matrix
from ensemble_runtime.programs.functions.structures import find_form, rebuild, to_array
from ensemble_runtime.programs.transforms.base import Array, Tensors

DEFAULT_RESULT = "prediction"
"""The name of the result of a combine function that returns no mapping."""


def encode_leaves(layout: Value, leaves: Sequence[Any]) -> dict[str, Array]:
    """Return the tensors of a model's arguments, whose structure is that of the layout.

    Raises:
        TypeError: A table has other columns than the layout.
        ColumnValueError: A value does not have its column's type.
    """
    tensors: dict[str, Array] = {}
    for leaf, value in zip(layout.leaves, leaves, strict=True):
        if leaf.matrix is not None:
            tensors |= encode_matrix(leaf, leaf.matrix, value)
            continue
        if not leaf.columns:
            tensors[leaf.tensor] = to_array(value)
            continue
        frame = value.to_frame(leaf.columns[0].name) if leaf.form is Form.SERIES else value
        check_columns(frame, tuple(column.name for column in leaf.columns))
        tensors |= encode_frame(leaf.columns, frame)
    return tensors


def decode_value(layout: Value, tensors: Tensors) -> Any:
    """Return a model's arguments or its output from their tensors. The arrays are copies."""
    return rebuild(layout.structure, [decode_leaf(leaf, tensors) for leaf in layout.leaves])


def decode_leaf(leaf: Leaf, tensors: Tensors) -> Any:
    """Return an array or a table from its tensors, as a copy."""
    if leaf.matrix is not None:
        return decode_matrix(leaf, leaf.matrix, tensors)
    if leaf.columns:
        frame = decode_frame(leaf.columns, tensors)
        return frame.iloc[:, 0] if leaf.form is Form.SERIES else frame
    values = to_array(tensors[leaf.tensor]).astype(leaf.dtype)
    if leaf.form is Form.TORCH:
        import torch

        return torch.from_numpy(values)
    if leaf.form is Form.SPARSE:
        from scipy.sparse import csr_matrix

        return csr_matrix(values)
    return values.tolist() if leaf.form is Form.LIST else values


def has_names(result: Any) -> bool:
    """Return whether the result of a combine function consists of named ones."""
    return isinstance(result, Mapping) or find_form(result) is Form.FRAME


def name_results(result: Any) -> dict[str, Any]:
    """Return the named results of a combine function. Those of a DataFrame are its columns."""
    return {str(name): values for name, values in result.items()} if has_names(result) else {DEFAULT_RESULT: result}
