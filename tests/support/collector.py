"""A local OpenTelemetry collector that stores the spans it receives over HTTP."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


@dataclass(frozen=True)
class Span:
    """A received span, with hexadecimal IDs."""

    service: str
    name: str
    trace_id: str
    span_id: str
    parent_id: str
    state: str
    kind: int
    began: int
    ended: int
    error: str | None
    attributes: dict[str, Any]


class Collector:
    """Stores the received spans."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._spans: list[Span] = []
        self._came = threading.Condition()

    def take(self, body: bytes) -> None:
        with self._came:
            self._spans += _spans(ExportTraceServiceRequest.FromString(body))
            self._came.notify_all()

    def trace(self, trace_id: str, count: int, seconds: float = 60) -> dict[str, Span]:
        """Wait for `count` spans of a trace, and return them keyed by the path of their names."""

        def found() -> list[Span]:
            return [span for span in self._spans if span.trace_id == trace_id]

        self.until(lambda: len(found()) >= count, seconds)
        spans = {span.span_id: span for span in found()}
        assert len(spans) == count, [span.name for span in spans.values()]

        def path(span: Span) -> str:
            above = spans.get(span.parent_id)
            return span.name if above is None else f"{path(above)}/{span.name}"

        return {path(span): span for span in spans.values()}

    def all(self) -> list[Span]:
        return list(self._spans)

    def until(self, condition: Callable[[], bool], seconds: float = 60) -> None:
        with self._came:
            assert self._came.wait_for(condition, seconds), [span.name for span in self._spans]


def _spans(request: ExportTraceServiceRequest) -> Iterator[Span]:
    for resource in request.resource_spans:
        service = next(a.value.string_value for a in resource.resource.attributes if a.key == "service.name")
        for span in (span for scope in resource.scope_spans for span in scope.spans):
            yield Span(
                service=service,
                name=span.name,
                trace_id=span.trace_id.hex(),
                span_id=span.span_id.hex(),
                parent_id=span.parent_span_id.hex(),
                state=span.trace_state,
                kind=span.kind,
                began=span.start_time_unix_nano,
                ended=span.end_time_unix_nano,
                error=span.status.message if span.status.code == 2 else None,
                attributes={a.key: _plain(a.value) for a in span.attributes},
            )


def _plain(value: Any) -> Any:
    kind = value.WhichOneof("value")
    return [_plain(each) for each in value.array_value.values] if kind == "array_value" else getattr(value, kind)


@contextmanager
def collecting(address: str = "127.0.0.1") -> Iterator[Collector]:
    """Run a collector on a free port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces", self.path
            collector.take(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer((address, 0), Handler)
    collector = Collector(f"http://{address}:{server.server_port}")
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield collector
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
