"""Adds up what the members of a fold answer, where the answer is a sum: that alone leaves their cell then."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.checks import find_non_finite_rows
from ensemble_runtime.members.preprocess_cache import Rows

SumTerms = tuple[tuple[int, float], ...]
"""Places among the tensors of all members, in the order in which they are added, each with its share."""


@dataclass(frozen=True, slots=True)
class FusedSums:
    """The sums of a fold and the tables that they go to, one for each output of the ensemble."""

    terms: Sequence[SumTerms]
    tables: Sequence[Array]
    """(rows, *shape) of each output."""

    def add_up(self, rows: Rows, answers: Sequence[Array]) -> bool:
        """Write the sums of what all members answer; see `put`."""
        return self.put(rows, [weighted_sum(answers, terms) for terms in self.terms])

    def put(self, rows: Rows, sums: Sequence[Array]) -> bool:
        """Write sums; returns whether they are numbers, as they are if all that was added is."""
        for table, values in zip(self.tables, sums, strict=True):
            table[rows] = values
        return find_non_finite_rows(sums) is None


def weighted_sum(answers: Sequence[Array], terms: SumTerms) -> Array:
    """The sum of tensors, each times its share: number by number what the combiner would make of them."""
    (first, share), *others = terms
    total: Array = answers[first] * share
    for place, share in others:
        total += answers[place] * share
    return total
