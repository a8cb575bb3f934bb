"""Member selection: combines subsets of the members by the ensemble's rule, finds the best ones, and fits weights."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from ensemble_runtime.combine.rules.base import ALL_ROWS, Array, WeightedSum, combine_at_once
from ensemble_runtime.combine.rules.registry import make_accumulator
from ensemble_runtime.config import Combination
from ensemble_runtime.config.rules import rule_traits
from ensemble_runtime.evaluation.metrics import Losses, Metric

_MAX_EXHAUSTIVE_VALUES = 2 * 10**9
"""All subsets are tried if that takes combining at most this many values."""
FOLDS = 5
MIN_ROWS = 50
"""With fewer rows, cross-validation is meaningless."""
_MAX_PICKS = 50


@dataclass(frozen=True)
class MemberOutputs:
    """The outputs of all members for the same rows."""

    values: Array
    """(members, rows, *shape)."""
    weights: tuple[float, ...]
    combination: Combination

    @property
    def combinable(self) -> bool:
        """Whether subsets of the members can be combined, which requires an elementwise rule."""
        return not rule_traits(self.combination.rule).per_row

    @property
    def weighted_rule(self) -> str | None:
        """The rule for which weights are fitted: the ensemble's own, or its weighted variant, if it has one."""
        traits = rule_traits(self.combination.rule)
        return self.combination.rule if traits.weighted else traits.weighted_variant

    def combined(self, chosen: Sequence[int]) -> Array:
        """Return the predictions of an ensemble of the chosen members."""
        weights = [self.weights[member] for member in chosen]
        accumulator = make_accumulator(self.combination, weights, self.values.dtype)
        predictions = np.empty(self.values.shape[1:], self.values.dtype)
        combine_at_once(accumulator, predictions, ALL_ROWS, [self.values[member] for member in chosen])
        return predictions

    def weighted(self) -> WeightedOutputs | None:
        """Prepare the outputs for trying many weights. Return None if the rule is not a weighted sum."""
        rule = self.weighted_rule
        if rule is None:
            return None
        combination = self.combination.model_copy(update={"rule": rule})
        accumulator = make_accumulator(combination, [1.0] * len(self.values), np.float64)
        if not isinstance(accumulator, WeightedSum):  # e.g. a vote on labels
            return None
        values = self.values.astype(np.float64)
        prepared = values if accumulator.prepare is None else np.stack([accumulator.prepare(v) for v in values])
        return WeightedOutputs(prepared, accumulator)


@dataclass(frozen=True)
class WeightedOutputs:
    """The terms of a weighted sum, computed once for all weights."""

    values: Array
    accumulator: WeightedSum

    def finish_sum(self, total: Array) -> Array:
        """Return the predictions for a sum whose weights add up to 1."""
        finish = self.accumulator.finish
        return total if finish is None else finish(total)

    def combined(self, weights: Sequence[float]) -> Array:
        """Return the predictions for these weights, at least one of which is positive."""
        shares = np.asarray(weights, np.float64)
        return self.finish_sum(np.tensordot(shares / shares.sum(), self.values, axes=1))


@dataclass(frozen=True)
class Subset:
    """A subset of the members, with its cost per row and its losses."""

    members: tuple[int, ...]
    cost: float
    losses: Losses
    loss: float


def find_frontier(members: MemberOutputs, metric: Metric, costs: Sequence[float]) -> list[Subset]:
    """Return the Pareto frontier of cost and loss over member subsets, cheapest first."""
    found = (_evaluate_subset(members, metric, costs, chosen) for chosen in _candidate_subsets(members, metric))
    frontier: list[Subset] = []
    for subset in sorted(found, key=lambda s: (s.cost, s.loss, s.members)):
        if not frontier or subset.loss < frontier[-1].loss:
            frontier.append(subset)
    return frontier


def _evaluate_subset(members: MemberOutputs, metric: Metric, costs: Sequence[float], chosen: tuple[int, ...]) -> Subset:
    losses = metric.losses(members.combined(chosen))
    return Subset(chosen, sum(costs[member] for member in chosen), losses, float(losses.mean()))


def _candidate_subsets(members: MemberOutputs, metric: Metric) -> Iterator[tuple[int, ...]]:
    """Yield all subsets, or for many members the singletons and the steps of a greedy backward elimination."""
    all_members = tuple(range(len(members.values)))
    if 2 ** len(all_members) * members.values.size <= _MAX_EXHAUSTIVE_VALUES:
        for size in all_members:
            yield from combinations(all_members, size + 1)
        return
    yield from ((member,) for member in all_members)
    kept = all_members
    while len(kept) > 1:
        yield kept
        smaller = [tuple(m for m in kept if m != removed) for removed in kept]
        kept = min(smaller, key=lambda chosen: float(metric.smooth_losses(members.combined(chosen)).mean()))


@dataclass(frozen=True)
class FittedWeights:
    """The number of times that each member was selected, and the cross-validated losses."""

    counts: tuple[int, ...]
    losses: Losses


def find_weights(members: WeightedOutputs, metric: Metric) -> FittedWeights | None:
    """Fit weights by greedy selection with replacement, or return None if there are too few rows.

    The method is that of Caruana et al., "Ensemble Selection from Libraries of Models", ICML 2004. The weights come
    from all rows, and the losses from cross-validation.
    """
    rows = members.values.shape[1]
    if rows < MIN_ROWS:
        return None
    # Held-out data is often sorted by class, so assign rows to folds at random.
    fold = np.random.default_rng(0).permutation(rows) % FOLDS
    losses = np.empty(rows)
    for held_out in range(FOLDS):
        counts = _select_greedily(members, metric, np.flatnonzero(fold != held_out))
        losses[fold == held_out] = metric.losses(members.combined(counts))[fold == held_out]
    return FittedWeights(_select_greedily(members, metric, np.arange(rows)), losses)


def _select_greedily(members: WeightedOutputs, metric: Metric, rows: Array) -> tuple[int, ...]:
    """Repeatedly add the member that lowers the loss most, and return the best counts seen."""
    count = len(members.values)
    taken = np.zeros(count, int)
    total = np.zeros(members.values.shape[1:])
    best, best_loss = taken, np.inf
    for picks in range(1, min(_MAX_PICKS, 4 * count) + 1):
        trial_losses = [
            metric.smooth_losses(members.finish_sum((total + values) / picks))[rows].mean() for values in members.values
        ]
        chosen = int(np.argmin(trial_losses))
        total += members.values[chosen]
        taken = taken + (np.arange(count) == chosen)
        if trial_losses[chosen] < best_loss - 1e-12:
            best, best_loss = taken, trial_losses[chosen]
    return tuple(best.tolist())
