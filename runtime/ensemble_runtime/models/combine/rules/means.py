"""Arithmetic and geometric means, and the concatenation of embeddings."""

from __future__ import annotations

import math

import numpy as np

from ensemble_runtime.config import Rule
from ensemble_runtime.config.combining.rules import BUILTIN_TRAITS
from ensemble_runtime.models.combine.rules.base import (
    Accumulator,
    Array,
    BufferedAccumulator,
    ElementwiseRule,
    Shares,
    WeightedSum,
    normalise_shares,
)
from ensemble_runtime.models.members.postprocess import softmax

EPSILON = 1e-7
"""The smallest probability that enters a geometric mean."""
_LOG_OF_ZERO = -1e6
"""Finite, so that a member of weight 0 cannot veto, and so low that any real share of it still yields zero."""
_SUM_TOLERANCE = 0.02
"""The tolerance for the sum of a member's probabilities: FP16 and quantised models are imprecise."""


class WeightedMean(ElementwiseRule):
    """sum(w p) / sum(w)."""

    traits = BUILTIN_TRAITS[Rule.WEIGHTED_MEAN]

    def accumulator(self, shares: Shares) -> WeightedSum:
        term_range = 1.0 if self.to_probabilities else 1.0 + _SUM_TOLERANCE
        return WeightedSum(normalise_shares(shares), self.to_probabilities, term_range=term_range)


class SoftVote(WeightedMean):
    """The weighted mean, under its usual name for class probabilities."""

    traits = BUILTIN_TRAITS[Rule.SOFT_VOTE]


class Mean(WeightedMean):
    """The arithmetic mean, ignoring weights."""

    traits = BUILTIN_TRAITS[Rule.MEAN]

    def accumulator(self, shares: Shares) -> WeightedSum:
        return super().accumulator(np.ones_like(shares))


class GeometricMean(ElementwiseRule):
    """exp(sum(w log p) / sum(w)), renormalised.

    Probabilities are clipped at `EPSILON`, so that no member has a veto. On plain values a zero yields zero, and a
    negative value yields NaN.
    """

    traits = BUILTIN_TRAITS[Rule.GEOMETRIC_MEAN]

    def accumulator(self, shares: Shares) -> WeightedSum:
        if self.on_values:
            return WeightedSum(normalise_shares(shares), _log_values, np.exp)
        return WeightedSum(normalise_shares(shares), self._log_probabilities, softmax, -math.log(EPSILON))

    def _log_probabilities(self, values: Array) -> Array:
        probabilities = values if self.to_probabilities is None else self.to_probabilities(values)
        logarithms: Array = np.log(np.maximum(probabilities, EPSILON))
        return logarithms


class Concatenate(ElementwiseRule):
    """Joins unit vectors into one unit vector. Its cosine similarities are the weighted mean of the members' own."""

    traits = BUILTIN_TRAITS[Rule.CONCATENATE]

    def accumulator(self, shares: Shares) -> Accumulator:
        scales = np.sqrt(normalise_shares(shares)).tolist()
        return BufferedAccumulator(
            lambda values, _: np.concatenate([x * scale for x, scale in zip(values, scales, strict=True)], axis=-1)
        )


def _log_values(values: Array) -> Array:
    with np.errstate(divide="ignore", invalid="ignore"):
        logarithms: Array = np.maximum(np.log(values), _LOG_OF_ZERO)
        return logarithms
