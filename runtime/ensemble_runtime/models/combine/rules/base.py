"""The `CombinationRule` extension point, and the accumulators from which elementwise rules are built.

A rule subclasses `ElementwiseRule` or `PerRowRule`, and is registered under its name in the entry-point group
``ensembles.rules``::

    class Midrange(ElementwiseRule):
        traits = RuleTraits(needs_classes=True)

        def accumulator(self, shares):
            return self.reduce_with(lambda values: (values.min(axis=0) + values.max(axis=0)) / 2)

Streaming accumulators add each batch to the output area as it arrives. Buffered ones leave the values in the members'
own areas and reduce them when a row is complete.

No built-in rule hides a NaN: if a member returns one, each value that depends on it is NaN, whatever the member's
weight. Infinity is a number like any other, so a median may drop it. Shards and fused groups use the same accumulators.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Combination, Predictions, RuntimeConfig
from ensemble_runtime.config.combining.rules import RuleTraits
from ensemble_runtime.models.members.postprocess import softmax

Array = NDArray[Any]
Mask = NDArray[np.bool_]
Shares = NDArray[np.float64]
"""One positive number for each member, proportional to its weight; see `member_shares`."""
Rows = slice | NDArray[np.integer[Any]]
"""Distinct rows of the output area. A slice avoids the copies that an index array needs."""
Transform = Callable[[Array], Array]
Reduction = Callable[[Array, NDArray[np.intp]], Array]
"""Maps the values (m, k, *shape) and the positions (m,) of the members that arrived to a result (k, *shape)."""

ALL_ROWS = slice(None)
ZERO_WEIGHT_SHARE = 1e-25
"""The share of a member of weight 0: lost in the rounding of any other share, yet safe to divide by."""


class CombinationRule:
    """Base class of all rules. Subclass `ElementwiseRule` or `PerRowRule`."""

    traits: ClassVar[RuleTraits]


class ElementwiseRule(CombinationRule, ABC):
    """A rule that combines each output separately, into the members' shape unless its traits set `output_shape`."""

    def __init__(self, combination: Combination) -> None:
        self.combination = combination
        self.on_values = combination.predictions is Predictions.VALUES
        """Whether members return plain values and not distributions."""
        self.to_probabilities: Transform | None = softmax if combination.predictions is Predictions.LOGITS else None

    @abstractmethod
    def accumulator(self, shares: Shares) -> Accumulator:
        """Return the accumulator of one output, for members with these shares."""

    def reduce_with(self, statistic: Transform) -> BufferedAccumulator:
        """Return an accumulator that applies an unweighted statistic to the values of the members that arrived.

        Args:
            statistic: Reduces (m, k, *shape) over the first axis. It gets probabilities in place of logits, and its
                result is renormalised unless the members return plain values.
        """

        def reduce(values: Array, positions: NDArray[np.intp]) -> Array:
            result = statistic(values if self.to_probabilities is None else self.to_probabilities(values))
            return result if self.on_values else renormalise(result)

        return BufferedAccumulator(reduce)


class PerRowRule(CombinationRule, ABC):
    """A rule that sees all outputs of all members together. Its traits set `per_row`, and may set `output_shape`."""

    def __init__(self, config: RuntimeConfig, model: Path | None) -> None:
        """Create the rule. `model` is the verified file of `combination.model`, if the traits require one."""
        self.config = config

    @abstractmethod
    def combine(self, outputs: Sequence[Array], shares: Shares) -> Sequence[Array]:
        """Combine k complete rows, which may belong to different requests.

        If this raises for a batch, it is called again for each request, and only the requests that raise fail.

        Args:
            outputs: For each output, the values of the m members that arrived, (m, k, *shape), as they returned them.
            shares: The shares of those members, (m,).

        Returns:
            One array (k, *shape) for each of `RuntimeConfig.combined_outputs`.
        """


class Accumulator(Protocol):
    """Combines one output tensor. It is stateless: intermediate results are kept in the output area."""

    @property
    def streaming(self) -> bool:
        """Whether `add` reduces. If not, `add` does nothing and `finalise` needs the values of all members."""

    def add(self, acc: Array, rows: Rows, first: bool | Mask, values: Array, member: int) -> None:
        """Add one batch of one member.

        Args:
            acc: The output area, (R, *shape), of the output's datatype.
            rows: The batch's k distinct rows of `acc`.
            first: Whether nothing has been added to each row yet; a bool if all rows agree.
            values: The member's predictions, (k, *shape).
            member: The member's position among the shares.
        """

    def finalise(self, acc: Array, rows: Rows, arrived: Mask | None = None, members: Array | None = None) -> None:
        """Turn rows of `acc` into the combined result, in place.

        Args:
            acc: The output area, (R, *shape).
            rows: k distinct rows, each with at least one member that arrived.
            arrived: Which members arrived, (M,) for all rows or (M, k) for each row. None means all members.
            members: Unless streaming, the values of all members, (M, k, *shape); read only where they arrived.
        """


@dataclass(frozen=True, slots=True)
class WeightedSum:
    """Computes `finish` of the weighted mean of `prepare(values)`. The shares add up to 1."""

    shares: tuple[float, ...]
    prepare: Transform | None = None
    finish: Transform | None = None
    term_range: float = 1.0
    """The largest difference between two classes in `prepare(values)`. Cascades derive their bound from it."""
    streaming: ClassVar[bool] = True
    neutral: ClassVar[float] = 0.0
    """The identity element of a sum."""

    def merge(self, acc: Array, rows: Rows, first: bool | Mask, values: Array) -> None:
        """Add a partial sum."""
        _accumulate(np.add, acc, rows, first, values)

    def add(self, acc: Array, rows: Rows, first: bool | Mask, values: Array, member: int) -> None:
        """Add a batch."""
        if self.prepare is not None:
            values = self.prepare(values)
        share = self.shares[member]
        if share != 1.0:
            values = values * share
        _accumulate(np.add, acc, rows, first, values)

    def finalise(self, acc: Array, rows: Rows, arrived: Mask | None = None, members: Array | None = None) -> None:
        """Divide by the shares that arrived, and apply `finish`."""
        if arrived is not None:
            factor = np.asarray(1.0 / (np.asarray(self.shares) @ arrived), dtype=acc.dtype)
            acc[rows] *= factor.reshape(factor.shape + (1,) * (acc.ndim - 1)) if factor.ndim else factor
        if self.finish is not None:
            acc[rows] = self.finish(acc[rows])


@dataclass(frozen=True, slots=True)
class ElementwiseMaximum:
    """Computes `finish` of the elementwise maximum of `prepare(values)`."""

    prepare: Transform | None = None
    finish: Transform | None = None
    streaming: ClassVar[bool] = True
    neutral: ClassVar[float] = -np.inf
    """The identity element of a maximum."""

    def merge(self, acc: Array, rows: Rows, first: bool | Mask, values: Array) -> None:
        """Add a partial maximum."""
        _accumulate(np.maximum, acc, rows, first, values)

    def add(self, acc: Array, rows: Rows, first: bool | Mask, values: Array, member: int) -> None:
        """Add a batch."""
        _accumulate(np.maximum, acc, rows, first, values if self.prepare is None else self.prepare(values))

    def finalise(self, acc: Array, rows: Rows, arrived: Mask | None = None, members: Array | None = None) -> None:
        """Apply `finish`."""
        if self.finish is not None:
            acc[rows] = self.finish(acc[rows])


@dataclass(frozen=True, slots=True)
class BufferedAccumulator:
    """Reduces the values of all members at once. Numbers are reduced as floats, and integer results are rounded."""

    reduce: Reduction
    streaming: ClassVar[bool] = False

    def add(self, acc: Array, rows: Rows, first: bool | Mask, values: Array, member: int) -> None:
        """Do nothing: the values stay in the member's own area."""

    def finalise(self, acc: Array, rows: Rows, arrived: Mask | None = None, members: Array | None = None) -> None:
        """Reduce the rows, grouped by the set of members that arrived."""
        if members is None:
            raise ValueError("a rule that does not stream needs the values of all members")
        present = np.ones(len(members), dtype=np.bool_) if arrived is None else arrived
        result = np.empty((members.shape[1], *acc.shape[1:]), dtype=acc.dtype)
        for positions, part in _group_by_arrival(present):
            values = (members if len(positions) == len(members) else members[positions])[:, part]
            if acc.dtype.kind != "S" and acc.dtype not in (np.float32, np.float64):
                values = values.astype(np.float64)
            combined = self.reduce(values, positions)
            result[part] = combined if acc.dtype.kind in "fS" else np.rint(combined)
        acc[rows] = result


def combine_at_once(
    accumulator: Accumulator, out: Array, rows: Rows, members: Sequence[Array], arrived: Mask | None = None
) -> None:
    """Write the combination of `members`, each (k, *shape), to `out[rows]`; `arrived` (M,) selects a subset."""
    if not accumulator.streaming:
        accumulator.finalise(out, rows, arrived, np.stack(members))
        return
    first = True
    for position, values in enumerate(members):
        if arrived is None or arrived[position]:
            accumulator.add(out, rows, first, values, position)
            first = False
    accumulator.finalise(out, rows, arrived)


def member_shares(weights: Sequence[float] | NDArray[np.floating[Any]]) -> Shares:
    """Scale weights to a maximum of 1, with `ZERO_WEIGHT_SHARE` for 0. If all weights are 0, all shares are 1."""
    array = np.asarray(weights, dtype=np.float64)
    largest = array.max()
    return np.maximum(array / largest, ZERO_WEIGHT_SHARE) if largest > 0 else np.ones_like(array)


def normalise_shares(shares: Shares) -> tuple[float, ...]:
    """Scale shares so that they add up to 1."""
    return tuple((shares / shares.sum()).tolist())


def restore_nan(result: Array, members: Array) -> Array:
    """Return a result (*shape) with NaN wherever one of the members (m, *shape) has it. Sorting and voting lose it."""
    if members.dtype.kind != "f":
        return result
    return np.where(np.isnan(members).any(axis=0), np.nan, result)


def renormalise(values: Array) -> Array:
    """Scale the last axis to a sum of 1. Rows without any mass become uniform, and NaN stays NaN."""
    total = values.sum(axis=-1, keepdims=True)
    uniform: Array = np.full_like(values, 1.0 / values.shape[-1])
    np.divide(values, total, out=uniform, where=~(total <= 0))
    return uniform


def _accumulate(ufunc: np.ufunc, acc: Array, rows: Rows, first: bool | Mask, values: Array) -> None:
    if first is True:
        acc[rows] = values
    elif first is False:
        if isinstance(rows, slice):
            view = acc[rows]
            ufunc(view, values, out=view)
        else:
            acc[rows] = ufunc(acc[rows], values)
    else:
        fresh = np.asarray(first).reshape((-1,) + (1,) * (values.ndim - 1))
        # Fresh rows hold stale data, possibly NaN, so they are masked out and not multiplied by 0.
        acc[rows] = ufunc(acc[rows], values, out=values.astype(acc.dtype), where=~fresh)


def _group_by_arrival(arrived: Mask) -> Iterator[tuple[NDArray[np.intp], Rows]]:
    """Yield the member positions and the rows for each distinct set of members that arrived."""
    if arrived.ndim == 1:
        yield np.flatnonzero(arrived), ALL_ROWS
        return
    patterns, group = np.unique(arrived, axis=1, return_inverse=True)
    for i in range(patterns.shape[1]):
        yield np.flatnonzero(patterns[:, i]), np.flatnonzero(group.reshape(-1) == i)
