"""The services over one ensemble: inference, one by one or in a stream, metadata and health."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from math import ceil
from typing import Any

import grpc
from google.protobuf.json_format import ParseDict

from ensemble_runtime.gateway.auth import ApiClient
from ensemble_runtime.gateway.errors import FailureReason, RequestError, load_parameters_unsupported, unload_unsupported
from ensemble_runtime.gateway.grpc.callers import Context, client_of, trace_of
from ensemble_runtime.gateway.grpc.codes import CODES
from ensemble_runtime.gateway.grpc.conversion import to_body, to_response
from ensemble_runtime.gateway.grpc.direct_inference import parsed, refusal_of
from ensemble_runtime.gateway.grpc.messages import HEALTH_SERVICE, INFERENCE_SERVICE, SERVING_STATUS, message_class
from ensemble_runtime.gateway.protocol import metadata as documents
from ensemble_runtime.gateway.request import InferenceCall, InferenceService
from ensemble_runtime.gateway.response import Response

_AT_ONCE = 64
"""Requests of one stream that are computed at a time."""
_LOOKS_SECONDS = 1.0
_SERVING, _NOT_SERVING = SERVING_STATUS.index("SERVING"), SERVING_STATUS.index("NOT_SERVING")


def handlers(inference: InferenceService) -> tuple[grpc.GenericRpcHandler, ...]:
    """The handlers of both services."""
    service = _Service(inference)
    unary = {
        "ServerLive": service.live,
        "ServerReady": service.ready,
        "ModelReady": service.model_ready,
        "ServerMetadata": service.server_metadata,
        "ModelMetadata": service.model_metadata,
        "ModelConfig": service.model_config,
        "ModelStatistics": service.statistics,
        "RepositoryIndex": service.index,
        "RepositoryModelLoad": service.load,
        "RepositoryModelUnload": service.unload,
        "ModelInfer": service.infer,
        "SystemSharedMemoryStatus": service.regions,
        "SystemSharedMemoryRegister": service.register,
        "SystemSharedMemoryUnregister": service.unregister,
    }
    found = {name: _unary(f"inference.{name}Request", handler) for name, handler in unary.items()}
    found["ModelStreamInfer"] = grpc.stream_stream_rpc_method_handler(
        service.stream,
        request_deserializer=partial(parsed, "inference.ModelInferRequest"),
        response_serializer=_serialised,
    )
    check = "grpc.health.v1.HealthCheckRequest"
    health = {
        "Check": _unary(check, service.check),
        "Watch": grpc.unary_stream_rpc_method_handler(
            service.watch, request_deserializer=message_class(check).FromString, response_serializer=_serialised
        ),
    }
    return (
        grpc.method_handlers_generic_handler(INFERENCE_SERVICE, found),
        grpc.method_handlers_generic_handler(HEALTH_SERVICE, health),
    )


def _unary(request: str, handler: Callable[[Any, Context], Awaitable[Any]]) -> Any:
    """A method that answers one request; a refusal becomes the call's status."""

    async def guarded(raw: bytes, context: Context) -> Any:
        try:
            return await handler(parsed(request, raw), context)
        except RequestError as error:
            await _abort(context, error)

    return grpc.unary_unary_rpc_method_handler(guarded, response_serializer=_serialised)


async def _abort(context: Context, error: RequestError) -> None:
    wait = () if error.retry_after is None else (("retry-after", str(ceil(error.retry_after))),)
    await context.abort(CODES.get(error.status, grpc.StatusCode.INTERNAL), error.message, wait)


def _serialised(answer: Any) -> bytes:
    raw: bytes = answer.SerializeToString()
    return raw


class _Service:
    def __init__(self, inference: InferenceService) -> None:
        self._inference = inference
        self._config = inference.config

    async def live(self, request: Any, context: Context) -> Any:
        return message_class("inference.ServerLiveResponse")(live=True)

    async def ready(self, request: Any, context: Context) -> Any:
        return message_class("inference.ServerReadyResponse")(ready=self._inference.pipeline.health().ready)

    async def model_ready(self, request: Any, context: Context) -> Any:
        self._check(request.name, request.version)
        return message_class("inference.ModelReadyResponse")(ready=self._inference.pipeline.health().ready)

    async def server_metadata(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        return message_class("inference.ServerMetadataResponse")(**documents.server_metadata(self._config))

    async def model_metadata(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        self._check(request.name, request.version)
        return message_class("inference.ModelMetadataResponse")(**documents.model_metadata(self._config))

    async def index(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        models = documents.repository_index(self._config, self._inference.pipeline.health(), request.ready)
        return message_class("inference.RepositoryIndexResponse")(models=models)

    async def model_config(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        self._check(request.name, request.version)
        config = documents.model_config(self._config, self._inference.pipeline.max_rows)
        return ParseDict({"config": config}, message_class("inference.ModelConfigResponse")())

    async def statistics(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        if request.name:
            self._check(request.name, request.version)
        told = documents.model_statistics(self._config, self._inference.counters, self._inference.pipeline.health())
        # Over HTTP there is more in it than Triton's message has places for.
        return ParseDict(told, message_class("inference.ModelStatisticsResponse")(), ignore_unknown_fields=True)

    async def load(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        self._check(request.model_name, "")
        if request.parameters:
            raise load_parameters_unsupported(self._config.name)
        return message_class("inference.RepositoryModelLoadResponse")()

    async def unload(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        self._check(request.model_name, "")
        raise unload_unsupported(self._config.name)

    async def regions(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        found = {region["name"]: region for region in self._inference.regions.status(request.name)}
        return message_class("inference.SystemSharedMemoryStatusResponse")(regions=found)

    async def register(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        self._inference.regions.register(request.name, request.key, request.offset, request.byte_size)
        return message_class("inference.SystemSharedMemoryRegisterResponse")()

    async def unregister(self, request: Any, context: Context) -> Any:
        client_of(self._inference, context)
        self._inference.regions.unregister(request.name)
        return message_class("inference.SystemSharedMemoryUnregisterResponse")()

    async def infer(self, request: Any, context: Context) -> Any:
        return await self._predicted(request, client_of(self._inference, context), trace_of(self._inference, context))

    async def stream(self, requests: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:
        """Answers in the order of the requests, several of which are computed at a time."""
        try:
            client, trace = client_of(self._inference, context), trace_of(self._inference, context)
        except RequestError as error:
            await _abort(context, error)
        started: asyncio.Queue[asyncio.Task[Any] | None] = asyncio.Queue(_AT_ONCE)
        tasks: set[asyncio.Task[Any]] = set()

        async def read() -> None:
            try:
                async for request in requests:
                    task = asyncio.create_task(self._streamed(request, client, trace))
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
                    await started.put(task)
            finally:
                await started.put(None)

        reader = asyncio.create_task(read())
        try:
            while (task := await started.get()) is not None:
                yield await task
            await reader  # it knows of a message that is none
        except RequestError as error:
            await _abort(context, error)
        finally:
            for task in (reader, *tasks):
                task.cancel()

    async def check(self, request: Any, context: Context) -> Any:
        if request.service not in ("", INFERENCE_SERVICE, HEALTH_SERVICE, self._config.name):
            raise RequestError(404, f"unknown service '{request.service[:80]}'", FailureReason.INVALID)
        return self._health()

    async def watch(self, request: Any, context: Context) -> AsyncIterator[Any]:
        told = None
        while True:
            health = self._health()
            if health != told:
                told = health
                yield health
            await asyncio.sleep(_LOOKS_SECONDS)

    def _health(self) -> Any:
        ready = self._inference.pipeline.health().ready
        return message_class("grpc.health.v1.HealthCheckResponse")(status=_SERVING if ready else _NOT_SERVING)

    def _check(self, name: str, version: str) -> None:
        self._inference.check_model(name, version or None)

    async def _streamed(self, request: Any, client: ApiClient | None, trace: Mapping[str, str] | None) -> Any:
        """What a stream tells of one request: an error is a message there, and the stream goes on."""
        streamed = message_class("inference.ModelStreamInferResponse")
        try:
            return streamed(infer_response=await self._predicted(request, client, trace))
        except RequestError as error:
            return streamed(error_message=error.message)

    async def _predicted(self, request: Any, client: ApiClient | None, trace: Mapping[str, str] | None) -> Any:
        self._check(request.model_name, request.model_version)
        json, tensors = to_body(request)
        answer = await self._exchanged(json, tensors, client, trace)
        if answer.status != 200:
            raise refusal_of(answer)
        return to_response(answer, request.id)

    async def _exchanged(
        self, json: bytes, tensors: list[bytes], client: ApiClient | None, trace: Mapping[str, str] | None
    ) -> Response:
        exchange = InferenceCall(self._inference, len(json) + sum(map(len, tensors)), len(json), client, trace)
        answered: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        try:
            for part in (json, *tensors):
                exchange.feed(memoryview(part))
            exchange.conclude(lambda answer: None if answered.done() else answered.set_result(answer))
            return await answered
        finally:
            exchange.cancel()  # when the client has gone, or its deadline has passed
