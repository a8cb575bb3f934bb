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
from ensemble_runtime.gateway.http.headers import MAX_HEADER_BYTES, HeaderParser, RequestHeaders, can_match_fast_lane
from ensemble_runtime.gateway.http.joint_writes import JointWrites
from ensemble_runtime.gateway.http.tcp import send_quick_ack
from ensemble_runtime.gateway.request import INLINE_BYTES, InferenceCall, InferenceService
from ensemble_runtime.gateway.response import Response, error_response

# What the connections of the fast lane share, and when they end.


SCRATCH_BYTES = 262_144
FIRST_READ_BYTES = 8_192
"""Read at once where a request is to begin: a small one whole, of a large one little that has to be copied."""
MAX_LINGERING = 32
"""Connections beyond the limit that have time to read so, at any moment: each takes one of the files that are left."""
IDLE_SECONDS = 3600.0 + 30.0
"""Load balancers keep connections for up to an hour; a request that they send while the server closes one is lost."""
BUSY_IDLE_SECONDS = 75.0
"""The same where half of the connections that there may be are open."""


class FastLaneServer:
    """What the connections of one event loop share.

    Attributes:
        inference: The handler.
        heads: Parsed heads.
        hand_over: Makes an aiohttp protocol for a connection that is not plain.
        crowded: Whether there are too many connections for another one.
        connections: Those in the fast lane.
        turned_away: Connections beyond the limit, until they have had time to read so; the oldest first.
        scratch: Read buffer of all connections: it is emptied before the next read.
        writes: By which answers leave together.
        tick: Seconds, counted by `sweep`.
        idle_seconds: After which a connection without a request is closed.
        leaving: Whether connections close with their next answer.
        draining: Whether connections close as soon as they may.
        empty: Set when the last of them is gone.
    """

    def __init__(
        self,
        inference: InferenceService,
        heads: HeaderParser,
        hand_over: Callable[[], asyncio.Protocol],
        crowded: Callable[[], bool],
        leaving: asyncio.Event,
    ) -> None:
        self.inference = inference
        self.heads = heads
        self.hand_over = hand_over
        self.crowded = crowded
        self.connections: set[FastLaneConnection] = set()
        self.turned_away: dict[FastLaneConnection, None] = {}
        self.scratch = bytearray(SCRATCH_BYTES)
        self.scratch_view = memoryview(self.scratch)
        self.first_view = self.scratch_view[:FIRST_READ_BYTES]
        self.writes = JointWrites(asyncio.get_running_loop())
        self.tick = 0
        self.idle_seconds = IDLE_SECONDS
        self.leaving = leaving
        self.draining = False
        self.empty = asyncio.Event()

    def turn_away(self, connection: FastLaneConnection) -> None:
        """There are too many connections for this one."""
        if len(self.turned_away) >= MAX_LINGERING:
            oldest = next(iter(self.turned_away))
            oldest.drain()
            self.leave(oldest)
        self.turned_away[connection] = None

    def leave(self, connection: FastLaneConnection) -> None:
        """This connection is not in the fast lane any more."""
        self.connections.discard(connection)
        self.turned_away.pop(connection, None)
        if self.draining and not self.connections:
            self.empty.set()

    def sweep(self) -> None:
        """Call once a second: closes connections that have timed out. One timer for all costs a request nothing."""
        self.tick += 1
        for connection in (*self.connections, *self.turned_away):
            connection.sweep()

    async def drain(self, seconds: float) -> None:
        """Close what is idle, let the others finish the request that they have begun, cut off what is left after."""
        self.draining = True
        self.leaving.set()
        self.writes.flush()
        for connection in (*self.connections, *self.turned_away):
            connection.drain()
        if self.connections:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.empty.wait(), seconds)
        for connection in tuple(self.connections):
            connection.abort()
        if self.connections:
            await self.empty.wait()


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


class FastLaneConnection(asyncio.BufferedProtocol):
    """One connection."""

    __slots__ = (
        "_advancing",
        "_direct",
        "_ended",
        "_entrance",
        "_exchange",
        "_file",
        "_head",
        "_held",
        "_missing",
        "_paused",
        "_since",
        "_stalled",
        "_state",
        "_taken",
        "_transport",
    )

    _transport: asyncio.Transport
    _exchange: InferenceCall
    _head: RequestHeaders

    def __init__(self, entrance: FastLaneServer) -> None:
        self._entrance = entrance
        self._state = _HEADERS
        self._held = bytearray()
        self._missing = 0
        self._taken = 0
        self._direct = False
        self._stalled = False
        self._paused = False
        self._advancing = False
        self._ended = False
        self._since = entrance.tick

    # Callbacks of the event loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A client has connected."""
        self._transport = cast(asyncio.Transport, transport)
        self._file = self._entrance.writes.file(self._transport)
        if self._entrance.crowded():
            self._entrance.turn_away(self)
            self._refuse(unavailable("too many connections"))
        else:
            self._entrance.connections.add(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Where the next bytes go: into the arena, if they belong there, else into the scratch buffer."""
        self._direct = False
        if self._state == _BODY and (room := self._exchange.room()) is not None:
            self._direct = True
            return room
        return self._entrance.scratch_view if self._state == _BODY else self._entrance.first_view

    def buffer_updated(self, count: int) -> None:
        """So many bytes came."""
        entrance = self._entrance
        if self._state == _LINGERING:
            return
        if self._direct:
            self._exchange.filled(count)
            self._missing -= count
            if not self._missing:
                self._submit()
        elif self._held or self._state >= _INFERENCE:
            self._hold(entrance.scratch_view[:count])
            self._resume()
        else:
            if self._state == _HEADERS:
                self._since = entrance.tick
            self._advance(entrance.scratch, entrance.scratch_view[:count])
            self._taken += count
            if self._taken > _YIELD_BYTES:
                self._let_others_in()

    def eof_received(self) -> bool:
        """The client sends no more; whether it may wait for an answer. If not, the transport closes."""
        self._entrance.writes.flush()
        if self._state not in (_INFERENCE, _WRITING) or not tcp.supports_half_close(self._transport):
            return False
        self._ended = True
        tcp.watch_half_closed(self._transport, lambda: True if self._state == _INFERENCE else None)
        return True

    def pause_writing(self) -> None:
        """The send buffer is full: the client does not read."""
        self._stalled = True

    def resume_writing(self) -> None:
        """The send buffer has drained."""
        self._stalled = False
        if self._state == _WRITING and not self._transport.is_closing():
            self._next()

    def connection_lost(self, exc: Exception | None) -> None:
        """The client is gone: what it asked for is cancelled."""
        self._entrance.leave(self)
        if self._state in (_BODY, _INFERENCE):
            self._exchange.cancel()
        self._state = _WRITING
        self._held.clear()

    # Called by the listener.

    def sweep(self) -> None:
        """End what has taken too long."""
        waited = self._entrance.tick - self._since
        if self._state == _BODY:
            limit = self._entrance.inference.receive_seconds
            if waited > limit:
                self._exchange.cancel(FailureReason.INVALID)
                self._refuse(request_timeout(limit))
        elif self._state == _HEADERS:
            if self._held and waited > HEADER_TIMEOUT_SECONDS:
                self._refuse(request_timeout(HEADER_TIMEOUT_SECONDS), sending=False)
            elif waited > self._entrance.idle_seconds:
                self._transport.close()
        elif self._state == _WRITING and waited > WRITE_TIMEOUT_SECONDS:
            self._transport.abort()
        elif self._state == _LINGERING and waited > LINGER_SECONDS:
            self._transport.close()

    def drain(self) -> None:
        """Close now if idle."""
        if self._state == _LINGERING or (self._state == _HEADERS and not self._held):
            self._transport.close()

    def abort(self) -> None:
        """Close without waiting for anything."""
        self._transport.abort()

    # Reading and answering a request.

    def _advance(self, buffer: bytes | bytearray, view: memoryview) -> None:
        """Process these bytes; `view` is the part of `buffer`, from its start, that holds them."""
        self._advancing = True
        at, end = 0, len(view)
        while at < end:
            if self._state == _BODY:
                count = end - at if end - at < self._missing else self._missing  # `min` costs several times as much
                self._exchange.feed(view[at : at + count])
                at += count
                self._missing -= count
                if not self._missing:
                    self._submit()
                elif self._exchange.waits:
                    self._wait()
            elif self._state == _HEADERS:
                cut = buffer.find(_HEADER_END, at, end) + len(_HEADER_END)
                if cut < len(_HEADER_END):
                    if end - at > MAX_HEADER_BYTES or not can_match_fast_lane(view[at:end]):
                        self._hand_over(bytes(view[at:end]))
                        return
                    break
                raw = view[at:cut].tobytes()
                heads = self._entrance.heads
                head = heads.known(raw) or heads.read(raw)
                if head is None:
                    self._hand_over(bytes(view[at:end]))
                    return
                at = cut
                self._begin(head)
            else:
                break
        self._advancing = False
        if self._ended and self._state < _INFERENCE:  # whatever was whole is answered
            self._entrance.writes.flush()
            self._transport.close()
            return
        if at < end:
            self._hold(view[at:end])
        if self._state < _INFERENCE and (self._held or self._state == _BODY):
            send_quick_ack(self._transport)

    def _begin(self, head: RequestHeaders) -> None:
        self._head = head
        self._missing = head.length
        self._exchange = InferenceCall(self._entrance.inference, head.length, head.json_bytes, head.client, head.trace)
        self._state = _BODY
        self._since = self._entrance.tick

    def _let_others_in(self) -> None:
        """The event loop reads a connection 32 times before it looks at the next one."""
        self._taken = 0
        if self._state == _BODY and not self._exchange.waits and not self._transport.is_closing():
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._read_on)

    def _read_on(self) -> None:
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def _wait(self) -> None:
        """Read no more until there is room for this request."""
        if self._exchange.on_room is None:
            self._exchange.on_room = self._go_on
            self._transport.pause_reading()

    def _go_on(self) -> None:
        self._exchange.on_room = None  # it may wait once more
        if self._transport.is_closing():
            return
        self._transport.resume_reading()
        if self._exchange.refused:  # the rest of its body is not needed
            self._exchange.conclude(self._last)

    def _last(self, answer: Response) -> None:
        """Send the last answer while the client may still be sending; the connection closes soon after."""
        self._state = _LINGERING
        self._since = self._entrance.tick
        self._entrance.writes.write(self._transport, None, answer.response(keep_alive=False))
        if self._transport.can_write_eof():  # TLS has no such thing
            self._transport.write_eof()

    def _submit(self) -> None:
        self._state = _INFERENCE
        self._exchange.conclude(self._answer)

    def _answer(self, answer: Response) -> None:
        coding = self._head.coding
        if coding is not None and answer.worth(coding):
            self._compress(answer, coding)
        else:
            self._write(answer)

    def _compress(self, answer: Response, coding: str) -> None:
        if answer.size <= INLINE_BYTES:
            self._write(answer.compressed(coding))
            return
        compressing = asyncio.get_running_loop().run_in_executor(None, answer.compressed, coding)
        compressing.add_done_callback(
            lambda done: self._write(error_response(internal_error()) if done.exception() else done.result())
        )

    def _write(self, answer: Response) -> None:
        transport = self._transport
        if transport.is_closing():
            return
        keep_alive = self._head.keep_alive and not self._entrance.leaving.is_set()
        if answer.long:
            self._entrance.writes.flush()
            transport.writelines(answer.pieces(keep_alive))
        else:
            self._entrance.writes.write(transport, self._file if keep_alive else None, answer.response(keep_alive))
        self._since = self._entrance.tick
        self._state = _WRITING
        if not keep_alive:
            transport.close()
        elif not self._stalled:
            self._next()

    def _next(self) -> None:
        """The answer is sent: read the next request."""
        self._state = _HEADERS
        self._since = self._entrance.tick
        if self._entrance.draining:
            self._transport.close()
            return
        if self._paused:
            self._paused = False
            self._transport.resume_reading()
        if (self._held or self._ended) and not self._advancing:
            self._resume()

    def _resume(self) -> None:
        """Process the bytes that were held back."""
        if (self._held or self._ended) and self._state < _INFERENCE:
            data = bytes(self._held)
            self._held.clear()
            self._advance(data, memoryview(data))

    def _hold(self, data: memoryview) -> None:
        self._held += data
        if len(self._held) > MAX_PIPELINED_BYTES and self._state >= _INFERENCE:
            self._paused = True
            self._transport.pause_reading()

    def _hand_over(self, data: bytes) -> None:
        entrance, transport = self._entrance, self._transport
        entrance.writes.flush()
        entrance.leave(self)
        protocol = entrance.hand_over()
        # uvloop chooses between buffered and plain reading when reading starts.
        transport.pause_reading()
        transport.set_protocol(protocol)
        if not self._ended:
            transport.resume_reading()
        protocol.connection_made(transport)
        protocol.data_received(data)
        if self._ended and not protocol.eof_received():
            transport.close()

    def _refuse(self, error: RequestError, *, sending: bool = True) -> None:
        """Answer outside any request, and close; a client that may be sending gets a moment to read."""
        self._last(error_response(error))
        if not sending:
            self._transport.close()
