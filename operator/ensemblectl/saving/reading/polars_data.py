"""Adapts the arguments of `save` if `data` is a Polars DataFrame, so that all later steps see only pandas."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from ensemble_runtime.programs.functions.pickled.polars_frames import (
    PolarsFunction,
    PolarsSchema,
    convert_to_pandas,
    is_polars,
)
from ensemblectl.saving.errors import SaveError

_SCHEMA_ROWS = 64


def adapt_polars(members: Any, combine: Any, data: Any, *, is_batched: bool) -> tuple[Any, Any, Any]:
    """Return `members`, `combine` and `data`. They are unchanged unless `data` is from Polars.

    Raises:
        SaveError: A request could not distinguish the missing values of a column.
    """
    if not _is_polars_frame(data) or not isinstance(members, Mapping) or data.is_empty():
        return members, combine, data
    schema = _read_schema(data)
    argument_schema = schema if is_batched else None
    example = data.head(_SCHEMA_ROWS) if is_batched else data.row(0, named=True)
    wrappers: list[PolarsFunction] = []
    adapted = dict(members)
    for name, entry in members.items():
        if inspect.isfunction(entry):
            adapted[name] = PolarsFunction(entry, schema)
        elif has_function(entry):
            model, function = entry
            wrappers.append(_wrap_once(function, argument_schema, wrappers))
            adapted[name] = (_adapt_model(model, function, example), wrappers[-1])
    if callable(combine):
        combine = PolarsFunction(combine, argument_schema, is_final=True)
    takes_records = not is_batched and bool(wrappers or combine)
    if takes_records:
        return adapted, combine, data.to_dicts()
    return adapted, combine, convert_to_pandas(data, keeps_integers=True)


def _wrap_once(function: Any, schema: PolarsSchema | None, wrappers: list[PolarsFunction]) -> PolarsFunction:
    """Members that share a function must share its wrapper, so that it runs only once."""
    for wrapper in wrappers:
        if wrapper.function == function:
            return wrapper
    return PolarsFunction(function, schema)


def has_function(entry: Any) -> bool:
    """Return whether an entry of `members` is a model with its preprocessing function."""
    return isinstance(entry, tuple | list) and len(entry) == 2 and callable(entry[1])


def _is_polars_frame(value: Any) -> bool:
    return is_polars(value) and hasattr(value, "columns")


def _read_schema(frame: Any) -> PolarsSchema:
    floats = [series for series in frame if series.dtype.is_float()]
    nan_columns = [series.name for series in floats if series.is_nan().any()]
    for name in nan_columns:
        if frame[name].null_count():
            raise SaveError(
                f"column '{name}' has both null and NaN, but a request has one missing value; call `fill_nan(None)`"
            )
    return PolarsSchema(frame.schema, nan_columns)


def _adapt_model(model: Any, function: Any, example: Any) -> Any:
    """Let a member that is a function get Polars too. An estimator gets pandas, and so keeps its own file format."""
    arguments = None
    if inspect.isfunction(model):
        with suppress(Exception):  # the run on the sample will report it
            arguments = function(example.clone() if is_polars(example) else dict(example))
    return PolarsFunction(model, _read_schema(arguments)) if _is_polars_frame(arguments) else model
