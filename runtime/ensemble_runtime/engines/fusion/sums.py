"""Sums the outputs of a fused group in its worker, so that only the sum leaves the cell when the rule is a sum."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ensemble_runtime.backends.base import Array, Rows, SumTerms
from ensemble_runtime.backends.checks import find_non_finite_rows


@dataclass(frozen=True, slots=True)
class FusedSums:
    """The weighted sums of a fused group and their destination tables, one for each output of the ensemble."""

    terms: Sequence[SumTerms]
    tables: Sequence[Array]
    """The table of each output, of shape (rows, *shape)."""

    def add_up(self, rows: Rows, outputs: Sequence[Array]) -> bool:
        """Compute and write the sums of all members' outputs; see `put`."""
        return self.put(rows, [weighted_sum(outputs, terms) for terms in self.terms])

    def put(self, rows: Rows, sums: Sequence[Array]) -> bool:
        """Write the sums, and return whether they are finite, which implies that all their terms are."""
        for table, values in zip(self.tables, sums, strict=True):
            table[rows] = values
        return find_non_finite_rows(sums) is None


def weighted_sum(outputs: Sequence[Array], terms: SumTerms) -> Array:
    """Return the weighted sum of tensors, with the same rounding as the combiner."""
    (first, weight), *others = terms
    total: Array = outputs[first] * weight
    for index, weight in others:
        total += outputs[index] * weight
    return total
