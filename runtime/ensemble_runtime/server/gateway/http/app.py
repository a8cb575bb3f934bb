"""The aiohttp application: all endpoints, including inference that the fast lane does not serve."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterator
from hmac import compare_digest
from typing import Any

import orjson
from aiohttp import ClientError, web

from ensemble_runtime.server.cells.remote.wire import SHARD_INFER_PATH
from ensemble_runtime.server.gateway.body import INLINE_BYTES
from ensemble_runtime.server.gateway.errors import (
    FailureReason,
    RequestError,
    bad_request,
    load_parameters_unsupported,
    not_found,
    payload_too_large,
    request_timeout,
    unavailable,
    unload_unsupported,
)
from ensemble_runtime.server.gateway.http.aiohttp_connection import to_aiohttp_response
from ensemble_runtime.server.gateway.http.headers import (
    defer_continue,
    extract_request_headers,
    negotiate_encoding,
    parse_length,
    send_continue,
)
from ensemble_runtime.server.gateway.http.middleware import CLIENT, Handler, build_middlewares
from ensemble_runtime.server.gateway.protocol import metadata
from ensemble_runtime.server.gateway.protocol.files import read_body_label
from ensemble_runtime.server.gateway.protocol.layouts import INVOCATIONS_PATH, BodyFormat, choose_body_format
from ensemble_runtime.server.gateway.protocol.openapi import openapi_document
from ensemble_runtime.server.gateway.protocol.parameters import DISABLED_MESSAGE
from ensemble_runtime.server.gateway.request import InferenceCall
from ensemble_runtime.server.gateway.response import ZLIB_WBITS, Response, error_response
from ensemble_runtime.server.gateway.service import InferenceService, serves_app
from ensemble_runtime.server.gateway.telemetry.prometheus import CONTENT_TYPE, read_gateway_seconds, render_metrics
from ensemble_runtime.server.gateway.ui.assets import SCRIPT_ROUTE, load_page, load_scripts
from ensemble_runtime.server.gateway.ui.form import MAX_FILE_BYTES, describe_record, read_first_record, read_first_row
from ensemble_runtime.server.gateway.ui.status import build_status

_PUBLIC_ROUTES = frozenset(
    (
        "/health",
        "/ping",
        "/v2/health/live",
        "/v2/health/ready",
        "/v2/models/{model}/ready",
        "/v2/models/{model}/versions/{version}/ready",
        "/v1/models/{model}",
        "/v1/models/{model}/versions/{version}",
        SCRIPT_ROUTE,
    )
)
"""They need no API key, because probes have none, and the web UI's scripts must load before they can ask for one."""

MAX_CONTROL_BODY_BYTES = 4096
"""The body limit of requests other than inference and the web UI's tables."""
_YIELD_BYTES = 2**18
"""Bytes of a body to consume before yielding to the event loop."""
_REGIONS = "/v2/systemsharedmemory"
_V1_MODELS = ("/v1/models/{model:[^/:]+}", "/v1/models/{model:[^/:]+}/versions/{version:[^/:]+}")


def build_app(service: InferenceService, *, ui_port: bool = False) -> web.Application:
    """Build the application for the main port, or for `serving.pagePort` if `ui_port` is set."""
    serving = service.config.serving
    endpoints = Endpoints(service, page=serving.page and ui_port is (serving.page_port is not None))
    shard = service.config.shard is not None
    reject = endpoints.reject_on_shard if shard else None
    if serves_app(service.config):  # a record would reach it past its clients' routes, with the credentials of `save`
        reject = endpoints.reject_for_app
    app = web.Application(middlewares=build_middlewares(service, _PUBLIC_ROUTES))
    for paths, handler in (
        (_model_paths("/infer"), endpoints.infer),
        (tuple(f"{model}:predict" for model in _V1_MODELS), endpoints.predict),
        (tuple(f"{model}:explain" for model in _V1_MODELS), endpoints.explain),
        ((INVOCATIONS_PATH,), endpoints.invoke),
    ):
        _add_routes(app, (paths, "POST", reject or handler))
    if shard:
        _add_routes(app, ((SHARD_INFER_PATH,), "POST", endpoints.infer_for_head))
    _add_routes(
        app,
        (("/",), "GET", endpoints.page),
        (("/v2", "/v2/"), "GET", endpoints.server),
        (("/openapi.json",), "GET", endpoints.openapi),
        (("/v2/health/live",), "GET", endpoints.live),
        (("/v2/health/ready", "/ping", "/health"), "GET", endpoints.ready),
        (("/version",), "GET", endpoints.version),
        (("/v2/models", "/v1/models"), "GET", endpoints.models),
        (("/v2/models/stats", *_model_paths("/stats")), "GET", endpoints.statistics),
        (_model_paths(""), "GET", endpoints.model_metadata),
        ((*_model_paths("/ready"), *_V1_MODELS), "GET", endpoints.model_ready),
        (_model_paths("/config"), "GET", endpoints.config),
        (("/v2/repository/index",), "POST", endpoints.index),
        (("/v2/repository/models/{model}/load",), "POST", endpoints.load),
        (("/v2/repository/models/{model}/unload",), "POST", endpoints.unload),
        ((f"{_REGIONS}/status", f"{_REGIONS}/region/{{region}}/status"), "GET", endpoints.regions),
        ((f"{_REGIONS}/region/{{region}}/register",), "POST", endpoints.register),
        ((f"{_REGIONS}/unregister", f"{_REGIONS}/region/{{region}}/unregister"), "POST", endpoints.unregister),
        (("/v2/ensemble/devices",), "GET", endpoints.devices),
        (("/v2/ensemble/load",), "GET", endpoints.traffic),
        (("/v2/ensemble/progress/{id}",), "GET", endpoints.progress),
        (("/v2/ensemble/status",), "GET", endpoints.status),
        (("/v2/ensemble/table",), "POST", endpoints.table),
        (("/v2/ensemble/record",), "GET", endpoints.record_keys),
        (("/v2/ensemble/record",), "POST", endpoints.record),
        ((SCRIPT_ROUTE,), "GET", endpoints.script),
        (("/metrics",), "GET", endpoints.metrics if serving.metrics_port is None else endpoints.metrics_moved),
    )
    return app


def build_metrics_app(service: InferenceService) -> web.Application:
    """Build the application for `serving.metricsPort`, which Prometheus, probes and the operator use."""
    endpoints = Endpoints(service, page=False)
    app = web.Application(middlewares=build_middlewares(service, None))
    _add_routes(
        app,
        (("/metrics",), "GET", endpoints.metrics),
        (("/v2/health/live",), "GET", endpoints.live),
        (("/v2/health/ready",), "GET", endpoints.ready),
        (("/v2/models/stats", *_model_paths("/stats")), "GET", endpoints.statistics),
        (("/v2/ensemble/devices",), "GET", endpoints.devices),
        (("/v2/ensemble/load",), "GET", endpoints.traffic),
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

    async def page(self, request: web.Request) -> web.Response:
        """Return the web UI to browsers, and the server metadata to other clients."""
        if not self._page or "text/html" not in request.headers.get("Accept", ""):
            # The V1 protocol checks liveness here.
            return _json_response(metadata.server_metadata(self._service.config) | {"status": "alive"})
        body, policy = load_page()
        headers = {"Content-Security-Policy": policy, "X-Content-Type-Options": "nosniff", "Vary": "Accept"}
        return web.Response(body=body, content_type="text/html", charset="utf-8", headers=headers)

    async def status(self, request: web.Request) -> web.Response:
        """Return the data that the web UI displays."""
        self._check_ui()
        return _json_response(build_status(self._service, self._service.pipeline.health()))

    async def table(self, request: web.Request) -> web.Response:
        """Return the first row of a CSV or TSV file for the web UI's form."""
        self._check_ui()
        raw, loop = await self._read_small_body(request, INLINE_BYTES), asyncio.get_running_loop()
        row = await loop.run_in_executor(self._service.file_executor, read_first_row, raw, self._service.inputs)
        return _json_response(row)

    async def record_keys(self, request: web.Request) -> web.Response:
        """Return the keys for which the web UI's form has fields."""
        self._check_ui()
        return _json_response(describe_record(self._service.config))

    async def record(self, request: web.Request) -> web.Response:
        """Return the first record of a file or of pasted rows for the web UI's form."""
        self._check_ui()
        raw = await self._read_small_body(request, MAX_FILE_BYTES)
        inputs = self._service.config.request_signature.inputs
        loop = asyncio.get_running_loop()
        return _json_response(await loop.run_in_executor(self._service.file_executor, read_first_record, raw, inputs))

    async def script(self, request: web.Request) -> web.Response:
        """Return a script of the web UI."""
        self._check_ui()
        body = load_scripts().get(request.match_info["name"])
        if body is None:
            raise not_found("the web UI has no such script")
        headers = {"Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff"}
        return web.Response(body=body, content_type="text/javascript", charset="utf-8", headers=headers)

    def _check_ui(self) -> None:
        if not self._page:
            port = self._service.config.serving.page_port if self._service.config.serving.page else None
            raise not_found(f"the web UI is {'disabled (serving.page)' if port is None else f'on port {port}'}")

    async def server(self, request: web.Request) -> web.Response:
        """Return the server metadata."""
        return _json_response(metadata.server_metadata(self._service.config))

    async def version(self, request: web.Request) -> web.Response:
        """Return the server's version as text, as MLflow's server does."""
        return web.Response(text=metadata.server_metadata(self._service.config)["version"])

    async def openapi(self, request: web.Request) -> web.Response:
        """Return the OpenAPI document."""
        return _json_response(openapi_document(self._service.config))

    async def live(self, request: web.Request) -> web.Response:
        """Report liveness: 503 with the reason if the runtime cannot recover by restarting its own processes."""
        status, document = metadata.describe_liveness(self._service.pipeline.health())
        return _json_response(document, status)

    async def ready(self, request: web.Request) -> web.Response:
        """Report readiness: 200 if every member has a cell, otherwise 503 with the reason."""
        status, document = metadata.describe_readiness(self._service.pipeline.health())
        return _json_response(document, status)

    async def models(self, request: web.Request) -> web.Response:
        """List the single model."""
        return _json_response({"models": [self._service.config.model_name]})

    async def model_metadata(self, request: web.Request) -> web.Response:
        """Return the model's inputs and outputs."""
        self._check_model(request)
        return _json_response(metadata.model_metadata(self._service.config))

    async def model_ready(self, request: web.Request) -> web.Response:
        """Report the model's readiness."""
        self._check_model(request)
        health = self._service.pipeline.health()
        if not health.ready:
            raise unavailable(f"model '{self._service.config.name}' is not ready: {health.reason}")
        return _json_response({"name": self._service.config.model_name, "ready": True})

    async def config(self, request: web.Request) -> web.Response:
        """Return the model configuration in Triton's format."""
        self._check_model(request)
        return _json_response(metadata.model_config(self._service.config, self._service.pipeline.max_rows))

    async def statistics(self, request: web.Request) -> web.Response:
        """Return the inference statistics in Triton's format."""
        if "model" in request.match_info:
            self._check_model(request)
        service = self._service
        state = service.read_update_state()
        document = metadata.model_statistics(service.config, service.counters, service.pipeline.health())
        if state is not None:
            document["model_stats"][0]["update"] = state.model_dump(mode="json", by_alias=True)
        if mismatches := service.list_version_mismatches():
            document["model_stats"][0]["version_mismatches"] = mismatches
        return _json_response(document)

    async def index(self, request: web.Request) -> web.Response:
        """Return the model repository index."""
        only_ready = (await self._read_json(request)).get("ready", False)
        if not isinstance(only_ready, bool):
            raise bad_request("expected a JSON object with `ready`: true or false")
        return _json_response(
            metadata.repository_index(self._service.config, self._service.pipeline.health(), only_ready)
        )

    async def regions(self, request: web.Request) -> web.Response:
        """List the registered shared memory regions."""
        return _json_response(self._service.regions.status(request.match_info.get("region", "")))

    async def register(self, request: web.Request) -> web.Response:
        """Register a shared memory region."""
        document = await self._read_json(request)
        key, offset, size = (document.get(name, 0) for name in ("key", "offset", "byte_size"))
        if not isinstance(key, str) or type(offset) is not int or type(size) is not int or offset < 0 or size < 1:
            raise bad_request("expected a JSON object with `key`, `byte_size` and optionally `offset`")
        self._service.regions.register(request.match_info["region"], key, offset, size)
        return web.Response()

    async def unregister(self, request: web.Request) -> web.Response:
        """Unregister one shared memory region, or all of them."""
        self._service.regions.unregister(request.match_info.get("region", ""))
        return web.Response()

    async def _read_small_body(self, request: web.Request, limit: int) -> bytes:
        """Read a body of at most `limit` bytes, which is too small to count against the memory budget."""
        raw = bytearray()

        def consume(chunk: bytes) -> bool:
            raw.extend(chunk)
            return len(raw) <= limit

        if (request.content_length or 0) <= limit:
            await read_body(request, self._service.receive_seconds, consume)
        if max(request.content_length or 0, len(raw)) > limit:
            raise RequestError(413, f"the body is larger than {limit} bytes")
        return bytes(raw)

    async def _read_json(self, request: web.Request) -> dict[str, Any]:
        """Read the body as a small JSON object. An empty body yields an empty object."""
        raw = await self._read_small_body(request, MAX_CONTROL_BODY_BYTES)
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
            raise load_parameters_unsupported(self._service.config.name)
        return web.Response()

    async def unload(self, request: web.Request) -> web.Response:
        """Reject an unload request, since the model is always loaded."""
        self._check_model(request)
        raise unload_unsupported(self._service.config.name)

    async def devices(self, request: web.Request) -> web.Response:
        """List the physical devices behind the configured ones."""
        return _json_response(metadata.device_list(self._service.config))

    async def traffic(self, request: web.Request) -> web.Response:
        """Return the cumulative counters from which the operator's autoscaler derives the arrival rate."""
        counters = self._service.counters
        failed = counters.failed
        health = self._service.pipeline.health()
        load = {
            "requests": counters.succeeded,
            "rows": counters.rows,
            "seconds": counters.pipeline_ns / 1e9,
            "dropped": sum(
                failed[x] for x in (FailureReason.REJECTED, FailureReason.TIMED_OUT, FailureReason.CANCELED)
            ),
            "pending": health.in_flight + len(self._service.queue.entries),
            "gateway_seconds": read_gateway_seconds(health),
        }
        return _json_response(load)

    async def progress(self, request: web.Request) -> web.Response:
        """Return the finished fraction of one of the client's running requests."""
        if self._service.progress is None:
            raise not_found("only an ensemble with transforms reports progress")
        request_id = request.match_info["id"]
        progress = self._service.progress.read(request.get(CLIENT), request_id)
        if progress is None:
            raise not_found(f"no request with the ID '{request_id[:80]}' is running in this gateway")
        return _json_response({"id": request_id, "progress": progress})

    async def metrics(self, request: web.Request) -> web.Response:
        """Return the Prometheus metrics."""
        clients = self._service.clients
        named = clients.by_name.values() if clients is not None else ()
        body = render_metrics(self._service.pipeline, self._service.counters, named, self._service.routes)
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE})

    async def metrics_moved(self, request: web.Request) -> web.Response:
        """Return 404 with the metrics port, when metrics have a port of their own."""
        raise not_found(f"metrics are on port {self._service.config.serving.metrics_port} (serving.metricsPort)")

    async def infer(self, request: web.Request) -> web.Response:
        """Run inference, with optional compression of the request and the response."""
        self._check_model(request)
        return await self._infer(request)

    async def predict(self, request: web.Request) -> web.Response:
        """Run inference with the V1 protocol."""
        self._check_model(request)
        return await self._infer(request, BodyFormat.V1)

    async def explain(self, request: web.Request) -> web.Response:
        """Explain the results for some records."""
        self._check_model(request)
        if self._service.explainer is None:
            raise not_found(DISABLED_MESSAGE)
        return await self._infer(request, BodyFormat.EXPLAIN)

    async def invoke(self, request: web.Request) -> web.Response:
        """Run inference with MLflow's scoring protocol."""
        return await self._infer(request, choose_body_format(request.headers.get("Content-Type", "")))

    async def infer_for_head(self, request: web.Request) -> web.Response:
        """Run inference on a shard for its head, which authenticates with the ensemble's token."""
        header = request.headers.get("Authorization", "").encode("utf-8", "replace")
        if not compare_digest(header, self._service.authorization or b""):
            raise RequestError(403, "invalid token; a shard only accepts requests from its head")
        return await self._infer(request)

    async def reject_on_shard(self, request: web.Request) -> web.Response:
        """Reject a client's inference request on a shard."""
        message = f"this is a shard of '{self._service.config.name}'; send requests to its head"
        raise RequestError(403, message)

    async def reject_for_app(self, request: web.Request) -> web.Response:
        """Reject an inference request on the web UI's port of a web app."""
        config = self._service.config
        raise RequestError(403, f"'{config.name}' is a web app; send its requests to port {config.listen.port}")

    async def _infer(self, request: web.Request, body_format: BodyFormat = BodyFormat.V2) -> web.Response:
        service = self._service
        length = request.content_length if BodyDecompressor.for_request(request) is None else None
        if length is not None and length > service.max_body:
            raise payload_too_large(service.max_body)
        json_bytes = request.headers.getall("Inference-Header-Content-Length", ())
        size = parse_length(",".join(json_bytes).strip()) if json_bytes and body_format is BodyFormat.V2 else None
        headers = extract_request_headers(request.headers)
        label = read_body_label(request.headers, request.query)
        call = InferenceCall(service, length, size, request.get(CLIENT), headers, request.query, body_format, label)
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
        try:
            self._service.check_model(request.match_info["model"], request.match_info.get("version"))
        except RequestError as error:
            raise not_found(
                f"{error}; send inference requests to POST /v2/models/{self._service.config.model_name}/infer"
            ) from None


class BodyDecompressor:
    """Decompresses one gzip or deflate body, chunk by chunk and on demand.

    aiohttp would keep decompressing the rest of a rejected body, so a decompression bomb could block the event loop.
    """

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding
        self._inflater: Any = None

    @staticmethod
    def for_request(request: web.BaseRequest) -> BodyDecompressor | None:
        """Return a decompressor for the request's Content-Encoding, or None if it needs none.

        Raises:
            RequestError: 415 for an unknown encoding.
        """
        declared = request.headers.get("Content-Encoding", "identity").strip().lower()
        if declared in ("", "identity"):
            return None
        encoding = declared.removeprefix("x-")  # x-gzip is a legacy alias (RFC 9110, 8.4.1.3)
        if encoding not in ZLIB_WBITS:
            raise RequestError(415, f"Content-Encoding: expected gzip or deflate, got '{declared[:80]}'")
        return BodyDecompressor(encoding)

    def decompress_chunks(self, chunk: bytes) -> Iterator[bytes]:
        """Yield the decompressed contents of `chunk` in bounded pieces.

        Raises:
            RequestError: 400 if the data is corrupt.
        """
        while chunk:
            if self._inflater is None or self._inflater.eof:  # gzip may have several members (RFC 1952, 2.2)
                self._inflater = zlib.decompressobj(self._format(chunk))
            try:
                piece = self._inflater.decompress(chunk, INLINE_BYTES)
            except zlib.error:
                raise bad_request(f"the body cannot be read: it is not valid {self._encoding} data") from None
            if piece:
                yield piece
            chunk = self._inflater.unconsumed_tail or self._inflater.unused_data

    def end(self) -> None:
        """Check that the compressed stream is complete.

        Raises:
            RequestError: 400 if it is truncated.
        """
        if self._inflater is not None and not self._inflater.eof:
            raise bad_request(f"the body cannot be read: the {self._encoding} data is truncated")

    def _format(self, chunk: bytes) -> int:
        # Some clients omit the zlib header that RFC 9110, 8.4.1.2, requires for deflate.
        return -zlib.MAX_WBITS if self._encoding == "deflate" and chunk[0] & 0xF != 8 else ZLIB_WBITS[self._encoding]


async def read_body(
    request: web.Request,
    seconds: float,
    consume: Callable[[bytes], bool],
    wait: Callable[[], Awaitable[bool]] | None = None,
) -> None:
    """Pass the body to `consume` in chunks, until it ends or a callback returns False.

    Args:
        request: The request to read.
        seconds: The timeout for the whole body.
        consume: Receives each chunk, and returns whether to continue.
        wait: Awaited after each chunk for backpressure, and returns whether to continue.

    Raises:
        RequestError: 408 on timeout, and 400 or 415 if the body does not match its headers.
    """
    decompressor = BodyDecompressor.for_request(request)
    received = 0
    await send_continue(request)
    try:
        async with asyncio.timeout(seconds):
            async for chunk in request.content.iter_any():
                for part in decompressor.decompress_chunks(chunk) if decompressor else (chunk,):
                    if not consume(part) or (wait is not None and not await wait()):
                        return
                    received += len(part)
                    if received > _YIELD_BYTES:
                        received = 0
                        await asyncio.sleep(0)  # a small chunk can decompress to megabytes
        if decompressor:
            decompressor.end()
    except TimeoutError:
        raise request_timeout(seconds) from None
    except (web.RequestPayloadError, ClientError, ValueError) as error:
        detail = str(error).rpartition("\n")[2].strip()  # drop aiohttp's status line
        raise bad_request(f"the body cannot be read: {detail}") from None


async def _encode_body(response: Response, request: web.Request) -> Response:
    encoding = negotiate_encoding(request.headers.get("Accept-Encoding", ""))
    if encoding is None or not response.should_compress():
        return await asyncio.get_running_loop().run_in_executor(None, response.join) if response.is_large else response
    if response.size <= INLINE_BYTES:
        return response.compress(encoding)
    return await asyncio.get_running_loop().run_in_executor(None, response.compress, encoding)


def _model_paths(suffix: str) -> tuple[str, str]:
    return f"/v2/models/{{model}}{suffix}", f"/v2/models/{{model}}/versions/{{version}}{suffix}"


def _json_response(document: object, status: int = 200) -> web.Response:
    return web.Response(body=orjson.dumps(document), status=status, headers={"Content-Type": "application/json"})
