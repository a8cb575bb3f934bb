"""gRPC over the system's libnghttp2, in the gateway's own event loop.

Serves the same handlers as grpcio's server, for a fraction of what that takes of a small request: there, each call goes
back and forth between its threads and the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Any, NamedTuple, cast

import grpc

from ensemble_runtime.gateway.accepting import Accepting, Peers, accept
from ensemble_runtime.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.gateway.errors import RequestError
from ensemble_runtime.gateway.grpc.calls import AbortedError, Call, Headers, Requests, trailers
from ensemble_runtime.gateway.grpc.codes import CODES
from ensemble_runtime.gateway.grpc.direct_inference import PATH, DirectInference
from ensemble_runtime.gateway.grpc.framing import CODINGS, Message, Messages, Packed, framed, whole
from ensemble_runtime.gateway.grpc.nghttp2 import BrokenError, Head, Heard, Session, fields

CONNECTIONS = 4096
_HELD_BYTES = 1 << 20
"""What a stream of answers may be ahead of its client, and a stream of requests ahead of its handler."""
_TURN_BYTES = 1 << 20
"""What is read at once; else the event loop would take 32 times what it reads at a time."""

_HEAD = (
    (b":status", b"200"),
    (b"content-type", b"application/grpc"),
    (b"grpc-accept-encoding", CODINGS),
)
_DONE = ((b"grpc-status", b"0"),)
_BEGIN, _OK, _OTHER_KIND = fields(_HEAD), fields(_DONE), fields([(b":status", b"415")])

_logger = logging.getLogger(__name__)


class _Details(NamedTuple):
    """What a handler is found by; see `grpc.HandlerCallDetails`."""

    method: str
    invocation_metadata: tuple[()] = ()


class FastServer:
    """What `grpc.aio.Server` is to the gateway."""

    def __init__(self, handlers: Sequence[Any], inference: DirectInference, most_bytes: int) -> None:
        """`handlers`: generic ones of grpcio; `inference`: in place of theirs; `most_bytes`: of a message."""
        self.inference = inference
        self.most_bytes = most_bytes
        self.connections: set[_Connection] = set()
        self._handlers = handlers
        self._methods: dict[bytes, Any] = {}
        self._server: Accepting
        self.ended = asyncio.Event()
        """Set when a call has ended, once the server is to stop."""

    async def start(self, sock: socket.socket, peers: Peers, context: ssl.SSLContext | None) -> None:
        """Serve on a bound socket, as one of the gateways that share it; `context`: for TLS."""
        self._server = await accept(lambda: _Connection(self), sock, peers, context)

    async def stop(self, seconds: float) -> None:
        """Take no new calls, and let the others end within so many seconds."""
        self._server.close()
        for connection in (*self.connections,):
            connection.leave()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while any(connection.calls for connection in self.connections):
                    self.ended.clear()
                    await self.ended.wait()
        for connection in (*self.connections,):
            connection.close()

    def method(self, path: bytes) -> Any:
        """The handler of a method; None if there is none."""
        found = self._methods.get(path)
        if found is None:
            details = _Details(path.decode("latin-1"))
            found = next((method for each in self._handlers if (method := each.service(details)) is not None), None)
            if found is not None:
                self._methods[path] = found
        return found


class _Connection(asyncio.Protocol):
    """One connection and its calls."""

    _transport: asyncio.Transport

    def __init__(self, server: FastServer) -> None:
        self._server = server
        self._session = Session()
        self._loop = asyncio.get_running_loop()
        self._stalled = False
        self._flushing = False
        self._paused = False
        self._taken = 0
        """Bytes since others have been heard."""
        self._leaving = False
        self._sent = asyncio.Event()
        """Set when something has gone out."""
        self.calls: dict[int, Call] = {}

    # Callbacks of the event loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A client has connected."""
        self._transport = cast(asyncio.Transport, transport)
        if len(self._server.connections) >= CONNECTIONS:
            self._transport.abort()
            return
        self._server.connections.add(self)
        if (sock := transport.get_extra_info("socket")) is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._flush()

    def data_received(self, data: bytes) -> None:
        """So much came."""
        try:
            for heard in self._session.receive(data):
                self._hear(heard)
        except BrokenError as error:
            _logger.debug("a connection for gRPC has ended: %s", error)
            self._flush()
            self._transport.close()
            return
        if self._session.closed:
            self._forget()
        if not self._flushing and self._session.wants_to_send:
            self._flush()
        self._taken += len(data)
        if self._taken > _TURN_BYTES and not self._paused and not self._transport.is_closing():
            self._transport.pause_reading()
            self._loop.call_soon(self._next_turn)

    def _next_turn(self) -> None:
        """Others have been heard."""
        self._taken = 0
        if not self._paused and not self._transport.is_closing():
            self._transport.resume_reading()

    def pause_writing(self) -> None:
        """The client does not read."""
        self._stalled = True

    def resume_writing(self) -> None:
        """It does again."""
        self._stalled = False
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """The client is gone: its calls are cancelled."""
        self._server.connections.discard(self)
        for call in self.calls.values():
            call.cancel()
        self.calls.clear()
        self._server.ended.set()
        self._session.close()

    # Called by the server.

    def leave(self) -> None:
        """Take no new calls."""
        self._leaving = True
        self._session.leave()
        self._flush()

    def close(self) -> None:
        """End the connection, behind what is written."""
        self._transport.close()

    # Calls.

    def _forget(self) -> None:
        """Streams are over."""
        for stream in self._session.closed:
            if (call := self.calls.pop(stream, None)) is not None:
                call.cancel()
        self._session.closed.clear()
        if self._leaving:
            self._server.ended.set()

    def _hear(self, heard: Heard) -> None:
        call = self.calls.get(heard.stream)
        if call is None:
            call = None if heard.head is None else self._begin(heard.stream, heard.head)
            if call is None:  # it has been refused
                return
        try:
            messages = self._messages(call, heard.data) if heard.data else ()
        except RequestError as error:
            self._refuse(heard.stream, CODES.get(error.status, grpc.StatusCode.INTERNAL), error.message)
            return
        if heard.data and not heard.ended:
            self._read_on_stream(heard.stream, call, len(heard.data))
        if call.requests is not None:
            call.requests.put(messages, ended=heard.ended)
            if call.requests.held > _HELD_BYTES and not self._paused:
                self._paused = True
                self._transport.pause_reading()
        elif messages and not call.begun:
            call.begun = True
            if call.method is None:
                self._infer(heard.stream, call, messages[0])
            else:
                call.work = self._loop.create_task(self._answer(heard.stream, call, messages[0]))
        elif heard.ended and not call.begun:
            self._refuse(heard.stream, grpc.StatusCode.INTERNAL, "the request has no message")

    def _read_on_stream(self, stream: int, call: Call, size: int) -> None:
        """Let the client go on with a request, unless there is no memory for it."""
        call.withheld += size
        if not call.rooms and call.messages is not None and call.requests is None and call.messages.long_bytes:
            refuse = partial(self._answered, stream)
            call.rooms = (
                self._server.inference.room(call.messages.long_bytes, partial(self._grant, stream, call), refuse),
            )
        if not call.rooms or call.rooms[0].taken:
            self._grant(stream, call)

    def _grant(self, stream: int, call: Call) -> None:
        size, call.withheld = call.withheld, 0
        if size:
            self._session.read_on(stream, size)
            self._flush_soon()

    def _begin(self, stream: int, head: Head) -> Call | None:
        if not head.get(b"content-type", b"").startswith(b"application/grpc"):
            self._session.refuse(stream, _OTHER_KIND)
            return None
        path = head.get(b":path", b"")
        if path == PATH:
            call = self.calls[stream] = Call(None, head)
            return call
        method = self._server.method(path)
        if method is None:
            self._refuse(stream, grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
            return None
        call = self.calls[stream] = Call(method, head)
        if method.request_streaming:
            call.requests = Requests(self._read_on)
            requests = call.requests.each(method.request_deserializer)
            call.work = self._loop.create_task(self._answer(stream, call, requests))
        return call

    def _messages(self, call: Call, data: bytes) -> Sequence[Message]:
        most = self._server.most_bytes
        if call.messages is None:
            if (message := whole(data, most)) is not None:  # mostly
                return (message,)
            call.messages = Messages(most, call.head.get(b"grpc-encoding", b""))
        return call.messages.feed(data)

    def _infer(self, stream: int, call: Call, request: Message) -> None:
        """Ask for a prediction; the answer may be there at once."""
        if isinstance(request, Packed) or len(request) > LARGE_BODY_BYTES:
            call.work = self._loop.create_task(self._infer_long(stream, call, request))
            return
        call.work = self._server.inference.begin(request, call, partial(self._answered, stream))

    async def _infer_long(self, stream: int, call: Call, request: Message) -> None:
        inference = self._server.inference
        try:
            raw = await self._unpacked(call, request) if isinstance(request, Packed) else request
            body = await asyncio.to_thread(inference.read, raw, call)
            call.work = inference.begin(body, call, partial(self._answered, stream))
        except RequestError as error:
            self._answered(stream, error)

    async def _unpacked(self, call: Call, request: Packed) -> memoryview:
        """The message, once there is memory for whatever it may unpack to."""
        ready: asyncio.Future[None] = self._loop.create_future()
        room = self._server.inference.room(
            self._server.most_bytes, partial(ready.set_result, None), ready.set_exception
        )
        call.rooms += (room,)
        if not room.taken:
            await ready
        return await asyncio.to_thread(request.whole)

    def _answered(self, stream: int, answer: bytes | memoryview | RequestError) -> None:
        if isinstance(answer, RequestError):
            wait = () if answer.retry_after is None else (("retry-after", str(ceil(answer.retry_after))),)
            self._refuse(stream, CODES.get(answer.status, grpc.StatusCode.INTERNAL), answer.message, wait)
        else:
            self._session.begin(stream, _BEGIN, answer, _OK)
        self._flush_soon()

    async def _answer(self, stream: int, call: Call, request: Any) -> None:
        """See a call through."""
        method, session = call.method, self._session
        status: Headers = _DONE
        try:
            if isinstance(request, Packed):
                request = await asyncio.to_thread(request.whole)
            if not method.request_streaming and method.request_deserializer is not None:
                request = method.request_deserializer(request)
            if not method.response_streaming:
                answer = method.response_serializer(await method.unary_unary(request, call))
                session.begin(stream, _BEGIN, framed(answer), _OK)
                self._flush_soon()
                return
            handler = method.stream_stream if method.request_streaming else method.unary_stream
            session.begin(stream, _BEGIN)
            async for each in handler(request, call):
                await self._send(stream, call, framed(method.response_serializer(each)))
        except AbortedError as error:
            status = error.trailers
        except RequestError as error:
            status = trailers(CODES.get(error.status, grpc.StatusCode.INTERNAL), error.message, ())
        except asyncio.CancelledError:
            raise
        except Exception:
            _logger.exception("a call failed")
            status = trailers(grpc.StatusCode.INTERNAL, "internal error", ())
        finally:
            if call.requests is not None:
                call.requests.drop()
        if method.response_streaming:
            session.send(stream, b"", fields(status))
        else:
            session.refuse(stream, fields((*_HEAD, *status)))
        self._flush_soon()

    async def _send(self, stream: int, call: Call, data: bytes) -> None:
        """Send a part of an answer, as fast as the client reads."""
        self._session.send(stream, data)
        self._flush_soon()
        while self._session.unsent(stream) > _HELD_BYTES:
            self._sent.clear()
            await self._sent.wait()

    def _read_on(self) -> None:
        """Go on reading, if no stream has too much that waits for its handler."""
        if not self._paused or self._transport.is_closing():
            return
        if all(call.requests is None or call.requests.held <= _HELD_BYTES for call in self.calls.values()):
            self._paused = False
            self._transport.resume_reading()

    def _refuse(self, stream: int, code: Any, details: str, metadata: Sequence[tuple[str, str]] = ()) -> None:
        if (call := self.calls.pop(stream, None)) is not None:
            call.forget()
        self._session.refuse(stream, fields((*_HEAD, *trailers(code, details, metadata))))

    # Writing.

    def _flush_soon(self) -> None:
        """Write all that is answered in this turn of the loop at once."""
        if len(self.calls) == 1:  # no other answer can come
            self._flush()
        elif not self._flushing:
            self._flushing = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        if self._stalled or self._transport.is_closing():
            return
        if data := self._session.to_send(_TURN_BYTES):
            self._transport.write(data)
            self._forget()
            self._sent.set()
        if len(data) >= _TURN_BYTES:  # others first
            self._flushing = True
            self._loop.call_soon(self._flush)
        if self._leaving and self._session.over:
            self._transport.close()
