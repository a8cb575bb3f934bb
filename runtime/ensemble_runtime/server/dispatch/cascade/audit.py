"""Audits early exits: after the response, runs sampled rows through the skipped members and detects drift."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.models.combine.rules.base import ALL_ROWS, Array
from ensemble_runtime.server.dispatch.cascade.arithmetic import ArithmeticRunner
from ensemble_runtime.server.dispatch.cascade.stages import CascadeStages
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, Pipeline

ALARM_THRESHOLD = math.log(1e5)
"""CUSUM alarm level: at most one false alarm in 100,000 audited requests."""

_MAX_SEEN_INPUTS = 4096
"""Number of input hashes kept to recognise repeated requests."""


class DriftDetector:
    """Sequential test for agreement below the target: Page's CUSUM.

    A request in which a fraction x of the rows disagrees adds log(1 + x - d), where d is the allowed fraction, so the
    statistic falls on average while the target is met. It is clamped at 0, so that good periods do not hide bad ones.
    Lorden bounds the false alarms ("Procedures for reacting to a change in distribution", 1971). Rows of one request
    are often correlated, so a request is one observation; repeated requests, such as health probes, count once.
    """

    def __init__(self, agreement: float) -> None:
        self._allowed = 1 - agreement
        self.evidence = 0.0
        self._seen: dict[int, None] = {}

    def record(self, disagreeing: float, inputs: int) -> bool:
        """Add one request and return whether drift is detected.

        Args:
            disagreeing: Fraction of the request's rows that disagree.
            inputs: Hash of the request's inputs.
        """
        if inputs in self._seen:
            return False
        if len(self._seen) == _MAX_SEEN_INPUTS:
            del self._seen[next(iter(self._seen))]
        self._seen[inputs] = None
        self.evidence = max(0.0, self.evidence + math.log1p(disagreeing - self._allowed))
        if self.evidence < ALARM_THRESHOLD:
            return False
        self.evidence = 0.0
        return True


class ExitRecord:
    """The state of a request's rows when they exited the cascade."""

    def __init__(self, totals: Array) -> None:
        """`totals` is a buffer for the sums of all rows."""
        self.totals = totals
        self.last = np.zeros(len(totals), np.intp)
        """The last stage that each row reached."""
        self.relaxed = False
        """Whether rows exited early only because of load."""

    def record(self, rows: NDArray[np.intp] | None, total: Array, stage: int) -> None:
        """Record the sums of some rows (None: all) after a stage."""
        every = ALL_ROWS if rows is None else rows
        self.totals[every] = total
        self.last[every] = stage


AuditCallback: TypeAlias = Callable[[int, int, int, bool], None]
"""Receives the rows, the rows with the full ensemble's class, a hash of the inputs, and `ExitRecord.relaxed`."""


class CascadeAudit:
    """Runs one request through the stages that it skipped."""

    _served_classes: Array

    def __init__(
        self,
        pipeline: Pipeline[RowLease],
        stages: CascadeStages,
        arithmetic: ArithmeticRunner,
        lease: RowLease,
        exits: ExitRecord,
        on_audit: AuditCallback,
    ) -> None:
        self._pipeline = pipeline
        self._stages = stages
        self._arithmetic = arithmetic
        self._lease = lease
        self._exits = exits
        self._on_audit = on_audit
        self._stage = 0
        self._rows: NDArray[np.intp] = np.empty(0, np.intp)

    def start(self) -> None:
        """Run the audit, which releases the lease at its end."""
        self._arithmetic.run(self._lease, self._record_served_classes, lambda _: self._submit())

    def _record_served_classes(self) -> None:
        self._served_classes = self._stages.classes(self._exits.totals)

    def _submit(self) -> None:
        """Submit the next stage for the rows that skipped it."""
        while not len(self._rows):
            self._stage += 1
            if self._stage == len(self._stages):
                self._arithmetic.run(self._lease, self._compare, self._report)
                return
            self._rows = np.flatnonzero(self._exits.last < self._stage)
        self._stages.prepare(self._lease, len(self._rows))
        self._pipeline.submit(self._lease, self._stages.options(self._stage, self._rows), self._handle_outcome)

    def _handle_outcome(self, outcome: InferenceOutcome) -> None:
        if not outcome.answered or outcome.missing:
            self._pipeline.release(self._lease)
            return
        self._arithmetic.run(self._lease, partial(self._add_stage, outcome), lambda _: self._submit())

    def _add_stage(self, outcome: InferenceOutcome) -> None:
        summed = outcome is COMPLETE and self._stages.summed_already
        self._exits.totals[self._rows] += self._stages.stage_sum(self._lease, self._stage, self._rows, summed=summed)
        self._rows = self._rows[:0]

    def _compare(self) -> tuple[NDArray[np.bool_], int]:
        """Return whether each row has the full ensemble's classes, and a hash of the inputs."""
        inputs = hash(tuple(bytes(self._lease.input(i)) for i in range(len(self._pipeline.config.inputs))))
        same = (self._stages.classes(self._exits.totals) == self._served_classes).all(axis=1)
        return same, inputs

    def _report(self, comparison: tuple[NDArray[np.bool_], int]) -> None:
        same, inputs = comparison
        self._pipeline.release(self._lease)
        self._on_audit(len(same), int(same.sum()), inputs, self._exits.relaxed)
