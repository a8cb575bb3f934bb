"""Holds what the combine function has returned for one record, as arrays that can be compared. Pure."""

from __future__ import annotations

from typing import Any

import numpy as np

from ensemble_runtime.functions.result_values import to_tensor
from ensemble_runtime.functions.values import DEFAULT_RESULT, name_results
from ensemble_runtime.tables.json_values import JsonText, dump_json
from ensemble_runtime.transforms.base import Array


class Result(dict[str, Array]):
    """The named results of one record. One that is no tensor is a `JsonText` without axes."""

    def __init__(self, whole: Any, *, is_named: bool) -> None:
        """Unless `whole` is named, it is one result, even if it is a mapping."""
        self.whole = whole
        self.parts = name_results(whole) if is_named else {DEFAULT_RESULT: whole}
        super().__init__({name: _to_result_array(value) for name, value in self.parts.items()})


def _to_result_array(value: Any) -> Array:
    values = to_tensor(value)
    return np.fromiter([dump_json(value)], object).reshape(()) if values is None else values


def is_json_result(values: Array) -> bool:
    """Return whether an array of a `Result` holds JSON."""
    return values.ndim == 0 and isinstance(values.item(), JsonText)


def find_family(values: Array) -> str:
    """Return the kind of an array of a `Result`. Only those of one kind can be compared."""
    if is_json_result(values):
        return "json"
    return "text" if values.dtype.kind == "O" else "number"
