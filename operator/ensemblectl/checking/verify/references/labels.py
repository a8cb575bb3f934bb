"""Compares the served labels of a member with those of its library's `predict`. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.differences import ValuePair, summarize_differences
from ensemble_runtime.checks.tolerances import Tolerance
from ensemblectl.checking.verify.references.libraries.base import Array


@dataclass(frozen=True)
class LibraryLabels:
    """The labels of a classifier, with its classes in the order of the served output."""

    rows: Array
    probabilities: ValuePair
    classes: Sequence[str]
    predicted: Array | None
    """The class indices from the library's `predict`, if it has one."""

    def count_own_decisions(self) -> int:
        """Return how often `predict` does not return a most probable class, as with a tuned threshold."""
        if self.predicted is None:
            return 0
        expected = self.probabilities.expected
        return int((expected[np.arange(len(expected)), self.predicted] < expected.max(axis=1)).sum())

    def compare(self, output: str, served: Array) -> Comparison:
        """Compare a label output. Rows whose class the comparison of the probabilities has judged are left out."""
        scores = self.probabilities.expected
        is_decided = ~self.probabilities.find_class_changes() & ~np.isnan(scores).any(axis=1)
        if self.probabilities.class_axis is None:
            expected = scores > 0.5
        else:
            is_decided &= (scores == scores.max(axis=1, keepdims=True)).sum(axis=1) == 1
            expected = self._name_classes(scores.argmax(axis=1) if self.predicted is None else self.predicted, served)
        values = ValuePair(expected[is_decided], served.reshape(expected.shape)[is_decided])
        return summarize_differences(output, values, self.rows[is_decided], Tolerance(0.0))

    def _name_classes(self, indices: Array, served: Array) -> Array:
        if len(self.classes) != self.probabilities.expected.shape[1]:
            return indices
        names: Array = np.array(self.classes)[indices]
        if served.dtype.kind in "OSU":
            return names
        are_integers = all(name.removeprefix("-").isdecimal() for name in self.classes)
        return names.astype(np.float64) if are_integers else indices
