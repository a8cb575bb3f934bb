"""The stages of a cascade: who is asked in each, and from where on a row stops there."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.early_exit import ExitThreshold, StagedSum
from ensemble_runtime.combine.rules.base import ALL_ROWS, Array, Rows
from ensemble_runtime.config import Datatype, RuntimeConfig
from ensemble_runtime.config.serving import Quorum
from ensemble_runtime.dispatch.port import COMPLETE, Lease, Outcome, OverloadedError, Pipeline, RequestOptions, Verdict

_DEFAULT_OPTIONS = RequestOptions()


class CascadeStages:
    """What is fixed of a cascade. Sums are over the members asked so far, each with its share of the weight."""

    def __init__(self, config: RuntimeConfig) -> None:
        cascade = config.combination.cascade
        assert cascade is not None
        members = [member.name for member in config.members]
        staged = cascade.stages
        rest = tuple(name for name in members if not any(name in stage for stage in staged))
        self.names = (*staged, rest) if rest else staged
        self._members = members
        weights = [member.weight for member in config.members]
        self._summed = StagedSum(config.combination, weights, cascade.thresholds_of)
        self.shares = list(accumulate(self.share_of(stage) for stage in self.names))
        """Of the weight, that has been asked after each stage."""
        streams = config.outputs[0].datatype in (Datatype.FP32, Datatype.FP64)
        self.summed_already = self._summed.plain and streams and not config.remotes
        """Whether the combiner leaves the sum of a stage in the output, so that members' own rows need not be read."""
        self._needed = _required_per_stage(self.names, config.serving.quorum)
        self.first = self.options(0, None)
        """What the first stage is asked with, unless a request says more."""
        self._used = [
            tuple(name for name in members if any(name in stage for stage in self.names[: last + 1]))
            for last in range(len(self.names))
        ]

    def __len__(self) -> int:
        return len(self.names)

    def options(
        self, stage: int, rows: Rows | None, asked: RequestOptions = _DEFAULT_OPTIONS, age: float = 0.0
    ) -> RequestOptions:
        """What a stage is asked with, for some rows or for all.

        Args:
            stage: That is asked.
            rows: That go on; None: all.
            asked: What the request asks for.
            age: Of the request by now.
        """
        return RequestOptions(
            asked.priority,
            asked.timeout,
            self._needed[stage],
            individually=not self.summed_already,
            age=age,
            only=self.names[stage],
            row_ranges=None if rows is None else to_ranges(rows),
            trace=asked.trace,
        )

    def bars(self, thresholds: Sequence[float] = (), *, widened: float = 0.0) -> list[ExitThreshold]:
        """From where on rows stop after each stage but the last; without thresholds where all is certain."""
        each: Sequence[float | None] = thresholds or [None] * (len(self) - 1)
        pairs = zip(self.shares[:-1], each, strict=True)
        return [self._summed.bar(share, threshold, widened=widened) for share, threshold in pairs]

    def outcomes(self, agreement: float | None = None) -> list[Outcome]:
        """Of requests by the last stage that was asked, where an agreement that was promised no longer holds."""
        everybody = len(self._used[-1])
        return [
            COMPLETE
            if len(used) == everybody and agreement is None
            else Outcome(Verdict.COMPLETE, {}, used, agreement=agreement)
            for used in self._used
        ]

    def prepare(self, lease: Lease, rows: int) -> None:
        """Call before a stage is asked for so many rows: to a lone one its members add what they say."""
        if rows == 1 and self.summed_already:
            lease.output(0)[:1] = 0

    def said(self, lease: Lease, stage: int, rows: Rows | None, *, summed: bool) -> Array:
        """The sum of a stage for some rows of a request, or for all; a view where it is there already.

        Args:
            lease: Of the request.
            stage: That has answered.
            rows: For which it was asked; None: all.
            summed: Whether the output holds the sum.
        """
        every = ALL_ROWS if rows is None else rows
        return lease.output(0)[every] if summed else self.sum_of(lease, self.names[stage], every)

    def empty(self, lease: Lease) -> Array:
        """Room for the sums of all rows of a request."""
        return self._summed.empty(lease.output(0).shape)

    def sum_of(self, lease: Lease, names: Sequence[str], rows: Rows) -> Array:
        """The sum of what some members say themselves of these rows."""
        if not names:
            return self._summed.empty(lease.output(0)[rows].shape)
        own = [lease.member_output(name, 0)[rows] for name in names]
        return self._summed.sum_of([self._members.index(name) for name in names], own)

    def share_of(self, names: Sequence[str]) -> float:
        """Of the weight, that these members have."""
        return self._summed.share([self._members.index(name) for name in names])

    def undecided(self, total: Array, bar: ExitThreshold) -> NDArray[np.intp]:
        """See `StagedSum.undecided`."""
        return self._summed.undecided(total, bar)

    def classes(self, total: Array) -> Array:
        """The class of each row, in all its positions."""
        classes: Array = self._summed.sums(total).argmax(axis=-1).reshape(len(total), -1)
        return classes

    def answers(self, total: Array, share: float) -> Array:
        """The answers of rows, from sums over members that have this share of the weight."""
        return self._summed.answers(total, share)


def _required_per_stage(stages: Sequence[Sequence[str]], quorum: Quorum | None) -> list[int]:
    """How many members of each stage have to answer: for a quorum as many as all others cannot make up for."""
    if quorum is None:
        return [len(stage) for stage in stages]
    members = sum(map(len, stages))
    return [max(0, quorum.min_members - (members - len(stage))) for stage in stages]


def to_ranges(rows: Rows) -> tuple[tuple[int, int], ...]:
    """Rows, rising, as (first, number) of those that follow each other."""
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


# Cascades with a quorum: where members that were asked are missing, all others are asked at once.


_BYPASS_SECONDS = 1.0
"""For so long requests go to all members at once after one was missing: it would cost them its time in every stage."""


@dataclass(frozen=True, slots=True)
class PartialSum:
    """What members have said of the rows of a request that are undecided."""

    total: Array
    """The sum over those present."""
    present: tuple[str, ...]
    missing: Mapping[str, str]
    """Why others did not answer."""


class CascadeBypass:
    """Whether members have been missing of late."""

    def __init__(self) -> None:
        self._until = 0.0

    def note(self, now: float) -> None:
        """One was missing."""
        self._until = now + _BYPASS_SECONDS

    def lasts(self, now: Callable[[], float]) -> bool:
        """Whether all members are to be asked at once."""
        return self._until > 0 and now() < self._until


class QuorumFallback:
    """Asks further members for the rows of a request.

    They get a lease of their own: who is late may still report on the first one, and would be taken for one of them.
    """

    def __init__(self, pipeline: Pipeline[Any], stages: CascadeStages) -> None:
        self._pipeline = pipeline
        self._stages = stages
        self._leases: dict[int, Any] = {}
        """By the id of the request's own lease."""

    def ask(
        self,
        lease: Any,
        rows: NDArray[np.intp],
        known: PartialSum,
        options: RequestOptions,
        done: Callable[[PartialSum, Outcome], None],
    ) -> None:
        """Ask the members that `options` names; `done` gets what is known then, and how it ended."""
        pipeline, names = self._pipeline, options.only or ()
        try:
            own = pipeline.lease(len(rows), lease.shapes)
        except OverloadedError:
            unasked = dict.fromkeys(names, "was not asked: there was no room")
            done(replace(known, missing={**known.missing, **unasked}), Outcome(Verdict.TIMED_OUT, unasked))
            return
        for index in range(len(pipeline.config.inputs)):
            bytes_by_row(own.input(index), len(rows))[:] = bytes_by_row(lease.input(index), lease.rows)[rows]

        def answered(outcome: Outcome) -> None:
            del self._leases[id(lease)]
            more = self._with_answers(known, own, names, outcome)
            pipeline.release(own)
            done(more, outcome)

        self._leases[id(lease)] = own
        pipeline.submit(own, options, answered)

    def cancel(self, lease: Any) -> None:
        """Nobody waits for a request any more."""
        if (own := self._leases.pop(id(lease), None)) is not None:
            self._pipeline.cancel(own)

    def _with_answers(self, known: PartialSum, own: Any, names: Sequence[str], outcome: Outcome) -> PartialSum:
        missing = {**known.missing, **outcome.missing}
        if not outcome.answered:
            return replace(known, missing=missing)
        present = [name for name in names if name not in missing]
        total = known.total + self._stages.sum_of(own, present, slice(None))
        return PartialSum(total, (*known.present, *present), missing)


def bytes_by_row(tensor: memoryview, rows: int) -> NDArray[np.uint8]:
    """The bytes of a tensor, row by row."""
    return np.frombuffer(tensor, np.uint8).reshape(rows, len(tensor) // rows)
