"""Early exit for cascades: sums members stage by stage, and finds the rows that need no further members.

A row exits when the remaining members cannot change its class, or when its confidence passes a threshold.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Certainty, Combination
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.models.combine.rules.base import Array, Rows, WeightedSum
from ensemble_runtime.models.combine.rules.registry import make_accumulator

_TOLERANCE = 1e-5
"""The tolerance for rounding errors in FP32 sums."""

_MIN_PROBABILITY = 1e-30
"""Replaces 0 in logarithms, without affecting the entropy."""

_SCALAR_CLASSES = 64
"""Up to this many classes, Python finds the margin of a single row faster than numpy."""

_NO_ROWS, _FIRST_ROW = np.arange(0), np.arange(1)


@dataclass(frozen=True, slots=True)
class ExitThreshold:
    """The exit criteria after one stage. A row exits if it passes either."""

    share: float
    """The share of the total weight that has run so far."""
    lead: float
    """The threshold for the top class's margin in the sums."""
    min_confidence: float | None = None
    """The threshold for `StagedSum.confidence`, or None if only the margin counts."""

    def is_passed(self, lead: Array, confidence: Array | None) -> NDArray[np.bool_]:
        """Return whether each row exits. A row with a NaN margin never does."""
        certain: NDArray[np.bool_] = lead > self.lead
        if self.min_confidence is None or confidence is None:
            return certain
        return certain | ((confidence > self.min_confidence) & (lead >= 0))


class StagedSum:
    """Sums the members' class scores, and compares the top class's margin with what the other members can add.

    Every rule that supports cascades is a weighted sum of probabilities, votes or logarithms. If thresholds measure
    votes and the rule does not, a total holds the vote counts after the sums, along the last axis.
    """

    def __init__(
        self, combination: Combination, weights: Sequence[float], certainty: Certainty = Certainty.MARGIN
    ) -> None:
        accumulator = make_accumulator(combination, weights, np.float64)
        assert isinstance(accumulator, WeightedSum)  # required of rules that support cascades
        self._sum = accumulator
        self.certainty = certainty
        """The confidence measure of the thresholds."""
        self._term_range = accumulator.term_range
        self.counts_votes = certainty is Certainty.VOTES and not rule_traits(combination.rule).votes
        """Whether totals also hold vote counts."""

    def add(self, total: Array, rows: Rows, members: Sequence[int], values: Sequence[Array]) -> None:
        """Add the members' `values`, which cover all rows, to the given rows of `total`."""
        for member, stacked in zip(members, values, strict=True):  # one at a time, to bound memory
            total[rows] += self.sum_of([member], [stacked[rows]])

    def sum_of(self, members: Sequence[int], values: Sequence[Array]) -> Array:
        """Return the total of the given members' values."""
        stacked, prepare = np.array(values), self._sum.prepare
        shares = np.array([self._sum.shares[member] for member in members])

        def summed(values: Array) -> Array:
            total: Array = (shares @ values.reshape(len(stacked), -1)).reshape(stacked.shape[1:])
            return total

        sums = summed(stacked if prepare is None else prepare(stacked))
        if not self.counts_votes:
            return sums
        votes = stacked.argmax(axis=-1)[..., None] == np.arange(stacked.shape[-1])
        return np.concatenate((sums, summed(votes)), axis=-1)

    def empty(self, shape: tuple[int, ...]) -> Array:
        """Return an empty total for outputs of this shape."""
        return np.zeros((*shape[:-1], shape[-1] * (1 + self.counts_votes)))

    def sums(self, total: Array) -> Array:
        """Return a total without its vote counts."""
        return total[..., : total.shape[-1] // 2] if self.counts_votes else total

    def share(self, members: Sequence[int]) -> float:
        """Return the members' share of the total weight."""
        return sum(self._sum.shares[member] for member in members)

    def bar(self, share: float, threshold: float | None = None, *, widened: float = 0.0) -> ExitThreshold:
        """Return the exit criteria after a stage.

        Args:
            share: The share of the total weight that has run.
            threshold: The confidence at which a row exits. With None, only rows whose class is certain exit.
            widened: How far to move the threshold towards certainty, from 0 to 1.
        """
        certain = self._term_range * max(0.0, 1.0 - share) + _TOLERANCE
        if threshold is None:
            return ExitThreshold(share, certain)
        if self.certainty is Certainty.MARGIN:
            enough = (threshold - _TOLERANCE) * share
            return ExitThreshold(share, min(certain, enough + widened * max(0.0, certain - enough)))
        if self.certainty is Certainty.ENTROPY:
            return ExitThreshold(share, certain, -threshold * (1.0 - widened))
        return ExitThreshold(share, certain, threshold + widened * max(0.0, 1.0 - threshold) + _TOLERANCE)

    def undecided(self, total: Array, bar: ExitThreshold) -> NDArray[np.intp]:
        """Return the indices of the rows that do not exit, because at least one of their positions is undecided."""
        if len(total) == 1 and total.ndim == 2 and total.size <= _SCALAR_CLASSES:
            return _NO_ROWS if self._can_exit(total, bar) else _FIRST_ROW
        lead = self.lead(total)
        left: NDArray[np.intp] = (~bar.is_passed(lead, None)).nonzero()[0]
        if bar.min_confidence is None or not len(left):
            return left
        return left[~bar.is_passed(lead[left], self.confidence(total[left], bar.share))]

    def _can_exit(self, row: Array, bar: ExitThreshold) -> bool:
        """Return whether a single row exits, with fewer numpy calls."""
        sums = self.sums(row)[0].tolist()
        if math.isnan(sum(sums)):  # NaN cannot be sorted
            return False
        *_, second, first = sorted(sums)
        return first - second > bar.lead or (
            bar.min_confidence is not None and bool(self.confidence(row, bar.share)[0] > bar.min_confidence)
        )

    def lead(self, total: Array) -> Array:
        """Return each row's margin between the two top classes, as the minimum over its positions."""
        ranked = self.sums(total).copy()
        ranked.partition(-2, axis=-1)
        return _min_per_row(ranked[..., -1] - ranked[..., -2])

    def confidence(self, total: Array, share: float) -> Array:
        """Return each row's confidence, as the minimum over its positions. Entropy is negated, so higher is surer."""
        if self.certainty is Certainty.MARGIN:
            return self.lead(total)
        if self.certainty is Certainty.ENTROPY:
            return _min_per_row(-_entropy(self.answers(total, share)))
        sums = self.sums(total)
        votes = total[..., total.shape[-1] // 2 :] if self.counts_votes else total
        chosen = np.take_along_axis(votes, sums.argmax(axis=-1)[..., None], axis=-1)[..., 0]
        return _min_per_row(chosen / share)

    @property
    def plain(self) -> bool:
        """Whether the result is a plain weighted mean, so that the combiner's own sums can be used."""
        return self._sum.finish is None and not self.counts_votes

    def answers(self, total: Array, shares: float | NDArray[np.float64]) -> Array:
        """Return the outputs for totals over `shares` of the weight, given once or for each row."""
        if not isinstance(shares, float):
            shares = shares.reshape(-1, *(1,) * (total.ndim - 1))
        means: Array = self.sums(total) / shares
        finish = self._sum.finish
        return means if finish is None else finish(means)


def _min_per_row(positions: Array) -> Array:
    """Return the minimum over each row's positions."""
    return positions if positions.ndim == 1 else positions.min(axis=tuple(range(1, positions.ndim)))


def _entropy(probabilities: Array) -> Array:
    """Return the entropy in nats over the last axis, after normalising the scores."""
    positive = np.maximum(probabilities, _MIN_PROBABILITY)
    shares = positive / positive.sum(axis=-1, keepdims=True)
    # No share exceeds 1, so the entropy is non-negative.
    entropy: Array = -(shares * np.log(shares)).sum(axis=-1)
    return entropy
