"""Compares served values with expected ones, row by row. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.checks.comparators import (
    Scale,
    compare_values,
    measure_differences,
    measure_lost_score,
    measure_scale,
)
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.targets import separate_targets
from ensemble_runtime.checks.tolerances import Tolerance, is_reduced_precision

Array = NDArray[Any]


@dataclass(frozen=True)
class ValuePair:
    """The expected and the served values of one output, in one shape, with the batch axis first."""

    expected: Array
    served: Array
    are_probabilities: bool = False
    class_axis: int | None = None
    """The axis of a distribution over classes. Probabilities without one are independent yes-or-no questions."""

    def measure_differences(self) -> Array:
        """Return the absolute difference of each value. It is infinite if labels differ, or if only one side is NaN."""
        return measure_differences(self.expected, self.served)

    def find_mismatches(self, tolerance: float) -> NDArray[np.bool_]:
        """Return, for each row, whether one of its values differs by more than the tolerance.

        The tolerance is absolute for probabilities, relative for other floats, and does not apply to labels.
        """
        if self.served.dtype.kind != "f" or self.expected.dtype.kind not in "biuf":
            return _any_in_row(self.measure_differences() > 0)
        scale: Scale = 1.0
        if not self.are_probabilities:
            batches = [self.expected]
            scale = separate_targets(measure_scale(batches), batches, is_reduced=is_reduced_precision(tolerance))
        return _any_in_row(compare_values(self.expected, self.served, scale or 1.0) > tolerance)

    def find_class_changes(self) -> NDArray[np.bool_]:
        """Return, for each row, whether the most probable class differs."""
        if self.class_axis is not None:
            return _any_in_row(self.expected.argmax(self.class_axis) != self.served.argmax(self.class_axis))
        if self.are_probabilities:
            return _any_in_row((self.expected > 0.5) != (self.served > 0.5))
        if self.served.dtype.kind != "f":
            return _any_in_row(self.measure_differences() > 0)
        return np.zeros(len(self.served), np.bool_)


class BoxPair(ValuePair):
    """Padded lists of boxes, (rows, boxes, 6). The sides may differ in their order and their padding."""

    def measure_differences(self) -> Array:
        """Return the share of each row's score that the other side does not reproduce."""
        return np.array(list(map(measure_lost_score, self.expected, self.served)))

    def find_mismatches(self, tolerance: float) -> NDArray[np.bool_]:
        return self.measure_differences() > tolerance


def summarize_differences(output: str, values: ValuePair, rows: Array, tolerance: Tolerance) -> Comparison:
    """Return the result for one output; `rows` has the index of each compared row in the user's file."""
    mismatched = rows[values.find_mismatches(tolerance.relative)]
    return Comparison(
        output=output,
        rows=len(rows),
        tolerance=tolerance.relative,
        largest_difference=float(values.measure_differences().max(initial=0.0)),
        mismatched_rows=mismatched.tolist(),
        changed_class_rows=rows[values.find_class_changes()].tolist(),
        is_mismatch=len(mismatched) > tolerance.count_allowed_outliers(len(rows)),
    )


def add_negative_class(probabilities: Array) -> Array:
    """Return the probabilities of a binary classifier in two columns, whether it has one or two."""
    columns = probabilities.reshape(len(probabilities), -1)
    if columns.shape[1] != 1:
        return columns
    return np.hstack((1 - columns, columns))


def _any_in_row(flags: Array) -> NDArray[np.bool_]:
    return np.asarray(flags.any(axis=tuple(range(1, flags.ndim))))
