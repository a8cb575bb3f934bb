"""One HTTP/1.1 connection to a saved web app.

The two lanes of the other ports interpret a request, and write responses of their own. This connection passes any
method, path and header on, and writes the bytes that a worker has framed. It has their timeouts and limits. Pipelined
requests wait for their turn, so responses stay in order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, cast

import httptools

from ensemble_runtime.programs.transforms.http_requests import Headers, HttpRequest
from ensemble_runtime.server.gateway import limits
from ensemble_runtime.server.gateway.apps.call import AppCall, find_header
from ensemble_runtime.server.gateway.errors import RequestError, bad_request, request_timeout, unavailable
from ensemble_runtime.server.gateway.http import tcp
from ensemble_runtime.server.gateway.http.fastlane import LINGER_SECONDS, FastLaneServer
from ensemble_runtime.server.gateway.http.headers import unsupported_version
from ensemble_runtime.server.gateway.response import Response, error_response
from ensemble_runtime.server.shm.transform_channel import Responded

if TYPE_CHECKING:
    from ensemble_runtime.server.gateway.items.service import ItemService

_MAX_HEADER_BYTES = 2**16
"""The limit for all headers of a request. Cookies alone may exceed the limit of the other ports."""
_MAX_PIPELINED_REQUESTS = 64
_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
_NO_WEBSOCKETS = "this server does not support WebSockets; use a streamed response, or serve this route elsewhere"


class _StopParsing(Exception):  # noqa: N818  # it is not an error
    """No further request of the connection will get a response."""


def _frame_chunk(piece: Responded) -> bytes:
    chunk = b"%x\r\n%b\r\n" % (len(piece.data), piece.data) if piece.data else b""
    return chunk + b"0\r\n\r\n" if piece.is_last else chunk


class AppConnection(asyncio.Protocol):
    """Implements `call.Client`, and the callbacks of httptools."""

    _transport: asyncio.Transport

    def __init__(self, lane: FastLaneServer) -> None:
        self._lane = lane
        self._service = cast("ItemService", lane.service)
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self)
        """None once input is discarded."""
        self._calls: deque[AppCall] = deque()
        """The requests without a complete response, oldest first."""
        self._receiving: AppCall | None = None
        """The request whose body is arriving."""
        self._last_call: AppCall | None = None
        """The request after whose response the connection closes."""
        self._target = b""
        self._headers: Headers = []
        self._length = 0
        self._unparsed_bytes = 0
        """The bytes since the last byte of a body, or since the end of the last request."""
        self._is_in_headers = False
        self._expects_continue = False
        self._has_begun = False
        """Whether the response to the oldest request has."""
        self._closes = False
        """Whether that response is the last."""
        self._is_paused = False
        self._is_stalled = False
        self._is_lingering = False
        self._resume_app: Callable[[], None] | None = None
        self._since = lane.tick
        self._idle_seconds: float | None = limits.FIRST_BYTE_TIMEOUT_SECONDS
        self._expires = lane.choose_expiry()

    # Event loop callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, or reject it if the server is full."""
        self._transport = cast(asyncio.Transport, transport)
        self._client = (transport.get_extra_info("peername") or ("", 0))[:2]
        self._server = (transport.get_extra_info("sockname") or ("", 0))[:2]
        self._client = (self._client[0].removeprefix("::ffff:"), self._client[1])  # of a dual-stack socket
        self._scheme = "http" if transport.get_extra_info("sslcontext") is None else "https"
        if self._lane.is_full():
            self._lane.add_rejected(self)
            self._reject(unavailable("too many connections"))
        else:
            self._lane.connections.add(self)

    def data_received(self, data: bytes) -> None:
        """Parse the data, and start the oldest request if it is complete."""
        if self._parser is None:
            return
        self._unparsed_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            self._ignore_upgrade(data[upgrade.args[0] :])
            return
        except httptools.HttpParserError as error:
            self._handle_parser_error(error)
        if self._parser is not None and self._unparsed_bytes > _MAX_HEADER_BYTES:
            self._reject(RequestError(431, f"the request headers are larger than {_MAX_HEADER_BYTES} bytes"))
        if self._is_in_headers or self._receiving is not None:
            tcp.send_quick_ack(self._transport)
        self.update_reading()

    def eof_received(self) -> bool:
        """Return True to keep a half-closed connection open for a response that has not begun."""
        is_waiting = bool(self._calls) and self._receiving is None and not self._has_begun
        if not is_waiting or self._is_lingering or not tcp.supports_half_close(self._transport):
            return False
        self._last_call = self._calls[-1]
        is_http_1_1 = self._last_call.request.version == "1.1"
        tcp.watch_half_closed(self._transport, lambda: None if self._has_begun or not self._calls else is_http_1_1)
        return True

    def pause_writing(self) -> None:
        """Hold back the next piece or request, because the send buffer is full."""
        self._is_stalled = True
        self._since = self._lane.tick

    def resume_writing(self) -> None:
        """Continue, because the send buffer has drained."""
        self._is_stalled = False
        resume, self._resume_app = self._resume_app, None
        if resume is not None:
            resume()
        self.update_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the requests in flight."""
        self._lane.remove(self)
        self._parser = None  # it forms a reference cycle with its callbacks
        self._cancel_calls()

    # Called by httptools.

    def on_message_begin(self) -> None:
        """Start the timeout of the headers."""
        if self._last_call is not None:
            raise _StopParsing
        self._target = b""
        self._headers = []
        self._length = 0
        self._is_in_headers = True
        self._idle_seconds = None
        self._since = self._lane.tick

    def on_url(self, url: bytes) -> None:
        """Receive the next bytes of the target."""
        self._target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Receive a header. A trailer is dropped, because the API key was checked without it."""
        if not self._is_in_headers:
            return
        name = name.lower()
        self._headers.append((name, value.rstrip(b" \t")))
        if name == b"content-length":
            self._length = int(value)
        elif name == b"expect":
            self._expects_continue = value.lower() == b"100-continue"

    def on_headers_complete(self) -> None:
        """Create the request."""
        parser = self._parser
        assert parser is not None
        if parser.should_upgrade():  # see `_ignore_upgrade`
            return
        version = parser.get_http_version()
        if version not in ("1.1", "1.0"):
            raise unsupported_version()
        if [name for name, _ in self._headers].count(b"host") > 1:  # a proxy may have used the other one
            raise bad_request("the request has several Host headers")
        url = httptools.parse_url(self._target)
        method = parser.get_method().decode()
        target = (url.path or b"/", url.query or b"")
        request = HttpRequest(method, *target, version, self._headers, b"", self._client, self._server, self._scheme)
        self._receiving = call = AppCall(self._service, self, request, self._length)
        self._is_in_headers = False
        self._calls.append(call)
        if not parser.should_keep_alive() or len(self._calls) >= _MAX_PIPELINED_REQUESTS:
            self._last_call = call

    def on_body(self, body: bytes) -> None:
        """Receive the next bytes of a body."""
        assert self._receiving is not None
        self._unparsed_bytes = 0
        self._receiving.feed(body)

    def on_message_complete(self) -> None:
        """Note the end of a request."""
        self._unparsed_bytes = 0
        self._expects_continue = False
        if self._receiving is not None:
            self._receiving.end_body()
            self._receiving = None

    def _ignore_upgrade(self, rest: bytes) -> None:
        """Parse a request again without its Upgrade header, as Java's client sends one for HTTP/2 with each."""
        assert self._parser is not None
        upgrade = find_header(self._headers, b"upgrade")
        if upgrade is None or b"websocket" in upgrade.lower():
            self._reject(RequestError(501, "CONNECT is not supported" if upgrade is None else _NO_WEBSOCKETS))
            return
        version = self._parser.get_http_version().encode()
        lines = [b"%b %b HTTP/%b" % (self._parser.get_method(), self._target, version)]
        lines += [b"%b: %b" % header for header in self._headers if header[0] != b"upgrade"]
        self._parser = httptools.HttpRequestParser(self)
        self.data_received(b"\r\n".join([*lines, b"", rest]))

    def _handle_parser_error(self, error: httptools.HttpParserError) -> None:
        cause = error.__context__
        if self._last_call is not None and self._receiving is None:  # bytes behind the last request
            self._parser = None
        elif isinstance(cause, RequestError):
            self._reject(cause.detach())
        else:
            self._reject(bad_request(f"malformed HTTP: {cause or error}"))

    def _reject(self, error: RequestError) -> None:
        """Reject the request that is arriving, and close the connection after the responses to the earlier ones."""
        self._parser = None
        self._is_in_headers = False
        if self._receiving is not None:
            self._receiving.fail(error)
            self._last_call = self._receiving
        elif self._calls:
            self._last_call = self._calls[-1]
        else:
            self._service.counters.record_rejection("http", error)
            self._transport.write(error_response(error).serialize(keep_alive=False))
            self._linger()

    # Called by `AppCall`.

    def update_reading(self) -> None:
        """Give the oldest request its turn, and read only while the next bytes can be used."""
        if self._is_lingering or self._transport.is_closing():
            return
        # While the client does not read, only a response that has begun may end. Further ones would pile up.
        if self._calls and (not self._is_stalled or self._has_begun):
            call = self._calls[0]
            if self._expects_continue and call is self._receiving and call.error is None:
                self._expects_continue = False
                self._transport.write(_CONTINUE)
            call.take_turn()
        waits_for_memory = self._receiving is not None and self._receiving.pending_bytes > 0
        must_pause = waits_for_memory or len(self._calls) > 1
        if must_pause == self._is_paused or self._transport.is_closing():
            return
        self._is_paused = must_pause
        if must_pause:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def write_piece(self, piece: Responded, resume: Callable[[], None]) -> None:
        """See `call.Client`."""
        if self._transport.is_closing():
            return
        self._closes |= piece.closes
        data = _frame_chunk(piece) if piece.is_chunked else piece.data
        if piece.head:
            self._has_begun = True
            self._closes |= self._is_last_response()
            self._transport.write(b"".join((piece.head, self._format_connection_header(), data)))
        else:
            self._transport.write(data)
        if piece.is_last:
            return
        if self._is_stalled:
            self._resume_app = resume
        else:
            resume()

    def _is_last_response(self) -> bool:
        return self._calls[0] is self._last_call or self._lane.closing.is_set() or monotonic() >= self._expires

    def _format_connection_header(self) -> bytes:
        """Return the end of the headers."""
        if self._closes:
            return b"connection: close\r\n\r\n"
        return b"connection: keep-alive\r\n\r\n" if self._calls[0].request.version == "1.0" else b"\r\n"

    def write_response(self, response: Response) -> None:
        """See `call.Client`."""
        if self._has_begun:
            self._transport.abort()
            return
        call = self._calls[0]
        self._closes = self._is_last_response() or not call.has_body or call.request.version == "1.0"
        buffers = response.to_buffers(keep_alive=not self._closes)
        self._transport.writelines(buffers[: -len(response.parts)] if call.request.method == "HEAD" else buffers)
        if call.has_body:
            self.finish_call()
        else:
            self._linger()

    def finish_call(self) -> None:
        """See `call.Client`."""
        self._calls.popleft()
        self._has_begun = False
        self._since = self._lane.tick
        if self._closes or self._lane.draining:
            self._parser = None
            self._cancel_calls()
            self._transport.close()
        elif self._calls or self._is_paused:
            self.update_reading()

    def _linger(self) -> None:
        """Discard what the client still sends for a while, so that it gets the last response, and not EPIPE."""
        self._is_lingering = True
        self._parser = None
        self._since = self._lane.tick
        self._cancel_calls()
        self._transport.resume_reading()
        if self._transport.can_write_eof():  # TLS has no half-close
            self._transport.write_eof()

    def _cancel_calls(self) -> None:
        self._receiving = None
        self._last_call = None
        self._resume_app = None
        while self._calls:
            self._calls.pop().cancel()

    # Called by `FastLaneServer`.

    def sweep(self) -> None:
        """Enforce the timeout of the current state. The pipeline has that of a running request."""
        waited = self._lane.tick - self._since
        if self._is_lingering:
            if waited > LINGER_SECONDS:
                self._transport.close()
        elif self._is_stalled or self._transport.is_closing():
            if waited > limits.WRITE_TIMEOUT_SECONDS:
                self._transport.abort()
        elif not self._calls and not self._is_in_headers:
            if waited > (self._idle_seconds or self._lane.idle_seconds):
                self._transport.close()
        elif not self._calls or self._calls[0] is self._receiving:
            limit = self._service.receive_seconds if self._calls else limits.HEADER_TIMEOUT_SECONDS
            if waited > limit:
                self._reject(request_timeout(limit))
                self.update_reading()

    def drain(self) -> None:
        """Close the connection if it is idle."""
        if not self._calls and not self._is_in_headers:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection without flushing."""
        self._transport.abort()
