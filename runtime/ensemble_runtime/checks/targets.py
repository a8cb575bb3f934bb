"""Finds the columns of an output that have scales of their own, such as a rate beside a price. Pure.

A logit can be near 0 too, and then still has the rounding errors of its neighbors. Most checks do not know the kind of
an output, so the values decide: a target is small in every row, and also varies less than the larger columns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from ensemble_runtime.checks.comparators import MAX_TARGETS, Scale, flatten_rows, measure_scale
from ensemble_runtime.checks.distributions import is_distribution
from ensemble_runtime.checks.tolerances import ROUNDED_DISTRIBUTION
from ensemble_runtime.util.boxes import Array

_MAX_CHANCE = 1e-4
"""The probability with which an output of like columns may be split by mistake."""
_MAX_RATIO = 0.5
_MAX_REDUCED_RATIO = 0.1
_MAX_REDUCED_TARGETS = 64
"""With few bits, the small columns of embeddings and of detectors do not keep their relative accuracy."""
_MIN_SCALE = 1e-3
"""The error of an activation such as the sigmoid is absolute, however small its result."""
_TAIL = 0.1
"""This share of extreme rows does not change a column's size."""


def separate_targets(
    scale: float,
    batches: Sequence[Array],
    *,
    is_reduced: bool = False,
    may_be_probabilities: bool = False,
    measure: Callable[[Array], float] | None = None,
) -> Scale:
    """Return a scale for each column if their sizes evidently differ, and otherwise `scale`.

    Args:
        scale: The scale of the whole output.
        is_reduced: Whether the comparison is for fewer bits than FP32 has.
        may_be_probabilities: Whether an output between 0 and 1 keeps one scale.
        measure: Returns the scale of some columns, instead of `measure_scale`.
    """
    table = _join_rows(batches, _MAX_REDUCED_TARGETS if is_reduced else MAX_TARGETS)
    if table is None or _has_log_probabilities(table):
        return scale
    if may_be_probabilities and table.min() >= 0 and table.max() <= 1:
        return scale
    groups = _group_columns(table, _MAX_REDUCED_RATIO if is_reduced else _MAX_RATIO)
    if len(groups) == 1:
        return scale

    scales = np.zeros(table.shape[1])
    for columns in groups:
        values = table[:, columns]
        scales[columns] = measure(values) if measure else measure_scale([values], per_row=is_reduced)
    scales[groups[0]] = np.maximum(scales[groups[0]], scale)
    floor = min(_MIN_SCALE, scales.max())
    return list(map(float, np.maximum(scales, floor)))


def _join_rows(batches: Sequence[Array], max_columns: int) -> Array | None:
    """Return all rows with 0 in place of NaN and infinity, or None unless they are floats in the same few columns."""
    tables = [flatten_rows(batch) for batch in batches if batch.size]
    widths = {table.shape[1] for table in tables}
    if len(widths) != 1 or not 1 < widths.pop() <= max_columns:
        return None
    if any(table.dtype.kind != "f" for table in tables):
        return None
    return np.nan_to_num(np.concatenate(tables, dtype=np.float64), posinf=0, neginf=0)


def _has_log_probabilities(table: Array) -> bool:
    return bool(table.max() <= 0 and is_distribution(np.exp(table), tolerance=ROUNDED_DISTRIBUTION))


def _group_columns(table: Array, max_ratio: float) -> list[Array]:
    """Return the indices of the columns that are like the largest one, then of those like the next, and so on."""
    tail = int(_TAIL * len(table))
    ordered = np.sort(table, axis=0) / 2  # halved, so that no difference overflows
    is_sparse = (ordered[tail] == 0) & (ordered[-1 - tail] == 0)
    low = np.where(is_sparse, ordered[0], ordered[tail])
    high = np.where(is_sparse, ordered[-1], ordered[-1 - tail])
    sizes = np.maximum(-low, high)
    spreads = high - low
    # Repeated rows and the zeros of a ReLU are no further evidence.
    samples = 1 + np.count_nonzero(np.diff(ordered, axis=0), axis=0) - (ordered == 0).any(axis=0)

    groups = []
    columns = np.arange(table.shape[1])
    while columns.size:
        size_ratios = _divide_by_largest(sizes[columns])
        ratios = np.maximum(size_ratios, _divide_by_largest(spreads[columns]))
        # By chance, a value is below a fraction r of its like with a probability of about r.
        chances = np.where(ratios < max_ratio, ratios ** samples[columns], 1.0)
        is_unlikely = table.shape[1] * np.minimum(chances, size_ratios) < _MAX_CHANCE
        is_smaller = is_unlikely & (sizes[columns] > 0)
        groups.append(columns[~is_smaller])
        columns = columns[is_smaller]
    return groups


def _divide_by_largest(values: Array) -> Array:
    ratios: Array = values / (values.max() or 1.0)
    return ratios
