"""By what shares a fold's cells add up its members: the combiner's, in the order in which it would add them."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.combine.rules.base import WeightedSum
from ensemble_runtime.combine.rules.registry import make_accumulator
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.engines.fusion.sums import SumTerms


def fused_sum_terms(config: RuntimeConfig, fold: Sequence[int]) -> list[SumTerms]:
    """For each output what makes the sum of the tensors of a fold's members, which stand side by side; see `summed`."""
    combined = [place for place, member in enumerate(config.members) if not member.shadow]
    weights = [config.members[member].weight for member in combined]
    found = []
    for output, spec in enumerate(config.outputs):
        accumulator = make_accumulator(config.combination.of(spec, config.outputs), weights, spec.numpy)
        assert isinstance(accumulator, WeightedSum)
        shares = dict(zip(combined, accumulator.shares, strict=True))
        tensors = {member: place * len(config.outputs) + output for place, member in enumerate(fold)}
        found.append(tuple((tensors[member], shares[member]) for member in sorted(fold)))
    return found
