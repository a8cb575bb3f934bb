"""The stages of a cascade and their exit thresholds."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, RuntimeConfig
from ensemble_runtime.config.serving import Quorum
from ensemble_runtime.models.combine.class_scores import ClassScores
from ensemble_runtime.models.combine.early_exit import ExitThreshold, StagedSum
from ensemble_runtime.models.combine.rules.base import ALL_ROWS, Array, Rows
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, Lease, OutcomeKind, RequestOptions

_DEFAULT_OPTIONS = RequestOptions()


class CascadeStages:
    """The static structure of a cascade. Sums are weighted and cover the members queried so far."""

    def __init__(self, config: RuntimeConfig) -> None:
        cascade = config.combination.cascade
        assert cascade is not None
        members = [member.name for member in config.members]
        staged = cascade.stages
        rest = tuple(name for name in members if not any(name in stage for stage in staged))
        self.names = (*staged, rest) if rest else staged
        self._members = members
        weights = [member.weight for member in config.members]
        self._scores = ClassScores(config.outputs, config.combination)
        self._output = self._scores.index
        self._output_count = len(config.outputs)
        self.rule = StagedSum(self._scores.combination, weights, cascade.thresholds_of)
        """The combination rule as a sum, from which undecided rows and outputs are derived."""
        self.shares = list(accumulate(self.share_of(stage) for stage in self.names))
        """Cumulative fraction of the total weight after each stage."""
        streams = config.outputs[self._output].datatype in (Datatype.FP32, Datatype.FP64)
        self.summed_already = self.rule.plain and streams and self._scores.is_final and not config.remotes
        """Whether the combiner leaves a stage's sum in the output, so that per-member outputs need not be read."""
        self._needed = _required_per_stage(self.names, config.serving.quorum)
        self.first = self.options(0, None)
        """Options for the first stage of a request with default options."""
        self._used: list[tuple[str, ...]] = []
        """The members that have run by the end of each stage, in the ensemble's order."""
        reached: set[str] = set()
        for stage in self.names:
            reached.update(stage)
            self._used.append(tuple(name for name in members if name in reached))

    def __len__(self) -> int:
        return len(self.names)

    def options(
        self, stage: int, rows: Rows | None, requested: RequestOptions = _DEFAULT_OPTIONS, age: float = 0.0
    ) -> RequestOptions:
        """Return the options with which a stage is submitted.

        Args:
            stage: Index of the stage.
            rows: The undecided rows; None: all.
            requested: The request's own options.
            age: Seconds since the request arrived.
        """
        return RequestOptions(
            requested.priority,
            requested.timeout,
            self._needed[stage],
            individually=not self.summed_already,
            age=age,
            only=self.names[stage],
            row_ranges=None if rows is None else to_ranges(rows),
            trace=requested.trace,
        )

    def exit_thresholds(self, thresholds: Sequence[float] = (), *, widened: float = 0.0) -> list[ExitThreshold]:
        """Return the exit threshold after each stage but the last. Without `thresholds`, only certain rows exit."""
        each: Sequence[float | None] = thresholds or [None] * (len(self) - 1)
        pairs = zip(self.shares[:-1], each, strict=True)
        return [self.rule.bar(share, threshold, widened=widened) for share, threshold in pairs]

    def outcomes(self, agreement: float | None = None) -> list[InferenceOutcome]:
        """Return the outcome for each possible last stage; `agreement` is the reduced target under load."""
        all_members = len(self._used[-1])
        outcomes = []
        for used in self._used:
            if len(used) == all_members and agreement is None:
                outcomes.append(COMPLETE)
            else:
                outcomes.append(InferenceOutcome(OutcomeKind.COMPLETE, {}, used, agreement=agreement))
        return outcomes

    def prepare(self, lease: Lease, rows: int) -> None:
        """Prepare a lease for a stage of `rows` rows. A single row is accumulated in place, so it is zeroed."""
        if rows == 1 and self.summed_already:
            lease.output(self._output)[:1] = 0

    def stage_sum(self, lease: Lease, stage: int, rows: Rows | None, *, summed: bool) -> Array:
        """Return a stage's weighted sum, as a view if the output already holds it.

        Args:
            lease: The request's lease.
            stage: Index of the stage that has completed.
            rows: The rows that it processed; None: all.
            summed: Whether the output holds the sum.
        """
        every = ALL_ROWS if rows is None else rows
        return lease.output(self._output)[every] if summed else self.sum_of(lease, self.names[stage], every)

    def sum_of(self, lease: Lease, names: Sequence[str], rows: Rows) -> Array:
        """Return the weighted sum of these members' outputs for these rows."""
        if not names:
            return self.empty_total(len(lease.output(self._output)[rows]))
        own = [self._scores.encode(lease.member_output(name, self._output)[rows]) for name in names]
        return self.rule.sum_of([self._members.index(name) for name in names], own)

    def empty_total(self, rows: int) -> Array:
        """Return the sum of no members."""
        return self.rule.empty((rows, *self._scores.row_shape))

    def write_outputs(self, lease: Lease, scores: Array) -> None:
        """Write the response's outputs, given the combined scores of all rows."""
        self._scores.write_outputs(scores, [lease.output(index) for index in range(self._output_count)])

    def share_of(self, names: Sequence[str]) -> float:
        """Return these members' fraction of the total weight."""
        return self.rule.share([self._members.index(name) for name in names])

    def classes(self, total: Array) -> Array:
        """Return the class at each position of each row."""
        classes: Array = self.rule.sums(total).argmax(axis=-1).reshape(len(total), -1)
        return classes


def _required_per_stage(stages: Sequence[Sequence[str]], quorum: Quorum | None) -> list[int]:
    """Return the minimum members for each stage: the part of the quorum that the other stages cannot supply."""
    if quorum is None:
        return [len(stage) for stage in stages]
    members = sum(map(len, stages))
    return [max(0, quorum.min_members - (members - len(stage))) for stage in stages]


def to_ranges(rows: Rows) -> tuple[tuple[int, int], ...]:
    """Convert ascending rows to contiguous (first, count) ranges."""
    if isinstance(rows, slice):
        return ((rows.start, rows.stop - rows.start),)
    found: list[tuple[int, int]] = []
    first = last = -1
    for row in rows.tolist():
        if row != last + 1 or first < 0:
            if first >= 0:
                found.append((first, last - first + 1))
            first = row
        last = row
    return (*found, (first, last - first + 1))


def bytes_by_row(tensor: memoryview, rows: int) -> NDArray[np.uint8]:
    """Return a (rows, bytes per row) view of a tensor."""
    return np.frombuffer(tensor, np.uint8).reshape(rows, len(tensor) // rows)
