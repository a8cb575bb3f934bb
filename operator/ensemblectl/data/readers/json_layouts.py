"""Finds the columns in a parsed JSON document: records, lists, the orients of pandas, or an inference request."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.errors import DataError
from ensemblectl.data.readers.values import convert_values, fill_gaps

_WRAPPER_KEYS = ("instances", "dataframe_records", "dataframe_split")
"""Keys under which TensorFlow Serving and MLflow requests hold their rows."""
_WRAPPER_OPTIONS = ("id", "parameters", "params", "signature_name")


def extract_columns(document: Any, source: str) -> Mapping[str, Any]:
    """Return the unconverted values of each column or input; a single unnamed array has the name ``""``.

    Raises:
        DataError: The document has none of the supported layouts.
    """
    try:
        return _extract_any_layout(document, source)
    except (AttributeError, LookupError, TypeError, ValueError, RecursionError) as error:
        raise DataError(f"{source}: unsupported JSON layout: {error}") from error


def _extract_any_layout(value: Any, source: str) -> Mapping[str, Any]:
    if _is_records(value):
        return transpose_records(value)
    if isinstance(value, list):
        return {"": value}
    if not isinstance(value, dict) or not value:
        raise DataError(f"{source}: expected a list of rows, or a mapping from inputs or columns to lists")
    if (key := _find_wrapper_key(value)) is not None:
        return _extract_any_layout(value[key], source)
    if _is_records(value.get("inputs")):
        return {str(tensor.get("name")): _convert_request_tensor(tensor, source) for tensor in value["inputs"]}
    if _is_split_orient(value):
        return _extract_split_orient(value["data"], value.get("columns"), source)
    return _flatten_nested(value, source) if _is_records(list(value.values())) else value


def extract_records(document: Any, source: str, *, may_be_one_record: bool) -> tuple[list[Any], bool]:
    """Return the records of a document, and whether it stores them as a table. Any other value is one record.

    Raises:
        DataError: A table is malformed.
    """
    if isinstance(document, dict) and (key := _find_wrapper_key(document)) is not None:
        document = document[key]
    if isinstance(document, list):
        return document, False
    if not _is_table(document, may_be_one_record=may_be_one_record):
        return [document], False
    columns = dict(extract_columns(document, source))
    if isinstance(document.get("schema"), dict) and document["schema"].get("primaryKey") == ["index"]:
        columns.pop("index", None)  # the orient `table` stores the row numbers
    lists = [column.tolist() if isinstance(column, np.ndarray) else column for column in columns.values()]
    if len(set(map(len, lists))) > 1:
        raise DataError(f"{source}: its inputs differ in their numbers of rows; give them one number")
    return [dict(zip(columns, row, strict=True)) for row in zip(*lists, strict=True)], True


def _is_table(value: Any, *, may_be_one_record: bool) -> bool:
    if not isinstance(value, dict):
        return False
    return _is_split_orient(value) or _is_indexed(value) or (_has_column_lists(value) and not may_be_one_record)


def _find_wrapper_key(value: Mapping[str, Any]) -> str | None:
    for key in _WRAPPER_KEYS:
        if isinstance(value.get(key), list | dict) and value.keys() <= {key, *_WRAPPER_OPTIONS}:
            return key
    return None


def _is_split_orient(value: Mapping[str, Any]) -> bool:
    return isinstance(value.get("data"), list) and (isinstance(value.get("columns"), list) or "schema" in value)


def _has_column_lists(value: Mapping[str, Any]) -> bool:
    are_lists = all(isinstance(column, list) for column in value.values())
    return are_lists and len(set(map(len, value.values()))) == 1


def _is_indexed(value: Mapping[str, Any]) -> bool:
    """Return whether the keys on one level are row numbers, as in the pandas orients `columns` and `index`."""
    if not _is_records(list(value.values())):
        return False
    inner_keys = {key for inner in value.values() for key in inner}
    return any(keys and all(map(str.isdecimal, keys)) for keys in (value.keys(), inner_keys))


def _extract_split_orient(rows: list[Any], names: list[Any] | None, source: str) -> Mapping[str, Any]:
    """Convert the pandas orients `split` and `table`."""
    if names is None:
        return _extract_any_layout(rows, source) if rows else {}
    if any(not isinstance(row, list) or len(row) != len(names) for row in rows):
        raise DataError(f"{source}: every row of `data` must have {len(names)} values, one for each of `columns`")
    return {str(name): [row[i] for row in rows] for i, name in enumerate(names)}


def _is_records(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(row, dict) for row in value)


def transpose_records(rows: Collection[Mapping[str, Any]]) -> dict[str, list[Any]]:
    """Convert records into columns; an absent key is a missing value."""
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: [row.get(name) for row in rows] for name in names}


def _convert_request_tensor(tensor: Mapping[str, Any], source: str) -> NDArray[Any]:
    """Convert an input tensor of an Open Inference Protocol request."""
    name = tensor.get("name")
    try:
        if tensor["datatype"] == Datatype.BYTES:
            return convert_values(tensor["data"], is_text=True, is_typed=True).reshape(tensor["shape"])
        values = fill_gaps(convert_values(tensor["data"]))
        dtype = np.dtype(Datatype(tensor["datatype"]).numpy)
        if values.dtype.kind not in "biuf" or (values.dtype.kind == "f" and dtype.kind != "f"):
            raise DataError(f"{source}: '{name}': its data is not {tensor['datatype']}")
        return values.reshape(tensor["shape"]).astype(values.dtype if dtype.kind in "iu" else dtype)
    except (KeyError, TypeError, ValueError) as error:
        raise DataError(f"{source}: invalid request input '{name}': {error!r}") from error


def _flatten_nested(value: Mapping[str, Mapping[str, Any]], source: str) -> dict[str, list[Any]]:
    """Convert the pandas orients `columns` (the default) and `index`; the numeric keys identify the rows."""
    inner_keys = dict.fromkeys(key for column in value.values() for key in column)
    has_outer_rows = all(key.isdecimal() for key in value)
    has_inner_rows = all(key.isdecimal() for key in inner_keys)
    if has_outer_rows == has_inner_rows:
        raise DataError(f"{source}: cannot distinguish rows from columns; save the file with orient='records'")
    if has_outer_rows:
        return transpose_records(value.values())
    return {name: [column.get(row) for row in inner_keys] for name, column in value.items()}
