"""The grpcio server: routing, authentication, limits and TLS.

Every method is registered as client-streaming, which is the same on the wire. grpcio then leaves it to the handler to
read the request, so a call is authenticated and counted before its message is buffered.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from math import ceil, inf
from mmap import PAGESIZE
from pathlib import Path
from time import monotonic
from typing import Any, TypeAlias, TypeVar

import grpc
from grpc_reflection.v1alpha import reflection

from ensemble_runtime.server.gateway import limits
from ensemble_runtime.server.gateway.admission import Reservation
from ensemble_runtime.server.gateway.auth import ApiClient, ServerCertificate
from ensemble_runtime.server.gateway.body import INLINE_BYTES
from ensemble_runtime.server.gateway.errors import (
    FailureReason,
    RequestError,
    bad_request,
    internal_error,
    request_timeout,
    unavailable,
)
from ensemble_runtime.server.gateway.grpc.bursts import BurstCollector
from ensemble_runtime.server.gateway.grpc.messages import (
    HEALTH_SERVICE,
    INFERENCE_SERVICE,
    POOL,
    REFLECTION_REQUEST,
    REFLECTION_SERVICES,
    parse_message,
)
from ensemble_runtime.server.gateway.grpc.service import DecodedRequest, GrpcService, InferenceError, Method
from ensemble_runtime.server.gateway.protocol.parameters import REQUEST_HEADERS
from ensemble_runtime.server.gateway.service import BUDGET_BODIES, InferenceService

Context: TypeAlias = Any
"""A `grpc.aio.ServicerContext`; grpcio has no type annotations."""
Handler: TypeAlias = Callable[[Context, ApiClient | None], Awaitable[bytes | None]]
Result = TypeVar("Result")

MAX_CALLS = 1024
"""Concurrent calls and streams per gateway, not counting those of the health methods."""
MAX_PUBLIC_CALLS = 256
"""Concurrent health checks, and concurrent health watches. They need no API key."""
STREAM_CONCURRENCY = 64
"""Requests of one stream that run at a time. Unsent responses are limited by their size."""
KEEPALIVE_SECONDS = 20.0
"""A silent connection is pinged after this time, and closed if it does not reply within the same time."""
MAX_READS = 4
"""The reads that one `ReadGate` runs at a time, not counting stalled ones."""
_POLL_SECONDS = 0.05
_MAX_HOLD_SECONDS = 1.0
"""A slow upload gives up its slot after this time, even if it makes progress."""
_PROGRESS_BYTES = 1 << 20
"""If the process grows by less than this during a poll, no large message is arriving."""
_PUBLIC_READ_SECONDS = 2.0
"""The time for the message of a call that needs no API key."""
_MIN_WINDOW_BYTES = 1 << 18
"""A call can send one HTTP/2 window before it is read. The window is a share of the budget, but at least this."""
_MIN_STREAM_ENTRY_BYTES = 4096
"""The least memory that a request of a stream is charged, which covers its task."""
_MAX_HEADER_BYTES = 1 << 14
_MAX_STATUS_BYTES = 2400
"""Percent-encoding can triple a status message, and clients reject trailers above 8 KiB."""
_DRAINING_AGE_SECONDS = 1.0
"""While the server drains, connections get GOAWAY at this age, and streams end after this idle time."""
_QUIET_SECONDS, _MAX_PAUSE_SECONDS = 0.05, 0.5
_MAX_STATUS_DELAY_SECONDS = 0.25
_STATUS_DELAY_SHARE = 0.1
"""The share of a stream's duration for which its status is delayed. Short streams rarely get GOAWAY, and stay fast."""
_ABORT_DETECTION_SECONDS = 0.01
_NO_MEMORY = "the memory for request messages is full; retry later"
_METADATA_BYTES = 1 << 20
"""Allowance for the fields of a request other than its tensors."""
_HEALTH_REQUEST = f"{HEALTH_SERVICE}CheckRequest"

_STATUS_CODES = {
    400: grpc.StatusCode.INVALID_ARGUMENT,
    401: grpc.StatusCode.UNAUTHENTICATED,
    403: grpc.StatusCode.PERMISSION_DENIED,
    404: grpc.StatusCode.NOT_FOUND,
    408: grpc.StatusCode.DEADLINE_EXCEEDED,
    409: grpc.StatusCode.ABORTED,
    413: grpc.StatusCode.RESOURCE_EXHAUSTED,
    415: grpc.StatusCode.UNIMPLEMENTED,
    422: grpc.StatusCode.INVALID_ARGUMENT,
    429: grpc.StatusCode.RESOURCE_EXHAUSTED,
    503: grpc.StatusCode.UNAVAILABLE,
    504: grpc.StatusCode.DEADLINE_EXCEEDED,
}
"""The gRPC code of each HTTP status. Any other status maps to INTERNAL."""

logger = logging.getLogger(__name__)


class GrpcPort:
    """The gRPC server on `serving.grpcPort`."""

    def __init__(
        self,
        service: InferenceService,
        certificate: ServerCertificate | None,
        allowed: limits.ConnectionLimits,
        closing: asyncio.Event,
    ) -> None:
        """Prepare a server that sends GOAWAY once `closing` is set. Without a `certificate` it serves plaintext."""
        self._service = service
        self._certificate = certificate
        self._allowed = allowed
        self._closing = closing
        self._router = _Router(service, closing, has_max_age=allowed.max_age_seconds < inf)
        self._servers: list[Any] = []
        self._is_stopping = False

    async def start(self) -> None:
        """Start serving."""
        address = await self._listen(self._allowed.max_age_seconds)
        self._closer = asyncio.create_task(self._send_goaway_when_closing())
        logger.info("serving '%s' over gRPC on %s", self._service.config.name, address)

    async def stop(self) -> None:
        """Stop accepting, and drain the calls in flight for at most `serving.drainMs`."""
        self._is_stopping = True
        self._closing.set()
        self._router.end_idle_streams()
        started, first_shutdown = monotonic(), await self._closer
        seconds = self._service.config.serving.drain_ms / 1e3 - (monotonic() - started)
        await (await self._begin_shutdown(self._servers, max(0, seconds)))
        if first_shutdown is not None:
            await first_shutdown

    async def _send_goaway_when_closing(self) -> asyncio.Future[Any] | None:
        """Replace the server: grpcio sends GOAWAY only at shutdown, but new connections can still arrive."""
        await self._closing.wait()
        if self._is_stopping:
            return None
        await self._listen(_DRAINING_AGE_SECONDS)
        return await self._begin_shutdown(self._servers[:1], limits.IDLE_SECONDS)

    async def _begin_shutdown(self, servers: list[Any], grace_seconds: float) -> asyncio.Future[Any]:
        """Send GOAWAY, and return a future for the end of the shutdown.

        grpcio cancels calls that arrive between its shutdown and the client's receipt of GOAWAY. Responses are held
        back meanwhile, so that clients which wait for a response before their next request send none at that moment.
        """
        router, started = self._router, monotonic()
        is_busy = started - router.last_call < _MAX_PAUSE_SECONDS
        router.may_respond.clear()
        while is_busy and monotonic() - started < min(_MAX_PAUSE_SECONDS, grace_seconds / 2):
            await asyncio.sleep(_QUIET_SECONDS)
            if monotonic() - router.last_call >= _QUIET_SECONDS:
                break
        shutdown = asyncio.gather(*(server.stop(grace_seconds) for server in servers))
        await asyncio.wait([shutdown], timeout=min(_QUIET_SECONDS, grace_seconds / 4))
        router.may_respond.set()
        return shutdown

    async def _listen(self, max_age_seconds: float) -> str:
        service, keepalive_ms = self._service, int(KEEPALIVE_SECONDS * 1e3)
        options = {
            "max_receive_message_length": min(service.max_body + _METADATA_BYTES, 2**31 - 1),
            "max_send_message_length": -1,
            "max_metadata_size": _MAX_HEADER_BYTES,
            "absolute_max_metadata_size": _MAX_HEADER_BYTES,
            "enable_channelz": 0,  # nothing reads these statistics of each call
            "so_reuseport": 1,  # shares the port with other gateways and with the replacement server
            "max_allowed_incoming_connections": self._allowed.main,
            "server_handshake_timeout_ms": int(limits.HEADER_TIMEOUT_SECONDS * 1e3),
            "max_connection_idle_ms": int(limits.BUSY_IDLE_SECONDS * 1e3),
            "keepalive_time_ms": keepalive_ms,
            "keepalive_timeout_ms": keepalive_ms,
            "http2.ping_timeout_ms": keepalive_ms,
            "keepalive_permit_without_calls": 1,
            "http2.max_pings_without_data": 0,
            "http2.max_ping_strikes": 0,  # clients may ping as often as they like
            "http2.bdp_probe": 0,  # it would grow the window of every call to several MiB
            "http2.lookahead_bytes": max(_MIN_WINDOW_BYTES, service.max_body * BUDGET_BODIES // MAX_PUBLIC_CALLS),
        }
        if max_age_seconds < inf:  # there is no grace limit, so open calls and streams continue after GOAWAY
            options["max_connection_age_ms"] = ceil(max_age_seconds * 1e3)
        server = grpc.aio.server(options=[(f"grpc.{name}", value) for name, value in options.items()])
        server.add_generic_rpc_handlers(self._router.build_handlers())
        host, port = service.config.listen.host, service.config.serving.grpc_port
        address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        if self._certificate is None:
            server.add_insecure_port(address)
        else:
            server.add_secure_port(address, _create_credentials(self._certificate))
        await server.start()
        self._servers.append(server)
        return address


class _Router:
    """Adapts `GrpcService` to grpcio. Every method passes through `_guard`.

    Attributes:
        may_respond: Unary responses wait while this is clear.
        last_call: When the latest call arrived, on the monotonic clock.
    """

    def __init__(self, service: InferenceService, closing: asyncio.Event, *, has_max_age: bool) -> None:
        self._service = service
        self._closing = closing
        self._has_max_age = has_max_age
        self._methods = GrpcService(service, closing)
        self._reflection = reflection.aio.ReflectionServicer(
            (INFERENCE_SERVICE, HEALTH_SERVICE, *REFLECTION_SERVICES), POOL
        )
        self._calls = {"protected": 0, "public": 0, "watch": 0}
        budget, seconds = service.max_body * BUDGET_BODIES, service.receive_seconds
        self._unary_gate, self._stream_gate = ReadGate(budget, seconds), ReadGate(budget, seconds)
        self._public_gate = ReadGate(service.max_body // 4, _PUBLIC_READ_SECONDS)
        self._bursts = BurstCollector()
        self._deadlines = _Deadlines()
        self._stream_idle_seconds = limits.IDLE_SECONDS
        self._idle_streams: set[asyncio.Timeout] = set()
        self.may_respond = asyncio.Event()
        self.may_respond.set()
        self.last_call = -inf

    def build_handlers(self) -> list[grpc.GenericRpcHandler]:
        """Return the handlers of the inference, health and reflection services."""
        unary, streaming = grpc.stream_unary_rpc_method_handler, grpc.stream_stream_rpc_method_handler
        inference = {
            "ModelInfer": unary(self._guard(self._infer, is_inference=True)),
            "ModelStreamInfer": streaming(self._guard(self._stream_infer, is_inference=True)),
        }
        for kind, methods in (("public", self._methods.public), ("protected", self._methods.protected)):
            inference |= {name: unary(self._wrap(f"inference.{name}Request", m, kind)) for name, m in methods.items()}
        health = {
            "Check": unary(self._wrap(_HEALTH_REQUEST, self._methods.check_health, "public")),
            "Watch": streaming(self._guard(self._watch_health, "watch")),
        }
        services = {INFERENCE_SERVICE: inference, HEALTH_SERVICE: health}
        for name in REFLECTION_SERVICES:
            services[name] = {"ServerReflectionInfo": streaming(self._guard(self._reflect))}
        return [grpc.method_handlers_generic_handler(name, methods) for name, methods in services.items()]

    def end_idle_streams(self) -> None:
        """Shorten the idle timeout of streams, so that they do not delay the shutdown."""
        self._stream_idle_seconds = _DRAINING_AGE_SECONDS
        for timeout in self._idle_streams:
            if not timeout.expired():
                timeout.reschedule(asyncio.get_running_loop().time() + _DRAINING_AGE_SECONDS)

    def _guard(
        self, handler: Handler, kind: str = "protected", *, is_inference: bool = False
    ) -> Callable[[object, Context], Awaitable[bytes | None]]:
        """Wrap a handler with authentication, the quota of its `kind`, rejection metrics and status codes."""

        async def handle(_: object, context: Context) -> bytes | None:
            self.last_call = monotonic()
            self._calls[kind] += 1
            try:
                try:
                    client = self._authenticate(context) if kind == "protected" else None
                    if self._calls[kind] > (limit := MAX_CALLS if kind == "protected" else MAX_PUBLIC_CALLS):
                        raise unavailable(f"too many concurrent gRPC calls; the limit is {limit}")
                    response = await handler(context, client)
                    if not self.may_respond.is_set():
                        await self.may_respond.wait()
                    return response
                except RequestError as error:
                    if not isinstance(error, InferenceError):
                        self._service.counters.record_rejection("grpc", error, is_inference=is_inference)
                    failure = error.detach()
                except grpc.aio.BaseError:  # the client has disconnected, or the server has stopped
                    return None
                except Exception:
                    logger.exception("a gRPC call failed")
                    failure = internal_error()
                await _abort(context, failure)
                return None
            finally:
                self._calls[kind] -= 1

        return handle

    def _authenticate(self, context: Context) -> ApiClient | None:
        if (keys := self._service.clients) is None:
            return None
        header = dict(context.invocation_metadata()).get("authorization")
        return keys.authenticate(header.encode() if isinstance(header, str) else header)

    def _wrap(self, request_type: str, method: Method, kind: str) -> Callable[..., Awaitable[bytes | None]]:
        async def handle(context: Context, _: ApiClient | None) -> bytes:
            request = await self._read_control(context, request_type, is_public=kind == "public")
            return bytes(method(request).SerializeToString())

        return self._guard(handle, kind)

    async def _watch_health(self, context: Context, _: ApiClient | None) -> None:
        request = await self._read_control(context, _HEALTH_REQUEST, is_public=True)
        async for response in self._methods.watch_health(request.service):
            await context.write(response.SerializeToString())

    async def _reflect(self, context: Context, _: ApiClient | None) -> None:
        async def read_requests() -> AsyncIterator[Any]:
            while (raw := await self._wait_in_stream(self._stream_gate.run(read))) is not None:
                self._authenticate(context)
                yield _parse_control(REFLECTION_REQUEST, raw)

        def read(_: object) -> Awaitable[bytes | None]:
            return self._receive(context)

        async for response in self._reflection.ServerReflectionInfo(read_requests(), context):
            await context.write(response.SerializeToString())

    async def _infer(self, context: Context, client: ApiClient | None) -> bytes:
        memory = Reservation(self._service.body_budget)
        number = self._bursts.record_arrival()
        try:
            raw = await self._read_unary(context, self._unary_gate, memory)
            is_alone = self._calls["protected"] == 1
            if not is_alone and len(raw) <= INLINE_BYTES:
                await self._bursts.join(number)
            request = await self._methods.decode(raw)
            del raw  # a large message must not stay in memory beside its rows
            response: bytes = (
                await self._methods.infer(request, client, self._get_request_headers(context))
            ).SerializeToString()
        finally:
            if memory.size:
                memory.release()
        if len(response) > INLINE_BYTES:  # grpcio holds it until the client has read it
            memory.resize(len(response))
            context.add_done_callback(lambda _: memory.release())
        return response

    async def _stream_infer(self, context: Context, client: ApiClient | None) -> None:
        """Run the requests of a stream concurrently, and send their responses in request order."""
        started = monotonic()
        trace = self._get_request_headers(context)
        stream = _Stream(self._service, lambda request: self._methods.infer_in_stream(request, client, trace))

        async def read_one(mark_complete: Callable[[], None] = lambda: None) -> bool:
            if (raw := await self._receive(context)) is None:
                return False
            mark_complete()
            self._authenticate(context)  # the key may have been revoked
            await stream.submit(raw, self._methods.decode)
            return True

        async def read_all() -> None:
            try:
                # Later reads bypass the gate: they usually wait for the client, and would block other streams.
                has_more = await self._stream_gate.run(read_one)
                while has_more:
                    await stream.wait_for_capacity()
                    has_more = await read_one()
            finally:
                stream.order.put_nowait(None)

        await context.send_initial_metadata(())  # otherwise the status after an interrupted write would repeat it
        reader = asyncio.create_task(read_all())
        try:
            while (memory := await self._wait_in_stream(stream.order.get())) is not None:
                await stream.send(memory, context)
            await reader  # raises if a message was malformed or the key was revoked
        finally:
            if not reader.cancel() and not reader.cancelled():
                reader.exception()  # marks it as retrieved
            stream.close()
        await self._delay_status(monotonic() - started)

    async def _delay_status(self, stream_seconds: float) -> None:
        """Let the peer read the last responses of a stream whose connection may have got GOAWAY.

        After GOAWAY, grpcio closes the socket as soon as the last call has its status. A window update from the peer
        then causes a TCP reset, on which HAProxy drops the responses that it has not forwarded.
        """
        can_have_goaway = self._has_max_age or self._closing.is_set()
        if can_have_goaway:
            await asyncio.sleep(min(_MAX_STATUS_DELAY_SECONDS, stream_seconds * _STATUS_DELAY_SHARE))

    async def _wait_in_stream(self, next_message: Awaitable[Any]) -> Any:
        """Await the next message of a stream within the idle timeout."""
        timeout = asyncio.timeout(self._stream_idle_seconds)
        try:
            async with timeout:
                self._idle_streams.add(timeout)
                return await next_message
        except TimeoutError:
            raise InferenceError(503, "the idle stream was closed; open a new one", FailureReason.REJECTED) from None
        finally:
            self._idle_streams.discard(timeout)

    async def _read_control(self, context: Context, request_type: str, *, is_public: bool) -> Any:
        """Receive and parse the request of a method other than inference."""
        gate = self._public_gate if is_public else self._unary_gate
        return _parse_control(request_type, await self._read_unary(context, gate, None))

    async def _read_unary(self, context: Context, gate: ReadGate, memory: Reservation | None) -> bytes:
        """Receive the only request of a call within `serving.timeoutMs`, and reserve `memory` if it is large."""
        seconds = self._service.receive_seconds
        is_receiving = False
        task = self._deadlines.start(seconds)
        try:
            if not gate.try_acquire(task):
                await gate.wait(task)
            if gate is self._public_gate and seconds > _PUBLIC_READ_SECONDS:
                seconds = _PUBLIC_READ_SECONDS
                self._deadlines.start(seconds)
            is_receiving = True
            if (raw := await self._receive(context)) is None:
                raise bad_request("the call has no request message")
            is_receiving = False
            if memory is not None and len(raw) > INLINE_BYTES:
                gate.mark_complete(task)
                await memory.acquire(len(raw))
            return raw
        except asyncio.CancelledError:
            if self._deadlines.has_expired(task) and task.uncancel() == 0:
                raise request_timeout(seconds) if is_receiving else unavailable(_NO_MEMORY) from None
            raise
        finally:
            self._deadlines.stop(task)
            gate.release(task)

    async def _receive(self, context: Context) -> bytes | None:
        """Return the next message, or None at the end of the call's requests."""
        if isinstance(raw := await context.read(), bytes):
            return raw
        try:
            # grpcio rejects oversized and corrupt messages itself. The handler sees an end, and then a cancellation.
            await asyncio.sleep(_ABORT_DETECTION_SECONDS)
        except asyncio.CancelledError:
            self._service.counters.record_rejection("grpc", RequestError(499, "", FailureReason.CANCELED))
            raise
        return None

    def _get_request_headers(self, context: Context) -> Mapping[str, str] | None:
        if self._service.tracer is None and self._service.prediction_log is None:
            return None
        return {name: value for name, value in context.invocation_metadata() if name in REQUEST_HEADERS}


class _Stream:
    """The requests of one stream, each of which holds memory from its arrival until its response is sent.

    Attributes:
        order: The reservation of each request in arrival order, and None after the last one.
    """

    def __init__(self, service: InferenceService, infer: Callable[[DecodedRequest], Awaitable[Any]]) -> None:
        self._budget = service.body_budget
        self._max_bytes = service.max_body // 2
        self._infer = infer
        self.order: asyncio.Queue[Reservation | None] = asyncio.Queue()
        self._tasks: dict[Reservation, asyncio.Task[bytes]] = {}
        self._progress = asyncio.Event()
        self._running = self._bytes = 0
        self._bytes_per_row = 0
        """The largest response per row so far. Until it is known, one request runs at a time."""

    async def wait_for_capacity(self) -> None:
        """Wait while the stream holds too much. HTTP/2 flow control then blocks only this stream."""
        while self._tasks and (
            not self._bytes_per_row
            or self._running >= STREAM_CONCURRENCY
            or self._bytes >= self._max_bytes
            or self._budget.is_exhausted
        ):
            self._progress.clear()
            await self._progress.wait()

    async def submit(self, raw: bytes, decode: Callable[[bytes], Awaitable[DecodedRequest]]) -> None:
        """Start a request, waiting for memory if it is large."""
        memory = Reservation(self._budget)
        try:
            if len(raw) > INLINE_BYTES:
                await memory.acquire(len(raw))
            request = await decode(raw)
        except BaseException:
            memory.release()
            raise
        memory.resize(max(len(raw), request.rows * self._bytes_per_row, _MIN_STREAM_ENTRY_BYTES))
        self._bytes += memory.size
        self._running += 1
        self._tasks[memory] = asyncio.create_task(self._run(request, memory))
        self.order.put_nowait(memory)

    async def send(self, memory: Reservation, context: Context) -> None:
        """Await the response of a request, send it, and release its memory.

        Raises:
            RequestError: The client does not read.
        """
        response = await self._tasks[memory]
        try:
            async with asyncio.timeout(limits.WRITE_TIMEOUT_SECONDS):
                await context.write(response)
        except TimeoutError:
            # grpcio cannot reset a stream, and holds this response until the client reads or disconnects.
            del self._tasks[memory]
            memory.release(keep=memory.size)
            context.add_done_callback(lambda _: memory.release())
            message = f"the client did not read a response for {limits.WRITE_TIMEOUT_SECONDS:g} s"
            raise RequestError(408, message, FailureReason.CANCELED) from None
        del self._tasks[memory]
        self._bytes -= memory.size
        memory.release()
        self._progress.set()

    def close(self) -> None:
        """Cancel the remaining requests and drop their responses."""
        while self._tasks:
            memory, task = self._tasks.popitem()
            task.cancel()
            memory.release()

    async def _run(self, request: DecodedRequest, memory: Reservation) -> bytes:
        message = await self._infer(request)
        response: bytes = message.SerializeToString()
        if not message.error_message:
            self._bytes_per_row = max(self._bytes_per_row, ceil(len(response) / request.rows))
        size = max(len(response), _MIN_STREAM_ENTRY_BYTES)
        self._bytes += size - memory.size
        memory.resize(size)
        self._running -= 1
        self._progress.set()
        return response


class _Deadlines:
    """Cancels tasks at their deadlines. They share one timer, because `asyncio.timeout` is costly for a small call."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._deadlines: dict[asyncio.Task[Any], float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def start(self, seconds: float) -> asyncio.Task[Any]:
        """Set the deadline of the current task, and return that task."""
        task = asyncio.current_task(self._loop)
        assert task is not None
        self._deadlines[task] = monotonic() + seconds
        if self._timer is None:
            self._timer = self._loop.call_later(_POLL_SECONDS, self._cancel_expired)
        return task

    def stop(self, task: asyncio.Task[Any]) -> None:
        """Remove a task's deadline."""
        self._deadlines.pop(task, None)

    def has_expired(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task was cancelled for its deadline. Call this before `stop`."""
        return task not in self._deadlines

    def _cancel_expired(self) -> None:
        now = monotonic()
        for task in [task for task, deadline in self._deadlines.items() if deadline <= now]:
            del self._deadlines[task]
            task.cancel()
        self._timer = self._loop.call_later(_POLL_SECONDS, self._cancel_expired) if self._deadlines else None


class ReadGate:
    """Limits the memory of messages that are still arriving, by running a few reads at a time.

    grpcio buffers only a small flow-control window for a call until its handler reads. From then on it receives the
    whole message, and reveals neither its size nor its progress. A stalled read gives up its slot, so silent clients
    cannot lock out others.
    """

    def __init__(self, max_growth: int, window_seconds: float) -> None:
        """Stalled reads keep their slots once the process has grown by `max_growth` bytes in `window_seconds`."""
        self._max_growth = max_growth
        self._window_seconds = window_seconds
        self._holders: dict[object, float] = {}
        """When each read took its slot. Infinity marks a complete message that waits for memory."""
        self._waiting: dict[object, asyncio.Future[None]] = {}
        """The queued reads, in order. A released slot goes to the first one, so none waits while a slot is free."""
        self._watchdog: asyncio.Task[None] | None = None
        self._baseline, self._baseline_expires = 0, 0.0

    async def run(self, read: Callable[[Callable[[], None]], Awaitable[Result]]) -> Result:
        """Await `read` in a slot. It calls its argument when the message is complete, and then keeps the slot."""
        holder = object()
        try:
            if not self.try_acquire(holder):
                await self.wait(holder)
            return await read(partial(self.mark_complete, holder))
        finally:
            self.release(holder)

    def try_acquire(self, holder: object) -> bool:
        """Take a slot if one is free."""
        if len(self._holders) >= MAX_READS:
            return False
        self._holders[holder] = monotonic()
        return True

    def wait(self, holder: object) -> Awaitable[None]:
        """Queue for a slot after `try_acquire` has failed. Call `release` even after a cancellation."""
        if self._watchdog is None or self._watchdog.done():
            self._watchdog = asyncio.create_task(self._watch())
        self._waiting[holder] = granted = self._watchdog.get_loop().create_future()
        return granted

    def mark_complete(self, holder: object) -> None:
        """Keep the slot of a message that has arrived, however long it waits for memory."""
        if holder in self._holders:
            self._holders[holder] = inf

    def release(self, holder: object) -> None:
        """Leave the queue, or pass the slot on."""
        self._waiting.pop(holder, None)
        if self._holders.pop(holder, None) is None or not self._waiting:
            return
        successor = next(iter(self._waiting))
        granted = self._waiting.pop(successor)
        self._holders[successor] = monotonic()
        if not granted.cancelled():  # otherwise its task is about to release the slot
            granted.set_result(None)

    async def _watch(self) -> None:
        while self._waiting:
            before, started = _read_private_bytes(), monotonic()
            await asyncio.sleep(_POLL_SECONDS)
            after = _read_private_bytes()
            if started > self._baseline_expires:
                self._baseline, self._baseline_expires = before, started + self._window_seconds
            if after - self._baseline < self._max_growth:
                cutoff = started if abs(after - before) < _PROGRESS_BYTES else started - _MAX_HOLD_SECONDS
                for holder in [holder for holder, since in self._holders.items() if since <= cutoff]:
                    self.release(holder)


def _read_private_bytes() -> int:
    """Return the resident memory of this process without shared pages, such as the arena's."""
    _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_text().split())
    return (resident - shared) * PAGESIZE


def _parse_control(request_type: str, raw: bytes) -> Any:
    if len(raw) > _METADATA_BYTES:
        raise RequestError(413, f"the message is larger than {_METADATA_BYTES} bytes")
    return parse_message(request_type, raw)


async def _abort(context: Context, error: RequestError) -> None:
    metadata = () if error.retry_after is None else (("retry-after", str(ceil(error.retry_after))),)
    message = error.message.encode(errors="replace")[:_MAX_STATUS_BYTES].decode(errors="ignore")
    await context.abort(_STATUS_CODES.get(error.status, grpc.StatusCode.INTERNAL), message, metadata)


def _create_credentials(certificate: ServerCertificate) -> grpc.ServerCredentials:
    """Create credentials that pick up a renewed certificate at the next connection."""
    current = certificate.pem

    def fetch_renewed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal current
        if current is certificate.pem:
            return None
        current = certificate.pem
        return grpc.ssl_server_certificate_configuration([current])

    return grpc.dynamic_ssl_server_credentials(grpc.ssl_server_certificate_configuration([current]), fetch_renewed)
