"""Instantiates the rules that are registered in the entry-point group ``ensembles.rules``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import DTypeLike, NDArray

from ensemble_runtime.config import Combination, Predictions, RuntimeConfig
from ensemble_runtime.config.combining.rules import LABEL_RULE, RULES, TRANSFORM_RULE, installed_rules, is_installed
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.models.combine.rules.base import (
    ALL_ROWS,
    Accumulator,
    Array,
    BufferedAccumulator,
    CombinationRule,
    ElementwiseMaximum,
    ElementwiseRule,
    PerRowRule,
    WeightedSum,
    member_shares,
)

COMBINATION_MODEL = "/stacking"
"""The key of `combination.model` among the members' fetched files. No member can have this name."""


def load_rule(name: str, field: str = "rule") -> type[CombinationRule]:
    """Import a rule's class. `field` names the manifest field in error messages.

    Raises:
        ManifestError: No such rule is installed, or the entry point is not a rule of the kind that its traits declare.
    """
    if not is_installed(name):
        raise ManifestError(f"{field}: got '{name}', expected one of {', '.join(installed_rules())}")
    rule: type[CombinationRule] = RULES.load(name)
    traits = getattr(rule, "traits", None)
    if traits is None or not issubclass(rule, PerRowRule if traits.per_row else ElementwiseRule):
        raise ManifestError(
            f"{field}: plug-in '{name}' must have `traits`, and subclass PerRowRule if they set `per_row`, "
            "ElementwiseRule otherwise"
        )
    return rule


def check_rules(config: RuntimeConfig) -> None:
    """Check that every rule of a configuration is installed.

    Raises:
        ManifestError: See `load_rule`.
    """
    if config.combination.rule != TRANSFORM_RULE:
        load_rule(config.combination.rule, "combination.rule")
    for i, spec in enumerate(config.outputs):
        if spec.rule is not None:
            load_rule(spec.rule, f"outputs[{i}].rule")


def make_row_rule(config: RuntimeConfig, model: Path | None) -> PerRowRule:
    """Instantiate the per-row rule of a configuration."""
    rule = load_rule(config.combination.rule)
    assert issubclass(rule, PerRowRule)
    return rule(config, model)


def make_accumulator(combination: Combination, weights: Sequence[float], dtype: DTypeLike) -> Accumulator:
    """Return the accumulator of one output tensor.

    Args:
        combination: An elementwise rule, and the kind of the predictions.
        weights: One finite, non-negative weight for each member that is combined.
        dtype: The output's datatype. Only float32 and float64 are streamed, because sums in smaller types would lose
            precision. Text is always voted on.

    Raises:
        ValueError: The rule is a per-row rule.
    """
    dtype = np.dtype(dtype)
    if dtype.kind == "S":
        combination = Combination(rule=LABEL_RULE, predictions=Predictions.VALUES)
    rule = load_rule(combination.rule)
    if not issubclass(rule, ElementwiseRule):
        raise ValueError(f"rule {combination.rule} is a per-row rule, and has no accumulator")
    accumulator = rule(combination).accumulator(member_shares(weights))
    if accumulator.streaming and dtype not in (np.float32, np.float64):
        return _buffer(accumulator, len(weights))
    return accumulator


def partial_accumulator(combination: Combination, shares: Sequence[float]) -> WeightedSum | ElementwiseMaximum:
    """Return an accumulator for a subset of the members, whose result is a partial sum that is not finalised.

    Args:
        combination: A streaming rule, and the kind of the predictions.
        shares: The subset's entries in `WeightedSum.shares` of the whole ensemble.
    """
    accumulator = make_accumulator(combination, [1.0] * len(shares), np.float64)
    if isinstance(accumulator, WeightedSum):
        return replace(accumulator, shares=tuple(shares), finish=None)
    assert isinstance(accumulator, ElementwiseMaximum)
    return replace(accumulator, finish=None)


def _buffer(streaming: Accumulator, members: int) -> BufferedAccumulator:
    """Wrap a streaming accumulator so that it runs in float64 on the values of all members at once."""

    def reduce(values: Array, positions: NDArray[np.intp]) -> Array:
        acc = np.empty(values.shape[1:], dtype=values.dtype)
        for order, position in enumerate(positions.tolist()):
            streaming.add(acc, ALL_ROWS, order == 0, values[order], position)
        arrived = np.zeros(members, dtype=np.bool_)
        arrived[positions] = True
        streaming.finalise(acc, ALL_ROWS, arrived)
        return acc

    return BufferedAccumulator(reduce)
