"""Compares a member's outputs with those that it is expected to return, row by row."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import compare_boxes, compare_labels, compare_values, measure_scale
from ensemble_runtime.checks.targets import separate_targets
from ensemble_runtime.checks.tolerances import Tolerance, is_reduced_precision
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.util.boxes import Array

Row = Sequence[Array]
"""One array for each tensor, without the batch axis."""

_BOX_SIDES = 4
"""Each side adds its own error to the IoU."""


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
        expected_rows = [np.expand_dims(row[index], 0) for row in expected]
        actual_rows = [np.expand_dims(row[index], 0) for row in actual]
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
            return f"has rows of shape {list(found.shape[1:])}, expected {list(wanted.shape[1:])}"
    discrete = Tolerance(tolerance.relative, max(tolerance.outlier_share, tolerances.DISCRETE_OUTLIER_SHARE))
    detail = ""
    if spec.kind is OutputKind.DETECTION:
        differing = sum(not _are_boxes_close(wanted[0], found[0], tolerance.relative) for wanted, found in pairs)
        allowed = discrete.count_allowed_outliers(len(pairs))
    elif spec.labels:
        differing = sum(float(compare_labels(wanted, found).mean()) > tolerance.relative for wanted, found in pairs)
        allowed = discrete.count_allowed_outliers(len(pairs))
    else:
        errors = _measure_row_errors(spec, expected, actual, tolerance)
        differing = sum(error > tolerance.relative for error in errors)
        allowed = tolerance.count_allowed_outliers(len(pairs))
        detail = f", by up to {max(errors):.2%} where {tolerance.relative:.2%} is allowed"
    return f"differs in {differing} of {len(pairs)} rows{detail}" if differing > allowed else None


def _measure_row_errors(
    spec: TensorSpec, expected: Sequence[Array], actual: Sequence[Array], tolerance: Tolerance
) -> list[float]:
    per_row = is_reduced_precision(tolerance.relative)
    may_be_probabilities = spec.kind is None or spec.has_probabilities
    typical = measure_scale(expected, per_row=per_row, may_be_probabilities=may_be_probabilities)
    scale = separate_targets(typical, expected, is_reduced=per_row, may_be_probabilities=may_be_probabilities)
    pairs = zip(expected, actual, strict=True)
    return [float(compare_values(*pair, scale, per_row=per_row).max(initial=0)) for pair in pairs]


def _are_boxes_close(expected: Array, actual: Array, relative: float) -> bool:
    """Compare two padded lists of boxes in any order, because rounding swaps boxes of similar scores."""
    if not (np.isfinite(expected).all() and np.isfinite(actual).all()):
        return np.array_equal(np.isfinite(expected), np.isfinite(actual))
    errors = np.concatenate([errors for _, errors in compare_boxes(expected, actual)])
    return bool((errors > _BOX_SIDES * relative).sum() <= tolerances.UNMATCHED_BOX_SHARE * len(errors))
