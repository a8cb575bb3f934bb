"""Functions that `save` pickles around those of the user, so their names and arguments are stored data. Pure."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from ensemble_runtime.functions.result_values import split_result
from ensemble_runtime.functions.row_order import check_row_order


def forward_record(record: Any) -> Any:
    """Stand in for a preprocessing function that runs in the member. It takes a record or a DataFrame."""
    # Within an object, a record is always serialized, so that none of its values is taken for a constant or for rows.
    return SimpleNamespace(record=record) if isinstance(record, dict) else record


def preprocess_forwarded(function: Callable[[Any], Any], forwarded: Any) -> Any:
    """Call a preprocessing function on the result of `forward_record`."""
    return function(forwarded.record if isinstance(forwarded, SimpleNamespace) else forwarded)


def zip_columns(function: Callable[[Any, Any], Any], outputs: Any, frame: Any) -> list[tuple[Any, ...]]:
    """Call a batched function that returns a tuple of columns, and return a tuple for each record."""
    result = function(outputs, frame)
    if frame.index.is_monotonic_increasing:  # `save` also passes `data` with its own index
        check_row_order(result, len(frame))
    columns = [split_result(column, len(frame)) for column in result]
    return list(zip(*columns, strict=True))
