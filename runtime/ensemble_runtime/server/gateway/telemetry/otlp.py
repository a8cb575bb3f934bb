"""Converts request traces to spans and exports them over OTLP from a background thread."""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SpanExportResult
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from opentelemetry.trace import (
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    StatusCode,
    TraceFlags,
    TraceState,
    set_span_in_context,
)

from ensemble_runtime.config import RuntimeConfig, Tracing
from ensemble_runtime.server.gateway.telemetry.tracing import Attributes, RequestTrace, SpanData, build_member_spans
from ensemble_runtime.util.trace_context import TraceContext, member_span_id, new_span_id

MAX_QUEUED_TRACES = 2048
"""Traces beyond this backlog are dropped."""
_EXPORT_BATCH_SIZE = 256
_EXPORT_INTERVAL_SECONDS = 1.0
_EXPORT_TIMEOUT_SECONDS = 5.0
_WARNING_INTERVAL_SECONDS = 60.0

logger = logging.getLogger(__name__)


class OtlpExporter:
    """A `TraceExporter` for an OpenTelemetry collector."""

    def __init__(self, config: RuntimeConfig, tracing: Tracing) -> None:
        """Start the export thread."""
        logging.getLogger("opentelemetry").setLevel(logging.CRITICAL)  # it logs every retry; `_send` logs a summary
        self._spans = SpanBuilder(config)
        self._url = tracing.url
        self._exporter = OTLPSpanExporter(tracing.url, timeout=_EXPORT_TIMEOUT_SECONDS)
        self._queue: deque[RequestTrace] = deque()
        self._dropped = 0
        self._last_warning = -_WARNING_INTERVAL_SECONDS
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="spans", daemon=True)
        self._thread.start()

    def put(self, trace: RequestTrace) -> None:
        """Queue a completed trace, or drop it if the queue is full."""
        if len(self._queue) < MAX_QUEUED_TRACES:
            self._queue.append(trace)
        else:
            self._dropped += 1

    def stop(self, seconds: float) -> None:
        """Flush the queued traces for at most `seconds`."""
        self._stopping.set()
        self._thread.join(seconds)
        self._exporter.shutdown()  # type: ignore[no-untyped-call]

    def _run(self) -> None:
        while not self._stopping.wait(_EXPORT_INTERVAL_SECONDS):
            self._send()
        self._send()

    def _send(self) -> None:
        while self._queue:
            traces = [self._queue.popleft() for _ in range(min(_EXPORT_BATCH_SIZE, len(self._queue)))]
            try:
                sent = self._exporter.export(self._spans.build(traces)) is SpanExportResult.SUCCESS
            except Exception:
                logger.exception("cannot build spans")
                sent = False
            if not sent:
                self._dropped += len(traces)
                break
        if self._dropped and time.monotonic() - self._last_warning >= _WARNING_INTERVAL_SECONDS:
            logger.warning(
                "cannot export to the collector at %s; dropped the spans of %d requests", self._url, self._dropped
            )
            self._dropped, self._last_warning = 0, time.monotonic()


class SpanBuilder:
    """Builds spans with the OpenTelemetry SDK. Not thread-safe."""

    def __init__(self, config: RuntimeConfig) -> None:
        self._name = config.name
        self._is_shard = config.shard is not None
        self._clock_offset = 0
        # OTEL_SERVICE_NAME takes precedence.
        named = {} if os.environ.get("OTEL_SERVICE_NAME") else {"service.name": config.name}
        resource = Resource.create({"service.instance.id": socket.gethostname(), **named})
        self._ids = _PresetIdGenerator()
        provider = TracerProvider(ALWAYS_ON, resource, shutdown_on_exit=False, id_generator=self._ids)
        self._tracer = provider.get_tracer("ensembles")

    def build(self, traces: list[RequestTrace]) -> list[ReadableSpan]:
        """Return the spans of `traces`."""
        self._clock_offset = time.time_ns() - time.monotonic_ns()
        spans = (span for trace in traces for span in (self._of_shard if self._is_shard else self._of_request)(trace))
        return [span for span in spans if isinstance(span, ReadableSpan)]  # none is if OTEL_SDK_DISABLED is set

    def _of_request(self, trace: RequestTrace) -> Iterator[Span]:
        """Yield a span for the request and a child span for each member."""
        own = trace.context
        attributes: Attributes = {"ensemble.rows": trace.rows, "ensemble.status": trace.status}
        if trace.missing:
            attributes = {**attributes, "ensemble.missing": sorted(trace.missing)}
        error = trace.error if trace.status >= 500 else None  # client errors are not span errors
        request = SpanData(f"infer {self._name}", trace.began, trace.ended, attributes, error)
        yield self._create(request, own, next(iter(trace.parents), None), SpanKind.SERVER)
        for member in build_member_spans(trace):
            context = TraceContext(own.trace_id, member_span_id(own.span_id, member.name), True, own.state)
            yield self._create(member, context, own)

    def _of_shard(self, trace: RequestTrace) -> Iterator[Span]:
        """Yield this shard's member spans as children of the head's member spans."""
        for member in build_member_spans(trace):
            for request in trace.parents:
                parent = TraceContext(request.trace_id, member_span_id(request.span_id, member.name), True)
                yield self._create(member, TraceContext(request.trace_id, new_span_id(), True), parent)

    def _create(
        self, data: SpanData, own: TraceContext, parent: TraceContext | None, kind: SpanKind = SpanKind.INTERNAL
    ) -> Span:
        self._ids.next = own
        context = set_span_in_context(NonRecordingSpan(_to_span_context(parent))) if parent is not None else None
        began = data.began + self._clock_offset
        span = self._tracer.start_span(data.name, context, kind, data.attributes, start_time=began)
        if data.error is not None:
            span.set_status(StatusCode.ERROR, data.error)
        span.end(data.ended + self._clock_offset)
        return span


def _to_span_context(parent: TraceContext) -> SpanContext:
    state = TraceState.from_header([parent.state]) if parent.state else None
    trace, span = int(parent.trace_id, 16), int(parent.span_id, 16)
    return SpanContext(trace, span, is_remote=True, trace_flags=TraceFlags(TraceFlags.SAMPLED), trace_state=state)


class _PresetIdGenerator(IdGenerator):
    """Returns the IDs that were propagated before the span was built."""

    next: TraceContext

    def generate_span_id(self) -> int:
        return int(self.next.span_id, 16)

    def generate_trace_id(self) -> int:
        return int(self.next.trace_id, 16)
