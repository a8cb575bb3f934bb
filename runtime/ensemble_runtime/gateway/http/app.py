"""The aiohttp lane: every endpoint of the protocol, and infer for all that is not plain enough for the fast lane."""

from __future__ import annotations

import asyncio
import logging
from hmac import compare_digest
from typing import Any

import orjson
from aiohttp import web

from ensemble_runtime.gateway import metadata as documents
from ensemble_runtime.gateway.answers import Answer, refused
from ensemble_runtime.gateway.arrival import INLINE_BYTES
from ensemble_runtime.gateway.exchange import Exchange
from ensemble_runtime.gateway.exposition import CONTENT_TYPE, exposition
from ensemble_runtime.gateway.http.access import CLIENT, Handler, from_pages, of_clients
from ensemble_runtime.gateway.http.bodies import receive
from ensemble_runtime.gateway.http.codings import Unpacker
from ensemble_runtime.gateway.http.heads import parse_length, preferred_coding, trace_headers
from ensemble_runtime.gateway.http.request_handler import response_of
from ensemble_runtime.gateway.http.rules import check_head, defer_continue, expects_continue
from ensemble_runtime.gateway.inference import Inference
from ensemble_runtime.gateway.openapi import openapi
from ensemble_runtime.gateway.page import page
from ensemble_runtime.gateway.page.live_status import status
from ensemble_runtime.gateway.refusal import (
    Reason,
    RefusedError,
    as_started,
    busy,
    internal,
    invalid,
    not_found,
    stays,
    too_large,
)
from ensemble_runtime.workers.remote.wire import SHARD_INFER_PATH

SMALL_BYTES = 4096
"""Largest body of a request that is no inference."""
_REGIONS = "/v2/systemsharedmemory"

_logger = logging.getLogger(__name__)


def build_app(inference: Inference, *, for_people: bool = False) -> web.Application:
    """The application over one ensemble; `for_people`: that of `serving.pagePort`."""
    serving = inference.config.serving
    endpoints = Endpoints(inference, page=serving.page and for_people is (serving.page_port is not None))
    shard, origins = inference.config.shard is not None, serving.allowed_origins
    guards = [] if inference.clients is None else [of_clients(inference.clients)]
    app = web.Application(middlewares=[*([from_pages(origins)] if origins else []), errors_as_json, *guards])
    _route(
        app,
        (_of_model("/infer"), "POST", endpoints.not_here if shard else endpoints.infer),
        ((SHARD_INFER_PATH,) if shard else (), "POST", endpoints.infer_for_head),
        (("/",), "GET", endpoints.page),
        (("/v2", "/v2/"), "GET", endpoints.server),
        (("/openapi.json",), "GET", endpoints.openapi),
        (("/v2/health/live",), "GET", endpoints.live),
        (("/v2/health/ready",), "GET", endpoints.ready),
        (("/v2/models",), "GET", endpoints.models),
        (("/v2/models/stats", *_of_model("/stats")), "GET", endpoints.statistics),
        (_of_model(""), "GET", endpoints.metadata),
        (_of_model("/ready"), "GET", endpoints.model_ready),
        (_of_model("/config"), "GET", endpoints.config),
        (("/v2/repository/index",), "POST", endpoints.index),
        (("/v2/repository/models/{model}/load",), "POST", endpoints.load),
        (("/v2/repository/models/{model}/unload",), "POST", endpoints.unload),
        ((f"{_REGIONS}/status", f"{_REGIONS}/region/{{region}}/status"), "GET", endpoints.regions),
        ((f"{_REGIONS}/region/{{region}}/register",), "POST", endpoints.register),
        ((f"{_REGIONS}/unregister", f"{_REGIONS}/region/{{region}}/unregister"), "POST", endpoints.unregister),
        (("/v2/ensemble/devices",), "GET", endpoints.devices),
        (("/v2/ensemble/status",), "GET", endpoints.status),
        (("/metrics",), "GET", endpoints.metrics if serving.metrics_port is None else endpoints.moved),
    )
    return app


def build_metrics_app(inference: Inference) -> web.Application:
    """What `serving.metricsPort` serves: for Prometheus, probes and the operator."""
    endpoints = Endpoints(inference, page=False)
    app = web.Application(middlewares=[errors_as_json])
    _route(
        app,
        (("/metrics",), "GET", endpoints.metrics),
        (("/v2/health/live",), "GET", endpoints.live),
        (("/v2/health/ready",), "GET", endpoints.ready),
        (("/v2/models/stats", *_of_model("/stats")), "GET", endpoints.statistics),
        (("/v2/ensemble/devices",), "GET", endpoints.devices),
    )
    return app


def _route(app: web.Application, *routes: tuple[tuple[str, ...], str, Handler]) -> None:
    for paths, method, handler in routes:
        for path in paths:
            for name in (method, "HEAD") if method == "GET" else (method,):
                app.router.add_route(name, path, handler, expect_handler=defer_continue)


class Endpoints:
    """The handlers of the endpoints."""

    def __init__(self, inference: Inference, page: bool) -> None:
        self._inference = inference
        self._page = page and inference.config.shard is None
        self._pipeline = inference.pipeline
        self._config = inference.config

    async def page(self, request: web.Request) -> web.Response:
        """The page for people in a browser; programs get the server's metadata."""
        if not self._page or "text/html" not in request.headers.get("Accept", ""):
            return await self.server(request)
        body, policy = page()
        headers = {"Content-Security-Policy": policy, "X-Content-Type-Options": "nosniff", "Vary": "Accept"}
        return web.Response(body=body, content_type="text/html", charset="utf-8", headers=headers)

    async def status(self, request: web.Request) -> web.Response:
        """What the page shows."""
        if not self._page:
            port = self._config.serving.page_port if self._config.serving.page else None
            raise not_found(f"the page is {'switched off (serving.page)' if port is None else f'on port {port}'}")
        return _json(status(self._inference, self._pipeline.health()))

    async def server(self, request: web.Request) -> web.Response:
        """Server metadata."""
        return _json(documents.server_metadata(self._config))

    async def openapi(self, request: web.Request) -> web.Response:
        """The endpoints for tools."""
        return _json(openapi(self._config))

    async def live(self, request: web.Request) -> web.Response:
        """Liveness: whether the event loop runs."""
        return _json({"live": True})

    async def ready(self, request: web.Request) -> web.Response:
        """Whether every member has a worker; 503 with the reason if not."""
        health = self._pipeline.health()
        document: dict[str, Any] = {"live": True, "ready": health.ready}
        if health.ready:
            return _json(document)
        return _json(document | {"error": f"not ready: {health.reason}"}, 503)

    async def models(self, request: web.Request) -> web.Response:
        """The one model's name."""
        return _json({"models": [self._config.name]})

    async def metadata(self, request: web.Request) -> web.Response:
        """Inputs and outputs."""
        self._check(request)
        return _json(documents.model_metadata(self._config))

    async def model_ready(self, request: web.Request) -> web.Response:
        """Whether the ensemble serves."""
        self._check(request)
        health = self._pipeline.health()
        if not health.ready:
            raise busy(f"model '{self._config.name}' is not ready: {health.reason}")
        return _json({"name": self._config.name, "ready": True})

    async def config(self, request: web.Request) -> web.Response:
        """The configuration in Triton's words."""
        self._check(request)
        return _json(documents.model_config(self._config, self._pipeline.max_rows))

    async def statistics(self, request: web.Request) -> web.Response:
        """What was served so far."""
        if "model" in request.match_info:
            self._check(request)
        return _json(documents.statistics(self._config, self._inference.counters, self._pipeline.health()))

    async def index(self, request: web.Request) -> web.Response:
        """The model repository, which holds one model."""
        only_ready = (await self._document(request)).get("ready", False)
        if not isinstance(only_ready, bool):
            raise invalid("expected a JSON object with `ready`: true or false")
        return _json(documents.repository_index(self._config, self._pipeline.health(), only_ready))

    async def regions(self, request: web.Request) -> web.Response:
        """Regions of shared memory that clients have registered."""
        return _json(self._inference.regions.status(request.match_info.get("region", "")))

    async def register(self, request: web.Request) -> web.Response:
        """Take up a region of shared memory."""
        document = await self._document(request)
        key, offset, size = (document.get(name, 0) for name in ("key", "offset", "byte_size"))
        if not isinstance(key, str) or type(offset) is not int or type(size) is not int or offset < 0 or size < 1:
            raise invalid("expected a JSON object with `key`, `byte_size` and perhaps `offset`")
        self._inference.regions.register(request.match_info["region"], key, offset, size)
        return web.Response()

    async def unregister(self, request: web.Request) -> web.Response:
        """Forget a region of shared memory, or all."""
        self._inference.regions.unregister(request.match_info.get("region", ""))
        return web.Response()

    async def _document(self, request: web.Request) -> dict[str, Any]:
        """The small JSON object that a request has as its body, if it has one."""
        raw = bytearray()

        def take(chunk: bytes) -> bool:
            raw.extend(chunk)
            return len(raw) <= SMALL_BYTES

        if (request.content_length or 0) <= SMALL_BYTES:
            await receive(request, self._inference.receive_seconds, take)
        if max(request.content_length or 0, len(raw)) > SMALL_BYTES:
            raise RefusedError(413, f"the body is larger than {SMALL_BYTES} bytes", Reason.INVALID)
        try:
            document = orjson.loads(raw) if raw.strip() else {}
        except orjson.JSONDecodeError as error:
            raise invalid(f"the request is not valid JSON: {error}") from None
        if not isinstance(document, dict):
            raise invalid("expected a JSON object")
        return document

    async def load(self, request: web.Request) -> web.Response:
        """The one model is loaded as long as this server runs."""
        self._check(request)
        if (await self._document(request)).get("parameters"):
            raise as_started(self._config.name)
        return web.Response()

    async def unload(self, request: web.Request) -> web.Response:
        """Refused: the model is loaded as long as the server runs."""
        self._check(request)
        raise stays(self._config.name)

    async def devices(self, request: web.Request) -> web.Response:
        """The real devices behind those of the configuration."""
        return _json(documents.devices(self._config))

    async def metrics(self, request: web.Request) -> web.Response:
        """Counters for Prometheus."""
        clients = self._inference.clients
        named = clients.by_name.values() if clients is not None else ()
        body = exposition(self._pipeline, self._inference.counters, named)
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE})

    async def moved(self, request: web.Request) -> web.Response:
        """Metrics where they have a port of their own: refused here."""
        raise not_found(f"metrics are on port {self._config.serving.metrics_port} (serving.metricsPort)")

    async def infer(self, request: web.Request) -> web.Response:
        """Inference, with content codings both ways."""
        self._check(request)
        return await self._infer(request)

    async def infer_for_head(self, request: web.Request) -> web.Response:
        """Inference in a shard, with the ensemble's token."""
        given = request.headers.get("Authorization", "").encode("utf-8", "replace")
        if not compare_digest(given, self._inference.authorization or b""):
            raise RefusedError(403, "a shard answers only to its ensemble; the token is wrong", Reason.INVALID)
        return await self._infer(request)

    async def not_here(self, request: web.Request) -> web.Response:
        """Inference in a shard without the token: refused."""
        raise RefusedError(403, f"this is a shard of '{self._config.name}'; ask its head", Reason.INVALID)

    async def _infer(self, request: web.Request) -> web.Response:
        inference = self._inference
        length = request.content_length if Unpacker.of(request) is None else None
        if length is not None and length > inference.max_body:
            raise too_large(inference.max_body)
        json_bytes = request.headers.getall("Inference-Header-Content-Length", ())
        size = parse_length(",".join(json_bytes).strip()) if json_bytes else None
        exchange = Exchange(inference, length, size, request.get(CLIENT), trace_headers(request.headers))
        try:
            answer = await self._run(exchange, request)
        finally:
            # When the client goes, aiohttp cancels this task: then the rows are given back here.
            exchange.cancel()
        response = response_of(await _coded(answer, request))
        if request.content.exception() is not None:  # where the next request begins is unknown
            response.force_close()
        return response

    async def _run(self, exchange: Exchange, request: web.Request) -> Answer:
        room = asyncio.Event()
        exchange.on_room = room.set

        def take(chunk: bytes) -> bool:
            exchange.feed(memoryview(chunk))
            return not exchange.refused

        async def wait() -> bool:
            while exchange.waits:
                await room.wait()
                room.clear()  # it may wait once more
            return not exchange.refused

        try:
            await receive(request, self._inference.receive_seconds, take, wait)
        except RefusedError as error:
            exchange.cancel(error.reason)
            return refused(error)
        answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        exchange.conclude(lambda answer: None if answered.done() else answered.set_result(answer))
        return await answered

    def _check(self, request: web.Request) -> None:
        self._inference.check_model(request.match_info["model"], request.match_info.get("version"))


@web.middleware
async def errors_as_json(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Every failure becomes `{"error": ...}`."""
    try:
        check_head(request)
        return await handler(request)
    except RefusedError as error:
        response = response_of(refused(error))
        if expects_continue(request) and not request.content.is_eof():  # it may send its body now, or another request
            response.force_close()
        return response
    except web.HTTPException as error:
        response = _json({"error": error.reason}, error.status)
        if allowed := error.headers.get("Allow"):
            response.headers["Allow"] = allowed
        return response
    except Exception:
        _logger.exception("%s %s failed", request.method, request.path)
        return response_of(refused(internal()))


async def _coded(answer: Answer, request: web.Request) -> Answer:
    coding = preferred_coding(request.headers.get("Accept-Encoding", ""))
    if coding is None or not answer.worth(coding):
        return await asyncio.get_running_loop().run_in_executor(None, answer.joined) if answer.long else answer
    if answer.size <= INLINE_BYTES:
        return answer.compressed(coding)
    return await asyncio.get_running_loop().run_in_executor(None, answer.compressed, coding)


def _of_model(suffix: str) -> tuple[str, str]:
    return f"/v2/models/{{model}}{suffix}", f"/v2/models/{{model}}/versions/{{version}}{suffix}"


def _json(document: object, status: int = 200) -> web.Response:
    return web.Response(body=orjson.dumps(document), status=status, headers={"Content-Type": "application/json"})
