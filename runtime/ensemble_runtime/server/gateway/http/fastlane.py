"""The fast lane: a minimal HTTP/1.1 server that reads inference requests from the socket straight into the arena.

It serves POST .../infer, ...:predict and /invocations with a Content-Length within the limit and without
Transfer-Encoding, Content-Encoding or Expect. On any other request, the connection and the bytes read so far move to
aiohttp, which returns the connection with a later request that suits the fast lane. Each connection handles one request
at a time, so responses to pipelined requests stay in order.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from time import monotonic
from typing import Protocol, cast

from ensemble_runtime.server.gateway import limits
from ensemble_runtime.server.gateway.body import INLINE_BYTES
from ensemble_runtime.server.gateway.errors import (
    FailureReason,
    RequestError,
    internal_error,
    request_timeout,
    unavailable,
)
from ensemble_runtime.server.gateway.http import tcp
from ensemble_runtime.server.gateway.http.headers import (
    MAX_HEADER_BYTES,
    REQUEST_LINE_PREFIX,
    HeaderParser,
    RequestHeaders,
    can_match_fast_lane,
)
from ensemble_runtime.server.gateway.request import InferenceCall
from ensemble_runtime.server.gateway.response import Response, error_response
from ensemble_runtime.server.gateway.service import InferenceService

SCRATCH_BYTES = 262_144
FIRST_READ_BYTES = 8_192
"""The size of a request's first read: a whole small request, but little to copy of a large one."""
MAX_LINGERING = 32
"""Over-limit connections kept open so that they can read their 503. Each uses a spare file descriptor."""
MAX_PIPELINED_BYTES = 65_536
"""Reading pauses when this many bytes are buffered behind the current request."""
LINGER_SECONDS = 2.0
"""The body of a rejected request is discarded for this long, so that its client gets the response, not EPIPE."""
_YIELD_BYTES = 1 << 20
"""Bytes of a buffered body to read from one connection before yielding to the event loop."""
_HEADER_END = b"\r\n\r\n"


class ConnectionState(Enum):
    """The state of a connection in the fast lane."""

    NEW = auto()
    """No byte has arrived yet."""
    HEADERS = auto()
    """The connection is idle, or the headers of a request are arriving."""
    BODY = auto()
    """The body of a request is arriving."""
    INFERENCE = auto()
    """The request is complete, and awaits its response."""
    WRITING = auto()
    """The client has to read the response before its next request is processed."""
    LINGERING = auto()
    """The last response is sent. Input is discarded until the connection closes."""


# A global is read several times faster than an attribute of an enum.
_NEW = ConnectionState.NEW
_HEADERS = ConnectionState.HEADERS
_BODY = ConnectionState.BODY
_INFERENCE = ConnectionState.INFERENCE
_WRITING = ConnectionState.WRITING
_LINGERING = ConnectionState.LINGERING


class ClientConnection(Protocol):
    """The methods of a connection that a `FastLaneServer` uses. The port of a web app has its own class."""

    def sweep(self) -> None:
        """Enforce the timeout of the current state."""

    def drain(self) -> None:
        """Close the connection if it is idle."""

    def abort(self) -> None:
        """Close the connection without flushing."""


class FastLaneServer:
    """State shared by the fast lane's connections on one port.

    Attributes:
        service: State shared by all requests.
        header_parser: Parses and caches header blocks.
        create_fallback: Creates the aiohttp protocol for a connection that leaves the fast lane, given its expiry.
        is_full: Returns whether the connection limit is reached.
        connections: The open connections.
        rejected: Lingering over-limit connections, oldest first.
        scratch: The shared read buffer, which is consumed before the next read.
        tick: A clock in seconds, advanced by `sweep`.
        idle_seconds: The current idle timeout.
        closing: Once set, each response closes its connection.
        max_age_seconds: The mean age from which a response closes its connection.
        draining: Whether connections close as soon as they are idle.
        empty: Set when the last connection closes during a drain.
    """

    def __init__(
        self,
        service: InferenceService,
        header_parser: HeaderParser,
        create_fallback: Callable[[float], asyncio.Protocol],
        is_full: Callable[[], bool],
        closing: asyncio.Event,
        max_age_seconds: float,
    ) -> None:
        self.service = service
        self.header_parser = header_parser
        self.create_fallback = create_fallback
        self.is_full = is_full
        self.connections: set[ClientConnection] = set()
        self.rejected: dict[ClientConnection, None] = {}
        self.scratch = bytearray(SCRATCH_BYTES)
        self.scratch_view = memoryview(self.scratch)
        self.first_view = self.scratch_view[:FIRST_READ_BYTES]
        self.tick = 0
        self.idle_seconds = limits.IDLE_SECONDS
        self.closing = closing
        self.max_age_seconds = max_age_seconds
        self.draining = False
        self.empty = asyncio.Event()

    def can_serve(self, data: bytes) -> bool:
        """Return whether `data` starts with the complete headers of a request that suits the fast lane."""
        if not data.startswith(REQUEST_LINE_PREFIX):
            return False
        header_end = data.find(_HEADER_END, 0, MAX_HEADER_BYTES)
        if header_end < 0:
            return False
        raw = data[: header_end + len(_HEADER_END)]
        return (self.header_parser.get_cached(raw) or self.header_parser.parse(raw)) is not None

    def choose_expiry(self) -> float:
        """Return the time on the monotonic clock from which a response closes a new connection."""
        jitter = random.uniform(-limits.CONNECTION_AGE_JITTER, limits.CONNECTION_AGE_JITTER)
        return monotonic() + self.max_age_seconds * (1 + jitter)

    def add_rejected(self, connection: ClientConnection) -> None:
        """Track an over-limit connection, and close the oldest one if too many linger."""
        if len(self.rejected) >= MAX_LINGERING:
            oldest = next(iter(self.rejected))
            oldest.drain()
            self.remove(oldest)
        self.rejected[connection] = None

    def remove(self, connection: ClientConnection) -> None:
        """Stop tracking a connection."""
        self.connections.discard(connection)
        self.rejected.pop(connection, None)
        if self.draining and not self.connections:
            self.empty.set()

    def sweep(self) -> None:
        """Close timed-out connections. Call once a second; a shared timer avoids a timer per request."""
        self.tick += 1
        for connection in (*self.connections, *self.rejected):
            connection.sweep()

    async def drain(self, seconds: float) -> None:
        """Close idle connections, give the others `seconds` to finish their request, and abort the rest."""
        self.draining = True
        self.closing.set()
        for connection in (*self.connections, *self.rejected):
            connection.drain()
        if self.connections:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.empty.wait(), seconds)
        for connection in tuple(self.connections):
            connection.abort()
        if self.connections:
            await self.empty.wait()


class FastLaneConnection(asyncio.BufferedProtocol):
    """One HTTP/1.1 connection in the fast lane."""

    __slots__ = (
        "_bytes_since_yield",
        "_call",
        "_direct",
        "_eof",
        "_expires",
        "_headers",
        "_lane",
        "_paused",
        "_pending",
        "_processing",
        "_remaining",
        "_since",
        "_stalled",
        "_state",
        "_transport",
    )

    _transport: asyncio.Transport
    _call: InferenceCall
    _headers: RequestHeaders

    def __init__(self, lane: FastLaneServer) -> None:
        self._lane = lane
        self._state = _NEW
        self._pending = bytearray()
        self._remaining = 0
        self._bytes_since_yield = 0
        self._direct = False
        self._stalled = False
        self._paused = False
        self._processing = False
        self._eof = False
        self._since = lane.tick
        self._expires = lane.choose_expiry()

    def take_over(self, transport: asyncio.Transport, expires: float, data: bytes) -> None:
        """Take an idle connection back from aiohttp. `data` is the start of its next request."""
        self._transport = transport
        self._expires = expires
        self._state = _HEADERS
        self._lane.connections.add(self)
        # uvloop chooses between buffered and plain reading when reading starts.
        transport.pause_reading()
        transport.set_protocol(self)
        transport.resume_reading()
        self._process(data, memoryview(data))

    # Event loop callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, or reject it if the server is full."""
        self._transport = cast(asyncio.Transport, transport)
        if self._lane.is_full():
            self._lane.add_rejected(self)
            self._reject(unavailable("too many connections"))
        else:
            self._lane.connections.add(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the arena rows if tensor bytes are expected, and otherwise the scratch buffer."""
        self._direct = False
        if self._state is _BODY and (buffer := self._call.get_buffer()) is not None:
            self._direct = True
            return buffer
        return self._lane.scratch_view if self._state is _BODY else self._lane.first_view

    def buffer_updated(self, count: int) -> None:
        """Process `count` received bytes."""
        lane = self._lane
        state = self._state
        if state is _LINGERING:
            return
        if self._direct:
            self._call.advance(count)
            self._remaining -= count
            if not self._remaining:
                self._submit()
        elif self._pending or state is _INFERENCE or state is _WRITING:
            self._buffer_pending(lane.scratch_view[:count])
            self._process_pending()
        else:
            if state is not _BODY:
                self._state = _HEADERS
                self._since = lane.tick
            self._process(lane.scratch, lane.scratch_view[:count])
            self._bytes_since_yield += count
            if self._bytes_since_yield > _YIELD_BYTES:
                self._yield_to_loop()

    def eof_received(self) -> bool:
        """Return True to keep a half-closed connection open for a pending response."""
        if self._state not in (_INFERENCE, _WRITING) or not tcp.supports_half_close(self._transport):
            return False
        self._eof = True
        tcp.watch_half_closed(self._transport, lambda: True if self._state is _INFERENCE else None)
        return True

    def pause_writing(self) -> None:
        """Hold back the next request, because the send buffer is full."""
        self._stalled = True

    def resume_writing(self) -> None:
        """Continue with the next request, because the send buffer has drained."""
        self._stalled = False
        if self._state is _WRITING and not self._transport.is_closing():
            self._start_next_request()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the request in flight."""
        self._lane.remove(self)
        if self._state in (_BODY, _INFERENCE):
            self._call.cancel()
        self._state = _WRITING
        self._pending.clear()

    # Called by FastLaneServer.

    def sweep(self) -> None:
        """Enforce the timeout of the current state."""
        waited = self._lane.tick - self._since
        if self._state is _BODY:
            limit = self._lane.service.receive_seconds
            if waited > limit:
                self._call.cancel(FailureReason.INVALID)
                self._send_final(error_response(request_timeout(limit)))
        elif self._state is _NEW:
            # A head connects to its shards in advance, so they wait as they do for an idle connection.
            is_shard = self._lane.service.config.shard is not None
            if waited > (self._lane.idle_seconds if is_shard else limits.FIRST_BYTE_TIMEOUT_SECONDS):
                self._transport.close()
        elif self._state is _HEADERS:
            if self._pending and waited > limits.HEADER_TIMEOUT_SECONDS:
                self._reject(request_timeout(limits.HEADER_TIMEOUT_SECONDS))
                self._transport.close()
            elif waited > self._lane.idle_seconds:
                self._transport.close()
        elif self._state is _WRITING and waited > limits.WRITE_TIMEOUT_SECONDS:
            self._transport.abort()
        elif self._state is _LINGERING and waited > LINGER_SECONDS:
            self._transport.close()

    def drain(self) -> None:
        """Close the connection if it is idle."""
        if self._state in (_NEW, _LINGERING) or (self._state is _HEADERS and not self._pending):
            self._transport.close()

    def abort(self) -> None:
        """Close the connection without flushing."""
        self._transport.abort()

    # Request handling.

    def _is_reading(self) -> bool:
        """Return whether received bytes are processed now, and not buffered behind a request."""
        return self._state is _HEADERS or self._state is _BODY

    def _process(self, buffer: bytes | bytearray, view: memoryview) -> None:
        """Process received bytes. `view` is the filled prefix of `buffer`."""
        self._processing = True
        at = 0
        end = len(view)
        while at < end:
            if self._state is _BODY:
                count = end - at if end - at < self._remaining else self._remaining  # several times faster than `min`
                self._call.feed(view[at : at + count])
                at += count
                self._remaining -= count
                if not self._remaining:
                    self._submit()
                elif self._call.is_waiting:
                    self._pause_until_admitted()
            elif self._state is _HEADERS:
                blank_line = buffer.find(_HEADER_END, at, end)
                is_partial = blank_line < 0
                header_end = blank_line + len(_HEADER_END)
                if is_partial and can_match_fast_lane(view[at:end]):
                    break
                if is_partial or not self._begin(view[at:header_end].tobytes()):
                    self._fall_back(bytes(view[at:end]))
                    return
                at = header_end
            else:
                break
        self._processing = False
        if at < end or self._state is not _INFERENCE:
            self._await_input(view[at:end])

    def _await_input(self, unprocessed: memoryview) -> None:
        """Keep the bytes that cannot be processed yet, or close the connection if no more will arrive."""
        if self._eof and self._is_reading():  # every complete request has its response
            self._transport.close()
            return
        if unprocessed:
            self._buffer_pending(unprocessed)
        has_partial_headers = self._state is _HEADERS and len(self._pending) > 0
        if has_partial_headers or self._state is _BODY:
            tcp.send_quick_ack(self._transport)

    def _begin(self, raw_headers: bytes) -> bool:
        """Start a request. Return False if aiohttp must serve it."""
        lane = self._lane
        headers = lane.header_parser.get_cached(raw_headers) or lane.header_parser.parse(raw_headers)
        if headers is None:
            return False
        self._headers = headers
        self._remaining = headers.length
        self._call = InferenceCall(
            lane.service,
            headers.length,
            headers.json_bytes,
            headers.client,
            headers.identifiers,
            None,
            headers.body_format,
            headers.label,
        )
        self._state = _BODY
        self._since = lane.tick
        return True

    def _yield_to_loop(self) -> None:
        """Pause for one iteration, because uvloop reads a connection up to 32 times before serving the next."""
        self._bytes_since_yield = 0
        if self._state is _BODY and not self._call.is_waiting and not self._transport.is_closing():
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def _pause_until_admitted(self) -> None:
        """Stop reading while the request is queued."""
        if self._call.on_resume is None:
            self._call.on_resume = self._on_admitted
            self._transport.pause_reading()

    def _on_admitted(self) -> None:
        self._call.on_resume = None  # the request may be queued again
        if self._transport.is_closing():
            return
        self._transport.resume_reading()
        if self._call.has_failed:  # skip the rest of the body
            self._call.end_body(self._send_final)

    def _send_final(self, response: Response) -> None:
        """Send a last response while the client may still be sending, and linger before closing."""
        self._state = _LINGERING
        self._since = self._lane.tick
        self._transport.write(response.serialize(keep_alive=False))
        if self._transport.can_write_eof():  # TLS has no half-close
            self._transport.write_eof()

    def _submit(self) -> None:
        self._state = _INFERENCE
        self._call.end_body(self._write if self._headers.encoding is None else self._write_encoded)

    def _write_encoded(self, response: Response) -> None:
        encoding = self._headers.encoding
        if encoding is not None and response.should_compress():
            self._compress(response, encoding)
        else:
            self._write(response)

    def _compress(self, response: Response, encoding: str) -> None:
        if response.size <= INLINE_BYTES:
            self._write(response.compress(encoding))
            return
        compressing = asyncio.get_running_loop().run_in_executor(None, response.compress, encoding)
        compressing.add_done_callback(
            lambda done: self._write(error_response(internal_error()) if done.exception() else done.result())
        )

    def _write(self, response: Response) -> None:
        transport = self._transport
        if transport.is_closing():
            return
        keep_alive = self._headers.keep_alive and not self._lane.closing.is_set() and monotonic() < self._expires
        if response.is_large:
            transport.writelines(response.to_buffers(keep_alive))
        else:
            transport.write(response.serialize(keep_alive))
        self._since = self._lane.tick
        self._state = _WRITING
        if not keep_alive:
            transport.close()
        elif not self._stalled:
            self._start_next_request()

    def _start_next_request(self) -> None:
        """Start reading the next request after a response is sent."""
        self._state = _HEADERS
        self._since = self._lane.tick
        if self._lane.draining:
            self._transport.close()
            return
        if self._paused:
            self._paused = False
            self._transport.resume_reading()
        if (self._pending or self._eof) and not self._processing:
            self._process_pending()

    def _process_pending(self) -> None:
        """Process the buffered bytes of pipelined requests."""
        if (self._pending or self._eof) and self._is_reading():
            data = bytes(self._pending)
            self._pending.clear()
            self._process(data, memoryview(data))

    def _buffer_pending(self, data: memoryview) -> None:
        self._pending += data
        if len(self._pending) > MAX_PIPELINED_BYTES and not self._is_reading():
            self._paused = True
            self._transport.pause_reading()

    def _fall_back(self, data: bytes) -> None:
        lane, transport = self._lane, self._transport
        lane.remove(self)
        protocol = lane.create_fallback(self._expires)
        # uvloop chooses between buffered and plain reading when reading starts.
        transport.pause_reading()
        transport.set_protocol(protocol)
        if not self._eof:
            transport.resume_reading()
        protocol.connection_made(transport)
        protocol.data_received(data)
        if self._eof and not protocol.eof_received():
            transport.close()

    def _reject(self, error: RequestError) -> None:
        self._lane.service.counters.record_rejection("http", error)
        self._send_final(error_response(error))
