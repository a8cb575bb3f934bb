"""Requests that belong to a trace, from their head to their answer."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from time import monotonic_ns
from typing import Protocol, TypeAlias

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.dispatch.port import MemberBatch
from ensemble_runtime.gateway.errors import RequestError
from ensemble_runtime.gateway.protocol.parser import InferRequest
from ensemble_runtime.util.trace_context import (
    TraceContext,
    extract_batch_contexts,
    extract_request_context,
    new_span_id,
    new_trace_id,
)

Attributes: TypeAlias = Mapping[str, str | int | float | Sequence[str]]


class TraceExporter(Protocol):
    """Where traces of finished requests go; never waits."""

    def put(self, trace: RequestTrace) -> None:
        """Take a trace to which nothing is added any more."""

    def stop(self, seconds: float) -> None:
        """Send what there is, for so long at the most."""


class Tracer:
    """Finds the requests that belong to a trace, and begins one for some of the others."""

    def __init__(self, config: RuntimeConfig, exporter: TraceExporter | None) -> None:
        """`exporter`: None where contexts only go through to shards."""
        tracing = config.serving.tracing
        self._sample_ratio = tracing.share if tracing is not None else 0.0
        self._exporter = exporter
        self._is_shard = config.shard is not None

    def begin(self, headers: Mapping[str, str] | None) -> RequestTrace | None:
        """The trace of a request with these headers, their names in lower case; None if it has none."""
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
        """See `Collector.stop`."""
        if self._exporter is not None:
            self._exporter.stop(seconds)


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
        dispatches: When it was sent, and to which members.
        batches: In which members had rows of it.
    """

    __slots__ = (
        "_exporter",
        "_in_pipeline",
        "batches",
        "began",
        "context",
        "dispatches",
        "ended",
        "error",
        "missing",
        "parents",
        "records_batches",
        "rows",
        "status",
    )

    def __init__(self, context: TraceContext, parents: Sequence[TraceContext], exporter: TraceExporter | None) -> None:
        self.context = context
        self.parents = parents
        self.records_batches = exporter is not None
        self._exporter = exporter
        self._in_pipeline = False
        self.began = monotonic_ns()
        self.ended = 0
        self.status = 0
        self.error = ""
        self.rows = 0
        self.missing: Mapping[str, str] = {}
        self.dispatches: list[tuple[int, Sequence[str] | None]] = []
        self.batches: Sequence[MemberBatch] = ()

    @property
    def since(self) -> int:
        """See `port.Trace`."""
        return self.dispatches[0][0]

    def sent(self, members: Sequence[str] | None) -> None:
        """See `port.Trace`."""
        self._in_pipeline = True
        self.dispatches.append((monotonic_ns(), members))

    def settled(self, batches: Sequence[MemberBatch]) -> None:
        """See `port.Trace`."""
        self._in_pipeline = False
        self.batches = batches
        self._export_if_complete()

    def end(self, status: int, request: InferRequest | None, error: RequestError | None) -> None:
        """The request has been answered, or given up; it may have been refused before it was understood."""
        self.ended, self.status = monotonic_ns(), status
        self.rows = 0 if request is None else request.rows
        self.error = "" if error is None else error.message
        self._export_if_complete()

    def _export_if_complete(self) -> None:
        """Members may have rows of a request for longer than it waits for them, or be done before it is answered."""
        if self._exporter is not None and self.ended and not self._in_pipeline:
            self._exporter.put(self)


@dataclass(frozen=True, slots=True)
class MemberSpan:
    """A member's part of a request; times are CLOCK_MONOTONIC nanoseconds."""

    member: str
    began: int
    """When the request was sent to it."""
    ended: int
    """When its last rows were there, or the request was over without them."""
    attributes: Attributes
    error: str | None
    """Why it is missing from the answer."""


def build_member_spans(trace: RequestTrace) -> list[MemberSpan]:
    """Of each member that was asked, in the order in which they were done."""
    by_member: dict[str, list[MemberBatch]] = {member: [] for member in trace.missing}
    for batch in trace.batches:
        by_member.setdefault(batch.member, []).append(batch)
    found = [_build_member_span(trace, member, batches) for member, batches in by_member.items() if trace.dispatches]
    return sorted(found, key=lambda times: times.ended)


def _build_member_span(trace: RequestTrace, member: str, batches: list[MemberBatch]) -> MemberSpan:
    sent = next(at for at, members in reversed(trace.dispatches) if members is None or member in members)
    ended = max((batch.ended or trace.ended for batch in batches), default=trace.ended)
    return MemberSpan(member, sent, max(sent, ended), _batch_attributes(sent, batches), trace.missing.get(member))


def _batch_attributes(sent: int, batches: list[MemberBatch]) -> Attributes:
    """Where the time went: in the queue, with the batch on its way to the device, and on the device.

    Of a request that needs several batches the first one waits in the queue, and the others' times add up.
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
