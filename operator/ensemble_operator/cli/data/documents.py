"""Rows in JSON, in the forms that programs write: lists, pandas' own, and bodies of requests."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.cells import Cell, parse_column
from ensemble_operator.cli.data.texts import TextColumns, no_text_columns, to_text_array
from ensemble_runtime.config import Datatype

if TYPE_CHECKING:
    from numpy.typing import NDArray

_WRAPPER_KEYS = ("instances", "dataframe_records", "dataframe_split")
"""What TensorFlow Serving and MLflow put around rows."""


def read_json(text: str, source: str, kept: TextColumns = no_text_columns) -> dict[str, NDArray[Any]]:
    """Arrays by input or column of a JSON document; a lone array has the name ``""``.

    Raises:
        DataError: It is no JSON, or holds no rows in any of the known forms.
    """
    return _extract_arrays(_parse_json(text, source), source, kept)


def read_json_lines(text: str, source: str, kept: TextColumns = no_text_columns) -> dict[str, NDArray[Any]]:
    """The same of JSON Lines: a row a line.

    Raises:
        DataError: As `read_json`; the message names the line.
    """
    lines = [(i, line) for i, line in enumerate(text.splitlines(), 1) if line.strip()]
    if not lines:
        raise DataError(f"{source}: empty; expected a row a line")
    return _extract_arrays([_parse_json(line, f"{source}: line {i}") for i, line in lines], source, kept)


def _extract_arrays(value: Any, source: str, kept: TextColumns) -> dict[str, NDArray[Any]]:
    """The arrays of a document, which may begin like one of the known forms and go on otherwise."""
    try:
        return _from_any_layout(value, source, kept)
    except (AttributeError, LookupError, TypeError, ValueError, RecursionError) as error:
        raise DataError(f"{source}: rows in none of the known forms: {error}") from error


def _parse_json(text: str, source: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise DataError(f"{source}: not JSON: {error}") from error
    except RecursionError as error:
        raise DataError(f"{source}: nested too deep") from error


def _from_any_layout(value: Any, source: str, kept: TextColumns) -> dict[str, NDArray[Any]]:
    if isinstance(value, list) and value and all(isinstance(row, dict) for row in value):
        return _from_records(value, source, kept)
    if isinstance(value, list):
        return {"": _to_array(value, source, kept(""))}
    if not isinstance(value, dict) or not value:
        raise DataError(f"{source}: expected a list of rows, or a mapping from inputs or columns to lists")
    for name in _WRAPPER_KEYS:
        if value.keys() <= {name, "signature_name", "params"} and name in value:
            return _from_any_layout(value[name], source, kept)
    inputs = value.get("inputs")
    if isinstance(inputs, list) and inputs and all(isinstance(x, dict) for x in inputs):
        return {str(tensor.get("name")): _from_request_tensor(tensor, source, kept) for tensor in inputs}
    if isinstance(value.get("data"), list) and (isinstance(value.get("columns"), list) or "schema" in value):
        return _from_split(value, source, kept)
    if all(isinstance(column, dict) for column in value.values()):
        return _from_nested(value, source, kept)
    return {str(name): _to_array(rows, f"{source}: '{name}'", kept(str(name))) for name, rows in value.items()}


def _from_records(rows: Sequence[Mapping[str, Any]], source: str, kept: TextColumns) -> dict[str, NDArray[Any]]:
    """A column each; what a row lacks is missing."""
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: _to_array([row.get(name) for row in rows], f"{source}: '{name}'", kept(name)) for name in names}


def _from_request_tensor(tensor: Mapping[str, Any], source: str, kept: TextColumns) -> NDArray[Any]:
    """An input as the Open Inference Protocol has it, in the body of a request."""
    import numpy as np

    name = tensor.get("name")
    try:
        if tensor["datatype"] == Datatype.BYTES:
            return _to_array(tensor["data"], f"{source}: '{name}'", True).reshape(tensor["shape"])
        values = _to_array(tensor["data"], f"{source}: '{name}'")
        dtype = np.dtype(Datatype(tensor["datatype"]).numpy)
        if values.dtype.kind not in "biuf" or (values.dtype.kind == "f" and dtype.kind != "f"):
            raise DataError(f"{source}: '{name}': its data is not {tensor['datatype']}")
        return values.reshape(tensor["shape"]).astype(values.dtype if dtype.kind in "iu" else dtype)
    except (KeyError, TypeError, ValueError) as error:
        raise DataError(f"{source}: input '{name}' of the request: {error!r}") from error


def _from_split(value: Mapping[str, Any], source: str, kept: TextColumns) -> dict[str, NDArray[Any]]:
    """The orients `split` and `table` of pandas."""
    rows, names = value["data"], value.get("columns")
    if names is None:
        records = all(isinstance(row, dict) for row in rows)
        return _from_records(rows, source, kept) if records else {"": _to_array(rows, source, kept(""))}
    if any(not isinstance(row, list) or len(row) != len(names) for row in rows):
        raise DataError(f"{source}: a row of `data` has not the {len(names)} values that `columns` names")
    return {
        str(name): _to_array([row[i] for row in rows], f"{source}: '{name}'", kept(str(name)))
        for i, name in enumerate(names)
    }


def _from_nested(value: Mapping[str, Mapping[str, Any]], source: str, kept: TextColumns) -> dict[str, NDArray[Any]]:
    """The orients `columns` (the default) and `index` of pandas, told apart by which of the keys count rows."""
    inner = {key for column in value.values() for key in column}
    outer_counts, inner_counts = (all(key.isdecimal() for key in keys) for keys in (value.keys(), inner))
    if outer_counts == inner_counts:
        raise DataError(f"{source}: its rows and its columns look alike; save it with orient='records'")
    if outer_counts:
        return _from_records(list(value.values()), source, kept)
    rows = list(next(iter(value.values())))
    return {
        name: _to_array([column.get(row) for row in rows], f"{source}: '{name}'", kept(name))
        for name, column in value.items()
    }


def _to_array(values: Any, source: str, text: bool = False) -> NDArray[Any]:
    """Nested lists as an array; null is NaN. With `text` as they are written.

    Raises:
        DataError: They have rows of different lengths, or objects in them.
    """
    import numpy as np

    if text and isinstance(values, list):
        return to_text_array(values)
    if isinstance(values, list) and any(isinstance(value, str) for value in values):
        return parse_column(
            [Cell("" if value is None else str(value).strip(), i) for i, value in enumerate(values)], "."
        )
    try:
        array = np.asarray(values)
        return np.asarray(values, np.float64) if array.dtype == object else array
    except (ValueError, TypeError, OverflowError) as error:
        raise DataError(f"{source}: no array of numbers: {error}") from error
