"""Runs members in stages; a row continues only while the remaining members could change its class.

With a target agreement, a row also exits when its confidence reaches the stage's threshold.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from random import Random

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.models.combine.early_exit import ExitThreshold
from ensemble_runtime.models.combine.rules.base import ALL_ROWS, Array, Rows
from ensemble_runtime.server.dispatch.cascade.arithmetic import ArithmeticRunner
from ensemble_runtime.server.dispatch.cascade.audit import CascadeAudit, DriftDetector, ExitRecord
from ensemble_runtime.server.dispatch.cascade.fallback import FallbackQuery, PartialSum, QuorumFallback
from ensemble_runtime.server.dispatch.cascade.stages import CascadeStages, bytes_by_row
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import (
    COMPLETE,
    CascadeStatus,
    Health,
    InferenceOutcome,
    OutcomeKind,
    OverloadedError,
    Pipeline,
    RequestOptions,
)
from ensemble_runtime.server.shm.codes import REASONS
from ensemble_runtime.server.shm.gateway_tables import SharedCounters

logger = logging.getLogger(__name__)

_WIDENING_STEPS = 4
"""Number of steps in which thresholds are widened until only certain rows exit early."""
_AUDIT_LOAD_DIVISOR = 4
"""No audit starts while the pipeline holds more than 1/4 of its maximum number of requests."""
_BYPASS_SECONDS = 1.0
"""Seconds for which the stages are bypassed after a member was missing: each stage would wait for its deadline."""
_NO_ROWS = np.arange(0)
_MAX_COMPACTED_BYTES = 2**17
"""Maximum input bytes that are moved to make undecided rows contiguous; more would delay other requests."""


class CascadePipeline:
    """A `port.Pipeline` that adds early exit to another one.

    Requests that need all members' outputs, or that set their own quorum, bypass the stages.
    """

    def __init__(
        self,
        pipeline: Pipeline[RowLease],
        loop: asyncio.AbstractEventLoop,
        random: Random | None = None,
        counts: SharedCounters | None = None,
    ) -> None:
        """`random` selects the requests to audit; `counts` is shared between the gateways."""
        self.config = pipeline.config
        self.max_rows = pipeline.max_rows
        self.pipeline = pipeline
        self.loop = loop
        spec = self.config.combination.cascade
        assert spec is not None
        self._spec = spec
        self.stages = CascadeStages(self.config)
        self.inputs = range(len(self.config.inputs))
        self.outcomes = self.stages.outcomes()
        self.remaining = QuorumFallback(pipeline, self.stages, loop)
        self.arithmetic = ArithmeticRunner(pipeline, loop)
        self.bypass_until = 0.0
        self._counts = counts or SharedCounters.alone(len(self.stages) + 4)
        self.counts = self._counts.own
        """Starts with the rows that reached each stage; requests that bypass the cascade count for every stage."""
        self._audited, self._agreeing, self.relaxed, self._widened = range(len(self.stages), len(self.stages) + 4)
        """Indices of the other counters: audited rows, agreeing rows, relaxed requests and widening steps."""
        self._random = random or Random()
        self._max_audit_load = self.config.serving.queue_requests // _AUDIT_LOAD_DIVISOR
        self._exits: dict[int, ExitRecord] = {}
        """Requests to audit when their lease is released, by the lease's id."""
        self._drift = None if spec.agreement is None else DriftDetector(spec.agreement)
        self._steps = self._counts.most(self._widened)
        self._overloaded = False
        """Whether requests are waiting for capacity, or so many are queued that they would miss the latency target."""
        self.relaxed_outcomes = self.stages.outcomes(spec.under_load.agreement) if spec.under_load else []
        self._update_thresholds()

    def reset_widening(self) -> None:
        """Return to the configured thresholds, because the drift was measured under another version."""
        self._steps = self.counts[self._widened] = 0
        self._update_thresholds()

    def _update_thresholds(self) -> None:
        widened = self._steps / _WIDENING_STEPS
        self.exit_thresholds = self.stages.exit_thresholds(self._spec.thresholds, widened=widened)
        under_load = self._spec.under_load
        self._relaxed_thresholds = (
            self.stages.exit_thresholds(under_load.thresholds, widened=widened) if under_load else None
        )

    @property
    def in_flight(self) -> int:
        """See `port.Pipeline.in_flight`."""
        return self.pipeline.in_flight

    @property
    def relaxed_thresholds(self) -> Sequence[ExitThreshold] | None:
        """The exit thresholds that apply under load; None when the normal ones apply."""
        return self._relaxed_thresholds if self._overloaded else None

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> RowLease:
        """See `port.Pipeline.lease`."""
        try:
            lease = self.pipeline.lease(rows, shapes)
        except OverloadedError:
            self._overloaded = True
            raise
        limit = self.config.under_load_requests
        self._overloaded = limit is not None and self.in_flight > limit
        return lease

    def submit(self, lease: RowLease, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        """See `port.Pipeline.submit`."""
        needs_all = options.individually or options.disagreement or options.min_members or options.deadline
        if options.is_background:
            self.pipeline.submit(lease, options, done)
        elif needs_all or not options.cascade:
            self._submit_to_all(lease, options, done)
        elif self.bypass_until and self.loop.time() < self.bypass_until:

            def answered(outcome: InferenceOutcome) -> None:
                if outcome.missing:
                    self.bypass_until = self.loop.time() + _BYPASS_SECONDS
                done(outcome)

            self._submit_to_all(lease, options, answered)
        else:
            share = self._spec.audited
            is_audited = share > 0 and self._random.random() < share
            exits = ExitRecord(self.stages.empty_total(lease.rows)) if is_audited else None
            _CascadeRequest(self, lease, options, done, self.loop.time(), exits).submit()

    def _submit_to_all(
        self, lease: RowLease, options: RequestOptions, done: Callable[[InferenceOutcome], None]
    ) -> None:
        for stage in range(len(self.stages)):
            self.counts[stage] += lease.rows
        self.pipeline.submit(lease, options, done)

    def cancel(self, lease: RowLease) -> None:
        """See `port.Pipeline.cancel`."""
        self.remaining.cancel(lease)
        self.arithmetic.cancel(lease)

    def release(self, lease: RowLease) -> None:
        """See `port.Pipeline.release`. An audited request keeps its rows until all members have processed them."""
        exits = self._exits.pop(id(lease), None) if self._exits else None
        if exits is None or self._overloaded or self.in_flight > self._max_audit_load:
            self.pipeline.release(lease)
        else:
            CascadeAudit(self.pipeline, self.stages, self.arithmetic, lease, exits, self._on_audit).start()

    def health(self) -> Health:
        """See `port.Pipeline.health`."""
        total = self._counts.total
        status = CascadeStatus(
            stages=self.stages.names,
            reached=tuple(map(total, range(len(self.stages)))),
            target_agreement=self._spec.agreement,
            audited=total(self._audited),
            agreeing=total(self._agreeing),
            widened=self._counts.most(self._widened) / _WIDENING_STEPS,
            relaxed=total(self.relaxed),
        )
        return replace(self.pipeline.health(), cascade=status)

    def schedule_audit(self, lease: RowLease, exits: ExitRecord) -> None:
        """Schedule an audit for after the response has been sent."""
        self._exits[id(lease)] = exits

    def _on_audit(self, rows: int, agreeing: int, inputs: int, relaxed: bool) -> None:
        """Count an audited request, and widen the thresholds if agreement has drifted below the target."""
        self.counts[self._audited] += rows
        self.counts[self._agreeing] += agreeing
        if (steps := self._counts.most(self._widened)) > self._steps:  # another gateway has detected drift
            self._steps = steps
            self._update_thresholds()
        if (
            self._drift is None
            or relaxed
            or not self._drift.record(1 - agreeing / rows, inputs)
            or self._steps == _WIDENING_STEPS
        ):
            return
        self._steps += 1
        self.counts[self._widened] = self._steps
        self._update_thresholds()
        logger.warning(
            "the cascade's agreement with the full ensemble is below its target, so its thresholds were widened; "
            "`ensemblectl evaluate --write` fits new thresholds to recent data",
            extra={
                "asked": self._spec.agreement,
                "audited_rows": self._counts.total(self._audited),
                "agreeing_rows": self._counts.total(self._agreeing),
                "widened": self._steps / _WIDENING_STEPS,
            },
        )


@dataclass(slots=True, eq=False)
class _CascadeRequest:
    """The progress of one request through the stages.

    Small undecided rows are compacted, so that the next stage sees one short request.
    """

    cascade: CascadePipeline
    lease: RowLease
    options: RequestOptions
    done: Callable[[InferenceOutcome], None]
    started: float
    exits: ExitRecord | None
    """None unless the request will be audited."""
    stage: int = 0
    rows: NDArray[np.intp] | None = None
    """Indices of the undecided rows; None: all."""
    positions: Rows | None = None
    """Their positions after compaction; None: all rows, unmoved."""
    total: Array | None = None
    """Their weighted sums so far."""
    outputs: Array | None = None
    relaxed: bool = False

    def submit(self) -> None:
        """Submit the undecided rows to the members of the current stage."""
        cascade, options, lease, stages = self.cascade, self.options, self.lease, self.cascade.stages
        rows = lease.rows if self.rows is None else len(self.rows)
        stages.prepare(lease, rows)
        cascade.counts[self.stage] += rows
        if self.stage == 0 and not (options.priority or options.timeout or options.age or options.trace):
            cascade.pipeline.submit(lease, stages.first, self._on_stage_done)
            return
        age = options.age + cascade.loop.time() - self.started
        cascade.pipeline.submit(lease, stages.options(self.stage, self.positions, options, age), self._on_stage_done)

    def _on_stage_done(self, outcome: InferenceOutcome) -> None:
        if outcome is not COMPLETE:
            if not outcome.answered:
                self.done(outcome)
                return
            if outcome.missing:
                self._handle_missing(outcome.missing)
                return
        self.cascade.arithmetic.run(self.lease, partial(self._decide_rows, outcome), self._advance)

    def _decide_rows(self, outcome: InferenceOutcome) -> bool:
        """Add the stage's outputs, and return whether all rows have exited. This may run in a thread."""
        stage, rows, stages = self.stage, self.rows, self.cascade.stages
        # After a combiner restart or on a slow path, the output holds a mean instead of a sum.
        total = stages.stage_sum(
            self.lease, stage, self.positions, summed=outcome is COMPLETE and stages.summed_already
        )
        if self.total is not None:
            total = self.total + total
        if self.exits is not None:
            self.exits.record(rows, total, stage)
        left = self._undecided(total) if stage < len(stages) - 1 else _NO_ROWS
        if len(left) < len(total):
            answers = stages.rule.answers(total, stages.shares[stage])
            if rows is None:
                self.outputs = answers
            else:
                assert self.outputs is not None
                self.outputs[rows] = answers
        if not len(left):
            assert self.outputs is not None
            stages.write_outputs(self.lease, self.outputs)
            return True
        self.total = total.take(left, axis=0)
        if len(left) < len(total):
            self.rows = left if rows is None else rows.take(left)
            self.positions = self._compact(left)
        return False

    def _advance(self, is_decided: bool) -> None:
        if is_decided:
            self._finish()
            return
        self.stage += 1
        self.submit()

    def _compact(self, left: NDArray[np.intp]) -> Rows:
        """Move undecided inputs to the front, unless an audit needs all rows again; return their positions."""
        lease, positions = self.lease, self.positions
        now, count = positions.take(left) if isinstance(positions, np.ndarray) else left, len(left)
        if self.exits is not None:
            return now
        inputs = [lease.input(i) for i in self.cascade.inputs]
        if count * sum(map(len, inputs)) > _MAX_COMPACTED_BYTES * lease.rows:
            return now
        for tensor in inputs:
            rows = bytes_by_row(tensor, lease.rows)
            rows[:count] = rows.take(now, axis=0)
        return slice(0, count)

    def _undecided(self, total: Array) -> NDArray[np.intp]:
        """Return the indices of the rows that continue to the next stage."""
        cascade = self.cascade
        left = cascade.stages.rule.undecided(total, cascade.exit_thresholds[self.stage])
        under_load = cascade.relaxed_thresholds
        if under_load is None or not len(left):
            return left
        still = left[cascade.stages.rule.undecided(total[left], under_load[self.stage])]
        self.relaxed |= len(still) < len(left)
        return still

    def _handle_missing(self, missing: Mapping[str, str]) -> None:
        """Handle missing members: respond if there is a quorum already, otherwise query all remaining members."""
        cascade, stages, options = self.cascade, self.cascade.stages, self.options
        now = cascade.loop.time()
        cascade.bypass_until = now + _BYPASS_SECONDS
        names, rows = stages.names, self.positions
        responded = [name for name in names[self.stage] if name not in missing]
        total = stages.sum_of(self.lease, responded, ALL_ROWS if rows is None else rows)
        present = (*chain(*names[: self.stage]), *responded)
        known = PartialSum(total if self.total is None else self.total + total, present, missing)
        others = tuple(chain(*names[self.stage + 1 :]))
        quorum, age = cascade.config.serving.quorum, options.age + now - self.started
        assert quorum is not None
        lacking = quorum.min_members - len(present)
        timeout = options.timeout or cascade.config.serving.timeout_ms / 1000
        # A request that has its quorum responds at the deadline. One that lacks it waits until its timeout.
        max_age = timeout if lacking > 0 else min(timeout, quorum.deadline_ms / 1000)
        if not others or (age >= max_age and lacking <= 0):
            self._finish_partial(known)
            return
        fallback = RequestOptions(options.priority, options.timeout, max(0, lacking), individually=True, only=others)
        every = np.arange(self.lease.rows)[ALL_ROWS if rows is None else rows]
        for stage in range(self.stage + 1, len(stages)):
            cascade.counts[stage] += len(every)

        def done(known: PartialSum, outcome: InferenceOutcome) -> None:
            if outcome.answered or lacking <= 0:
                self._finish_partial(known)
            else:
                self.done(InferenceOutcome(outcome.verdict, dict(known.missing)))

        query = FallbackQuery(self.lease, every, known, fallback, arrived=now - age, max_age=max_age, done=done)
        cascade.remaining.submit(query)

    def _finish_partial(self, known: PartialSum) -> None:
        """Complete the request with a partial response from the members that are present."""
        stages = self.cascade.stages
        answers = stages.rule.answers(known.total, stages.share_of(known.present))
        if self.outputs is None:
            self.outputs = answers
        else:
            self.outputs[self.rows] = answers
        stages.write_outputs(self.lease, self.outputs)
        absent = [name for name in chain(*stages.names) if name not in known.present]
        self.done(InferenceOutcome(OutcomeKind.PARTIAL, {name: known.missing.get(name, REASONS[0]) for name in absent}))

    def _finish(self) -> None:
        cascade, lease = self.cascade, self.lease
        if self.exits is not None:
            self.exits.relaxed = self.relaxed
            cascade.schedule_audit(lease, self.exits)
        cascade.counts[cascade.relaxed] += self.relaxed
        self.done((cascade.relaxed_outcomes if self.relaxed else cascade.outcomes)[self.stage])
