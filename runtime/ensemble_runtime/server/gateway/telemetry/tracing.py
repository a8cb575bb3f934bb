"""Request tracing: sampling, context propagation, and the timing of each member."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from time import monotonic_ns
from typing import Protocol, TypeAlias

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.dispatch.port import MemberBatch
from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.util.trace_context import (
    TraceContext,
    extract_batch_contexts,
    extract_request_context,
    new_span_id,
    new_trace_id,
)

Attributes: TypeAlias = Mapping[str, str | int | float | Sequence[str]]


class TraceExporter(Protocol):
    """Receives the traces of finished requests."""

    def put(self, trace: RequestTrace) -> None:
        """Accept a completed trace without blocking."""

    def stop(self, seconds: float) -> None:
        """Flush the pending traces for at most `seconds`."""


class RequestTracer:
    """Continues incoming traces, and samples new ones for requests without a parent."""

    def __init__(self, config: RuntimeConfig, exporter: TraceExporter | None) -> None:
        """`exporter` is None if contexts are only propagated to shards."""
        tracing = config.serving.tracing
        self._sample_ratio = tracing.share if tracing is not None else 0.0
        self._exporter = exporter
        self._is_shard = config.shard is not None

    def begin(self, headers: Mapping[str, str] | None) -> RequestTrace | None:
        """Start a request's trace from its lower-case headers, or return None if it is not traced."""
        if self._is_shard:
            parents = extract_batch_contexts(headers) if headers else ()
            return RequestTrace(parents[0], parents, self._exporter) if parents and self._exporter else None
        parent = extract_request_context(headers) if headers else None
        if parent is None:
            if self._exporter is None or random.random() >= self._sample_ratio:
                return None
            return RequestTrace(TraceContext(new_trace_id(), new_span_id(), sampled=True), (), self._exporter)
        if self._exporter is None or not parent.sampled:
            return RequestTrace(parent, (parent,), None)
        own = TraceContext(parent.trace_id, new_span_id(), sampled=True, state=parent.state)
        return RequestTrace(own, (parent,), self._exporter)

    def stop(self, seconds: float) -> None:
        """Flush the exporter for at most `seconds`."""
        if self._exporter is not None:
            self._exporter.stop(seconds)


@dataclass(slots=True, eq=False)
class RequestTrace:
    """The events of one request, from which spans are built later. Implements `port.TraceHooks`.

    Times are CLOCK_MONOTONIC nanoseconds.
    """

    context: TraceContext
    """The request's own span, or its parent's if no span is recorded."""
    parents: Sequence[TraceContext]
    """The parent spans: at most one for a client's request, and several for a head's batch."""
    _exporter: TraceExporter | None
    began: int = field(default_factory=monotonic_ns)
    ended: int = 0
    """The time of the response or cancellation."""
    status: int = 0
    """The HTTP status, or 499 if the client disconnected."""
    error: str = ""
    rows: int = 0
    missing: Mapping[str, str] = field(default_factory=dict)
    """The reason for each member that is missing from the response."""
    dispatches: list[tuple[int, Sequence[str] | None]] = field(default_factory=list)
    """The time and the members of each dispatch."""
    batches: Sequence[MemberBatch] = ()
    """The batches that contained rows of the request."""
    _in_pipeline: bool = False

    @property
    def records_batches(self) -> bool:
        """See `port.TraceHooks`."""
        return self._exporter is not None

    @property
    def since(self) -> int:
        """See `port.TraceHooks`."""
        return self.dispatches[0][0]

    def sent(self, members: Sequence[str] | None) -> None:
        """See `port.TraceHooks`."""
        self._in_pipeline = True
        self.dispatches.append((monotonic_ns(), members))

    def settled(self, batches: Sequence[MemberBatch]) -> None:
        """See `port.TraceHooks`."""
        self._in_pipeline = False
        self.batches = batches
        self._export_if_complete()

    def end(self, status: int, rows: int, error: RequestError | None) -> None:
        """Record the end of the request. `rows` is 0 if it failed before it was parsed."""
        self.ended, self.status = monotonic_ns(), status
        self.rows = rows
        self.error = "" if error is None else error.message
        self._export_if_complete()

    def _export_if_complete(self) -> None:
        """Export once the request has ended and its members have finished, which can happen in either order."""
        if self._exporter is not None and self.ended and not self._in_pipeline:
            self._exporter.put(self)


@dataclass(frozen=True, slots=True)
class SpanData:
    """The contents of the span of a request or of one member. Times are CLOCK_MONOTONIC nanoseconds."""

    name: str
    began: int
    ended: int
    attributes: Attributes
    error: str | None


def build_member_spans(trace: RequestTrace) -> list[SpanData]:
    """Return a span for each dispatched member, in order of completion.

    It lasts from the dispatch until the member finished its last rows, or until the request ended without them.
    """
    by_member: dict[str, list[MemberBatch]] = {member: [] for member in trace.missing}
    for batch in trace.batches:
        by_member.setdefault(batch.member, []).append(batch)
    spans = []
    for member, batches in by_member.items():
        dispatch_times = [at for at, members in trace.dispatches if members is None or member in members]
        if not dispatch_times:
            continue  # a cascade can end before it reaches a missing member
        started = dispatch_times[-1]
        ended = max((batch.ended or trace.ended for batch in batches), default=trace.ended)
        attributes = _batch_attributes(started, batches)
        spans.append(SpanData(member, started, max(started, ended), attributes, trace.missing.get(member)))
    return sorted(spans, key=lambda span: span.ended)


def _batch_attributes(sent: int, batches: list[MemberBatch]) -> Attributes:
    """Split a member's time into queueing, batch assembly and device time.

    If a request spans several batches, the queue time is that of the first, and the other times are summed.
    """
    if not batches:
        return {}
    first = min(batches, key=lambda batch: batch.taken)
    done = [batch for batch in batches if batch.ended]
    return {
        "ensemble.cell": _join_unique(f"{batch.member}@{batch.device}" for batch in batches),
        "ensemble.device": _join_unique(batch.device for batch in batches),
        "ensemble.batch.rows": max(batch.rows for batch in batches),
        "ensemble.batch.size": max(batch.batch_size for batch in batches),
        "ensemble.batches": len(batches),
        "ensemble.queue_ms": _to_ms(first.taken - sent),
        "ensemble.batch_ms": _to_ms(sum(batch.began - batch.taken for batch in done)),
        "ensemble.device_ms": _to_ms(sum(batch.ended - batch.began for batch in done)),
    }


def _join_unique(names: Iterable[str]) -> str:
    return ", ".join(dict.fromkeys(names))


def _to_ms(nanoseconds: int) -> float:
    return round(max(0, nanoseconds) / 1e6, 3)
