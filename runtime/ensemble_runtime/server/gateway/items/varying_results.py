"""Removes the parts of results that change with each call, so that no analysis judges them. Pure."""

from __future__ import annotations

import json
from collections.abc import Collection

import numpy as np

from ensemble_runtime.checks.json_leaves import clear_json_parts
from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.programs.transforms.base import Array


def clear_output(values: Array, varying: Collection[tuple[str, ...]], *, is_json: bool) -> Array:
    """Return one output of some records with constants for these parts; see `FunctionsOptions.list_varying_keys`."""
    if is_json and varying:
        texts = [dump_json(clear_json_parts(json.loads(text), varying)).encode() for text in values.ravel().tolist()]
        return np.array(texts, object).reshape(values.shape)
    if () in varying:
        return np.full_like(values, b"" if values.dtype.kind in "OS" else 0)
    return values
