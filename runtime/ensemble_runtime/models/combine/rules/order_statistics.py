"""Elementwise order statistics. They ignore weights, and renormalise distributions."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.config import Rule
from ensemble_runtime.config.combining.rules import BUILTIN_TRAITS
from ensemble_runtime.models.combine.rules.base import (
    Accumulator,
    Array,
    ElementwiseMaximum,
    ElementwiseRule,
    Shares,
    renormalise,
    restore_nan,
)


class Median(ElementwiseRule):
    """The median of the members' values."""

    traits = BUILTIN_TRAITS[Rule.MEDIAN]

    def accumulator(self, shares: Shares) -> Accumulator:
        return self.reduce_with(lambda values: np.median(values, axis=0))


class TrimmedMean(ElementwiseRule):
    """The mean without the floor(trim * members) lowest and highest values."""

    traits = BUILTIN_TRAITS[Rule.TRIMMED_MEAN]

    def accumulator(self, shares: Shares) -> Accumulator:
        return self.reduce_with(self._trimmed_mean)

    def _trimmed_mean(self, values: Array) -> Array:
        count = len(values)
        cut = int(self.combination.trim * count + 1e-9)  # 0.29 * 100 is 28.999..., and should be 29
        mean: Array = np.sort(values, axis=0)[cut : count - cut].mean(axis=0)
        return restore_nan(mean, values)


class Maximum(ElementwiseRule):
    """The largest of the members' values."""

    traits = BUILTIN_TRAITS[Rule.MAXIMUM]

    def accumulator(self, shares: Shares) -> Accumulator:
        return ElementwiseMaximum(self.to_probabilities, None if self.on_values else renormalise)


class Minimum(ElementwiseRule):
    """The smallest of the members' values."""

    traits = BUILTIN_TRAITS[Rule.MINIMUM]

    def accumulator(self, shares: Shares) -> Accumulator:
        return self.reduce_with(lambda values: values.min(axis=0))
