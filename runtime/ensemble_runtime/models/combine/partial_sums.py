"""Partial sums: shards and fused groups add up their own members, so that one tensor is transferred for all."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.models.combine.rules.base import Array, ElementwiseMaximum, Mask, Rows, WeightedSum
from ensemble_runtime.models.combine.rules.registry import make_accumulator


@dataclass(frozen=True, slots=True)
class PartialSums:
    """An accumulator for which the members at `positions` hold a partial sum or the identity element."""

    accumulator: WeightedSum | ElementwiseMaximum
    positions: frozenset[int]
    streaming: ClassVar[bool] = True

    def add(self, acc: Array, rows: Rows, first: bool | Mask, values: Array, member: int) -> None:
        """Add a batch of partial sums, or of a member's own values."""
        if member in self.positions:
            self.accumulator.merge(acc, rows, first, values)
        else:
            self.accumulator.add(acc, rows, first, values, member)

    def finalise(self, acc: Array, rows: Rows, arrived: Mask | None = None, members: Array | None = None) -> None:
        """Finalise the rows as if each member had been added separately."""
        self.accumulator.finalise(acc, rows, arrived)


def fused_sum_terms(config: RuntimeConfig, group: Sequence[int]) -> list[tuple[tuple[int, float], ...]]:
    """Return, for each output, the tensor indices and shares from which a fused group computes its sum.

    The terms have the combiner's shares and order, so that both give bit-identical results. The combiner ignores
    the sum of a group with a shadow.
    """
    combined = config.combined_members
    weights = [config.members[member].weight for member in combined]
    terms = []
    for output, spec in enumerate(config.outputs):
        accumulator = make_accumulator(config.combination.of(spec, config.outputs), weights, spec.numpy)
        assert isinstance(accumulator, WeightedSum)
        shares = dict(zip(combined, accumulator.shares, strict=True))
        tensors = {member: position * len(config.outputs) + output for position, member in enumerate(group)}
        terms.append(tuple((tensors[member], shares.get(member, 0.0)) for member in sorted(group)))
    return terms
