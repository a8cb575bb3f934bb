"""Which members give the most for their cost: no subset of the frontier is both dearer and worse than another."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations

from ensemble_runtime.evaluation.measures import Losses, Metric
from ensemble_runtime.evaluation.subsets import MemberOutputs

_MAX_EXHAUSTIVE_VALUES = 2 * 10**9
"""Values to combine, at the most, for which every subset is tried."""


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
