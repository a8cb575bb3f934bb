"""Who may ask over HTTP: clients by their keys, and pages of other origins in a browser (CORS)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import TypeAlias

from aiohttp import web
from aiohttp.typedefs import Middleware

from ensemble_runtime.gateway.clients import ApiClient, ApiKeyStore

Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]

CLIENT = web.RequestKey("client", ApiClient)
"""Of a request: whose key it has."""

_PUBLIC_ROUTES = frozenset(
    (
        "/",
        "/v2/health/live",
        "/v2/health/ready",
        "/v2/models/{model}/ready",
        "/v2/models/{model}/versions/{version}/ready",
    )
)
"""Probes have no keys, and the page asks for one."""

_REQUEST_HEADERS = "Authorization, Content-Type, Content-Encoding, Inference-Header-Content-Length"
_RESPONSE_HEADERS = "Inference-Header-Content-Length, Retry-After"
_PREFLIGHT_MAX_AGE_SECONDS = 600


def api_key_middleware(clients: ApiKeyStore) -> Middleware:
    """A middleware that refuses requests without a key."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        resource = request.match_info.route.resource
        if resource is None or resource.canonical not in _PUBLIC_ROUTES:
            given = request.headers.get("Authorization")
            request[CLIENT] = clients.known(None if given is None else given.encode("utf-8", "replace"))
        return await handler(request)

    return check


def cors_middleware(origins: Collection[str]) -> Middleware:
    """A middleware that lets browsers pass on answers to pages of these origins; `*`: of all."""

    @web.middleware
    async def share(request: web.Request, handler: Handler) -> web.StreamResponse:
        origin = request.headers.get("Origin", "")
        if not origin or not (origin in origins or "*" in origins):
            return await handler(request)
        asks = request.method == "OPTIONS" and "Access-Control-Request-Method" in request.headers
        response = web.Response(status=204) if asks else await handler(request)
        response.headers["Access-Control-Allow-Origin"] = origin
        response.headers["Vary"] = ", ".join(filter(None, (response.headers.get("Vary"), "Origin")))
        if asks:
            response.headers["Access-Control-Allow-Methods"] = "GET, HEAD, POST"
            response.headers["Access-Control-Allow-Headers"] = _REQUEST_HEADERS
            response.headers["Access-Control-Max-Age"] = str(_PREFLIGHT_MAX_AGE_SECONDS)
        else:
            response.headers["Access-Control-Expose-Headers"] = _RESPONSE_HEADERS
        return response

    return share
