"""Majority voting on class scores, labels and text."""

from __future__ import annotations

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
    restore_nan,
)

_TIE = 1e-12
"""Sums of shares within this relative distance are equal except for rounding."""


class HardVote(ElementwiseRule):
    """The weighted share of votes for each class. A member votes for its argmax, the lowest class on a tie.

    On plain values, which are rounded to labels, and on text, each element is the label with the most weight. Ties go
    to the label that sorts first.
    """

    traits = BUILTIN_TRAITS[Rule.HARD_VOTE]

    def accumulator(self, shares: Shares) -> Accumulator:
        if self.on_values:
            return BufferedAccumulator(lambda labels, positions: _plurality(labels, shares[positions]))
        return WeightedSum(normalise_shares(shares), _one_hot_argmax)


def _plurality(labels: Array, shares: Shares) -> Array:
    """Reduce labels (m, ...) to the one with the largest total share, elementwise."""
    if labels.dtype.kind != "S":
        labels = np.rint(labels)
    best: Array = labels[0]
    most = np.tensordot(shares, labels == best, axes=1)
    for label in labels[1:]:
        votes = np.tensordot(shares, labels == label, axes=1)
        better = np.where(label < best, votes >= most * (1 - _TIE), votes > most * (1 + _TIE))
        best, most = np.where(better, label, best), np.where(better, votes, most)
    return restore_nan(best, labels)


def _one_hot_argmax(values: Array) -> Array:
    chosen: Array = values.argmax(axis=-1)[..., None] == np.arange(values.shape[-1])
    votes: Array = chosen.astype(values.dtype)
    votes[np.isnan(values).any(axis=-1)] = np.nan  # the row has no argmax
    return votes
