"""Converts the result of a combine function into the outputs of a request. Pure.

A named result is a tensor, or else JSON. If the names themselves vary, the only output is the whole result as JSON.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.functions.values import DEFAULT_RESULT, has_names
from ensemble_runtime.tables.json_values import dump_json
from ensemble_runtime.transforms.base import Array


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
    return np.array([dump_json(value).encode() for value in values], np.bytes_)
