"""Shows rows that left a cascade early to the members that they spared, and compares the classes.

That is after their answer has left; the rows are still in the arena.
"""

from __future__ import annotations

import math
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.rules.base import ALL_ROWS, Array
from ensemble_runtime.dispatch.cascade.stages import CascadeStages
from ensemble_runtime.dispatch.port import COMPLETE, Outcome, Pipeline

# Tells from audited requests when fewer answers than promised have the whole ensemble's class, beyond chance.


ALARM_THRESHOLD = math.log(1e5)
"""Evidence for a drift: by chance it comes up once in 100,000 audited requests at the most."""

_MAX_SEEN_INPUTS = 4096
"""Requests that are known again."""


class DriftDetector:
    """Gathers evidence against a promise, request by request, so that it can be looked at after each of them.

    For a request of which a share x disagrees it grows by log(1 + x - d), d being the share that may: on average it
    falls while the promise is kept. It never goes below 0, so that good times do not hide bad ones: Page's CUSUM, whose
    false alarms Lorden bounds ("Procedures for reacting to a change in distribution", 1971). Rows of one request are
    often alike, so that a request counts as one; and one that a client repeats, as those do that watch a server, counts
    once.
    """

    def __init__(self, agreement: float) -> None:
        self._allowed = 1 - agreement
        self.evidence = 0.0
        self._known: dict[int, None] = {}

    def note(self, disagreeing: float, inputs: int) -> bool:
        """Count a request of which this share of the rows disagrees; returns whether the promise is broken.

        Args:
            disagreeing: Of its rows.
            inputs: Their hash.
        """
        if inputs in self._known:
            return False
        if len(self._known) == _MAX_SEEN_INPUTS:
            del self._known[next(iter(self._known))]
        self._known[inputs] = None
        self.evidence = max(0.0, self.evidence + math.log1p(disagreeing - self._allowed))
        if self.evidence < ALARM_THRESHOLD:
            return False
        self.evidence = 0.0
        return True


class ExitRecord:
    """What a cascade knew of a request's rows when it answered."""

    def __init__(self, totals: Array) -> None:
        """`totals` has room for the sums of all rows."""
        self.totals = totals
        self.last = np.zeros(len(totals), np.intp)
        """The last stage that each row came to."""
        self.relaxed = False
        """Whether rows stopped only because others waited."""

    def note(self, rows: NDArray[np.intp] | None, total: Array, stage: int) -> None:
        """The sums of rows after a stage."""
        every = ALL_ROWS if rows is None else rows
        self.totals[every] = total
        self.last[every] = stage


class AuditCallback(Protocol):
    """Hears of an audited request."""

    def __call__(self, rows: int, agreeing: int, *, inputs: int, relaxed: bool) -> None:
        """So many of its rows got the class that the whole ensemble gives; `inputs` is a hash of what it brought."""


class CascadeAudit:
    """One request on its way through the stages that it did not need."""

    def __init__(
        self, pipeline: Pipeline[Any], stages: CascadeStages, lease: Any, ended: ExitRecord, judge: AuditCallback
    ) -> None:
        self._pipeline = pipeline
        self._stages = stages
        self._lease = lease
        self._ended = ended
        self._judge = judge
        self._answered = stages.classes(ended.totals)
        self._stage = 0
        self._rows: NDArray[np.intp] = np.empty(0, np.intp)

    def ask(self) -> None:
        """Send those who have not been there to the next stage; after the last one the lease is given back."""
        while not len(self._rows):
            self._stage += 1
            if self._stage == len(self._stages):
                self._compare()
                return
            self._rows = np.flatnonzero(self._ended.last < self._stage)
        self._stages.prepare(self._lease, len(self._rows))
        self._pipeline.submit(self._lease, self._stages.options(self._stage, self._rows), self._add)

    def _add(self, outcome: Outcome) -> None:
        if not outcome.answered or outcome.missing:
            self._pipeline.release(self._lease)
            return
        summed = outcome is COMPLETE and self._stages.summed_already
        self._ended.totals[self._rows] += self._stages.said(self._lease, self._stage, self._rows, summed=summed)
        self._rows = self._rows[:0]
        self.ask()

    def _compare(self) -> None:
        inputs = hash(tuple(bytes(self._lease.input(i)) for i in range(len(self._pipeline.config.inputs))))
        self._pipeline.release(self._lease)
        same = (self._stages.classes(self._ended.totals) == self._answered).all(axis=1)
        self._judge(len(same), int(same.sum()), inputs=inputs, relaxed=self._ended.relaxed)
