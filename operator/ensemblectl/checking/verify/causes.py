"""Explains a mismatch with `--expected`. A cause is named only if it reproduces the user's predictions. Pure."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from ensemble_runtime.checks.differences import ValuePair
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemblectl.checking.verify.expected import Array, pair_output
from ensemblectl.checking.verify.rows import Arrays

_MIN_ROWS_PER_WEIGHT = 3
"""Enough weights fit any few rows."""
_MAX_FITTED_VALUES = 100_000
_WEIGHT_SLACK = 0.01


def explain_mismatch(
    output: str, spec: TensorSpec | None, values: ValuePair, served: Arrays, tolerance: float
) -> str | None:
    """Return the change that makes the served values of an output equal to the expected ones, if a usual one does.

    Args:
        served: The response, which may have each member's own values as OUTPUT@MEMBER.
    """
    has_numbers = values.expected.dtype.kind == "f" and values.served.dtype.kind == "f"
    has_boxes = spec is not None and spec.kind is OutputKind.DETECTION
    if has_boxes or not has_numbers or not np.isfinite(values.expected).all():
        return None

    members = {}
    for key, own in served.items():
        name, _, member = key.partition("@")
        if name == output and member:
            members[member] = pair_output(output, spec, values.expected, own).served
    return _explain_by_order(values, tolerance) or _explain_by_rule(values, members, tolerance)


def _explain_by_order(values: ValuePair, tolerance: float) -> str | None:
    def is_permuted(axis: int) -> bool:
        ordered = replace(values, expected=np.sort(values.expected, axis), served=np.sort(values.served, axis))
        return not ordered.find_mismatches(tolerance).any()

    if values.class_axis is not None and is_permuted(values.class_axis):
        return "the classes are in another order; name the columns after them"
    return "the same values are in another order of rows" if is_permuted(0) else None


def _explain_by_rule(values: ValuePair, members: Arrays, tolerance: float) -> str | None:
    def is_match(combined: Array) -> bool:
        return not replace(values, served=combined).find_mismatches(tolerance).any()

    if len(members) < 2 or values.expected.size > _MAX_FITTED_VALUES:
        return None
    stacked = np.stack(list(members.values()), axis=-1).astype(np.float64)
    if is_match(np.median(stacked, axis=-1)):
        return "the median of the members matches; set `combination.rule: Median`"
    weights = _fit_weights(stacked, values.expected)
    if weights is None or not is_match(stacked @ weights):
        return None
    listed = ", ".join(f"{name} {abs(weight):.3f}" for name, weight in zip(members, weights, strict=True))
    return f"the rule WeightedMean matches, with the weights {listed}"


def _fit_weights(stacked: Array, expected: Array) -> Array | None:
    """Return the weights of the closest mean of the members, which are on the last axis."""
    count = stacked.shape[-1]
    if len(expected) < _MIN_ROWS_PER_WEIGHT * count or not np.isfinite(stacked).all():
        return None
    weights, *_ = np.linalg.lstsq(stacked.reshape(-1, count), expected.ravel(), rcond=None)
    is_mean = weights.min() > -_WEIGHT_SLACK and abs(weights.sum() - 1) < _WEIGHT_SLACK
    return weights if is_mean else None
