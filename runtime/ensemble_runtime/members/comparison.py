"""Compares a member's outputs with those that it is expected to return, row by row."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.tolerances import Tolerance
from ensemble_runtime.vision.boxes import CLASS, SCORE

Row = Sequence[Array]
"""One array for each tensor, without the batch axis."""

_DISCRETE_OUTLIER_SHARE = 0.05
"""In any precision, rounding can flip the label of a near tie, or drop a box whose score is at the threshold."""
_UNMATCHED_BOX_SHARE = 0.1
"""The fraction of a row's boxes that may lack a counterpart, for the same reason."""


def split_rows(batch: Sequence[Array]) -> list[Row]:
    """Return a copy of each row of a batch. Models reuse their output buffers."""
    return [[np.array(values[row]) for values in batch] for row in range(len(batch[0]))]


def describe_mismatch(
    outputs: Sequence[TensorSpec], expected: Sequence[Row], actual: Sequence[Row], tolerance: Tolerance
) -> str | None:
    """Return the first output that differs in more rows than the tolerance allows, or None if there is none."""
    for index, spec in enumerate(outputs):
        if spec.is_derived:  # computed on the host, from an output that is compared
            continue
        expected_rows = [row[index] for row in expected]
        actual_rows = [row[index] for row in actual]
        mismatch = _compare_output(spec, expected_rows, actual_rows, tolerance)
        if mismatch is not None:
            return f"output '{spec.name}' {mismatch}"
    return None


def _compare_output(
    spec: TensorSpec, expected: Sequence[Array], actual: Sequence[Array], tolerance: Tolerance
) -> str | None:
    pairs = list(zip(expected, actual, strict=True))
    for wanted, found in pairs:
        if wanted.shape != found.shape:
            return f"has rows of shape {list(found.shape)}, expected {list(wanted.shape)}"
    discrete = Tolerance(tolerance.relative, max(tolerance.outlier_share, _DISCRETE_OUTLIER_SHARE))
    detail = ""
    if spec.kind is OutputKind.DETECTION:
        differing = sum(not _are_boxes_close(wanted, found, tolerance.relative) for wanted, found in pairs)
        allowed = discrete.count_allowed_outliers(len(pairs))
    elif spec.labels:
        differing = sum(bool(np.mean(wanted != found) > tolerance.relative) for wanted, found in pairs)
        allowed = discrete.count_allowed_outliers(len(pairs))
    else:
        limit = tolerance.relative * max(map(_find_magnitude, expected))
        differences = [_find_difference(wanted, found) for wanted, found in pairs]
        differing = sum(difference > limit for difference in differences)
        allowed = tolerance.count_allowed_outliers(len(pairs))
        detail = f", by up to {max(differences):.3g} where {limit:.3g} is allowed"
    return f"differs in {differing} of {len(pairs)} rows{detail}" if differing > allowed else None


def _find_magnitude(values: Array) -> float:
    """Return the largest absolute finite value."""
    floats = values.astype(np.float64)
    return float(np.abs(floats[np.isfinite(floats)]).max(initial=0))


def _find_difference(expected: Array, actual: Array) -> float:
    """Return the largest absolute difference. NaN equals NaN, and is infinitely far from any number."""
    wanted = expected.astype(np.float64).ravel()
    found = actual.astype(np.float64).ravel()
    is_equal = (wanted == found) | (np.isnan(wanted) & np.isnan(found))
    largest = float(np.abs(wanted[~is_equal] - found[~is_equal]).max(initial=0))
    return np.inf if np.isnan(largest) else largest


def _are_boxes_close(expected: Array, actual: Array, relative: float) -> bool:
    """Compare two padded lists of boxes in any order, because rounding swaps boxes of similar scores."""
    if np.isnan(expected).any() or np.isnan(actual).any():
        return np.array_equal(np.isnan(expected), np.isnan(actual))
    wanted = expected[expected[:, SCORE] > 0].astype(np.float64)
    found = actual[actual[:, SCORE] > 0].astype(np.float64)
    limits = np.full(wanted.shape[1], relative * _find_magnitude(wanted[:, :SCORE]))
    limits[SCORE] = relative
    limits[CLASS] = 0

    def count_unmatched(boxes: Array, others: Array) -> int:
        return sum(not (np.abs(others - box) <= limits).all(axis=1).any() for box in boxes)

    unmatched = count_unmatched(wanted, found) + count_unmatched(found, wanted)
    return unmatched <= _UNMATCHED_BOX_SHARE * (len(wanted) + len(found))
