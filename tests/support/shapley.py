"""Exact Shapley values by enumeration, and background files, for the tests of explanations."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from math import comb
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.server.explanations.background import encode_background


def compute_exact_values(predict: Callable[[np.ndarray], np.ndarray], columns: int) -> np.ndarray:
    """Return the Shapley values, given the mean result of each mask of the columns that have the record's value."""
    masks = (np.arange(2**columns)[:, None] >> np.arange(columns) & 1).astype(bool)
    worth = predict(masks)
    values = np.zeros(columns)
    for index, mask in enumerate(masks):
        for column in np.flatnonzero(~mask):
            weight = 1 / (columns * comb(columns - 1, int(mask.sum())))
            values[column] += weight * (worth[index | 1 << column] - worth[index])
    return values


def explain_exactly(function: Callable[[np.ndarray], np.ndarray], record: np.ndarray, background: np.ndarray):
    """Return the Shapley values of a function of a matrix."""

    def predict(masks: np.ndarray) -> np.ndarray:
        return np.array([function(np.where(mask, record, background)).mean() for mask in masks])

    return compute_exact_values(predict, len(record))


def write_background(folder: Path, inputs: Sequence[Mapping[str, Any]], **rows: np.ndarray) -> dict[str, Any]:
    """Write a background file, and return the field `explanation`."""
    content = encode_background([TensorSpec.model_validate(spec) for spec in inputs], rows)
    file = folder / "background.npz"
    file.write_bytes(content)
    return {"background": {"uri": file.as_uri(), "sha256": hashlib.sha256(content).hexdigest()}}
