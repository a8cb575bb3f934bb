"""Requests that belong to a trace, from their head to their answer."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from time import monotonic_ns
from typing import Protocol

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.dispatch.port import MemberBatch
from ensemble_runtime.gateway.protocol import InferRequest
from ensemble_runtime.gateway.refusal import RequestError
from ensemble_runtime.trace_context import (
    TraceContext,
    extract_batch_contexts,
    extract_request_context,
    new_span_id,
    new_trace_id,
)


class TraceExporter(Protocol):
    """Where traces of finished requests go; never waits."""

    def put(self, trace: RequestTrace) -> None:
        """Take a trace to which nothing is added any more."""

    def stop(self, seconds: float) -> None:
        """Send what there is, for so long at the most."""


class Tracer:
    """Finds the requests that belong to a trace, and begins one for some of the others."""

    def __init__(self, config: RuntimeConfig, collector: TraceExporter | None) -> None:
        """`collector`: None where contexts only go through to shards."""
        tracing = config.serving.tracing
        self._share = tracing.share if tracing is not None else 0.0
        self._collector = collector
        self._is_shard = config.shard is not None

    def begin(self, headers: Mapping[str, str] | None) -> RequestTrace | None:
        """The trace of a request with these headers, their names in lower case; None if it has none."""
        if self._is_shard:
            parents = extract_batch_contexts(headers) if headers else ()
            return RequestTrace(parents[0], parents, self._collector) if parents and self._collector else None
        parent = extract_request_context(headers) if headers else None
        if parent is None:
            if self._collector is None or random.random() >= self._share:
                return None
            return RequestTrace(TraceContext(new_trace_id(), new_span_id(), sampled=True), (), self._collector)
        if self._collector is None or not parent.sampled:
            return RequestTrace(parent, (parent,), None)
        own = TraceContext(parent.trace_id, new_span_id(), sampled=True, state=parent.state)
        return RequestTrace(own, (parent,), self._collector)

    def stop(self, seconds: float) -> None:
        """See `Collector.stop`."""
        if self._collector is not None:
            self._collector.stop(seconds)


class RequestTrace:
    """One request's; see `port.Trace`. What it notes is turned into spans elsewhere, once it is complete.

    Attributes:
        context: The request's own span, or that of its parent where none is made.
        parents: The spans that it belongs to: of a client's request one at the most, of a head's batch several.
        began: CLOCK_MONOTONIC nanoseconds, as all times here.
        ended: When it was answered, or given up.
        status: Of its answer, as HTTP has it; 499: the client had gone.
        error: Why there is no prediction.
        rows: How many; 0 where it was refused before that was known.
        missing: Members that are not in the answer, and why.
        sendings: When it was sent, and to which members.
        batches: In which members had rows of it.
    """

    __slots__ = (
        "_collector",
        "_waits",
        "batches",
        "began",
        "context",
        "ended",
        "error",
        "missing",
        "parents",
        "records_batches",
        "rows",
        "sendings",
        "status",
    )

    def __init__(self, context: TraceContext, parents: Sequence[TraceContext], collector: TraceExporter | None) -> None:
        self.context = context
        self.parents = parents
        self.records_batches = collector is not None
        self._collector = collector
        self._waits = False
        self.began = monotonic_ns()
        self.ended = 0
        self.status = 0
        self.error = ""
        self.rows = 0
        self.missing: Mapping[str, str] = {}
        self.sendings: list[tuple[int, Sequence[str] | None]] = []
        self.batches: Sequence[MemberBatch] = ()

    @property
    def since(self) -> int:
        """See `port.Trace`."""
        return self.sendings[0][0]

    def sent(self, members: Sequence[str] | None) -> None:
        """See `port.Trace`."""
        self._waits = True
        self.sendings.append((monotonic_ns(), members))

    def settled(self, batches: Sequence[MemberBatch]) -> None:
        """See `port.Trace`."""
        self._waits = False
        self.batches = batches
        self._hand_over()

    def end(self, status: int, request: InferRequest | None, refusal: RequestError | None) -> None:
        """The request has been answered, or given up; it may have been refused before it was understood."""
        self.ended, self.status = monotonic_ns(), status
        self.rows = 0 if request is None else request.rows
        self.error = "" if refusal is None else refusal.message
        self._hand_over()

    def _hand_over(self) -> None:
        """Members may have rows of a request for longer than it waits for them, or be done before it is answered."""
        if self._collector is not None and self.ended and not self._waits:
            self._collector.put(self)
