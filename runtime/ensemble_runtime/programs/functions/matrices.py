"""Sends feature matrices in tensors whose shapes do not depend on the number of features. Pure.

A retraining may then add categories or words, and still fit the rows of a running server. A dense matrix is followed
by zeros. A sparse one is two tensors: the column of each entry plus one, with 0 for no entry, and its value.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.layout import Form, Leaf, Matrix
from ensemble_runtime.programs.functions.structures import find_form, to_array
from ensemble_runtime.programs.transforms.base import Array, Tensors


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
