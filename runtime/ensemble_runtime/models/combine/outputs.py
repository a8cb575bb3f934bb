"""Combines each output according to its kind. The server and `ensemblectl evaluate` share this code.

Combination has two phases. First an accumulator applies each output's rule. Then `OutputRules.finish` enforces what
the kind promises, computes the outputs that depend on others (variances, labels and uncertainty maps), and applies
link functions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Combination, Link, OutputKind, Predictions, Spread, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.outputs import combined_spec, joins_quantiles, missing_label, source_index
from ensemble_runtime.models.combine.links import apply_link
from ensemble_runtime.models.combine.rules.base import (
    ALL_ROWS,
    Accumulator,
    Array,
    BufferedAccumulator,
    Mask,
    Rows,
    Shares,
    Transform,
    combine_at_once,
    member_shares,
)
from ensemble_runtime.models.combine.rules.registry import make_accumulator
from ensemble_runtime.models.members.labels import make_derivation, to_two_classes
from ensemble_runtime.models.members.postprocess import softmax, to_unit_length

MemberValues = Callable[[int], Sequence[Array]]
"""Maps the index of an output to the values of the members that arrived, each (k, *shape)."""

_SPREAD_CONVERSIONS: dict[Spread, tuple[Transform, Transform]] = {
    Spread.VARIANCE: (np.asarray, np.asarray),
    Spread.STD_DEV: (np.square, np.sqrt),
    Spread.LOG_VARIANCE: (np.exp, np.log),
    Spread.LOG_STD_DEV: (lambda values: np.exp(2 * values), lambda values: np.log(values) / 2),
}
"""The conversions of each encoding to a variance, and back."""


def combine_outputs(
    outputs: Sequence[TensorSpec], combination: Combination, weights: Sequence[float], values: Sequence[Array]
) -> list[Array]:
    """Combine stored member outputs exactly as the server does.

    Args:
        outputs: The outputs to combine, including every output that one of them names in `of`.
        combination: The ensemble's combination. Its rule must not be a per-row rule.
        weights: One weight for each member.
        values: For each output, the members' values as `return_members` gives them, (members, rows, *shape).

    Returns:
        One array (rows, *shape) for each output.
    """
    rules, results = OutputRules(outputs, combination, weights), []
    for spec, accumulator, members in zip(outputs, rules.accumulators, values, strict=True):
        shape = combined_spec(spec, combination, len(weights)).shape if spec.fixed else members.shape[2:]
        results.append(np.empty((members.shape[1], *shape), spec.numpy if spec.text else members.dtype))
        combine_at_once(accumulator, results[-1], ALL_ROWS, list(members))
    rules.finish(results, ALL_ROWS, lambda output: list(values[output]))
    return results


def to_variance(values: Array, spread: Spread | None) -> Array:
    """Decode the values of a Variance output."""
    return _SPREAD_CONVERSIONS[spread or Spread.VARIANCE][0](values)


@dataclass(frozen=True, slots=True)
class _Batch:
    """Complete rows whose rules have been applied."""

    outs: Sequence[Array]
    rows: Rows
    members: MemberValues
    shares: Shares
    """The relative weights of the members that arrived."""

    def combined(self, output: int) -> Array:
        values: Array = self.outs[output][self.rows]
        return values


_Step = Callable[[_Batch], Array]


class OutputRules:
    """The accumulators and finishing steps of an ensemble's outputs."""

    def __init__(self, outputs: Sequence[TensorSpec], combination: Combination, weights: Sequence[float]) -> None:
        """`weights` are those of the members that are combined."""
        self.accumulators: list[Accumulator] = []
        """One for each output, or none if the ensemble has a per-row rule."""
        if not rule_traits(combination.rule).combines:
            self.accumulators = [_Deferred() for _ in outputs]
            outputs = ()
        rules = [combination.of(spec, outputs) for spec in outputs]
        if outputs and not rule_traits(combination.rule).per_row:
            self.accumulators = [_make_accumulator(x, own, weights) for x, own in zip(outputs, rules, strict=True)]
        self._shares = member_shares(weights)
        # Calibration comes first, because labels are derived from its result.
        self._steps: list[tuple[int, _Step]] = [
            (o, partial(_calibrate, spec, o)) for o, spec in enumerate(outputs) if spec.is_calibrated
        ]
        self._steps += [(o, step) for o in range(len(outputs)) if (step := _make_step(o, outputs, rules)) is not None]
        self._steps += [(o, partial(_link, o, spec.link)) for o, spec in enumerate(outputs) if spec.link is not None]
        self.needs_finish = bool(self._steps)
        """Whether `finish` does anything."""

    def finish(
        self, outs: Sequence[Array], rows: Rows, members: MemberValues, positions: Sequence[int] | None = None
    ) -> None:
        """Complete `rows` of the combined outputs in place. `positions` are the members that arrived; None is all."""
        batch = _Batch(outs, rows, members, self._shares if positions is None else self._shares[list(positions)])
        for output, step in self._steps:
            outs[output][rows] = step(batch)


def _make_accumulator(spec: TensorSpec, own: Combination, weights: Sequence[float]) -> Accumulator:
    traits = rule_traits(own.rule)
    if spec.kind in (OutputKind.VARIANCE, OutputKind.MEAN_VARIANCE) or (spec.is_derived and spec.rule is None):
        return _Deferred()
    if joins_quantiles(spec, own):
        return BufferedAccumulator(partial(_average_levels, _weigh_levels(spec, member_shares(weights))))
    if spec.has_sigmoid and (traits.votes or traits.needs_non_negative):  # these rules need a distribution
        on_classes = own.model_copy(update={"predictions": Predictions.PROBABILITIES})
        inner = make_accumulator(on_classes, weights, np.float64)
        return BufferedAccumulator(partial(_reduce_as_two_classes, inner, len(weights)))
    inner = make_accumulator(own, weights, spec.numpy)
    if spec.class_axis in (None, len(spec.shape) - 1) or spec.has_sigmoid or traits.linear:
        return inner
    return _OnAxis(inner, spec.axis_index - len(spec.shape))


class _Deferred:
    """The accumulator of an output that only `OutputRules.finish` writes, or that a transform combines."""

    streaming: ClassVar[bool] = True

    def add(self, acc: Array, rows: Rows, first: bool | Mask, values: Array, member: int) -> None:
        """Do nothing."""

    def finalise(self, acc: Array, rows: Rows, arrived: Mask | None = None, members: Array | None = None) -> None:
        """Do nothing."""


@dataclass(frozen=True, slots=True)
class _OnAxis:
    """Gives an accumulator views in which the class axis, a negative index, is the last."""

    inner: Accumulator
    axis: int

    @property
    def streaming(self) -> bool:
        """See `Accumulator.streaming`."""
        return self.inner.streaming

    def add(self, acc: Array, rows: Rows, first: bool | Mask, values: Array, member: int) -> None:
        """See `Accumulator.add`."""
        self.inner.add(np.moveaxis(acc, self.axis, -1), rows, first, np.moveaxis(values, self.axis, -1), member)

    def finalise(self, acc: Array, rows: Rows, arrived: Mask | None = None, members: Array | None = None) -> None:
        """See `Accumulator.finalise`."""
        moved = None if members is None else np.moveaxis(members, self.axis, -1)
        self.inner.finalise(np.moveaxis(acc, self.axis, -1), rows, arrived, moved)


def _weigh_levels(spec: TensorSpec, shares: Shares) -> Array:
    """Return the share of each member in each distinct level, as (members, levels)."""
    levels = np.array(spec.quantiles)[:, np.newaxis]
    weights: Array = (levels == np.unique(levels)) * shares[:, np.newaxis]
    weights /= weights.sum(axis=0)
    return weights


def _average_levels(weights: Array, values: Array, positions: NDArray[np.intp]) -> Array:
    return np.tensordot(values[..., 0], weights[positions], axes=(0, 0))


def _reduce_as_two_classes(inner: Accumulator, count: int, values: Array, positions: NDArray[np.intp]) -> Array:
    members = dict(zip(positions.tolist(), to_two_classes(values), strict=True))
    result = np.empty((*values.shape[1:], 2))
    arrived = np.isin(np.arange(count), positions)
    combine_at_once(inner, result, ALL_ROWS, [members.get(i, result) for i in range(count)], arrived)
    return result[..., 1]


def _make_step(output: int, outputs: Sequence[TensorSpec], rules: Sequence[Combination]) -> _Step | None:
    """Return the function that computes the final values of an output, or None if its rule already does."""
    spec, traits = outputs[output], rule_traits(rules[output].rule)
    match spec.kind:
        case OutputKind.QUANTILES:  # monotone rearrangement (Chernozhukov, Fernandez-Val & Galichon, 2010)
            ranks, axis = _rank_levels(spec, rules[output]), spec.axis_index + 1
            return lambda batch: np.sort(batch.combined(output), axis=axis).take(ranks, axis=axis)
        case OutputKind.EMBEDDING if traits.linear:
            return lambda batch: to_unit_length(batch.combined(output))
        case OutputKind.VARIANCE | OutputKind.MEAN_VARIANCE if not traits.per_row:
            means = None if spec.of is None else source_index(spec, outputs)
            return partial(_mix_gaussians, spec, output, means, traits.weighted)
        case OutputKind.LABEL | OutputKind.UNCERTAINTY:
            source = source_index(spec, outputs)
            if outputs[source].labels:
                return partial(_vote_entropy, output, source)
            derive = make_derivation(spec, outputs[source])
            if spec.rule is None:
                return lambda batch: derive(batch.combined(source))
            missing = missing_label(spec, outputs[source])
            return lambda batch: np.where(derive(batch.combined(source)) == missing, missing, batch.combined(output))
        case None if spec.labels and traits.votes and spec.shape in ((), (1,)):
            scores = next((o for o, other in enumerate(outputs) if other.scores), None)
            if scores is not None:
                return partial(_clear_labels, output, scores, missing_label(spec, outputs[scores]))
    return None


def _rank_levels(spec: TensorSpec, own: Combination) -> Array:
    """Return the rank of each quantile of the response."""
    levels = spec.quantiles or ()
    return np.arange(len(set(levels))) if joins_quantiles(spec, own) else np.argsort(np.argsort(levels))


def _link(output: int, link: Link, batch: _Batch) -> Array:
    return apply_link(link, batch.combined(output))


def _calibrate(spec: TensorSpec, output: int, batch: _Batch) -> Array:
    """Apply an output's `offsets`, or its `temperature` (Guo et al., 2017)."""
    values: Array = batch.combined(output).astype(np.float64)
    if spec.temperature is None:
        values += np.asarray(spec.offsets)
        return values
    with np.errstate(divide="ignore", invalid="ignore"):  # a probability of 0 stays 0
        return softmax(np.log(values) / spec.temperature)


def _mix_gaussians(spec: TensorSpec, output: int, means: int | None, is_weighted: bool, batch: _Batch) -> Array:
    """Return the variance of the mixture, mean(variances) + variance(means), with its mean if `means` is None."""
    shares = batch.shares if is_weighted else np.ones_like(batch.shares)
    shares = shares / shares.sum()
    spreads = np.array(batch.members(output), np.float64)
    if means is None:
        centres, spreads = np.moveaxis(spreads, spec.axis_index + 2, 0)
    else:
        centres = np.array(batch.members(means), np.float64).reshape(spreads.shape)
    decode, encode = _SPREAD_CONVERSIONS[spec.spread or Spread.VARIANCE]
    if (variances := decode(spreads)).min() < 0:
        raise ValueError(f"output '{spec.name}': a variance is negative; if it is a logarithm, set its `spread`")
    mean = np.tensordot(shares, centres, axes=1)
    spread = encode(np.tensordot(shares, variances + (centres - mean) ** 2, axes=1))
    return np.stack((mean, spread), axis=spec.axis_index + 1) if means is None else spread


def _vote_entropy(output: int, source: int, batch: _Batch) -> Array:
    """Return the entropy of the vote shares in each voxel of a label mask."""
    masks, shares = batch.members(source), (batch.shares / batch.shares.sum()).astype(np.float32)
    total = np.zeros(masks[0].shape, np.float32)
    for mask, share in zip(masks, shares, strict=True):
        total -= share * np.log(sum(vote * (other == mask) for other, vote in zip(masks, shares, strict=True)))
    return np.maximum(total, 0).reshape(batch.combined(output).shape)


def _clear_labels(output: int, scores: int, missing: int | bytes, batch: _Batch) -> Array:
    """Remove the voted label of each row whose scores are NaN."""
    labels, values = batch.combined(output), batch.combined(scores)
    labels[np.isnan(values).reshape(len(values), -1).any(axis=1)] = missing
    return labels
