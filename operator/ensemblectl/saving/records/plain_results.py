"""Holds what the combine function has returned for one record, as arrays that can be compared. Pure."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np

from ensemble_runtime.functions.structures import find_form, to_array
from ensemble_runtime.functions.values import DEFAULT_RESULT, name_results
from ensemble_runtime.tables.json_values import JsonText, dump_json
from ensemble_runtime.transforms.base import Array

_SCALAR_FAMILIES: tuple[Any, ...] = (bool | np.bool_, int | float | np.integer | np.floating, str, bytes)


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


def to_tensor(value: Any) -> Array | None:
    """Return a value as an array, or None unless it is rectangular, with only numbers, Booleans or strings."""
    families = _list_families(value)
    if len(families) > 1 or None in families:
        return None
    with suppress(ValueError):  # it is ragged, or its bytes are no text
        values = to_array(value)
        if values.dtype.kind in "biuf" or all(isinstance(element, str) for element in values.flat):
            return values
    return None


def _list_families(value: Any) -> set[Any]:
    """Return the families of the scalars in nested lists. NumPy would turn ["a", 1] into strings."""
    if isinstance(value, list | tuple | range):
        return set().union(*map(_list_families, value))
    if find_form(value) is not None:
        return {None} if hasattr(value, "columns") else _list_families(_sample_elements(value))
    return {next((family for family in _SCALAR_FAMILIES if isinstance(value, family)), None)}


def _sample_elements(array: Any) -> list[Any]:
    """Return enough elements of an array to show the types of all."""
    if getattr(getattr(array, "dtype", None), "kind", "") == "O":
        return list(np.asarray(array, object).flat)
    return list(to_array(array).flat[:1])
