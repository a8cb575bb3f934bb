"""One comparator for each kind of output. Each returns errors: 0 for equal results, and about 1 for unrelated ones.

Both arrays have the same shape, with the batch axis first, unless a function states otherwise.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.util.boxes import CLASS, SCORE, Array, compute_iou

Scale = float | list[float]
"""The typical magnitude of an output, or of each of its columns; see `targets`."""

MAX_TARGETS = 1024
"""A wider row has one scale."""
_MAX_SAMPLED_VALUES = 100_000
_ROW_SHARE = 0.05
"""Even in FP32, a value near 0 inherits rounding errors from the large values of its row."""


def measure_differences(expected: Array, actual: Array) -> Array:
    """Return the absolute difference of each value. It is infinite if texts differ, or if only one side is NaN."""
    if actual.dtype.kind not in "biuf" or expected.dtype.kind not in "biuf":
        return np.where(expected.astype(str) == actual.astype(str), 0.0, np.inf)
    with np.errstate(invalid="ignore", over="ignore"):
        differences: Array = np.abs(np.subtract(expected, actual, dtype=np.result_type(expected, actual, np.float32)))
    are_equal = (expected == actual) | (np.isnan(expected) & np.isnan(actual))
    differences[np.isnan(differences)] = np.inf
    differences[are_equal] = 0.0
    return differences


def compare_values(expected: Array, actual: Array, scale: Scale, *, per_row: bool = False) -> Array:
    """Return the error of each value, as (rows, values), relative to that value or to `scale` if that is larger.

    Args:
        scale: The result of `measure_scale` or `separate_targets`, or 1 to compare probabilities absolutely.
        per_row: Whether errors are relative to the largest value of their row, as those of a reduced precision are.
    """
    magnitudes = _measure_magnitudes(expected)
    if isinstance(scale, list) and len(scale) != magnitudes.shape[1]:  # the shape of the rows varies
        scale = max(scale)
    peaks = _find_peaks(magnitudes, scale)
    divisors = peaks if per_row else np.maximum(magnitudes, _ROW_SHARE * peaks)
    differences = flatten_rows(measure_differences(expected, actual))
    with np.errstate(divide="ignore", over="ignore"):
        np.divide(differences, np.maximum(divisors, scale), out=differences, where=differences > 0)
    return differences


def are_values_close(expected: Array, actual: Array, tolerance: Tolerance) -> bool:
    """Return whether each float is within a tolerance that needs no scale, and all other values are equal."""
    if expected.shape != actual.shape:
        return False
    if expected.dtype.kind != "f":
        return bool(np.array_equal(expected, actual))
    return bool(np.allclose(actual, expected, tolerance.relative, tolerance.absolute, equal_nan=True))


def _find_peaks(magnitudes: Array, scale: Scale) -> Array:
    """Return the largest magnitude of each row, among the columns of the same scale."""
    if not isinstance(scale, list):
        return np.asarray(magnitudes.max(axis=1, keepdims=True, initial=0))
    peaks = np.empty_like(magnitudes)
    for shared_scale in set(scale):
        columns = np.equal(scale, shared_scale)
        peaks[:, columns] = magnitudes[:, columns].max(axis=1, keepdims=True)
    return peaks


def measure_scale(batches: Iterable[Array], *, per_row: bool = False, may_be_probabilities: bool = False) -> float:
    """Return the typical magnitude of an output, which a few large values do not change, or 0 if it has none.

    Args:
        per_row: See `compare_values`.
        may_be_probabilities: Whether an output between 0 and 1 gets its largest value as its scale. The relative error
            of a small probability is large, and does not matter.
    """
    parts = [np.zeros(0)]
    for batch in batches:
        if batch.dtype.kind not in "biuf":
            return 0.0
        values = subsample_rows(batch)
        may_be_probabilities &= not ((values < 0) | (values > 1)).any()
        magnitudes = _measure_magnitudes(values)
        parts.append(magnitudes.max(axis=1, initial=0) if per_row else magnitudes.ravel())
    magnitudes = np.concatenate(parts)
    nonzero = magnitudes[magnitudes > 0]  # sparse outputs, such as those after a ReLU, would have a median of 0
    if may_be_probabilities or not nonzero.size:
        return float(nonzero.max(initial=0))
    median = float(np.quantile(nonzero, 0.5))  # unlike `np.median`, it cannot overflow
    if not per_row:
        return median
    # The noise of a reduced precision follows the range of the ordinary rows, and does not shrink with a value.
    return min(float(np.quantile(nonzero, 0.9, method="nearest")), 3 * median)


def compare_labels(expected: Array, actual: Array, *, of_foreground: bool = False) -> Array:
    """Return the differing labels of each row, as a share of all, or of those outside its most common class."""
    expected = flatten_rows(expected)
    differing = (expected != flatten_rows(actual)).sum(axis=1)
    shares: Array = differing / max(expected.shape[1], 1)
    if of_foreground:
        for row in np.flatnonzero(differing):
            foreground = expected.shape[1] - np.unique(expected[row], return_counts=True)[1].max()
            shares[row] = differing[row] / foreground if foreground else np.inf
    return shares


def compare_boxes(expected: Array, actual: Array) -> list[tuple[Array, Array]]:
    """Match two padded lists of boxes, (boxes, 6), in any order, and return the scores and the errors of each list.

    A box's error is the share of its score that no box of its class on the other side reproduces, weighted by IoU.
    """
    expected = _remove_empty_boxes(expected)
    actual = _remove_empty_boxes(actual)
    is_same_class = expected[:, None, CLASS] == actual[None, :, CLASS]
    shared_scores = np.minimum(expected[:, None, SCORE], actual[None, :, SCORE])
    reproduced = shared_scores * compute_iou(expected, actual) * is_same_class
    sides = ((expected[:, SCORE], reproduced), (actual[:, SCORE], reproduced.T))
    return [(scores, 1 - matches.max(axis=1, initial=0) / scores) for scores, matches in sides]


def measure_lost_score(expected: Array, actual: Array) -> float:
    """Return the share of the total score that the other side's boxes of the same class do not reproduce.

    The total counts as at least one confident box, so that a single weak box at the threshold weighs little.
    """
    if not (np.isfinite(expected).all() and np.isfinite(actual).all()):
        return np.inf
    return max(float(scores @ errors / max(1.0, scores.sum())) for scores, errors in compare_boxes(expected, actual))


def flatten_rows(values: Array) -> Array:
    """Return an array as (rows, values)."""
    rows = len(np.atleast_1d(values))
    return values.reshape(rows, values.size // max(rows, 1))


def subsample_rows(values: Array) -> Array:
    """Return fixed random positions of each row, if the array is large; a mask can have millions of values."""
    rows = flatten_rows(values)
    if rows.size <= _MAX_SAMPLED_VALUES or rows.shape[1] <= MAX_TARGETS:
        return rows
    return rows[:, np.random.default_rng(0).integers(0, rows.shape[1], 1 + _MAX_SAMPLED_VALUES // len(rows))]


def max_magnitude(values: Array) -> float:
    """Return the largest absolute finite value of a subsample, or 0 if there is none."""
    return 0.0 if values.dtype.kind == "S" else float(_measure_magnitudes(subsample_rows(values)).max(initial=0))


def _measure_magnitudes(values: Array) -> Array:
    magnitudes: Array = np.abs(flatten_rows(values), dtype=np.result_type(values, np.float32))
    magnitudes[~np.isfinite(magnitudes)] = 0
    return magnitudes


def _remove_empty_boxes(boxes: Array) -> Array:
    """Remove the padding, and the boxes without an area, which do not even overlap themselves."""
    has_area = (boxes[:, 2:4] > boxes[:, :2]).all(axis=1)
    kept: Array = boxes[has_area & (boxes[:, SCORE] > 0)].astype(np.float64)
    return kept
