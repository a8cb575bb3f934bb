"""Holds what the combine function has returned for one record, as arrays that can be compared."""

from __future__ import annotations

import json
from copy import copy
from typing import Any

import numpy as np

from ensemble_runtime.checks.json_leaves import clear_json_parts
from ensemble_runtime.data.tables.file_values import capture_files
from ensemble_runtime.data.tables.json_values import JsonText, dump_json
from ensemble_runtime.programs.functions.results.conversion import to_tensor
from ensemble_runtime.programs.functions.tensors.values import DEFAULT_RESULT, name_results
from ensemble_runtime.programs.transforms.base import Array

VaryingKeys = tuple[tuple[str, ...], ...]
"""See `FunctionsOptions.varying_results`."""


class Result(dict[str, Array]):
    """The named results of one record. One that is no tensor is a `JsonText` without axes."""

    def __init__(self, whole: Any, *, is_named: bool) -> None:
        """Unless `whole` is named, it is one result, even if it is a mapping."""
        whole = capture_files(whole)
        self.whole = whole
        self.is_named = is_named
        self.parts = name_results(whole) if is_named else {DEFAULT_RESULT: whole}
        super().__init__({name: _to_result_array(value) for name, value in self.parts.items()})

    def mask(self, varying: VaryingKeys) -> Result:
        """Return a result whose arrays have a constant in place of these parts. `whole` and `parts` keep them."""
        if not varying:
            return self
        masked = copy(self)
        for name, values in self.items():
            own = list(varying)
            if self.is_named:
                own = [keys[1:] for keys in varying if keys[0] == name]
            if own and is_json_result(values):
                masked[name] = _to_json_array(clear_json_parts(json.loads(values.item()), own))
            elif () in own:
                masked[name] = np.full_like(values, "" if values.dtype.kind == "O" else 0)
        return masked

    def without_objects(self) -> Result:
        """Return only the arrays, which a process without the user's classes can unpickle."""
        stripped = copy(self)
        stripped.whole = None
        stripped.parts = {}
        return stripped


def _to_json_array(value: Any) -> Array:
    return np.fromiter([dump_json(value)], object).reshape(())


def _to_result_array(value: Any) -> Array:
    values = to_tensor(value)
    return _to_json_array(value) if values is None else values


def is_json_result(values: Array) -> bool:
    """Return whether an array of a `Result` holds JSON."""
    return values.ndim == 0 and isinstance(values.item(), JsonText)


def find_family(values: Array) -> str:
    """Return the kind of an array of a `Result`. Only those of one kind can be compared."""
    if is_json_result(values):
        return "json"
    return "text" if values.dtype.kind == "O" else "number"
