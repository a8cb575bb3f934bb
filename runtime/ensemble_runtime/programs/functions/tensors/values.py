"""Converts arrays, tables and results between tensors and the types that the user's code works with. Pure.

The number of features may change with a retraining, which adds categories or words, and the new matrix must still fit
the rows of a running server. A feature matrix therefore gets tensors of a fixed capacity. A dense one is followed by
zeros. A sparse one is two tensors: the column of each entry plus one, with 0 for no entry, and its value.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.data.tables.blocks import decode_frame, encode_frame
from ensemble_runtime.programs.functions.layout import Form, Leaf, Matrix, Value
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


def encode_matrix(leaf: Leaf, matrix: Matrix, value: Any) -> dict[str, Array]:
    """Return the tensors of a function's result, each of shape (rows, capacity).

    Raises:
        TypeError: It has other columns than the layout, or values that its dtype cannot hold.
        ValueError: A value is no number, or a sparse row has too many entries.
    """
    if leaf.form is Form.FRAME:
        check_columns(value, matrix.names)
        value = value.to_numpy(np.float64, na_value=np.nan)
    elif find_form(value) is not Form.SPARSE or not matrix.is_sparse:
        value = to_array(value)
    if value.shape[1:] != (matrix.width,):
        raise TypeError(f"got rows of the shape {list(value.shape[1:])}, expected [{matrix.width}] as for the sample")
    if not np.can_cast(value.dtype, leaf.dtype, "same_kind"):
        raise TypeError(f"got {value.dtype}, expected {leaf.dtype} as for the sample")
    if matrix.is_sparse:
        return dict(zip(leaf.tensors, _encode_entries(value, matrix.capacity), strict=True))
    padded = np.zeros((len(value), matrix.capacity), value.dtype)
    padded[:, : matrix.width] = value
    return {leaf.tensor: padded}


def check_columns(frame: Any, expected: tuple[str | int, ...]) -> None:
    """Raise `TypeError` unless a value is a DataFrame with these columns."""
    columns = tuple(getattr(frame, "columns", ()))
    if columns != expected:
        changed = ", ".join(map(str, set(columns).symmetric_difference(expected))) or "their order"
        raise TypeError(f"got other columns than for the sample ({changed})")


def _encode_entries(value: Any, capacity: int) -> tuple[Array, Array]:
    from scipy.sparse import csr_matrix

    sparse = csr_matrix(value) if isinstance(value, np.ndarray) else value.tocsr()
    counts = np.diff(sparse.indptr)
    longest = counts.max(initial=0)
    if longest > capacity:
        remedy = "shorten the record, or add such a one to `data` and save the ensemble again"
        raise ValueError(f"got {longest:,} nonzero features in a row, expected at most {capacity:,}; {remedy}")
    is_entry = np.arange(longest) < counts[:, None]
    indices = np.zeros((len(counts), capacity), np.int32)
    values = np.zeros((len(counts), capacity), sparse.dtype)
    indices[:, :longest][is_entry] = sparse.indices + 1
    values[:, :longest][is_entry] = sparse.data
    return indices, values


def decode_matrix(leaf: Leaf, matrix: Matrix, tensors: Tensors) -> Any:
    """Return a copy of a matrix in the type that its function has returned."""
    if matrix.is_sparse:
        return _decode_entries(leaf, matrix.width, tensors)
    values = tensors[leaf.tensor][:, : matrix.width].astype(leaf.dtype)
    if leaf.form is Form.FRAME:
        import pandas

        return pandas.DataFrame(values, columns=list(matrix.names))
    if leaf.form is Form.SPARSE:
        from scipy.sparse import csr_matrix

        return csr_matrix(values)
    return values.tolist() if leaf.form is Form.LIST else values


def _decode_entries(leaf: Leaf, width: int, tensors: Tensors) -> Any:
    from scipy.sparse import csr_matrix

    indices, values = (tensors[name] for name in leaf.tensors)
    is_entry = (indices > 0) & (indices <= width)  # synthetic rows have any indices, and SciPy checks none
    starts = np.append(0, is_entry.sum(axis=1).cumsum())
    return csr_matrix((values[is_entry].astype(leaf.dtype), indices[is_entry] - 1, starts), (len(indices), width))
