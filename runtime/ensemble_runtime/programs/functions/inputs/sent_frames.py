"""Builds the DataFrame of a vectorized function from JSON records.

The sample's columns come first, in its order and with its dtypes, which JSON lacks. A column whose values have another
JSON type than in the sample, or that the sample lacks, gets the dtype that pandas infers. One request must not change
the dtypes of another, so only the records of one group share a DataFrame.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from operator import itemgetter
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.blocks import decode_frame
from ensemble_runtime.data.tables.column_values import INTEGER_LIMITS, NULL_TEXT, Array
from ensemble_runtime.data.tables.frame_columns import NUMBERS_SUFFIX, Column, group_by_tensor
from ensemble_runtime.data.tables.frames import FLOAT_DTYPES, group_rows
from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.programs.functions.inputs.sent_records import JSON_TYPES, RecordReader, SentRecord, spell_cell


def group_records(records: Sequence[SentRecord]) -> list[list[int]]:
    """Return the positions of the records that get the same columns and dtypes."""
    groups = []
    for positions in _group_by_types(records):
        chosen = [records[position] for position in positions]
        columns = [column for column in _list_typed_columns(chosen) if column.has_varying_dtype]
        try:
            parts = group_rows(*_encode_columns(columns, chosen))
        except ValueError:  # alone, only the record at fault gets the error
            parts = list(np.arange(len(chosen))[:, np.newaxis])
        if parts is None:
            groups.append(positions)
        else:
            groups += [np.take(positions, rows).tolist() for rows in parts]
    return groups


def build_frame(records: Sequence[SentRecord]) -> Any:
    """Return a new DataFrame for one of the groups.

    Raises:
        ValueError: A value cannot become the type of its column, such as a date.
    """
    import pandas

    reader = records[0].reader
    typed = _list_typed_columns(records)
    frame = decode_frame(*_encode_columns(typed, records))
    if len(typed) == len(records[0].values):
        return frame

    rows = [record.make_record() for record in records]
    others = pandas.DataFrame(rows).drop(columns=frame.columns)
    frame = pandas.concat([frame, others], axis=1) if typed else others
    known = [name for name in reader.layout.names if name in rows[0]]
    return frame[list(dict.fromkeys([*known, *rows[0]]))]


def encode_records(records: Sequence[SentRecord]) -> dict[str, Array] | None:
    """Return the input tensors of one of the groups, or None unless the sample's columns hold all that it had."""
    layout = records[0].reader.layout
    typed = _list_typed_columns(records)
    return _encode_columns(typed, records)[1] if len(typed) == len(layout.names) else None


def build_column_frame(reader: RecordReader, columns: Mapping[str, Array]) -> Any:
    """Return the DataFrame that `build_frame` would for the rows of a table, or None unless they form one group."""
    import pandas

    if reader.layout.leaves or not reader.columns.keys() <= columns.keys():
        return None
    converted: dict[str | int, Any] = {}
    for key, column in reader.columns.items():
        converted[column.name] = _convert_column(column, columns[key])
    for key, values in columns.items():
        if key not in reader.columns:
            converted[key] = values if _is_uniform(values) else None
    if any(values is None for values in converted.values()):
        return None
    names = [name for name in reader.layout.names if name in converted]
    return pandas.DataFrame({name: converted[name] for name in (*names, *converted)})


def _is_uniform(values: Array) -> bool:
    """Return whether a column has one type in all rows. pandas would turn integers with a null into floats."""
    if values.dtype != object:
        return not np.ma.isMaskedArray(values)
    return set(map(type, values)) <= {str, type(None)}


def _convert_column(column: Column, values: Array) -> Any:
    """Return a column with the sample's dtype, or None if some rows need another one."""
    is_plain_array = type(values) is np.ndarray and values.dtype.kind in "biuf"
    if is_plain_array and values.dtype.name == column.dtype:
        return values
    if values.dtype.kind == "f" and column.dtype in FLOAT_DTYPES:
        return values.astype(column.dtype)
    cells = [None if cell != cell else cell for cell in values.tolist()]  # only NaN differs from itself
    if not _can_hold(column, cells):
        return None
    placed = [column.model_copy(update={"position": 0})]
    try:
        tensors = {column.tensor: _encode_values(column, cells)[:, np.newaxis]}
        return decode_frame(placed, tensors)[column.name] if group_rows(placed, tensors) is None else None
    except ValueError:  # as records, only the row at fault gets the error
        return None


def _group_by_types(records: Sequence[SentRecord]) -> list[list[int]]:
    """Divide records by their keys, and by the types of the values that no column of the sample holds."""
    columns = records[0].reader.columns
    has_sample_keys = all(record.values.keys() == columns.keys() for record in records)
    if has_sample_keys and len(_list_typed_columns(records)) == len(columns):
        return [list(range(len(records)))]

    groups: dict[Hashable, list[int]] = {}
    for position, record in enumerate(records):
        types = {}
        for key, value in record.values.items():
            is_typed = key in columns and _can_hold(columns[key], [value])
            types[key] = None if is_typed else type(value)
        groups.setdefault(frozenset(types.items()), []).append(position)
    return list(groups.values())


def _list_typed_columns(records: Sequence[SentRecord]) -> list[Column]:
    """Return the sample's columns that hold the values of some records with the same keys."""
    first = records[0]
    present = [column for key, column in first.reader.columns.items() if key in first.values]
    return [column for column in present if _can_hold(column, _list_values(column, records))]


def _list_values(column: Column, records: Sequence[SentRecord]) -> list[Any]:
    return list(map(itemgetter(str(column.name)), [record.values for record in records]))


def _can_hold(column: Column, values: list[Any]) -> bool:
    """Return whether a column's dtype changes none of these values, other than to a type that JSON lacks."""
    if column.value_type is not None:
        return not column.has_files  # only the record itself can write its files
    if column.type not in JSON_TYPES:
        return True
    types = set(map(type, values)) - {type(None)}
    if not types <= JSON_TYPES[column.type]:
        return False
    if column.type is ColumnType.TEXT:
        return NULL_TEXT not in values
    if not column.tensor.endswith(NUMBERS_SUFFIX):  # large integers
        return float not in types
    if int not in types:
        return True
    integers = [abs(value) for value in values if type(value) is int]
    return max(integers, default=0) < INTEGER_LIMITS["FP64"]


def _encode_columns(columns: Sequence[Column], records: Sequence[SentRecord]) -> tuple[list[Column], dict[str, Array]]:
    """Return some columns with their places in new tensors, and those tensors."""
    placed = {}
    tensors = {}
    for tensor, block in group_by_tensor(columns).items():
        tensors[tensor] = np.stack([_encode_values(column, _list_values(column, records)) for column in block], axis=1)
        for position, column in enumerate(block):
            has_moved = position != column.position
            placed[column.name] = column.model_copy(update={"position": position}) if has_moved else column
    return [placed[column.name] for column in columns], tensors


def _encode_values(column: Column, values: list[Any]) -> Array:
    if column.tensor.endswith(NUMBERS_SUFFIX):
        return np.array(values, np.float64)
    if column.value_type is not None:
        return np.array([dump_json(value, allow_nan=True) for value in values], object)
    if column.type is ColumnType.TEXT:
        return np.array([NULL_TEXT if value is None else value for value in values], object)
    return np.array([spell_cell(column, value) for value in values], object)
