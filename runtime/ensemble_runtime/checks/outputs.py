"""Compares the raw outputs of two forms of a model, such as an engine and its reference, by their datatypes.

Each function takes the tolerance of the check, because that of a reduced precision applies to rows, and not to values.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import numpy as np

from ensemble_runtime.checks.comparators import (
    Scale,
    compare_labels,
    compare_values,
    max_magnitude,
    measure_scale,
    subsample_rows,
)
from ensemble_runtime.checks.targets import separate_targets
from ensemble_runtime.checks.tolerances import FP32, is_reduced_precision
from ensemble_runtime.util.boxes import Array


def measure_scales(batches: Iterable[Sequence[Array]], tolerance: float) -> list[Scale]:
    """Return the scale of each output over several batches. One row alone may be too near 0 to set it."""
    per_row = is_reduced_precision(tolerance)
    scales = []
    for output in zip(*batches, strict=True):
        scale = measure_scale(output, per_row=per_row, may_be_probabilities=True)
        scales.append(separate_targets(scale, output, is_reduced=per_row, may_be_probabilities=True))
    return scales


def measure_tree_scale(output: Array, *, is_classifier: bool = False) -> Scale:
    """Return the largest prediction of each target. Leaves cancel, so a small sum rounds like a large one."""
    scale = max(max_magnitude(output), float(is_classifier))
    return separate_targets(scale, [output], may_be_probabilities=True, measure=max_magnitude)


def measure_error(expected: Array, actual: Array, tolerance: float, scale: Scale) -> float:
    """Return the largest error of a float output, or the share of the labels that differ."""
    if expected.shape != actual.shape:
        return math.inf
    if expected.dtype.kind != "f":
        return float(compare_labels(expected, actual).mean())
    return float(compare_values(expected, actual, scale, per_row=is_reduced_precision(tolerance)).max(initial=0))


def are_outputs_close(
    expected: Sequence[Array], actual: Sequence[Array], tolerance: float, scales: Sequence[Scale]
) -> bool:
    """Return whether all values and labels of all outputs match."""
    outputs = zip(expected, actual, scales, strict=True)
    return all(measure_error(wanted, output, tolerance, scale) <= tolerance for wanted, output, scale in outputs)


def relative_difference(
    expected: Sequence[Array], actual: Sequence[Array], tolerance: float = FP32.relative, scales: Sequence[Scale] = ()
) -> float:
    """Return the largest error in a subsample of the float outputs. By default, this batch sets the scales.

    Labels must be equal only if there are not floats, because rounding can flip the label of a near tie.
    """
    if any(wanted.shape != output.shape for wanted, output in zip(expected, actual, strict=True)):
        return math.inf
    expected = list(map(subsample_rows, expected))
    actual = list(map(subsample_rows, actual))
    floats = [i for i, output in enumerate(expected) if output.dtype.kind == "f" and output.size]
    if not floats:
        return 0.0 if all(map(np.array_equal, expected, actual)) else math.inf
    scales = scales or measure_scales([expected], tolerance)
    return max(measure_error(expected[i], actual[i], tolerance, scales[i]) for i in floats)
