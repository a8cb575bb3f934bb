"""Decides whether two calls of the user's code have returned the same, apart from rounding."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ensemble_runtime.compare import tolerances
from ensemble_runtime.compare.outputs import relative_difference
from ensemble_runtime.functions.layout import Form
from ensemble_runtime.functions.structures import find_form, to_array
from ensemble_runtime.tables.json_values import JsonText, pair_json_leaves
from ensemble_runtime.transforms.base import Array
from ensemblectl.saving.reading.records.plain_results import Result
from ensemblectl.saving.reading.records.value_types import identify_null
from ensemblectl.saving.running.plain import Flat, Run

_ROUNDING = 1e-5
"""A matrix product may round one row differently in another batch."""


def is_same_run(run: Run, other: Run) -> bool:
    """Return whether the functions and the members have returned the same in two runs."""
    return (
        all(map(is_same_value, run.arguments, other.arguments))
        and all(is_same_output(flat, other.outputs[name]) for name, flat in run.outputs.items())
        and are_same_results(run.results, other.results)
    )


def is_same_output(expected: Flat, actual: Flat, tolerance: float = tolerances.FP32.relative) -> bool:
    """Return whether two outputs of a model differ only by rounding."""
    if expected.structure != actual.structure:
        return False
    pairs = zip(map(np.atleast_1d, expected.leaves), map(np.atleast_1d, actual.leaves), strict=True)
    return all(relative_difference([one], [other], tolerance) <= tolerance for one, other in pairs)


def are_same_results(expected: Sequence[Result], actual: Sequence[Result]) -> bool:
    """Return whether the combine function has returned the same for each record."""
    for one, other in zip(expected, actual, strict=True):
        if one.keys() != other.keys() or not all(_is_same_array(one[name], other[name]) for name in one):
            return False
    return True


def is_same_value(one: Flat, other: Flat) -> bool:
    """Return whether two results of a preprocessing function are equal."""
    return one.structure == other.structure and all(map(_is_same_leaf, one.leaves, other.leaves))


def is_padded(among_others: Flat, alone: Flat) -> bool:
    """Return whether arrays differ in length, as tokens do. Only the member can show whether that matters."""
    if among_others.structure != alone.structure or any(find_form(leaf) is Form.FRAME for leaf in alone.leaves):
        return False
    return any(np.shape(one) != np.shape(other) for one, other in zip(among_others.leaves, alone.leaves, strict=True))


def _is_same_leaf(one: Any, other: Any) -> bool:
    if find_form(one) is Form.SPARSE and find_form(other) is Form.SPARSE and one.shape == other.shape:
        entries = ((one != 0) + (other != 0)).nonzero()
        return not len(entries[0]) or _is_same_array(np.ravel(one.tocsr()[entries]), np.ravel(other.tocsr()[entries]))
    if find_form(one) is not Form.FRAME or find_form(other) is not Form.FRAME:
        return _is_same_array(to_array(one), to_array(other))
    if list(one.columns) != list(other.columns):
        return False
    return _is_same_array(_to_cells(one), _to_cells(other))


def _to_cells(frame: Any) -> Array:
    """Return a DataFrame as an array, without rounding its integers."""
    has_only_floats = all(dtype.kind == "f" for dtype in frame.dtypes)
    return np.asarray(frame.to_numpy(np.float64, na_value=np.nan) if has_only_floats else frame.to_numpy(object))


def _is_same_array(one: Array, other: Array) -> bool:
    if one.shape != other.shape:
        return False
    if one.dtype.kind in "biuf" and other.dtype.kind in "biuf":
        return bool(np.allclose(one, other, rtol=_ROUNDING, atol=_measure_noise(one), equal_nan=True))
    if one.dtype.kind in "Mm" and other.dtype.kind == one.dtype.kind:
        return bool(np.array_equal(one, other, equal_nan=True))
    return all(map(_is_same_scalar, one.flat, other.flat))


def _measure_noise(values: Array) -> Array | float:
    """Return the absolute tolerance of each column. A sum whose terms cancel rounds like the column's other values."""
    if values.ndim < 2 or values.dtype.kind != "f" or not values.size:
        return _ROUNDING / 10
    magnitudes = np.nan_to_num(np.abs(values), posinf=0)
    return np.asarray(np.maximum(_ROUNDING / 10, _ROUNDING * np.median(magnitudes, axis=0)))


def _is_same_scalar(one: Any, other: Any) -> bool:
    if identify_null(one) or identify_null(other):
        return bool(identify_null(one) and identify_null(other))
    if isinstance(one, JsonText) and isinstance(other, JsonText) and one != other:
        leaves = pair_json_leaves(one, other)
        return leaves is not None and all(_is_same_scalar(first, second) for _, first, second in leaves)
    if one == other:
        return True
    are_floats = isinstance(one, float | np.floating) and isinstance(other, float | np.floating)
    return are_floats and _is_same_array(np.array(one), np.array(other))
