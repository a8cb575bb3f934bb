"""Finds weights by greedy selection with replacement (Caruana et al., "Ensemble Selection from Libraries", ICML 2004).

A member's weight is how often it was taken. What that gains is judged on rows that the selection has not seen.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ensemble_runtime.evaluation.measures import Losses, Metric, Values
from ensemble_runtime.evaluation.subsets import WeightedOutputs

FOLDS = 5
MIN_ROWS = 50
"""With fewer, folds say nothing."""
_MAX_PICKS = 50


@dataclass(frozen=True)
class FittedWeights:
    """How often each member was taken, and what that gives on rows that were held back."""

    counts: tuple[int, ...]
    losses: Losses


def find_weights(members: WeightedOutputs, measure: Metric) -> FittedWeights | None:
    """Weights from all rows, with losses from folds; None for too few rows."""
    rows = members.values.shape[1]
    if rows < MIN_ROWS:
        return None
    # Held-out files are often sorted by class: each fold takes rows from everywhere.
    fold = np.random.default_rng(0).permutation(rows) % FOLDS
    losses = np.empty(rows)
    for held in range(FOLDS):
        counts = _select_greedily(members, measure, np.flatnonzero(fold != held))
        losses[fold == held] = measure.losses(members.combined(counts))[fold == held]
    return FittedWeights(_select_greedily(members, measure, np.arange(rows)), losses)


def _select_greedily(members: WeightedOutputs, measure: Metric, rows: Values) -> tuple[int, ...]:
    """Take the member that helps the most, again and again; the best set on the way counts."""
    count = len(members.values)
    taken = np.zeros(count, int)
    total = np.zeros(members.values.shape[1:])
    best, least = taken, np.inf
    for picks in range(1, min(_MAX_PICKS, 4 * count) + 1):
        tries = [
            measure.smooth_losses(members.finished((total + values) / picks))[rows].mean() for values in members.values
        ]
        chosen = int(np.argmin(tries))
        total += members.values[chosen]
        taken = taken + (np.arange(count) == chosen)
        if tries[chosen] < least - 1e-12:
            best, least = taken, tries[chosen]
    return tuple(best.tolist())
