"""Holds a JSON record as it was sent, and views it as the row of a table input, for models and logs. Pure."""

from __future__ import annotations

import math
import pickle
from collections.abc import Container, Mapping
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.column_values import Array, spell_value
from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.data.tables.parsing import parse_number

_BOOLEANS = {"false": 0, "true": 1}
_MAX_NUMBER_CHARACTERS = 64

TENSOR_RESULTS_PARAMETER = "tensor_results"
"""Requests a V2 response, whose tensors keep dtypes, NaN and infinity. If they cannot hold a result, it is JSON."""

Params = dict[str, Any] | None
"""MLflow's arguments for the function, if the request has any."""


def pack_record(record: Mapping[Any, Any], params: Params = None) -> bytes:
    """Return a parsed record in a form that keeps NaN and large integers, and takes far less memory."""
    return pickle.dumps((record, params))


def unpack_record(packed: bytes) -> tuple[dict[Any, Any], Params]:
    """Return a new copy of the arguments of `pack_record`."""
    record, params = pickle.loads(packed)  # noqa: S301  # the runtime has written it, and never a client
    return record, params


def parse_number_text(value: Any) -> Any:
    """Return the number that a string spells, with 0 and 1 for Booleans and None for null; otherwise the value.

    Unlike in a file, no other cell shows whether the comma in "1,234" groups digits, so it is not accepted.
    """
    if not isinstance(value, str) or "," in value or len(value) > _MAX_NUMBER_CHARACTERS:
        return value
    text = value.strip().lower()
    if text in _BOOLEANS:
        return _BOOLEANS[text]
    number = parse_number(text, ".")
    if number is None:
        return value
    return None if number != number else number


def view_record(spec: ItemSpec, record: Mapping[str, Any], required: Container[str] = ()) -> Array:
    """Return a record as one row of a table input, with null for each value that is absent or does not fit.

    Raises:
        ValueError: That is the case for a column in `required`.
    """
    elements = []
    for name, column_type in zip(spec.columns or (), spec.column_types or (), strict=True):
        try:
            elements.append(_view_value(spec, column_type, record[name]))
        except (KeyError, TypeError, ValueError, OverflowError):
            if name in required:
                raise ValueError(f"column '{name}': expected a value of the type {column_type}, or null") from None
            elements.append(_view_value(spec, column_type, None))
    return np.array(elements, spec.numpy)


def _view_value(spec: ItemSpec, column_type: ColumnType, value: Any) -> bytes | float:
    if spec.is_json:
        return dump_json(value, allow_nan=True).encode()
    if spec.text:
        return spell_value(value, column_type).encode()
    number = parse_number_text(value)
    return math.nan if number is None else float(number)
