"""The gRPC methods: inference, metadata, shared memory and health."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

import orjson
from google.protobuf.json_format import ParseDict

from ensemble_runtime.server.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.server.gateway.auth import ApiClient
from ensemble_runtime.server.gateway.body import INLINE_BYTES
from ensemble_runtime.server.gateway.errors import (
    RequestError,
    load_parameters_unsupported,
    not_found,
    payload_too_large,
    unload_unsupported,
)
from ensemble_runtime.server.gateway.grpc.messages import (
    HEALTH_SERVICE,
    INFER_REQUEST,
    INFERENCE_SERVICE,
    message_class,
    parse_message,
    to_http_body,
    to_infer_response,
)
from ensemble_runtime.server.gateway.protocol import metadata
from ensemble_runtime.server.gateway.request import InferenceCall
from ensemble_runtime.server.gateway.service import InferenceService

Method: TypeAlias = Callable[[Any], Any]
"""Maps a request message to a response message, or raises `RequestError`."""

_YIELD_BYTES = 1 << 19
"""Tensor bytes to copy into the arena before yielding to the event loop."""
_HEALTH_POLL_SECONDS = 1.0
_HEALTH_RESPONSE = f"{HEALTH_SERVICE}CheckResponse"


class InferenceError(RequestError):
    """A failed inference request, which the metrics have already counted."""


class DecodedRequest(NamedTuple):
    """A `ModelInferRequest` in the HTTP binary tensor format."""

    id: str
    parts: deque[bytes]
    """The JSON header and the tensors. Each is removed, and so freed, once it is in the arena."""
    rows: int = 0
    error: RequestError | None = None
    """Set if the message is well-formed but invalid. Unlike a malformed message, it does not end a stream."""


class GrpcService:
    """Implements the gRPC methods for one ensemble.

    Attributes:
        public: Unary methods of the inference service that need no API key, by name.
        protected: Its other unary methods, except `ModelInfer`.
    """

    def __init__(self, service: InferenceService, closing: asyncio.Event) -> None:
        """Once `closing` is set, the health service reports NOT_SERVING."""
        self._closing = closing
        self._service = service
        self.public: dict[str, Method] = {
            "ServerLive": lambda _: _build_response("ServerLive", live=self._service.pipeline.health().live),
            "ServerReady": lambda _: _build_response("ServerReady", ready=self._service.pipeline.health().ready),
            "ModelReady": self._get_model_ready,
        }
        self.protected: dict[str, Method] = {
            "ServerMetadata": lambda _: _build_response(
                "ServerMetadata", **metadata.server_metadata(self._service.config)
            ),
            "ModelMetadata": self._get_model_metadata,
            "ModelConfig": self._get_model_config,
            "ModelStatistics": self._get_statistics,
            "RepositoryIndex": self._get_repository_index,
            "RepositoryModelLoad": self._load_model,
            "RepositoryModelUnload": self._unload_model,
            "SystemSharedMemoryStatus": self._get_regions,
            "SystemSharedMemoryRegister": self._register_region,
            "SystemSharedMemoryUnregister": self._unregister_region,
        }

    async def decode(self, raw: bytes) -> DecodedRequest:
        """Decode a `ModelInferRequest`, in a thread if it is large.

        Raises:
            RequestError: The message is malformed.
        """
        return await asyncio.to_thread(self._decode, raw) if len(raw) > LARGE_BODY_BYTES else self._decode(raw)

    async def infer(self, request: DecodedRequest, client: ApiClient | None, trace: Mapping[str, str] | None) -> Any:
        """Run one request and return its `ModelInferResponse`.

        Raises:
            InferenceError: The request failed.
        """
        if request.error is not None:
            self._service.counters.record_rejection("grpc", request.error, is_inference=True)
            raise InferenceError(request.error.status, request.error.message, request.error.reason)
        parts = request.parts
        size = sum(map(len, parts))
        call = InferenceCall(self._service, size, len(parts[0]), client, trace)
        call.request_id = request.id
        call.route = "gRPC"
        try:
            if size <= INLINE_BYTES:
                call.feed(b"".join(parts))
                parts.clear()
            while parts:
                await _feed(call, parts.popleft())
            response = await call.get_response()
        finally:
            call.cancel()  # frees the rows if the client has disconnected or its deadline has passed
        if response.status != 200:
            message = orjson.loads(response.body)["error"]
            raise InferenceError(response.status, message, retry_after=response.retry_after)
        if response.is_large:
            return await asyncio.to_thread(to_infer_response, response, request.id)
        return to_infer_response(response, request.id)

    async def infer_in_stream(
        self, request: DecodedRequest, client: ApiClient | None, trace: Mapping[str, str] | None
    ) -> Any:
        """Return a `ModelStreamInferResponse`. It reports a failure with the request's ID, as Triton does."""
        try:
            return _build_response("ModelStreamInfer", infer_response=await self.infer(request, client, trace))
        except RequestError as error:
            return _build_response("ModelStreamInfer", error_message=error.message, infer_response={"id": request.id})

    def check_health(self, request: Any) -> Any:
        """Implement `grpc.health.v1.Health/Check`."""
        if (status := self._get_health(request.service)) == "SERVICE_UNKNOWN":
            raise not_found(f"unknown service '{request.service[:80]}'")
        return message_class(_HEALTH_RESPONSE)(status=status)

    async def watch_health(self, service: str) -> AsyncIterator[Any]:
        """Yield the status of a service, and again whenever it changes, until the server drains."""
        previous = None
        while True:
            is_last = self._closing.is_set()
            if (status := self._get_health(service)) != previous:
                previous = status
                yield message_class(_HEALTH_RESPONSE)(status=status)
            if is_last:
                return
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), _HEALTH_POLL_SECONDS)

    def _decode(self, raw: bytes) -> DecodedRequest:
        request = parse_message(INFER_REQUEST, raw)
        request_id = request.id
        try:
            self._check_model(request.model_name, request.model_version)
            parts = deque(to_http_body(request))
            if sum(map(len, parts)) - len(parts[0]) > self._service.max_body:
                raise payload_too_large(self._service.max_body)
        except RequestError as error:
            return DecodedRequest(request_id, deque(), 0, error.detach())
        inputs = request.inputs
        shape = inputs[0].shape if inputs else ()
        rows = shape[0] if shape else 1
        return DecodedRequest(request_id, parts, min(max(rows, 1), self._service.pipeline.max_rows))

    def _get_health(self, service: str) -> str:
        if service not in ("", INFERENCE_SERVICE, HEALTH_SERVICE, *self._service.config.accepted_names):
            return "SERVICE_UNKNOWN"
        return "SERVING" if self._service.pipeline.health().ready and not self._closing.is_set() else "NOT_SERVING"

    def _get_model_ready(self, request: Any) -> Any:
        """Report an unknown model as not ready, as Triton does. Clients poll this method."""
        config = self._service.config
        is_known = request.name in config.accepted_names and request.version in ("", config.version)
        return _build_response("ModelReady", ready=is_known and self._service.pipeline.health().ready)

    def _get_model_metadata(self, request: Any) -> Any:
        self._check_model(request.name, request.version)
        return _build_response("ModelMetadata", **metadata.model_metadata(self._service.config))

    def _get_model_config(self, request: Any) -> Any:
        self._check_model(request.name, request.version)
        config = metadata.model_config(self._service.config, self._service.pipeline.max_rows)
        return ParseDict({"config": config}, _build_response("ModelConfig"))

    def _get_statistics(self, request: Any) -> Any:
        if request.name:
            self._check_model(request.name, request.version)
        statistics = metadata.model_statistics(
            self._service.config, self._service.counters, self._service.pipeline.health()
        )
        # The HTTP document has fields that Triton's message lacks.
        return ParseDict(statistics, _build_response("ModelStatistics"), ignore_unknown_fields=True)

    def _get_repository_index(self, request: Any) -> Any:
        models = metadata.repository_index(self._service.config, self._service.pipeline.health(), request.ready)
        return _build_response("RepositoryIndex", models=models)

    def _load_model(self, request: Any) -> Any:
        self._check_model(request.model_name)
        if request.parameters:
            raise load_parameters_unsupported(self._service.config.name)
        return _build_response("RepositoryModelLoad")

    def _unload_model(self, request: Any) -> Any:
        self._check_model(request.model_name)
        raise unload_unsupported(self._service.config.name)

    def _get_regions(self, request: Any) -> Any:
        regions = {region["name"]: region for region in self._service.regions.status(request.name)}
        return _build_response("SystemSharedMemoryStatus", regions=regions)

    def _register_region(self, request: Any) -> Any:
        self._service.regions.register(request.name, request.key, request.offset, request.byte_size)
        return _build_response("SystemSharedMemoryRegister")

    def _unregister_region(self, request: Any) -> Any:
        self._service.regions.unregister(request.name)
        return _build_response("SystemSharedMemoryUnregister")

    def _check_model(self, name: str, version: str = "") -> None:
        self._service.check_model(name, version or None)


async def _feed(call: InferenceCall, data: bytes) -> None:
    """Feed `data` in chunks, so that a large tensor neither blocks the event loop nor is copied while it is queued."""
    view = memoryview(data)
    for start in range(0, len(view), _YIELD_BYTES):
        if start:
            await asyncio.sleep(0)
        call.feed(view[start : start + _YIELD_BYTES])
        if not await call.wait_for_admission():
            return


def _build_response(method: str, **fields: Any) -> Any:
    return message_class(f"inference.{method}Response")(**fields)
