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
"""Values to combine, at the most, for which every subset is tried."""
FOLDS = 5
MIN_ROWS = 50
"""With fewer, folds say nothing."""
_MAX_PICKS = 50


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
        return not rule_traits(self.combination.rule).per_row

    @property
    def weighted_rule(self) -> str | None:
        """The rule for which weights are fitted: the ensemble's own, or its weighted variant, if it has one."""
        traits = rule_traits(self.combination.rule)
        return self.combination.rule if traits.weighted else traits.weighted_variant

    def combined(self, chosen: Sequence[int]) -> Array:
        """The answers of an ensemble of some of the members."""
        weights = [self.weights[member] for member in chosen]
        accumulator = make_accumulator(self.combination, weights, self.values.dtype)
        answers = np.empty(self.values.shape[1:], self.values.dtype)
        combine_at_once(accumulator, answers, ALL_ROWS, [self.values[member] for member in chosen])
        return answers

    def weighted(self) -> WeightedOutputs | None:
        """The members ready for ever new weights; None where the rule has none."""
        rule = self.weighted_rule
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


@dataclass(frozen=True)
class Subset:
    """Some members, what a row costs with them, and how right they are."""

    members: tuple[int, ...]
    cost: float
    losses: Losses
    loss: float


def find_frontier(members: MemberOutputs, measure: Metric, costs: Sequence[float]) -> list[Subset]:
    """The subsets that are worth their cost, the cheapest first."""
    found = (_evaluate_subset(members, measure, costs, chosen) for chosen in _candidate_subsets(members, measure))
    frontier: list[Subset] = []
    for subset in sorted(found, key=lambda s: (s.cost, s.loss, s.members)):
        if not frontier or subset.loss < frontier[-1].loss:
            frontier.append(subset)
    return frontier


def _evaluate_subset(
    members: MemberOutputs, measure: Metric, costs: Sequence[float], chosen: tuple[int, ...]
) -> Subset:
    losses = measure.losses(members.combined(chosen))
    return Subset(chosen, sum(costs[member] for member in chosen), losses, float(losses.mean()))


def _candidate_subsets(members: MemberOutputs, measure: Metric) -> Iterator[tuple[int, ...]]:
    """Every subset; of many members each alone, and what is left when the least useful one goes, again and again."""
    everybody = tuple(range(len(members.values)))
    if 2 ** len(everybody) * members.values.size <= _MAX_EXHAUSTIVE_VALUES:
        for size in everybody:
            yield from combinations(everybody, size + 1)
        return
    yield from ((member,) for member in everybody)
    left = everybody
    while len(left) > 1:
        yield left
        smaller = [tuple(m for m in left if m != gone) for gone in left]
        left = min(smaller, key=lambda chosen: float(measure.smooth_losses(members.combined(chosen)).mean()))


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


def _select_greedily(members: WeightedOutputs, measure: Metric, rows: Array) -> tuple[int, ...]:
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
