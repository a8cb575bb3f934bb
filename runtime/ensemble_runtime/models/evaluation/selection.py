"""Member selection: combines subsets of the members by the ensemble's rule, finds the best ones, and fits weights."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import combinations

import numpy as np

from ensemble_runtime.config import Combination
from ensemble_runtime.models.combine.rules.base import Array
from ensemble_runtime.models.evaluation.metrics import Metric

_MAX_EXHAUSTIVE_VALUES = 2 * 10**9
"""All subsets are tried if that takes combining at most this many values."""
FOLDS = 5
MIN_ROWS = 50
"""With fewer rows, cross-validation is meaningless."""
_MAX_PICKS = 50
_MAX_FITTING_VALUES = 2 * 10**10
"""Large outputs get fewer picks, so that a fold combines about this many values, but at least one pick per member."""


@dataclass(frozen=True)
class MemberPredictions:
    """The class scores of all members for the same rows, with an elementwise rule."""

    values: Array
    """(members, rows, *shape)."""
    weights: tuple[float, ...]
    combination: Combination


def find_frontier(
    loss: Callable[[tuple[int, ...]], float],
    smooth_loss: Callable[[tuple[int, ...]], float],
    costs: Sequence[float],
    values: int,
) -> list[tuple[int, ...]]:
    """Return the Pareto frontier of cost and loss over member subsets, cheapest first.

    Args:
        loss: The loss of a subset.
        smooth_loss: The loss that guides the search if there are too many subsets to try.
        costs: The cost of each member.
        values: The number of values of all members, as a measure of the time that one combination takes.
    """
    subsets = _candidate_subsets(len(costs), smooth_loss, values)
    frontier, lowest = [], math.inf
    for _, found, subset in sorted((sum(costs[i] for i in subset), loss(subset), subset) for subset in subsets):
        if found < lowest:
            frontier.append(subset)
            lowest = found
    return frontier


def _candidate_subsets(count: int, loss: Callable[[tuple[int, ...]], float], values: int) -> Iterator[tuple[int, ...]]:
    """Yield all subsets, or for many members the singletons and the steps of a greedy backward elimination."""
    kept = tuple(range(count))
    if 2**count * values <= _MAX_EXHAUSTIVE_VALUES:
        for size in kept:
            yield from combinations(kept, size + 1)
        return
    yield from ((member,) for member in kept)
    while len(kept) > 1:
        yield kept
        kept = min((tuple(m for m in kept if m != removed) for removed in kept), key=loss)


def fit_weights(
    combine: Callable[[Sequence[int]], Array], objective: Metric, members: int, rows: int, values: int
) -> list[tuple[tuple[int, ...], Array]]:
    """Fit weights by greedy selection with replacement (Caruana et al., ICML 2004).

    Args:
        combine: Maps one count for each member to predictions.
        objective: The metric to optimise.
        members: The number of members.
        rows: The number of rows.
        values: See `find_frontier`.

    Returns:
        (counts, mask of the rows that were held out) for each fold of a cross-validation, and last for all rows.
    """
    # Held-out data is often sorted by class, so assign rows to folds at random.
    fold = np.random.default_rng(0).permutation(rows) % FOLDS
    masks = [fold == held_out for held_out in range(FOLDS + 1)]
    picks = min(_MAX_PICKS, 4 * members, max(members, _MAX_FITTING_VALUES // (members * values)))

    @cache  # the folds mostly try the same counts
    def measure_losses(counts: tuple[int, ...]) -> list[float]:
        statistics = objective.measure(combine(counts))
        return [objective.loss(statistics[~mask]) for mask in masks]

    def select(fold: int) -> tuple[int, ...]:
        def loss(counts: tuple[int, ...]) -> float:
            divisor = math.gcd(*counts)
            return measure_losses(tuple(count // divisor for count in counts))[fold]

        taken, best = (0,) * members, None
        for _ in range(picks):
            taken = min(((*taken[:i], taken[i] + 1, *taken[i + 1 :]) for i in range(members)), key=loss)
            if best is None or loss(taken) < loss(best) - 1e-12:
                best = taken
        return best or taken

    return [(select(i), mask) for i, mask in enumerate(masks)]
