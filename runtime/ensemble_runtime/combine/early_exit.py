"""Combines members stage by stage, and tells which rows need no further ones.

These are the rows whose class nobody who is left could change, and those of which a threshold says that they are sure.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.rules.base import Array, Rows, WeightedSum
from ensemble_runtime.combine.rules.registry import make_accumulator
from ensemble_runtime.config import Certainty, Combination
from ensemble_runtime.config.rules import rule_traits

_SLACK = 1e-5
"""Sums of members in FP32 may be off by so much."""

_MIN_PROBABILITY = 1e-30
"""In place of 0, of which there is no logarithm; it adds nothing to an entropy."""

_SCALAR_CLASSES = 64
"""Classes, up to which Python finds the lead of a lone row sooner than calls of NumPy."""

_NO_ROWS, _FIRST_ROW = np.arange(0), np.arange(1)


@dataclass(frozen=True, slots=True)
class ExitThreshold:
    """From where on rows stop after a stage: to pass one of the two is enough."""

    share: float
    """Of the weight, that has been asked by then."""
    lead: float
    """Of the first class, in the sums."""
    sure: float | None = None
    """As `StagedSum.sureness` has it; None: the lead says it all."""

    def passed(self, lead: Array, sureness: Array | None) -> NDArray[np.bool_]:
        """For each row whether it stops; a lead that is not a number decides nothing."""
        certain: NDArray[np.bool_] = lead > self.lead
        if self.sure is None or sureness is None:
            return certain
        return certain | ((sureness > self.sure) & (lead >= 0))


class StagedSum:
    """Adds up what members say of each class, and compares the lead of the first with what the others can add.

    All rules with a bound sum shares: of a probability, of a vote, or of a logarithm. Where thresholds are of votes and
    the rule is not, the votes for each class stand behind the sums, in the same array.
    """

    def __init__(
        self, combination: Combination, weights: Sequence[float], certainty: Certainty = Certainty.MARGIN
    ) -> None:
        accumulator = make_accumulator(combination, weights, np.float64)
        assert isinstance(accumulator, WeightedSum)  # required of rules that support cascades
        self._sum = accumulator
        self.certainty = certainty
        """What thresholds are of."""
        self._reach = accumulator.term_range
        self.ballots = certainty is Certainty.VOTES and not rule_traits(combination.rule).votes
        """Whether votes stand behind the sums."""

    def add(self, total: Array, rows: Rows, members: Sequence[int], values: Sequence[Array]) -> None:
        """Add what members say, given for all rows, to some rows of the total."""
        for member, said in zip(members, values, strict=True):  # one by one: there may be very many rows
            total[rows] += self.sum_of([member], [said[rows]])

    def sum_of(self, members: Sequence[int], values: Sequence[Array]) -> Array:
        """The total of these members for the rows that they are given for."""
        said, prepare = np.array(values), self._sum.prepare
        shares = np.array([self._sum.shares[member] for member in members])

        def summed(values: Array) -> Array:
            total: Array = (shares @ values.reshape(len(said), -1)).reshape(said.shape[1:])
            return total

        sums = summed(said if prepare is None else prepare(said))
        if not self.ballots:
            return sums
        votes = said.argmax(axis=-1)[..., None] == np.arange(said.shape[-1])
        return np.concatenate((sums, summed(votes)), axis=-1)

    def empty(self, shape: tuple[int, ...]) -> Array:
        """A total to which nobody has added anything, for answers of this shape."""
        return np.zeros((*shape[:-1], shape[-1] * (1 + self.ballots)))

    def sums(self, total: Array) -> Array:
        """A total without its votes."""
        return total[..., : total.shape[-1] // 2] if self.ballots else total

    def share(self, members: Sequence[int]) -> float:
        """Of the weight."""
        return sum(self._sum.shares[member] for member in members)

    def bar(self, share: float, threshold: float | None = None, *, widened: float = 0.0) -> ExitThreshold:
        """From where on a row stops after members with this share of the weight.

        Args:
            share: Of those that were asked.
            threshold: That is enough, of the answer of those that were asked; None: only what is certain.
            widened: How far the threshold is moved to where the class is certain, from 0 to 1.
        """
        certain = self._reach * max(0.0, 1.0 - share) + _SLACK
        if threshold is None:
            return ExitThreshold(share, certain)
        if self.certainty is Certainty.MARGIN:
            enough = (threshold - _SLACK) * share
            return ExitThreshold(share, min(certain, enough + widened * max(0.0, certain - enough)))
        if self.certainty is Certainty.ENTROPY:
            return ExitThreshold(share, certain, -threshold * (1.0 - widened))
        return ExitThreshold(share, certain, threshold + widened * max(0.0, 1.0 - threshold) + _SLACK)

    def undecided(self, total: Array, bar: ExitThreshold) -> NDArray[np.intp]:
        """The places of the rows that do not pass the bar, in one of their positions at least."""
        if len(total) == 1 and total.ndim == 2 and total.size <= _SCALAR_CLASSES:
            return _NO_ROWS if self._stops(total, bar) else _FIRST_ROW
        lead = self.lead(total)
        left: NDArray[np.intp] = (~bar.passed(lead, None)).nonzero()[0]
        if bar.sure is None or not len(left):
            return left
        return left[~bar.passed(lead[left], self.sureness(total[left], bar.share))]

    def _stops(self, row: Array, bar: ExitThreshold) -> bool:
        """The same of a lone row, with fewer calls of NumPy."""
        sums = self.sums(row)[0].tolist()
        if math.isnan(sum(sums)):  # what is no number has no order
            return False
        *_, second, first = sorted(sums)
        return first - second > bar.lead or (bar.sure is not None and bool(self.sureness(row, bar.share)[0] > bar.sure))

    def lead(self, total: Array) -> Array:
        """By how much the first class leads, for each row of sums; of several positions the least."""
        ranked = self.sums(total).copy()
        ranked.partition(-2, axis=-1)
        return _min_per_row(ranked[..., -1] - ranked[..., -2])

    def sureness(self, total: Array, share: float) -> Array:
        """How sure the answer to each row is by what thresholds are of, the surer the higher; of positions the least.

        An entropy is below 0 here.
        """
        if self.certainty is Certainty.MARGIN:
            return self.lead(total)
        if self.certainty is Certainty.ENTROPY:
            return _min_per_row(-_entropy(self.answers(total, share)))
        sums = self.sums(total)
        votes = total[..., total.shape[-1] // 2 :] if self.ballots else total
        chosen = np.take_along_axis(votes, sums.argmax(axis=-1)[..., None], axis=-1)[..., 0]
        return _min_per_row(chosen / share)

    @property
    def plain(self) -> bool:
        """Whether a mean is the answer: then the combiner's own sums will do."""
        return self._sum.finish is None and not self.ballots

    def answers(self, total: Array, shares: float | NDArray[np.float64]) -> Array:
        """The answers of sums over members with this share of the weight, or with one a row."""
        if not isinstance(shares, float):
            shares = shares.reshape(-1, *(1,) * (total.ndim - 1))
        means: Array = self.sums(total) / shares
        finish = self._sum.finish
        return means if finish is None else finish(means)


def _min_per_row(positions: Array) -> Array:
    """For each row the least of its positions."""
    return positions if positions.ndim == 1 else positions.min(axis=tuple(range(1, positions.ndim)))


def _entropy(probabilities: Array) -> Array:
    """In nats, over the last axis. Scores that do not add up to 1 count as if they did."""
    positive = np.maximum(probabilities, _MIN_PROBABILITY)
    shares = positive / positive.sum(axis=-1, keepdims=True)
    # None is above 1, so that no entropy is below 0.
    entropy: Array = -(shares * np.log(shares)).sum(axis=-1)
    return entropy
