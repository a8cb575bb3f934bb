"""The gRPC methods: inference, streaming inference, metadata, shared memory and health."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from typing import Any, NamedTuple, TypeAlias

import orjson
from google.protobuf.json_format import ParseDict

from ensemble_runtime.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.gateway.auth import ApiClient
from ensemble_runtime.gateway.errors import (
    FailureReason,
    RequestError,
    load_parameters_unsupported,
    not_found,
    unload_unsupported,
)
from ensemble_runtime.gateway.grpc.messages import (
    HEALTH_SERVICE,
    INFERENCE_SERVICE,
    message_class,
    parse_message,
    to_http_body,
    to_infer_response,
)
from ensemble_runtime.gateway.protocol import metadata
from ensemble_runtime.gateway.request import InferenceCall, InferenceService

Method: TypeAlias = Callable[[Any], Any]
"""Maps a request message to a response message, or raises `RequestError`."""

_STREAM_CONCURRENCY = 64
"""Requests of one stream that are in flight at a time."""
_YIELD_BYTES = 1 << 19
"""Tensor bytes to copy into the arena before yielding to the event loop."""
_HEALTH_POLL_SECONDS = 1.0


class DecodedRequest(NamedTuple):
    """A `ModelInferRequest` in the HTTP binary tensor format."""

    id: str
    parts: deque[bytes]
    """The JSON header and the tensors. Each is removed, and so freed, once it is in the arena."""
    error: RequestError | None = None
    """Set if the message is well-formed but invalid. Unlike a malformed message, it does not end a stream."""


class GrpcService:
    """Implements the gRPC methods for one ensemble.

    Attributes:
        public: Unary methods of the inference service that need no API key, by name.
        protected: Its other unary methods, except `ModelInfer`.
    """

    def __init__(self, service: InferenceService) -> None:
        self._service = service
        self._config = service.config
        self._pipeline = service.pipeline
        self.public: dict[str, Method] = {
            "ServerLive": lambda _: _build_response("ServerLive", live=True),
            "ServerReady": lambda _: _build_response("ServerReady", ready=self._pipeline.health().ready),
            "ModelReady": self._get_model_ready,
        }
        self.protected: dict[str, Method] = {
            "ServerMetadata": lambda _: _build_response("ServerMetadata", **metadata.server_metadata(self._config)),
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
            RequestError: The request failed.
        """
        if request.error is not None:
            raise request.error
        parts = request.parts
        call = InferenceCall(self._service, sum(map(len, parts)), len(parts[0]), client, trace)
        try:
            while parts:
                await _feed(call, parts.popleft())
            response = await call.get_response()
        finally:
            call.cancel()  # frees the rows if the client has disconnected or its deadline has passed
        if response.status != 200:
            message = orjson.loads(response.body)["error"]
            raise RequestError(response.status, message, FailureReason.INVALID, response.retry_after)
        if response.is_large:
            return await asyncio.to_thread(to_infer_response, response, request.id)
        return to_infer_response(response, request.id)

    async def stream_infer(
        self, requests: AsyncIterator[bytes], client: ApiClient | None, trace: Mapping[str, str] | None
    ) -> AsyncGenerator[Any]:
        """Run the requests of a stream concurrently, and yield their responses in request order.

        Reading pauses while `_STREAM_CONCURRENCY` requests, or `serving.maxBodyMib` of them, await their responses.

        Raises:
            RequestError: A message is malformed.
        """
        pending: asyncio.Queue[tuple[asyncio.Task[Any], int] | None] = asyncio.Queue()
        has_capacity = asyncio.Event()
        tasks: set[asyncio.Task[Any]] = set()
        pending_bytes = 0

        async def read() -> None:
            nonlocal pending_bytes
            try:
                async for raw in requests:
                    task = asyncio.create_task(self._infer_in_stream(await self.decode(raw), client, trace))
                    tasks.add(task)
                    pending_bytes += len(raw)
                    pending.put_nowait((task, len(raw)))
                    while len(tasks) >= _STREAM_CONCURRENCY or pending_bytes > self._service.max_body:
                        has_capacity.clear()
                        await has_capacity.wait()
            finally:
                pending.put_nowait(None)

        reader = asyncio.create_task(read())
        try:
            while (entry := await pending.get()) is not None:
                task, size = entry
                yield await task
                tasks.discard(task)
                pending_bytes -= size
                has_capacity.set()
            await reader  # raises if a message was malformed
        finally:
            for task in (reader, *tasks):
                task.cancel()

    def check_health(self, request: Any) -> Any:
        """Implement `grpc.health.v1.Health/Check`."""
        if request.service not in ("", INFERENCE_SERVICE, HEALTH_SERVICE, self._config.name):
            raise not_found(f"unknown service '{request.service[:80]}'")
        return self._get_health()

    async def watch_health(self) -> AsyncIterator[Any]:
        """Yield the serving status, and again whenever it changes."""
        previous = None
        while True:
            if (health := self._get_health()) != previous:
                previous = health
                yield health
            await asyncio.sleep(_HEALTH_POLL_SECONDS)

    def _decode(self, raw: bytes) -> DecodedRequest:
        request = parse_message("inference.ModelInferRequest", raw)
        try:
            self._check_model(request.model_name, request.model_version)
            return DecodedRequest(request.id, deque(to_http_body(request)))
        except RequestError as error:
            # A copy is raised later. The original's traceback would keep the message alive.
            return DecodedRequest(request.id, deque(), RequestError(error.status, error.message, error.reason))

    async def _infer_in_stream(
        self, request: DecodedRequest, client: ApiClient | None, trace: Mapping[str, str] | None
    ) -> Any:
        """Run one request of a stream. A failure is reported in the response, and the stream continues."""
        try:
            return _build_response("ModelStreamInfer", infer_response=await self.infer(request, client, trace))
        except RequestError as error:
            return _build_response("ModelStreamInfer", error_message=error.message)

    def _get_health(self) -> Any:
        status = "SERVING" if self._pipeline.health().ready else "NOT_SERVING"
        return message_class("grpc.health.v1.HealthCheckResponse")(status=status)

    def _get_model_ready(self, request: Any) -> Any:
        self._check_model(request.name, request.version)
        return _build_response("ModelReady", ready=self._pipeline.health().ready)

    def _get_model_metadata(self, request: Any) -> Any:
        self._check_model(request.name, request.version)
        return _build_response("ModelMetadata", **metadata.model_metadata(self._config))

    def _get_model_config(self, request: Any) -> Any:
        self._check_model(request.name, request.version)
        config = metadata.model_config(self._config, self._pipeline.max_rows)
        return ParseDict({"config": config}, _build_response("ModelConfig"))

    def _get_statistics(self, request: Any) -> Any:
        if request.name:
            self._check_model(request.name, request.version)
        statistics = metadata.model_statistics(self._config, self._service.counters, self._pipeline.health())
        # The HTTP document has fields that Triton's message lacks.
        return ParseDict(statistics, _build_response("ModelStatistics"), ignore_unknown_fields=True)

    def _get_repository_index(self, request: Any) -> Any:
        models = metadata.repository_index(self._config, self._pipeline.health(), request.ready)
        return _build_response("RepositoryIndex", models=models)

    def _load_model(self, request: Any) -> Any:
        self._check_model(request.model_name)
        if request.parameters:
            raise load_parameters_unsupported(self._config.name)
        return _build_response("RepositoryModelLoad")

    def _unload_model(self, request: Any) -> Any:
        self._check_model(request.model_name)
        raise unload_unsupported(self._config.name)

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
