"""Converts between whole DataFrames and the tensors of `save`.

pandas needs longer to handle a column than to copy a batch's values. Columns of one kind therefore pass as one
two-dimensional block. `frames` converts all others, and defines the values that a block must have.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.column_values import INTEGER_LIMITS, NULL_TEXT, Array, convert_column
from ensemble_runtime.data.tables.frame_columns import NUMBERS_SUFFIX, Column, group_by_tensor
from ensemble_runtime.data.tables.frames import FLOAT_DTYPES, decode_values, to_pandas
from ensemble_runtime.data.tables.json_values import dump_json


def decode_frame(columns: Sequence[Column], tensors: Mapping[str, Array]) -> Any:
    """Return a DataFrame with these columns, which shares no memory with the tensors.

    Raises:
        ValueError: The dtype of a column cannot hold a value exactly.
    """
    import pandas

    _reject_rounded_integers(columns, tensors)
    blocks: dict[tuple[str, str], list[Column]] = {}
    others = {}
    for column in columns:
        is_float = column.dtype in FLOAT_DTYPES and tensors[column.tensor].dtype.kind == "f"
        if is_float or column.dtype == "object":
            blocks.setdefault((column.tensor, column.dtype), []).append(column)
        else:
            others[column.name] = to_pandas(column, column.select(tensors))

    parts = []
    names = []
    for (_, dtype), block_columns in blocks.items():
        parts.append(pandas.DataFrame(_decode_block(block_columns, tensors).T, dtype=dtype, copy=False))
        names += [column.name for column in block_columns]
    if others or not parts:
        # A copy joins the NumPy arrays of each dtype. Without that, pandas warns about a fragmented frame.
        has_numpy_arrays = any(isinstance(values, np.ndarray) for values in others.values())
        parts.append(pandas.DataFrame(others, copy=has_numpy_arrays))
        names += others

    frame = parts[0] if len(parts) == 1 else pandas.concat(parts, axis=1, ignore_index=True)
    frame.columns = names
    ordered_names = [column.name for column in columns]
    if names == ordered_names:
        return frame
    positions = {name: position for position, name in enumerate(names)}
    return frame.take([positions[name] for name in ordered_names], axis=1)


def _reject_rounded_integers(columns: Sequence[Column], tensors: Mapping[str, Array]) -> None:
    """The gateway accepts any number in a column of integers that may also have fractions."""
    limit = INTEGER_LIMITS["FP64"]
    integers = [column for column in columns if column.type is ColumnType.INTEGER]
    for tensor, block_columns in group_by_tensor(integers).items():
        if tensors[tensor].dtype.kind != "f":
            continue
        positions = [column.position for column in block_columns]
        is_large = (np.abs(tensors[tensor][:, positions]) >= limit).any(axis=0)
        if is_large.any():
            raise ValueError(
                f"{block_columns[is_large.argmax()].name}: expected an integer of less than {limit} in magnitude; "
                "for larger ones, add such a record to `data`, and save the ensemble again"
            )


def _decode_block(columns: Sequence[Column], tensors: Mapping[str, Array]) -> Array:
    """Return columns of one tensor and one dtype in the shape (columns, rows), which is the layout of pandas."""
    elements = tensors[columns[0].tensor]
    dtype = columns[0].dtype
    if dtype != "object":
        positions = [column.position for column in columns]
        return np.ascontiguousarray(elements.T[positions], dtype)

    block = np.empty((len(columns), len(elements)), object)
    for index, column in enumerate(columns):
        # NumPy would take lists of one length for a further axis.
        block[index] = np.fromiter(decode_values(column, column.select(tensors)), object)
    return block


def encode_frame(columns: Sequence[Column], frame: Any) -> dict[str, Array]:
    """Return the tensors of a DataFrame that has these columns. Texts are arrays of `str` objects.

    Raises:
        ColumnValueError: A value does not have its column's type.
    """
    tensors = {}
    for tensor, block_columns in group_by_tensor(columns).items():
        positions = [frame.columns.get_loc(column.name) for column in block_columns]
        block = frame.take(positions, axis=1)
        if tensor.endswith(NUMBERS_SUFFIX):
            tensors[tensor] = block.to_numpy(np.float64, na_value=np.nan)
            continue
        texts = _copy_texts(block) if all(map(_is_plain_text, block_columns)) else None
        if texts is None:
            texts = np.stack([_spell_column(column, frame[column.name]) for column in block_columns], axis=1)
        tensors[tensor] = texts
    return tensors


def _is_plain_text(column: Column) -> bool:
    return column.type is ColumnType.TEXT and column.value_type is None


def _copy_texts(block: Any) -> Array | None:
    """Return the elements for Text columns, or None unless each value is a valid string or null."""
    import pandas

    texts = np.array(block.to_numpy(object), order="C")
    texts[pandas.isna(texts)] = NULL_TEXT
    values = texts.ravel().tolist()
    if set(map(type, values)) != {str}:
        return None
    try:
        encoded = "".join(values).encode()
    except UnicodeError:
        return None
    return None if b"\0" in encoded else texts


def _spell_column(column: Column, series: Any) -> Array:
    if column.value_type is None:
        values = series.to_numpy(object)
    else:
        values = np.array([dump_json(value, allow_nan=True) for value in series.tolist()], object)
    return convert_column(str(column.name), values, column.type, "BYTES")
