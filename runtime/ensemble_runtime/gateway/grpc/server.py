"""The grpcio server: routing, authentication, limits and TLS.

Every method is registered as client-streaming, which is the same on the wire. grpcio then leaves it to the handler to
read the request, so a call is authenticated and counted before its message is buffered.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from math import ceil
from typing import Any, TypeAlias

import grpc
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.reflection_pb2_grpc import add_ServerReflectionServicer_to_server

from ensemble_runtime.gateway.auth import ApiClient, ServerCertificate
from ensemble_runtime.gateway.errors import RequestError, bad_request, request_timeout, unavailable
from ensemble_runtime.gateway.grpc.messages import HEALTH_SERVICE, INFERENCE_SERVICE, POOL, parse_message
from ensemble_runtime.gateway.grpc.service import GrpcService, Method
from ensemble_runtime.gateway.request import InferenceService
from ensemble_runtime.util.trace_context import TRACE_HEADERS

Context: TypeAlias = Any
"""A `grpc.aio.ServicerContext`; grpcio has no type annotations."""

MAX_CALLS = 1024
"""Concurrent calls and streams per gateway, not counting the methods that need no API key."""
MAX_PUBLIC_READS = 8
"""Messages received at a time for health and readiness methods, and concurrent reflection streams.

These need no API key, and grpcio has one message size limit for all methods. Further calls wait.
"""
_METADATA_BYTES = 1 << 20
"""Allowance for the fields of a request other than its tensors."""
_HEALTH_REQUEST = f"{HEALTH_SERVICE}CheckRequest"

_STATUS_CODES = {
    400: grpc.StatusCode.INVALID_ARGUMENT,
    401: grpc.StatusCode.UNAUTHENTICATED,
    404: grpc.StatusCode.NOT_FOUND,
    408: grpc.StatusCode.DEADLINE_EXCEEDED,
    413: grpc.StatusCode.RESOURCE_EXHAUSTED,
    415: grpc.StatusCode.UNIMPLEMENTED,
    429: grpc.StatusCode.RESOURCE_EXHAUSTED,
    503: grpc.StatusCode.UNAVAILABLE,
    504: grpc.StatusCode.DEADLINE_EXCEEDED,
}
"""The gRPC code of each HTTP status. Any other status maps to INTERNAL."""

logger = logging.getLogger(__name__)


async def start_grpc_server(
    service: InferenceService, certificate: ServerCertificate | None, *, reuse_port: bool
) -> Callable[[float], Awaitable[object]]:
    """Serve gRPC on `serving.grpcPort`, and return a function that stops the server within a grace period in seconds.

    Args:
        service: State shared with the HTTP server.
        certificate: The TLS certificate, or None for plaintext.
        reuse_port: Set SO_REUSEPORT, to share a port that the supervisor has reserved for its gateways.
    """
    host, port = service.config.listen.host, service.config.serving.grpc_port or 0
    server = grpc.aio.server(
        options=(
            ("grpc.max_receive_message_length", service.max_body + _METADATA_BYTES),
            ("grpc.max_send_message_length", -1),
            ("grpc.so_reuseport", int(reuse_port)),
        )
    )
    server.add_generic_rpc_handlers(_Router(service).build_handlers())
    add_ServerReflectionServicer_to_server(_Reflection(), server)
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    if certificate is None:
        server.add_insecure_port(address)
    else:
        server.add_secure_port(address, _create_credentials(certificate))
    await server.start()
    logger.info("gRPC of '%s' on %s:%d", service.config.name, host, port)
    stop: Callable[[float], Awaitable[object]] = server.stop
    return stop


class _Router:
    """Adapts `GrpcService` to grpcio: admits each call, reads its request, and maps errors to status codes."""

    def __init__(self, service: InferenceService) -> None:
        self._service = service
        self._methods = GrpcService(service)
        self._calls = 0
        self._public_reads = asyncio.Semaphore(MAX_PUBLIC_READS)

    def build_handlers(self) -> tuple[grpc.GenericRpcHandler, ...]:
        """Return the handlers of the inference service and the health service."""
        unary, streaming = grpc.stream_unary_rpc_method_handler, grpc.stream_stream_rpc_method_handler
        inference = {"ModelInfer": unary(self._infer), "ModelStreamInfer": streaming(self._stream_infer)}
        for methods, wrap in (
            (self._methods.public, self._wrap_public),
            (self._methods.protected, self._wrap_protected),
        ):
            inference |= {name: unary(wrap(f"inference.{name}Request", method)) for name, method in methods.items()}
        health = {
            "Check": unary(self._wrap_public(_HEALTH_REQUEST, self._methods.check_health)),
            "Watch": streaming(self._watch_health),
        }
        return (
            grpc.method_handlers_generic_handler(INFERENCE_SERVICE, inference),
            grpc.method_handlers_generic_handler(HEALTH_SERVICE, health),
        )

    def _wrap_public(self, request_type: str, method: Method) -> Callable[..., Awaitable[Any]]:
        async def handle(_: object, context: Context) -> Any:
            try:
                async with self._public_reads:
                    request = parse_message(request_type, await self._read(context))
                return method(request).SerializeToString()
            except RequestError as error:
                await _abort(context, error)

        return handle

    def _wrap_protected(self, request_type: str, method: Method) -> Callable[..., Awaitable[Any]]:
        async def handle(_: object, context: Context) -> Any:
            try:
                with self._admit(context):
                    return method(parse_message(request_type, await self._read(context))).SerializeToString()
            except RequestError as error:
                await _abort(context, error)

        return handle

    async def _infer(self, _: object, context: Context) -> Any:
        try:
            with self._admit(context) as client:
                request = await self._methods.decode(await self._read(context))
                response = await self._methods.infer(request, client, self._get_trace_headers(context))
                return response.SerializeToString()
        except RequestError as error:
            await _abort(context, error)

    async def _stream_infer(self, requests: AsyncIterator[bytes], context: Context) -> None:
        try:
            with self._admit(context) as client:
                responses = self._methods.stream_infer(requests, client, self._get_trace_headers(context))
                async with aclosing(responses):
                    async for response in responses:
                        await context.write(response.SerializeToString())
        except RequestError as error:
            await _abort(context, error)

    async def _watch_health(self, _: object, context: Context) -> None:
        try:
            async with self._public_reads:
                parse_message(_HEALTH_REQUEST, await self._read(context))
        except RequestError as error:
            await _abort(context, error)
        async for response in self._methods.watch_health():
            await context.write(response.SerializeToString())

    @contextmanager
    def _admit(self, context: Context) -> Iterator[ApiClient | None]:
        """Authenticate a call and count it against `MAX_CALLS`. Yield its client, or None if there are no API keys."""
        client = None
        if (keys := self._service.clients) is not None:
            header = dict(context.invocation_metadata()).get("authorization")
            client = keys.authenticate(header.encode() if isinstance(header, str) else header)
        if self._calls >= MAX_CALLS:
            raise unavailable(f"too many concurrent gRPC calls; the limit is {MAX_CALLS}")
        self._calls += 1
        try:
            yield client
        finally:
            self._calls -= 1

    async def _read(self, context: Context) -> bytes:
        """Receive the request of a unary call within `serving.timeoutMs`."""
        seconds = self._service.receive_seconds
        try:
            async with asyncio.timeout(seconds):
                raw = await context.read()
        except TimeoutError:
            raise request_timeout(seconds) from None
        if not isinstance(raw, bytes):
            raise bad_request("the request has no message")
        return raw

    def _get_trace_headers(self, context: Context) -> Mapping[str, str] | None:
        if self._service.tracer is None:
            return None
        return {name: value for name, value in context.invocation_metadata() if name in TRACE_HEADERS}


class _Reflection:
    """Server reflection with a limit on concurrent streams."""

    def __init__(self) -> None:
        names = (INFERENCE_SERVICE, HEALTH_SERVICE, reflection.SERVICE_NAME)
        self._servicer = reflection.aio.ReflectionServicer(names, POOL)
        self._streams = asyncio.Semaphore(MAX_PUBLIC_READS)

    async def ServerReflectionInfo(self, requests: AsyncIterator[Any], context: Context) -> None:  # noqa: N802  # the RPC's name
        async with self._streams:
            async for response in self._servicer.ServerReflectionInfo(requests, context):
                await context.write(response)


async def _abort(context: Context, error: RequestError) -> None:
    metadata = () if error.retry_after is None else (("retry-after", str(ceil(error.retry_after))),)
    await context.abort(_STATUS_CODES.get(error.status, grpc.StatusCode.INTERNAL), error.message, metadata)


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
