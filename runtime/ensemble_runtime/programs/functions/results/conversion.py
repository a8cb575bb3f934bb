"""Converts the result of a combine function into the outputs of a request.

A named result is a tensor, or else JSON. If the names themselves vary, the only output is the whole result as JSON.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.programs.functions.structures import find_form, to_array
from ensemble_runtime.programs.functions.tensors.values import DEFAULT_RESULT, has_names
from ensemble_runtime.programs.transforms.base import Array

_SCALAR_FAMILIES: tuple[Any, ...] = (bool | np.bool_, int | float | np.integer | np.floating, str, bytes)


def is_whole_result(specs: Sequence[ItemSpec]) -> bool:
    """Return whether the only output is the whole result, even if that is a mapping."""
    return len(specs) == 1 and specs[0].is_json and specs[0].name == DEFAULT_RESULT


def split_result(result: Any, count: int, name: str = DEFAULT_RESULT) -> list[Any]:
    """Return each record's part of a batched result: a sequence, or columns in mappings of any depth.

    Raises:
        ValueError: A column has not `count` rows.
    """
    if has_names(result):
        rows: list[dict[Any, Any]] = [{} for _ in range(count)]
        for key, column in result.items():
            for row, cell in zip(rows, split_result(column, count, key), strict=True):
                row[key] = cell
        return rows
    cells = list(result)
    if len(cells) != count:
        raise ValueError(f"got {len(cells)} rows of '{name}', expected one for each of {count}")
    return cells


def encode_json_results(values: Sequence[Any]) -> Array:
    """Return the tensor of an output with `encoding: JSON`, given the value of each record.

    Raises:
        JsonValueError: A value has no JSON form.
    """
    return np.array([dump_json(value).encode() for value in values], object)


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
        by_class = {type(element): element for element in value}
        has_only_scalars = all(map(np.isscalar, by_class.values()))  # one of each class then stands for all
        return set().union(*map(_list_families, by_class.values() if has_only_scalars else value))
    if find_form(value) is not None:
        return {None} if hasattr(value, "columns") else _list_families(_sample_elements(value))
    return {next((family for family in _SCALAR_FAMILIES if isinstance(value, family)), None)}


def _sample_elements(array: Any) -> list[Any]:
    """Return enough elements of an array to show the types of all."""
    if getattr(getattr(array, "dtype", None), "kind", "") == "O":
        return list(np.asarray(array, object).flat)
    return list(to_array(array).flat[:1])
