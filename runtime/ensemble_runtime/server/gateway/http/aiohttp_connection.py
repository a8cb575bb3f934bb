"""aiohttp's connection handler, extended with the fast lane's timeouts and with JSON errors.

It reads the private attributes `_waiter`, `_messages` and `_current_request`. aiohttp therefore has an upper version
bound, and test_aiohttp_internals.py checks each of them.
"""

from __future__ import annotations

import asyncio
import logging
from time import monotonic
from typing import Any, cast

import httptools
from aiohttp import HttpVersion11, StreamReader, web
from aiohttp.http_exceptions import LineTooLong
from aiohttp.http_parser import RawRequestMessage

from ensemble_runtime.server.gateway import limits
from ensemble_runtime.server.gateway.errors import RequestError, internal_error, request_timeout
from ensemble_runtime.server.gateway.http import tcp
from ensemble_runtime.server.gateway.http.fastlane import FastLaneConnection, FastLaneServer
from ensemble_runtime.server.gateway.http.headers import MAX_HEADER_BYTES, force_http_1_1, unsupported_version
from ensemble_runtime.server.gateway.response import Response, error_response

_VERSION_ERRORS = ("Invalid HTTP version", "PRI/Upgrade")
"""Messages of aiohttp's parser for HTTP/1.2, HTTP/3.0 and the HTTP/2 preface."""
_MAX_TARGET_BYTES = 8190

logger = logging.getLogger(__name__)


class _RequestCounter:
    """Counts the requests in the bytes of a connection, because aiohttp does not reveal whether it holds a partial one.

    Attributes:
        begun: The requests of which at least one byte has arrived.
        complete: The requests whose last byte has arrived. It stops growing when the framing is in doubt.
        has_partial_headers: Whether the bytes so far end inside the headers of a request.
    """

    __slots__ = ("_parser", "begun", "complete", "has_partial_headers")

    def __init__(self) -> None:
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self)
        self.begun = 0
        self.complete = 0
        self.has_partial_headers = False

    def feed(self, data: bytes) -> None:
        """Consume the next bytes."""
        if self._parser is None:
            return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            self.begun += 1  # the rest of the connection counts as one endless request
            self.has_partial_headers = False
            self.close()

    def close(self) -> None:
        """Drop the parser, which forms a reference cycle with its callbacks."""
        self._parser = None

    def on_message_begin(self) -> None:
        self.begun += 1
        self.has_partial_headers = True

    def on_headers_complete(self) -> None:
        self.has_partial_headers = False

    def on_message_complete(self) -> None:
        self.complete += 1


class AiohttpConnection(web.RequestHandler):
    """A connection that the fast lane has passed to aiohttp.

    It returns to the fast lane when a request for that lane arrives after all earlier requests have their responses.
    Returning after each response would slow down the clients whose requests all need aiohttp.
    """

    __slots__ = (
        "_eof",
        "_expires",
        "_in_headers",
        "_lane",
        "_last_body",
        "_raw_transport",
        "_requests",
        "_responses",
        "_stalled",
        "_waited",
    )

    _raw_transport: asyncio.Transport

    def __init__(self, manager: web.Server, lane: FastLaneServer, expires: float) -> None:
        """From `expires`, on the monotonic clock, a response closes the connection."""
        super().__init__(
            manager,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # None disables it
            auto_decompress=False,  # see `app.BodyDecompressor`
            max_line_size=_MAX_TARGET_BYTES,
            max_field_size=MAX_HEADER_BYTES,
        )
        self._lane = lane
        self._expires = expires
        self._in_headers = True
        """Whether a header block is partly received. A connection arrives here with the start of one."""
        self._eof = False
        """Whether the client has half-closed the connection."""
        self._last_body: StreamReader | None = None
        self._stalled = False
        self._waited = 0
        self._requests = _RequestCounter()
        self._responses = 0
        """The responses that were written and kept the connection alive."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take over a connection from the fast lane."""
        self._raw_transport = cast(asyncio.Transport, transport)  # aiohttp drops its reference before it is closed
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Cancel the request in flight."""
        self._requests.close()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Pass the data to aiohttp, or else to the fast lane together with the connection."""
        if self._can_leave() and self._lane.can_serve(data):
            self._return_to_fast_lane(data)
        else:
            self._requests.feed(data)
            self._parse(data)

    def _can_leave(self) -> bool:
        """Return whether aiohttp has nothing left to do with the bytes that it has received."""
        is_idle = 0 < self._responses == self._requests.begun == self._requests.complete
        # During a shutdown, the fast lane may have finished draining already.
        return is_idle and not self._stalled and not self._lane.closing.is_set()

    def _return_to_fast_lane(self, data: bytes) -> None:
        self.transport = None  # keeps aiohttp from closing it
        self.connection_lost(None)
        FastLaneConnection(self._lane).take_over(self._raw_transport, self._expires, data)

    def _parse(self, data: bytes) -> None:
        """Parse the data, and track whether headers or a body are incomplete."""
        if data and self._waiter is not None and not self._in_headers:
            self._in_headers, self._waited = True, 0
        super().data_received(data)
        if self._messages:
            body = self._last_body
            if body is not None and not body.is_eof() and not isinstance(self._messages[-1][0], RawRequestMessage):
                # aiohttp queues a framing error as a new request, and would let the current one wait for its body.
                body.set_exception(web.RequestPayloadError("invalid chunked encoding"))
            self._in_headers, self._last_body = False, self._messages[-1][1]
            if not self._stalled:
                self._waited = 0
        if self._requests.has_partial_headers:
            # A fast client starts its next request before aiohttp waits for one.
            self._in_headers = True
        if self._in_headers or not (self._last_body is None or self._last_body.is_eof()):
            tcp.send_quick_ack(self._raw_transport)

    def eof_received(self) -> bool:  # type: ignore[override]
        """Return True to keep a half-closed connection open for a pending response."""
        idle = self._waiter is not None and not self._messages
        is_complete = self._last_body is not None and self._last_body.is_eof()
        if idle or not is_complete or not tcp.supports_half_close(self._raw_transport):
            return False
        self._eof = True
        self._close_after_last_request()
        tcp.watch_half_closed(self._raw_transport, self._is_http_1_1)
        return True

    def _close_after_last_request(self) -> None:
        if not self._messages:
            self.close()  # takes effect after the current request

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send a response, and close the connection if it has expired, is draining, or has no more requests."""
        if self._lane.closing.is_set() or monotonic() >= self._expires:
            resp.headers["Connection"] = "close"
            resp.force_close()
        if self._eof:
            self._close_after_last_request()
        sent, is_reset = await super().finish_response(request, resp, start_time)
        if sent.keep_alive and not is_reset:
            self._responses += 1
        return sent, is_reset

    def _is_http_1_1(self) -> bool | None:
        """Return whether the current request uses HTTP/1.1, or None if its response has started."""
        return None if self._current_request is None else self._current_request.version >= HttpVersion11

    def pause_writing(self) -> None:
        """Start the write timeout, because the send buffer is full."""
        self._stalled, self._waited = True, 0
        super().pause_writing()

    def resume_writing(self) -> None:
        """Stop the write timeout."""
        self._stalled, self._waited = False, 0
        super().resume_writing()

    def sweep(self) -> None:
        """Enforce the header, write and idle timeouts. Call once a second; `read_body` times the body."""
        self._waited += 1
        if self._stalled or self._raw_transport.is_closing():
            if self._waited > limits.WRITE_TIMEOUT_SECONDS:
                self._raw_transport.abort()
        elif self._waiter is None:
            self._waited = 0
        elif self._in_headers and self._waited > limits.HEADER_TIMEOUT_SECONDS:
            error = request_timeout(limits.HEADER_TIMEOUT_SECONDS)
            self._lane.service.counters.record_rejection("http", error)
            self._raw_transport.write(error_response(error).serialize(keep_alive=False))
            self.force_close()
        elif self._waited > self._lane.idle_seconds:
            self.force_close()

    def log_exception(self, *args: Any, **details: Any) -> None:
        """Log an exception unless it is a malformed body, with which a client could flood the log."""
        if not isinstance(details.get("exc_info"), web.RequestPayloadError):
            super().log_exception(*args, **details)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to malformed headers or an internal error, and close the connection."""
        if request.writer.output_size > 0:
            raise ConnectionError("the response has begun; it cannot be replaced by an error")
        force_http_1_1(request)
        reason = " ".join((message or "bad request").split("\n\n")[0].split()).rstrip(":")  # omit the quoted headers
        if status >= 500:
            logger.error("a request failed", exc_info=exc)
            error = internal_error()
        elif any(text in reason for text in _VERSION_ERRORS):
            error = unsupported_version()
        elif isinstance(exc, LineTooLong) and exc.args[1] == _MAX_TARGET_BYTES:
            error = RequestError(414, f"the URL is longer than {_MAX_TARGET_BYTES} bytes")
        elif isinstance(exc, LineTooLong) or "Too many headers" in reason:
            expected = f"expected at most {self.max_headers} headers of at most {MAX_HEADER_BYTES} bytes"
            error = RequestError(431, f"the request headers are too large; {expected}")
        else:
            error = RequestError(status, f"malformed HTTP: {reason}")
        self._lane.service.counters.record_rejection("http", error)
        response = to_aiohttp_response(error_response(error))
        response.force_close()
        return response


def to_aiohttp_response(response: Response) -> web.Response:
    """Convert a response to aiohttp's type."""
    body = response.parts[0] if len(response.parts) == 1 else response.body
    return web.Response(body=body, status=response.status, headers=response.headers())
