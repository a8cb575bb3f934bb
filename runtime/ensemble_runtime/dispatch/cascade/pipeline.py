"""Asks members in stages: a row goes on only while those that are left could change its class.

Where an agreement is asked for, a row stops as well when its answer is as sure as the stage's threshold says.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from random import Random
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.early_exit import ExitThreshold
from ensemble_runtime.combine.rules.base import ALL_ROWS, Array, Rows
from ensemble_runtime.dispatch.cascade.audit import CascadeAudit, DriftDetector, ExitRecord
from ensemble_runtime.dispatch.cascade.stages import (
    CascadeBypass,
    CascadeStages,
    PartialSum,
    QuorumFallback,
    bytes_by_row,
)
from ensemble_runtime.dispatch.port import (
    COMPLETE,
    CascadeStatus,
    Health,
    Outcome,
    OverloadedError,
    Pipeline,
    RequestOptions,
    Verdict,
)
from ensemble_runtime.shm.codes import REASONS
from ensemble_runtime.shm.gateway_tables import SharedCounters

log = logging.getLogger(__name__)

_WIDENING_STEPS = 4
"""In which thresholds move to where every class is certain."""
_AUDIT_LOAD_DIVISOR = 4
"""None begins while the pipeline holds a fourth of the requests that it can."""
_NO_ROWS = np.arange(0)
_MAX_COMPACTED_BYTES = 2**17
"""Bytes of input that are moved at most, so that undecided rows lie together: more would hold up other requests."""


class CascadePipeline:
    """A pipeline over another one; see `port.Pipeline`.

    Requests that want to see all members, or set a quorum of their own, are asked of all.
    """

    def __init__(
        self,
        pipeline: Pipeline[Any],
        loop: asyncio.AbstractEventLoop,
        random: Random | None = None,
        counts: SharedCounters | None = None,
    ) -> None:
        """`random` chooses the requests that are audited; `counts` are those of all gateways."""
        self.config = pipeline.config
        self.max_rows = pipeline.max_rows
        self.pipeline = pipeline
        self.loop = loop
        target_agreement = self.config.combination.cascade
        assert target_agreement is not None
        self._asked = target_agreement
        self.stages = CascadeStages(self.config)
        self.inputs = range(len(self.config.inputs))
        self.outcomes = self.stages.outcomes()
        self.remaining = QuorumFallback(pipeline, self.stages)
        self.absence = CascadeBypass()
        self._counts = counts or SharedCounters.alone(len(self.stages) + 4)
        self.counts = self._counts.own
        """First the rows that came to each stage; those of requests that ask for all members came to every one."""
        self._audited, self._agreeing, self.relaxed, self._widened = range(len(self.stages), len(self.stages) + 4)
        """Where the others stand: audited rows, those that agree, relaxed requests, steps of the thresholds."""
        self._random = random or Random()
        self._crowd = self.config.serving.queue_requests // _AUDIT_LOAD_DIVISOR
        self._ended: dict[int, ExitRecord] = {}
        """Requests to be audited, by the id of their lease, until this is given back."""
        self._drift = None if target_agreement.agreement is None else DriftDetector(target_agreement.agreement)
        self._steps = self._counts.most(self._widened)
        self._waits = False
        """Whether requests wait for room."""
        self.relaxed_outcomes = (
            self.stages.outcomes(target_agreement.under_load.agreement) if target_agreement.under_load else []
        )
        self._set_bars()

    def _set_bars(self) -> None:
        widened = self._steps / _WIDENING_STEPS
        self.bars = self.stages.bars(self._asked.thresholds, widened=widened)
        eased = self._asked.under_load
        self._relaxed_bars = self.stages.bars(eased.thresholds, widened=widened) if eased else None

    @property
    def in_flight(self) -> int:
        """Requests that hold a lease."""
        return self.pipeline.in_flight

    @property
    def relaxed_bars(self) -> Sequence[ExitThreshold] | None:
        """Those that count while requests wait for room; None: the usual ones."""
        return self._relaxed_bars if self._waits else None

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> Any:
        """See `port.Pipeline.lease`."""
        try:
            lease = self.pipeline.lease(rows, shapes)
        except OverloadedError:
            self._waits = True
            raise
        self._waits = False
        return lease

    def submit(self, lease: Any, options: RequestOptions, done: Callable[[Outcome], None]) -> None:
        """See `port.Pipeline.submit`."""
        whole = options.individually or options.disagreement or options.min_members or options.deadline
        if whole or not options.cascade:
            self._ask_all(lease, options, done)
        elif self.absence.lasts(self.loop.time):

            def answered(outcome: Outcome) -> None:
                if outcome.missing:
                    self.absence.note(self.loop.time())
                done(outcome)

            self._ask_all(lease, options, answered)
        else:
            share = self._asked.audited
            _CascadeRequest(self, lease, options, done, audited=share > 0 and self._random.random() < share).ask()

    def _ask_all(self, lease: Any, options: RequestOptions, done: Callable[[Outcome], None]) -> None:
        for stage in range(len(self.stages)):
            self.counts[stage] += lease.rows
        self.pipeline.submit(lease, options, done)

    def cancel(self, lease: Any) -> None:
        """See `port.Pipeline.cancel`."""
        self.remaining.cancel(lease)
        self.pipeline.cancel(lease)

    def release(self, lease: Any) -> None:
        """See `port.Pipeline.release`; a request that is audited keeps its rows until all members have seen them."""
        ended = self._ended.pop(id(lease), None) if self._ended else None
        if ended is None or self._waits or self.in_flight > self._crowd:
            self.pipeline.release(lease)
        else:
            CascadeAudit(self.pipeline, self.stages, lease, ended, self._judge).ask()

    def health(self) -> Health:
        """See `port.Pipeline.health`."""
        total = self._counts.total
        status = CascadeStatus(
            stages=self.stages.names,
            reached=tuple(map(total, range(len(self.stages)))),
            target_agreement=self._asked.agreement,
            audited=total(self._audited),
            agreeing=total(self._agreeing),
            widened=self._counts.most(self._widened) / _WIDENING_STEPS,
            relaxed=total(self.relaxed),
        )
        return replace(self.pipeline.health(), cascade=status)

    def keep(self, lease: Any, ended: ExitRecord) -> None:
        """Have a request audited once its answer has left."""
        self._ended[id(lease)] = ended

    def _judge(self, rows: int, agreeing: int, *, inputs: int, relaxed: bool) -> None:
        """Count an audited request; thresholds that no longer keep the promise move towards certainty."""
        self.counts[self._audited] += rows
        self.counts[self._agreeing] += agreeing
        if (steps := self._counts.most(self._widened)) > self._steps:  # another gateway has found a drift
            self._steps = steps
            self._set_bars()
        if (
            self._drift is None
            or relaxed
            or not self._drift.note(1 - agreeing / rows, inputs)
            or self._steps == _WIDENING_STEPS
        ):
            return
        self._steps += 1
        self.counts[self._widened] = self._steps
        self._set_bars()
        log.warning(
            "fewer answers than asked for have the whole ensemble's class; the thresholds are wider now. "
            "`ensemblectl evaluate --write` finds new ones from rows as they come today",
            extra={
                "asked": self._asked.agreement,
                "audited_rows": self._counts.total(self._audited),
                "agreeing_rows": self._counts.total(self._agreeing),
                "widened": self._steps / _WIDENING_STEPS,
            },
        )


class _CascadeRequest:
    """One request on its way through the stages.

    Rows that go on move together where they are small: then a stage takes them as one short request.
    """

    __slots__ = (
        "_answers",
        "_began",
        "_cascade",
        "_done",
        "_ended",
        "_lease",
        "_options",
        "_places",
        "_relaxed",
        "_rows",
        "_stage",
        "_total",
    )

    def __init__(
        self,
        cascade: CascadePipeline,
        lease: Any,
        options: RequestOptions,
        done: Callable[[Outcome], None],
        *,
        audited: bool,
    ) -> None:
        self._cascade = cascade
        self._lease = lease
        self._options = options
        self._done = done
        self._began = cascade.loop.time()
        self._stage = 0
        self._rows: NDArray[np.intp] | None = None
        """Those that are undecided; None: all."""
        self._places: Rows | None = None
        """Where they lie by now; None: all where they were."""
        self._total: Array | None = None
        """Their sums."""
        self._answers: Array | None = None
        self._relaxed = False
        self._ended = ExitRecord(cascade.stages.empty(lease)) if audited else None

    def ask(self) -> None:
        """Send the undecided rows to the members of the stage."""
        cascade, options, lease, stages = self._cascade, self._options, self._lease, self._cascade.stages
        rows = lease.rows if self._rows is None else len(self._rows)
        stages.prepare(lease, rows)
        cascade.counts[self._stage] += rows
        if self._stage == 0 and not (options.priority or options.timeout or options.age or options.trace):
            cascade.pipeline.submit(lease, stages.first, self._answered)
            return
        age = options.age + cascade.loop.time() - self._began
        cascade.pipeline.submit(lease, stages.options(self._stage, self._places, options, age), self._answered)

    def _answered(self, outcome: Outcome) -> None:
        if outcome is not COMPLETE:
            if not outcome.answered:
                self._done(outcome)
                return
            if outcome.missing:
                self._go_on_without(outcome.missing)
                return
        stage, rows, stages = self._stage, self._rows, self._cascade.stages
        # What a new combiner or a slow path has summed is a mean already.
        total = stages.said(self._lease, stage, self._places, summed=outcome is COMPLETE and stages.summed_already)
        if self._total is not None:
            total = self._total + total
        if self._ended is not None:
            self._ended.note(rows, total, stage)
        left = self._undecided(total) if stage < len(stages) - 1 else _NO_ROWS
        if len(left) < len(total):
            answers = stages.answers(total, stages.shares[stage])
            if rows is None:
                self._answers = answers
            else:
                assert self._answers is not None
                self._answers[rows] = answers
        if not len(left):
            self._end()
            return
        self._total = total.take(left, axis=0)
        if len(left) < len(total):
            self._rows = left if rows is None else rows.take(left)
            self._places = self._together(left)
        self._stage += 1
        self.ask()

    def _together(self, left: NDArray[np.intp]) -> Rows:
        """Move the inputs of rows that go on to the front, unless all rows are seen once more for an audit."""
        lease, places = self._lease, self._places
        now, count = places.take(left) if isinstance(places, np.ndarray) else left, len(left)
        if self._ended is not None:
            return now
        inputs = [lease.input(i) for i in self._cascade.inputs]
        if count * sum(map(len, inputs)) > _MAX_COMPACTED_BYTES * lease.rows:
            return now
        for tensor in inputs:
            rows = bytes_by_row(tensor, lease.rows)
            rows[:count] = rows.take(now, axis=0)
        return slice(0, count)

    def _undecided(self, total: Array) -> NDArray[np.intp]:
        """The places of the rows that go on."""
        cascade = self._cascade
        left, eased = cascade.stages.undecided(total, cascade.bars[self._stage]), cascade.relaxed_bars
        if eased is None or not len(left):
            return left
        still = left[cascade.stages.undecided(total[left], eased[self._stage])]
        self._relaxed |= len(still) < len(left)
        return still

    def _go_on_without(self, missing: Mapping[str, str]) -> None:
        """Members of the stage are missing: a quorum may be there already, or else has to come from the others."""
        cascade, stages, options = self._cascade, self._cascade.stages, self._options
        now = cascade.loop.time()
        cascade.absence.note(now)
        names, rows = stages.names, self._places
        came = [name for name in names[self._stage] if name not in missing]
        total = stages.sum_of(self._lease, came, ALL_ROWS if rows is None else rows)
        present = (*chain(*names[: self._stage]), *came)
        known = PartialSum(total if self._total is None else self._total + total, present, missing)
        others = tuple(chain(*names[self._stage + 1 :]))
        quorum, age = cascade.config.serving.quorum, options.age + now - self._began
        assert quorum is not None
        lacking = quorum.min_members - len(present)
        over = age * 1000 >= min(quorum.deadline_ms, (options.timeout or math.inf) * 1000)
        if not others or (over and lacking <= 0):
            self._end_with(known)
            return
        target_agreement = RequestOptions(
            options.priority, options.timeout, max(0, lacking), individually=True, age=age, only=others
        )
        every = np.arange(self._lease.rows)[ALL_ROWS if rows is None else rows]
        for stage in range(self._stage + 1, len(stages)):
            cascade.counts[stage] += len(every)

        def done(known: PartialSum, outcome: Outcome) -> None:
            if outcome.answered or lacking <= 0:
                self._end_with(known)
            else:
                self._done(Outcome(outcome.verdict, dict(known.missing)))

        cascade.remaining.ask(self._lease, every, known, target_agreement, done)

    def _end_with(self, known: PartialSum) -> None:
        """Answer for the members that are there."""
        stages, output = self._cascade.stages, self._lease.output(0)
        answers = stages.answers(known.total, stages.share_of(known.present))
        if self._answers is None:
            self._answers = answers
        else:
            self._answers[self._rows] = answers
        output[...] = self._answers
        absent = [name for name in chain(*stages.names) if name not in known.present]
        self._done(Outcome(Verdict.PARTIAL, {name: known.missing.get(name, REASONS[0]) for name in absent}))

    def _end(self) -> None:
        cascade, lease = self._cascade, self._lease
        lease.output(0)[...] = self._answers
        if self._ended is not None:
            self._ended.relaxed = self._relaxed
            cascade.keep(lease, self._ended)
        cascade.counts[cascade.relaxed] += self._relaxed
        self._done((cascade.relaxed_outcomes if self._relaxed else cascade.outcomes)[self._stage])
