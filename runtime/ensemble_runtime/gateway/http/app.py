"""The aiohttp application: all endpoints, authentication, CORS, and inference that the fast lane does not serve."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from hmac import compare_digest
from typing import Any, TypeAlias

import orjson
from aiohttp import web
from aiohttp.typedefs import Middleware

from ensemble_runtime.gateway.auth import ApiClient, ApiKeyStore
from ensemble_runtime.gateway.errors import (
    FailureReason,
    RequestError,
    bad_request,
    internal_error,
    load_parameters_unsupported,
    not_found,
    payload_too_large,
    unavailable,
    unload_unsupported,
)
from ensemble_runtime.gateway.http.aiohttp_connection import to_aiohttp_response
from ensemble_runtime.gateway.http.body import BodyDecompressor, read_body
from ensemble_runtime.gateway.http.headers import (
    defer_continue,
    expects_continue,
    extract_trace_headers,
    negotiate_encoding,
    parse_length,
    validate_headers,
)
from ensemble_runtime.gateway.protocol import metadata
from ensemble_runtime.gateway.protocol.metadata import openapi_document
from ensemble_runtime.gateway.request import INLINE_BYTES, InferenceCall, InferenceService
from ensemble_runtime.gateway.response import Response, error_response
from ensemble_runtime.gateway.telemetry.prometheus import CONTENT_TYPE, render_metrics
from ensemble_runtime.gateway.ui import build_status, load_page
from ensemble_runtime.workers.remote.wire import SHARD_INFER_PATH

Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]

CLIENT = web.RequestKey("client", ApiClient)
"""The request key under which the authenticated client is stored."""

_PUBLIC_ROUTES = frozenset(
    (
        "/",
        "/v2/health/live",
        "/v2/health/ready",
        "/v2/models/{model}/ready",
        "/v2/models/{model}/versions/{version}/ready",
    )
)
"""Routes that need no API key: probes have none, and the web UI prompts for one."""

_REQUEST_HEADERS = "Authorization, Content-Type, Content-Encoding, Inference-Header-Content-Length"
_RESPONSE_HEADERS = "Inference-Header-Content-Length, Retry-After"
_PREFLIGHT_MAX_AGE_SECONDS = 600
MAX_CONTROL_BODY_BYTES = 4096
"""The body limit of all requests other than inference."""
_REGIONS = "/v2/systemsharedmemory"

logger = logging.getLogger(__name__)


def api_key_middleware(clients: ApiKeyStore) -> Middleware:
    """Return a middleware that rejects requests without a valid API key."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        resource = request.match_info.route.resource
        if resource is None or resource.canonical not in _PUBLIC_ROUTES:
            header = request.headers.get("Authorization")
            request[CLIENT] = clients.authenticate(None if header is None else header.encode("utf-8", "replace"))
        return await handler(request)

    return check


def cors_middleware(origins: Collection[str]) -> Middleware:
    """Return a middleware that allows cross-origin requests from `origins`, where `*` allows all."""

    @web.middleware
    async def add_cors_headers(request: web.Request, handler: Handler) -> web.StreamResponse:
        origin = request.headers.get("Origin", "")
        if not origin or not (origin in origins or "*" in origins):
            return await handler(request)
        is_preflight = request.method == "OPTIONS" and "Access-Control-Request-Method" in request.headers
        response = web.Response(status=204) if is_preflight else await handler(request)
        response.headers["Access-Control-Allow-Origin"] = origin
        response.headers["Vary"] = ", ".join(filter(None, (response.headers.get("Vary"), "Origin")))
        if is_preflight:
            response.headers["Access-Control-Allow-Methods"] = "GET, HEAD, POST"
            response.headers["Access-Control-Allow-Headers"] = _REQUEST_HEADERS
            response.headers["Access-Control-Max-Age"] = str(_PREFLIGHT_MAX_AGE_SECONDS)
        else:
            response.headers["Access-Control-Expose-Headers"] = _RESPONSE_HEADERS
        return response

    return add_cors_headers


def build_app(service: InferenceService, *, ui_port: bool = False) -> web.Application:
    """Build the application for the main port, or for `serving.pagePort` if `ui_port` is set."""
    serving = service.config.serving
    endpoints = Endpoints(service, page=serving.page and ui_port is (serving.page_port is not None))
    shard, origins = service.config.shard is not None, serving.allowed_origins
    auth = [] if service.clients is None else [api_key_middleware(service.clients)]
    app = web.Application(middlewares=[*([cors_middleware(origins)] if origins else []), json_error_middleware, *auth])
    _add_routes(
        app,
        (_model_paths("/infer"), "POST", endpoints.reject_on_shard if shard else endpoints.infer),
        ((SHARD_INFER_PATH,) if shard else (), "POST", endpoints.infer_for_head),
        (("/",), "GET", endpoints.page),
        (("/v2", "/v2/"), "GET", endpoints.server),
        (("/openapi.json",), "GET", endpoints.openapi),
        (("/v2/health/live",), "GET", endpoints.live),
        (("/v2/health/ready",), "GET", endpoints.ready),
        (("/v2/models",), "GET", endpoints.models),
        (("/v2/models/stats", *_model_paths("/stats")), "GET", endpoints.statistics),
        (_model_paths(""), "GET", endpoints.model_metadata),
        (_model_paths("/ready"), "GET", endpoints.model_ready),
        (_model_paths("/config"), "GET", endpoints.config),
        (("/v2/repository/index",), "POST", endpoints.index),
        (("/v2/repository/models/{model}/load",), "POST", endpoints.load),
        (("/v2/repository/models/{model}/unload",), "POST", endpoints.unload),
        ((f"{_REGIONS}/status", f"{_REGIONS}/region/{{region}}/status"), "GET", endpoints.regions),
        ((f"{_REGIONS}/region/{{region}}/register",), "POST", endpoints.register),
        ((f"{_REGIONS}/unregister", f"{_REGIONS}/region/{{region}}/unregister"), "POST", endpoints.unregister),
        (("/v2/ensemble/devices",), "GET", endpoints.devices),
        (("/v2/ensemble/status",), "GET", endpoints.status),
        (("/metrics",), "GET", endpoints.metrics if serving.metrics_port is None else endpoints.metrics_moved),
    )
    return app


def build_metrics_app(service: InferenceService) -> web.Application:
    """Build the application for `serving.metricsPort`, which Prometheus, probes and the operator use."""
    endpoints = Endpoints(service, page=False)
    app = web.Application(middlewares=[json_error_middleware])
    _add_routes(
        app,
        (("/metrics",), "GET", endpoints.metrics),
        (("/v2/health/live",), "GET", endpoints.live),
        (("/v2/health/ready",), "GET", endpoints.ready),
        (("/v2/models/stats", *_model_paths("/stats")), "GET", endpoints.statistics),
        (("/v2/ensemble/devices",), "GET", endpoints.devices),
    )
    return app


def _add_routes(app: web.Application, *routes: tuple[tuple[str, ...], str, Handler]) -> None:
    for paths, method, handler in routes:
        for path in paths:
            for name in (method, "HEAD") if method == "GET" else (method,):
                app.router.add_route(name, path, handler, expect_handler=defer_continue)


class Endpoints:
    """The HTTP request handlers."""

    def __init__(self, service: InferenceService, page: bool) -> None:
        self._service = service
        self._page = page and service.config.shard is None
        self._pipeline = service.pipeline
        self._config = service.config

    async def page(self, request: web.Request) -> web.Response:
        """Return the web UI to browsers, and the server metadata to other clients."""
        if not self._page or "text/html" not in request.headers.get("Accept", ""):
            return await self.server(request)
        body, policy = load_page()
        headers = {"Content-Security-Policy": policy, "X-Content-Type-Options": "nosniff", "Vary": "Accept"}
        return web.Response(body=body, content_type="text/html", charset="utf-8", headers=headers)

    async def status(self, request: web.Request) -> web.Response:
        """Return the data that the web UI displays."""
        if not self._page:
            port = self._config.serving.page_port if self._config.serving.page else None
            raise not_found(f"the page is {'switched off (serving.page)' if port is None else f'on port {port}'}")
        return _json_response(build_status(self._service, self._pipeline.health()))

    async def server(self, request: web.Request) -> web.Response:
        """Return the server metadata."""
        return _json_response(metadata.server_metadata(self._config))

    async def openapi(self, request: web.Request) -> web.Response:
        """Return the OpenAPI document."""
        return _json_response(openapi_document(self._config))

    async def live(self, request: web.Request) -> web.Response:
        """Report liveness, which only requires a running event loop."""
        return _json_response({"live": True})

    async def ready(self, request: web.Request) -> web.Response:
        """Report readiness: 200 if every member has a worker, otherwise 503 with the reason."""
        health = self._pipeline.health()
        document: dict[str, Any] = {"live": True, "ready": health.ready}
        if health.ready:
            return _json_response(document)
        return _json_response(document | {"error": f"not ready: {health.reason}"}, 503)

    async def models(self, request: web.Request) -> web.Response:
        """List the single model."""
        return _json_response({"models": [self._config.name]})

    async def model_metadata(self, request: web.Request) -> web.Response:
        """Return the model's inputs and outputs."""
        self._check_model(request)
        return _json_response(metadata.model_metadata(self._config))

    async def model_ready(self, request: web.Request) -> web.Response:
        """Report the model's readiness."""
        self._check_model(request)
        health = self._pipeline.health()
        if not health.ready:
            raise unavailable(f"model '{self._config.name}' is not ready: {health.reason}")
        return _json_response({"name": self._config.name, "ready": True})

    async def config(self, request: web.Request) -> web.Response:
        """Return the model configuration in Triton's format."""
        self._check_model(request)
        return _json_response(metadata.model_config(self._config, self._pipeline.max_rows))

    async def statistics(self, request: web.Request) -> web.Response:
        """Return the inference statistics in Triton's format."""
        if "model" in request.match_info:
            self._check_model(request)
        return _json_response(metadata.model_statistics(self._config, self._service.counters, self._pipeline.health()))

    async def index(self, request: web.Request) -> web.Response:
        """Return the model repository index."""
        only_ready = (await self._read_json(request)).get("ready", False)
        if not isinstance(only_ready, bool):
            raise bad_request("expected a JSON object with `ready`: true or false")
        return _json_response(metadata.repository_index(self._config, self._pipeline.health(), only_ready))

    async def regions(self, request: web.Request) -> web.Response:
        """List the registered shared memory regions."""
        return _json_response(self._service.regions.status(request.match_info.get("region", "")))

    async def register(self, request: web.Request) -> web.Response:
        """Register a shared memory region."""
        document = await self._read_json(request)
        key, offset, size = (document.get(name, 0) for name in ("key", "offset", "byte_size"))
        if not isinstance(key, str) or type(offset) is not int or type(size) is not int or offset < 0 or size < 1:
            raise bad_request("expected a JSON object with `key`, `byte_size` and perhaps `offset`")
        self._service.regions.register(request.match_info["region"], key, offset, size)
        return web.Response()

    async def unregister(self, request: web.Request) -> web.Response:
        """Unregister one shared memory region, or all of them."""
        self._service.regions.unregister(request.match_info.get("region", ""))
        return web.Response()

    async def _read_json(self, request: web.Request) -> dict[str, Any]:
        """Read the body as a small JSON object. An empty body yields an empty object."""
        raw = bytearray()

        def consume(chunk: bytes) -> bool:
            raw.extend(chunk)
            return len(raw) <= MAX_CONTROL_BODY_BYTES

        if (request.content_length or 0) <= MAX_CONTROL_BODY_BYTES:
            await read_body(request, self._service.receive_seconds, consume)
        if max(request.content_length or 0, len(raw)) > MAX_CONTROL_BODY_BYTES:
            raise RequestError(413, f"the body is larger than {MAX_CONTROL_BODY_BYTES} bytes", FailureReason.INVALID)
        try:
            document = orjson.loads(raw) if raw.strip() else {}
        except orjson.JSONDecodeError as error:
            raise bad_request(f"the request is not valid JSON: {error}") from None
        if not isinstance(document, dict):
            raise bad_request("expected a JSON object")
        return document

    async def load(self, request: web.Request) -> web.Response:
        """Accept a load request as a no-op, since the model is always loaded."""
        self._check_model(request)
        if (await self._read_json(request)).get("parameters"):
            raise load_parameters_unsupported(self._config.name)
        return web.Response()

    async def unload(self, request: web.Request) -> web.Response:
        """Reject an unload request, since the model is always loaded."""
        self._check_model(request)
        raise unload_unsupported(self._config.name)

    async def devices(self, request: web.Request) -> web.Response:
        """List the physical devices behind the configured ones."""
        return _json_response(metadata.device_list(self._config))

    async def metrics(self, request: web.Request) -> web.Response:
        """Return the Prometheus metrics."""
        clients = self._service.clients
        named = clients.by_name.values() if clients is not None else ()
        body = render_metrics(self._pipeline, self._service.counters, named)
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE})

    async def metrics_moved(self, request: web.Request) -> web.Response:
        """Return 404 with the metrics port, when metrics have a port of their own."""
        raise not_found(f"metrics are on port {self._config.serving.metrics_port} (serving.metricsPort)")

    async def infer(self, request: web.Request) -> web.Response:
        """Run inference, with optional compression of the request and the response."""
        self._check_model(request)
        return await self._infer(request)

    async def infer_for_head(self, request: web.Request) -> web.Response:
        """Run inference on a shard for its head, which authenticates with the ensemble's token."""
        header = request.headers.get("Authorization", "").encode("utf-8", "replace")
        if not compare_digest(header, self._service.authorization or b""):
            raise RequestError(403, "a shard answers only to its ensemble; the token is wrong", FailureReason.INVALID)
        return await self._infer(request)

    async def reject_on_shard(self, request: web.Request) -> web.Response:
        """Reject a client's inference request on a shard."""
        raise RequestError(403, f"this is a shard of '{self._config.name}'; ask its head", FailureReason.INVALID)

    async def _infer(self, request: web.Request) -> web.Response:
        service = self._service
        length = request.content_length if BodyDecompressor.for_request(request) is None else None
        if length is not None and length > service.max_body:
            raise payload_too_large(service.max_body)
        json_bytes = request.headers.getall("Inference-Header-Content-Length", ())
        size = parse_length(",".join(json_bytes).strip()) if json_bytes else None
        call = InferenceCall(service, length, size, request.get(CLIENT), extract_trace_headers(request.headers))
        try:
            result = await self._run(call, request)
        finally:
            # aiohttp cancels this task when the client disconnects; free the rows in that case.
            call.cancel()
        response = to_aiohttp_response(await _encode_body(result, request))
        if request.content.exception() is not None:  # the start of the next request is unknown
            response.force_close()
        return response

    async def _run(self, call: InferenceCall, request: web.Request) -> Response:
        def consume(chunk: bytes) -> bool:
            call.feed(memoryview(chunk))
            return not call.has_failed

        try:
            await read_body(request, self._service.receive_seconds, consume, call.wait_for_admission)
        except RequestError as error:
            call.cancel(error.reason)
            return error_response(error)
        return await call.get_response()

    def _check_model(self, request: web.Request) -> None:
        self._service.check_model(request.match_info["model"], request.match_info.get("version"))


@web.middleware
async def json_error_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Validate the headers, and convert every failure to `{"error": ...}`."""
    try:
        validate_headers(request)
        return await handler(request)
    except RequestError as error:
        response = to_aiohttp_response(error_response(error))
        # the next bytes could be the body or a new request
        if expects_continue(request) and not request.content.is_eof():
            response.force_close()
        return response
    except web.HTTPException as error:
        response = _json_response({"error": error.reason}, error.status)
        if allowed := error.headers.get("Allow"):
            response.headers["Allow"] = allowed
        return response
    except Exception:
        logger.exception("%s %s failed", request.method, request.path)
        return to_aiohttp_response(error_response(internal_error()))


async def _encode_body(response: Response, request: web.Request) -> Response:
    encoding = negotiate_encoding(request.headers.get("Accept-Encoding", ""))
    if encoding is None or not response.should_compress(encoding):
        return await asyncio.get_running_loop().run_in_executor(None, response.join) if response.is_large else response
    if response.size <= INLINE_BYTES:
        return response.compress(encoding)
    return await asyncio.get_running_loop().run_in_executor(None, response.compress, encoding)


def _model_paths(suffix: str) -> tuple[str, str]:
    return f"/v2/models/{{model}}{suffix}", f"/v2/models/{{model}}/versions/{{version}}{suffix}"


def _json_response(document: object, status: int = 200) -> web.Response:
    return web.Response(body=orjson.dumps(document), status=status, headers={"Content-Type": "application/json"})
