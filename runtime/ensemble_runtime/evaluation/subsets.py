"""Combines any of the members, by the ensemble's own rule."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.combine.accumulators import ALL_ROWS, Array, WeightedSum
from ensemble_runtime.combine.rules import make_accumulator
from ensemble_runtime.config import Combination, Rule

WEIGHTED = {
    Rule.MEAN: Rule.WEIGHTED_MEAN,
    Rule.WEIGHTED_MEAN: Rule.WEIGHTED_MEAN,
    Rule.SOFT_VOTE: Rule.SOFT_VOTE,
    Rule.HARD_VOTE: Rule.HARD_VOTE,
    Rule.GEOMETRIC_MEAN: Rule.GEOMETRIC_MEAN,
}
"""Rules with weights, and the one that takes the place of a rule without them."""


@dataclass(frozen=True)
class MemberOutputs:
    """What each member put out for the same rows."""

    values: Array
    """(members, rows, *shape)."""
    weights: tuple[float, ...]
    combination: Combination

    @property
    def combinable(self) -> bool:
        """Whether some of them make an answer: a stacking model needs them all."""
        return self.combination.rule is not Rule.STACKING

    def combined(self, chosen: Sequence[int]) -> Array:
        """The answers of an ensemble of some of the members."""
        weights = [self.weights[member] for member in chosen]
        accumulator = make_accumulator(self.combination, weights, self.values.dtype)
        answers = np.empty(self.values.shape[1:], self.values.dtype)
        if accumulator.streaming:
            for position, member in enumerate(chosen):
                accumulator.add(answers, ALL_ROWS, position == 0, self.values[member], position)
            accumulator.finalise(answers, ALL_ROWS)
        else:
            accumulator.finalise(answers, ALL_ROWS, members=self.values[list(chosen)])
        return answers

    def weighted(self) -> WeightedOutputs | None:
        """The members ready for ever new weights; None where the rule has none."""
        rule = WEIGHTED.get(self.combination.rule)
        if rule is None:
            return None
        combination = self.combination.model_copy(update={"rule": rule})
        accumulator = make_accumulator(combination, [1.0] * len(self.values), np.float64)
        if not isinstance(accumulator, WeightedSum):  # a vote on labels counts them all at once
            return None
        values = self.values.astype(np.float64)
        prepared = values if accumulator.prepare is None else np.stack([accumulator.prepare(v) for v in values])
        return WeightedOutputs(prepared, accumulator)


@dataclass(frozen=True)
class WeightedOutputs:
    """What a weighted sum adds up, computed once for all weights."""

    values: Array
    accumulator: WeightedSum

    def finished(self, total: Array) -> Array:
        """Answers from a sum whose weights add up to 1."""
        finish = self.accumulator.finish
        return total if finish is None else finish(total)

    def combined(self, weights: Sequence[float]) -> Array:
        """The answers with these weights, of which one is positive."""
        shares = np.asarray(weights, np.float64)
        return self.finished(np.tensordot(shares / shares.sum(), self.values, axes=1))
