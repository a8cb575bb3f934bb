"""Reaches a cascade's quorum when members of a stage are missing, by querying all remaining members at once.

The query needs rows that no cell holds, because a late report of the stage would be mistaken for one of its results.
It reuses the request's own rows if they are settled, and otherwise copies the inputs to a separate lease. If the queue
is full too, it waits for either. Waiting queries cannot deadlock, even if they hold all rows: a request's own rows
settle when the stage's members report or are killed, which depends on no other request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.models.combine.rules.base import ALL_ROWS, Array, Rows
from ensemble_runtime.server.dispatch.cascade.stages import CascadeStages, bytes_by_row, to_ranges
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import (
    InferenceOutcome,
    OutcomeKind,
    OverloadedError,
    Pipeline,
    RequestOptions,
)

_CAPACITY_POLL_SECONDS = 0.005


@dataclass(frozen=True, slots=True)
class PartialSum:
    """The members' results so far for the undecided rows of a request."""

    total: Array
    """The weighted sum over the members that are present."""
    present: tuple[str, ...]
    missing: Mapping[str, str]
    """The reason for each missing member."""


@dataclass(slots=True, eq=False)
class FallbackQuery:
    """The query of one request to the members that have not processed its undecided rows."""

    lease: RowLease
    """The request's own lease."""
    rows: NDArray[np.intp]
    """The positions of the undecided rows in it."""
    known: PartialSum
    options: RequestOptions
    """`only` names the members to query."""
    arrived: float
    """The event loop's time when the request arrived."""
    max_age: float
    """Seconds after the arrival at which the query stops waiting for rows."""
    done: Callable[[PartialSum, InferenceOutcome], None]
    """Receives the updated sum and the query's outcome."""
    separate_lease: RowLease | None = None
    poll: asyncio.TimerHandle | None = None


class QuorumFallback:
    """Runs the fallback queries of one cascade."""

    def __init__(self, pipeline: Pipeline[RowLease], stages: CascadeStages, loop: asyncio.AbstractEventLoop) -> None:
        self._pipeline = pipeline
        self._stages = stages
        self._loop = loop
        self._queries: dict[int, FallbackQuery] = {}
        """The queries without an outcome, by the id of the request's own lease."""

    def submit(self, query: FallbackQuery) -> None:
        """Send a query to its members as soon as there are rows for it."""
        self._queries[id(query.lease)] = query
        age = self._loop.time() - query.arrived
        if query.lease.settled:
            options = replace(query.options, age=age, row_ranges=to_ranges(query.rows))
            self._pipeline.submit(query.lease, options, partial(self._finish, query, query.lease, query.rows))
            return
        try:
            query.separate_lease = self._copy_inputs(query)
        except OverloadedError:
            self._wait_for_rows(query, age)
            return
        options = replace(query.options, age=age)
        self._pipeline.submit(
            query.separate_lease, options, partial(self._finish, query, query.separate_lease, ALL_ROWS)
        )

    def cancel(self, lease: RowLease) -> None:
        """Cancel the query of a request, if it has one. The caller cancels the request's own lease."""
        query = self._queries.pop(id(lease), None)
        if query is None:
            return
        if query.poll is not None:
            query.poll.cancel()
        if query.separate_lease is not None:
            self._pipeline.cancel(query.separate_lease)

    def _copy_inputs(self, query: FallbackQuery) -> RowLease:
        """Return a new lease with the inputs of the undecided rows.

        Raises:
            OverloadedError: The queue is full.
        """
        source = query.lease
        copy = self._pipeline.lease(len(query.rows), source.shapes)
        for index in range(len(self._pipeline.config.inputs)):
            bytes_by_row(copy.input(index), copy.rows)[:] = bytes_by_row(source.input(index), source.rows)[query.rows]
        return copy

    def _wait_for_rows(self, query: FallbackQuery, age: float) -> None:
        if age < query.max_age:
            query.poll = self._loop.call_later(_CAPACITY_POLL_SECONDS, partial(self.submit, query))
            return
        skipped = dict.fromkeys(query.options.only or (), "was skipped because the queue was full")
        self._finish(query, query.lease, query.rows, InferenceOutcome(OutcomeKind.TIMED_OUT, skipped))

    def _finish(self, query: FallbackQuery, lease: RowLease, rows: Rows, outcome: InferenceOutcome) -> None:
        """Add the members' outputs, which are in `rows` of `lease`, and pass the result to the request."""
        del self._queries[id(query.lease)]
        known = replace(query.known, missing={**query.known.missing, **outcome.missing})
        if outcome.answered:
            present = [name for name in query.options.only or () if name not in known.missing]
            total = known.total + self._stages.sum_of(lease, present, rows)
            known = replace(known, total=total, present=(*known.present, *present))
        if query.separate_lease is not None:
            self._pipeline.release(query.separate_lease)
        query.done(known, outcome)
