"""Decides whether two calls of the user's code have returned the same, apart from rounding.

The verdict is that of `checks.batching`, which also guards the batches of a server. This module only converts
DataFrames, sparse matrices and results into the arrays that it takes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.batching import MAX_NEIGHBOURS, is_same_row
from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.programs.functions.layout import Form
from ensemble_runtime.programs.functions.structures import find_form, to_array
from ensemble_runtime.programs.transforms.base import Array
from ensemblectl.saving.reading.plain_results import Result, is_json_result
from ensemblectl.saving.running.plain import EnsembleRun, Flat


def is_same_run(run: EnsembleRun, other: EnsembleRun) -> bool:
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


def are_same_results(expected: Sequence[Result], actual: Sequence[Result], batch: Sequence[Result] = ()) -> bool:
    """Return whether a function has returned the same for each record.

    If `expected` is a part of a batch, pass all of it as `batch`, to get the same verdict as a server.
    """
    neighbours = (batch or expected)[:MAX_NEIGHBOURS]
    for one, other in zip(expected, actual, strict=True):
        if one.keys() != other.keys():
            return False
        for name, values in one.items():
            is_json = is_json_result(values) and is_json_result(other[name])
            rows = [result[name] for result in neighbours if name in result]
            if is_json:
                rows = list(filter(is_json_result, rows))
            if not is_same_row(values, other[name], rows, is_json=is_json):
                return False
    return True


def is_same_value(one: Flat, other: Flat, batch: Flat | None = None) -> bool:
    """Return whether two results of a preprocessing function are equal. For `batch`, see `are_same_results`."""
    if one.structure != other.structure:
        return False
    return all(map(_is_same_leaf, one.leaves, other.leaves, (batch or one).leaves))


def is_padded(among_others: Flat, alone: Flat) -> bool:
    """Return whether arrays differ in length, as tokens do. Only the member can show whether that matters."""
    if among_others.structure != alone.structure or any(find_form(leaf) is Form.FRAME for leaf in alone.leaves):
        return False
    return any(np.shape(one) != np.shape(other) for one, other in zip(among_others.leaves, alone.leaves, strict=True))


def _is_same_leaf(one: Any, other: Any, batch: Any) -> bool:
    leaves = (one, other, batch)
    forms = set(map(find_form, leaves))
    if forms == {Form.SPARSE} and one.shape == other.shape:
        return _is_same_sparse(one.tocsr(), other.tocsr(), batch.tocsr())
    if forms != {Form.FRAME}:
        return _are_same_rows(*map(to_array, leaves))
    return list(one.columns) == list(other.columns) and _are_same_rows(*map(_to_cells, leaves))


def _is_same_sparse(one: Any, other: Any, batch: Any) -> bool:
    """Convert only the columns that a row uses, because the whole matrix may not fit in memory."""
    batch = batch[:MAX_NEIGHBOURS]
    for row in np.unique((one != other).nonzero()[0]):
        columns = np.union1d(one[[row]].indices, other[[row]].indices)
        parts = (one[[row]], other[[row]], batch)
        if not _are_same_rows(*(part[:, columns].toarray() for part in parts)):
            return False
    return True


def _to_cells(frame: Any) -> Array:
    """Return a DataFrame as an array, without rounding its integers."""
    has_only_floats = all(dtype.kind == "f" for dtype in frame.dtypes)
    return np.asarray(frame.to_numpy(np.float64, na_value=np.nan) if has_only_floats else frame.to_numpy(object))


def _are_same_rows(one: Array, other: Array, batch: Array) -> bool:
    if one.shape != other.shape:
        return False
    if one.dtype.kind in "biuf" and one.dtype == other.dtype and np.array_equal(one, other, equal_nan=True):
        return True
    one, other, batch = np.atleast_1d(one, other, batch)
    return all(is_same_row(one[row, ...], other[row, ...], batch) for row in range(len(one)))
