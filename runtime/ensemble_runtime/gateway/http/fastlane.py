"""The fast lane: plain infer requests over HTTP/1.1, with as little Python as possible between socket and arena.

Serves POST .../infer of the one ensemble with a Content-Length within the limit and neither transfer coding nor content
coding nor expectation. A connection that sends anything else is passed to aiohttp for good, with the bytes read so far.
One request at a time: what a client pipelines behind it waits, so that answers keep their order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import cast

from ensemble_runtime.gateway.errors import FailureReason, RequestError, internal_error, request_timeout, unavailable
from ensemble_runtime.gateway.http import tcp
from ensemble_runtime.gateway.http.batched_writes import BatchedWriter
from ensemble_runtime.gateway.http.headers import MAX_HEADER_BYTES, HeaderParser, RequestHeaders, can_match_fast_lane
from ensemble_runtime.gateway.request import INLINE_BYTES, InferenceCall, InferenceService
from ensemble_runtime.gateway.response import Response, error_response

SCRATCH_BYTES = 262_144
FIRST_READ_BYTES = 8_192
"""Read at once where a request is to begin: a small one whole, of a large one little that has to be copied."""
MAX_LINGERING = 32
"""Connections beyond the limit that have time to read so, at any moment: each takes one of the files that are left."""
IDLE_SECONDS = 3600.0 + 30.0
"""Load balancers keep connections for up to an hour; a request that they send while the server closes one is lost."""
BUSY_IDLE_SECONDS = 75.0
"""The same where half of the connections that there may be are open."""
MAX_PIPELINED_BYTES = 65_536
"""A connection's bytes that wait for an answer to go out first; beyond, it is not read from."""
LINGER_SECONDS = 2.0
"""Seconds for which the body of a refused client is read and dropped, so that it sees the answer and no broken pipe."""
HEADER_TIMEOUT_SECONDS = 10.0
WRITE_TIMEOUT_SECONDS = 60.0
"""A client that does not read its answer for longer is cut off."""
_YIELD_BYTES = 1 << 20
"""Of a body outside the arena that are taken before others are heard."""
_HEADER_END = b"\r\n\r\n"
# What a connection waits for: a head, the rest of a body, the pipeline's answer, the client to read that answer, or the
# client to hear that it was refused.
_HEADERS, _BODY, _INFERENCE, _WRITING, _LINGERING = range(5)


class FastLaneServer:
    """What the connections of one event loop share.

    Attributes:
        service: The handler.
        header_parser: Parsed heads.
        create_fallback: Makes an aiohttp protocol for a connection that is not plain.
        is_full: Whether there are too many connections for another one.
        connections: Those in the fast lane.
        rejected: Connections beyond the limit, until they have had time to read so; the oldest first.
        scratch: Read buffer of all connections: it is emptied before the next read.
        writes: By which answers leave together.
        tick: Seconds, counted by `sweep`.
        idle_seconds: After which a connection without a request is closed.
        closing: Whether connections close with their next answer.
        draining: Whether connections close as soon as they may.
        empty: Set when the last of them is gone.
    """

    def __init__(
        self,
        service: InferenceService,
        header_parser: HeaderParser,
        create_fallback: Callable[[], asyncio.Protocol],
        is_full: Callable[[], bool],
        closing: asyncio.Event,
    ) -> None:
        self.service = service
        self.header_parser = header_parser
        self.create_fallback = create_fallback
        self.is_full = is_full
        self.connections: set[FastLaneConnection] = set()
        self.rejected: dict[FastLaneConnection, None] = {}
        self.scratch = bytearray(SCRATCH_BYTES)
        self.scratch_view = memoryview(self.scratch)
        self.first_view = self.scratch_view[:FIRST_READ_BYTES]
        self.writes = BatchedWriter(asyncio.get_running_loop())
        self.tick = 0
        self.idle_seconds = IDLE_SECONDS
        self.closing = closing
        self.draining = False
        self.empty = asyncio.Event()

    def add_rejected(self, connection: FastLaneConnection) -> None:
        """There are too many connections for this one."""
        if len(self.rejected) >= MAX_LINGERING:
            oldest = next(iter(self.rejected))
            oldest.drain()
            self.remove(oldest)
        self.rejected[connection] = None

    def remove(self, connection: FastLaneConnection) -> None:
        """This connection is not in the fast lane any more."""
        self.connections.discard(connection)
        self.rejected.pop(connection, None)
        if self.draining and not self.connections:
            self.empty.set()

    def sweep(self) -> None:
        """Call once a second: closes connections that have timed out. One timer for all costs a request nothing."""
        self.tick += 1
        for connection in (*self.connections, *self.rejected):
            connection.sweep()

    async def drain(self, seconds: float) -> None:
        """Close what is idle, let the others finish the request that they have begun, cut off what is left after."""
        self.draining = True
        self.closing.set()
        self.writes.flush()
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
    """One connection."""

    __slots__ = (
        "_bytes_since_yield",
        "_call",
        "_direct",
        "_eof",
        "_fd",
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
        self._state = _HEADERS
        self._pending = bytearray()
        self._remaining = 0
        self._bytes_since_yield = 0
        self._direct = False
        self._stalled = False
        self._paused = False
        self._processing = False
        self._eof = False
        self._since = lane.tick

    # Callbacks of the event loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A client has connected."""
        self._transport = cast(asyncio.Transport, transport)
        self._fd = self._lane.writes.get_fd(self._transport)
        if self._lane.is_full():
            self._lane.add_rejected(self)
            self._fail(unavailable("too many connections"))
        else:
            self._lane.connections.add(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Where the next bytes go: into the arena, if they belong there, else into the scratch buffer."""
        self._direct = False
        if self._state == _BODY and (buffer := self._call.get_buffer()) is not None:
            self._direct = True
            return buffer
        return self._lane.scratch_view if self._state == _BODY else self._lane.first_view

    def buffer_updated(self, count: int) -> None:
        """So many bytes came."""
        lane = self._lane
        if self._state == _LINGERING:
            return
        if self._direct:
            self._call.advance(count)
            self._remaining -= count
            if not self._remaining:
                self._submit()
        elif self._pending or self._state >= _INFERENCE:
            self._buffer_pending(lane.scratch_view[:count])
            self._process_pending()
        else:
            if self._state == _HEADERS:
                self._since = lane.tick
            self._process(lane.scratch, lane.scratch_view[:count])
            self._bytes_since_yield += count
            if self._bytes_since_yield > _YIELD_BYTES:
                self._yield_to_loop()

    def eof_received(self) -> bool:
        """The client sends no more; whether it may wait for an answer. If not, the transport closes."""
        self._lane.writes.flush()
        if self._state not in (_INFERENCE, _WRITING) or not tcp.supports_half_close(self._transport):
            return False
        self._eof = True
        tcp.watch_half_closed(self._transport, lambda: True if self._state == _INFERENCE else None)
        return True

    def pause_writing(self) -> None:
        """The send buffer is full: the client does not read."""
        self._stalled = True

    def resume_writing(self) -> None:
        """The send buffer has drained."""
        self._stalled = False
        if self._state == _WRITING and not self._transport.is_closing():
            self._start_next_request()

    def connection_lost(self, exc: Exception | None) -> None:
        """The client is gone: what it asked for is cancelled."""
        self._lane.remove(self)
        if self._state in (_BODY, _INFERENCE):
            self._call.cancel()
        self._state = _WRITING
        self._pending.clear()

    # Called by the listener.

    def sweep(self) -> None:
        """End what has taken too long."""
        waited = self._lane.tick - self._since
        if self._state == _BODY:
            limit = self._lane.service.receive_seconds
            if waited > limit:
                self._call.cancel(FailureReason.INVALID)
                self._fail(request_timeout(limit))
        elif self._state == _HEADERS:
            if self._pending and waited > HEADER_TIMEOUT_SECONDS:
                self._fail(request_timeout(HEADER_TIMEOUT_SECONDS), sending=False)
            elif waited > self._lane.idle_seconds:
                self._transport.close()
        elif self._state == _WRITING and waited > WRITE_TIMEOUT_SECONDS:
            self._transport.abort()
        elif self._state == _LINGERING and waited > LINGER_SECONDS:
            self._transport.close()

    def drain(self) -> None:
        """Close now if idle."""
        if self._state == _LINGERING or (self._state == _HEADERS and not self._pending):
            self._transport.close()

    def abort(self) -> None:
        """Close without waiting for anything."""
        self._transport.abort()

    # Reading and answering a request.

    def _process(self, buffer: bytes | bytearray, view: memoryview) -> None:
        """Process these bytes; `view` is the part of `buffer`, from its start, that holds them."""
        self._processing = True
        at, end = 0, len(view)
        while at < end:
            if self._state == _BODY:
                count = end - at if end - at < self._remaining else self._remaining  # `min` costs several times as much
                self._call.feed(view[at : at + count])
                at += count
                self._remaining -= count
                if not self._remaining:
                    self._submit()
                elif self._call.is_waiting:
                    self._pause_until_admitted()
            elif self._state == _HEADERS:
                header_end = buffer.find(_HEADER_END, at, end) + len(_HEADER_END)
                if header_end < len(_HEADER_END):
                    if end - at > MAX_HEADER_BYTES or not can_match_fast_lane(view[at:end]):
                        self._fall_back(bytes(view[at:end]))
                        return
                    break
                raw = view[at:header_end].tobytes()
                header_parser = self._lane.header_parser
                headers = header_parser.get_cached(raw) or header_parser.parse(raw)
                if headers is None:
                    self._fall_back(bytes(view[at:end]))
                    return
                at = header_end
                self._begin(headers)
            else:
                break
        self._processing = False
        if self._eof and self._state < _INFERENCE:  # whatever was whole is answered
            self._lane.writes.flush()
            self._transport.close()
            return
        if at < end:
            self._buffer_pending(view[at:end])
        if self._state < _INFERENCE and (self._pending or self._state == _BODY):
            tcp.send_quick_ack(self._transport)

    def _begin(self, headers: RequestHeaders) -> None:
        self._headers = headers
        self._remaining = headers.length
        self._call = InferenceCall(
            self._lane.service, headers.length, headers.json_bytes, headers.client, headers.trace
        )
        self._state = _BODY
        self._since = self._lane.tick

    def _yield_to_loop(self) -> None:
        """The event loop reads a connection 32 times before it looks at the next one."""
        self._bytes_since_yield = 0
        if self._state == _BODY and not self._call.is_waiting and not self._transport.is_closing():
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def _pause_until_admitted(self) -> None:
        """Read no more until there is room for this request."""
        if self._call.on_resume is None:
            self._call.on_resume = self._on_admitted
            self._transport.pause_reading()

    def _on_admitted(self) -> None:
        self._call.on_resume = None  # it may wait once more
        if self._transport.is_closing():
            return
        self._transport.resume_reading()
        if self._call.has_failed:  # the rest of its body is not needed
            self._call.end_body(self._send_final)

    def _send_final(self, response: Response) -> None:
        """Send the last answer while the client may still be sending; the connection closes soon after."""
        self._state = _LINGERING
        self._since = self._lane.tick
        self._lane.writes.write(self._transport, None, response.serialize(keep_alive=False))
        if self._transport.can_write_eof():  # TLS has no such thing
            self._transport.write_eof()

    def _submit(self) -> None:
        self._state = _INFERENCE
        self._call.end_body(self._on_response)

    def _on_response(self, response: Response) -> None:
        encoding = self._headers.encoding
        if encoding is not None and response.should_compress(encoding):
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
        keep_alive = self._headers.keep_alive and not self._lane.closing.is_set()
        if response.is_large:
            self._lane.writes.flush()
            transport.writelines(response.to_buffers(keep_alive))
        else:
            self._lane.writes.write(transport, self._fd if keep_alive else None, response.serialize(keep_alive))
        self._since = self._lane.tick
        self._state = _WRITING
        if not keep_alive:
            transport.close()
        elif not self._stalled:
            self._start_next_request()

    def _start_next_request(self) -> None:
        """The answer is sent: read the next request."""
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
        """Process the bytes that were held back."""
        if (self._pending or self._eof) and self._state < _INFERENCE:
            data = bytes(self._pending)
            self._pending.clear()
            self._process(data, memoryview(data))

    def _buffer_pending(self, data: memoryview) -> None:
        self._pending += data
        if len(self._pending) > MAX_PIPELINED_BYTES and self._state >= _INFERENCE:
            self._paused = True
            self._transport.pause_reading()

    def _fall_back(self, data: bytes) -> None:
        lane, transport = self._lane, self._transport
        lane.writes.flush()
        lane.remove(self)
        protocol = lane.create_fallback()
        # uvloop chooses between buffered and plain reading when reading starts.
        transport.pause_reading()
        transport.set_protocol(protocol)
        if not self._eof:
            transport.resume_reading()
        protocol.connection_made(transport)
        protocol.data_received(data)
        if self._eof and not protocol.eof_received():
            transport.close()

    def _fail(self, error: RequestError, *, sending: bool = True) -> None:
        """Answer outside any request, and close; a client that may be sending gets a moment to read."""
        self._send_final(error_response(error))
        if not sending:
            self._transport.close()
