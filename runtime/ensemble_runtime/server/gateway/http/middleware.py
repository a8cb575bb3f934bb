"""The guards of every aiohttp application: CORS, header validation, API keys, JSON errors and rejection metrics."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import TypeAlias

from aiohttp import HttpVersion11, web
from aiohttp.typedefs import Middleware

from ensemble_runtime.server.gateway.auth import ApiClient, ApiKeyStore
from ensemble_runtime.server.gateway.errors import RequestError, internal_error, not_found, unauthorized
from ensemble_runtime.server.gateway.http.aiohttp_connection import to_aiohttp_response
from ensemble_runtime.server.gateway.http.headers import expects_continue, validate_headers
from ensemble_runtime.server.gateway.response import PARAMETERS_HEADER, ZLIB_WBITS, error_response
from ensemble_runtime.server.gateway.service import InferenceService

Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]

CLIENT = web.RequestKey("client", ApiClient)
"""The request key under which the authenticated client is stored."""

_REQUEST_HEADERS = (
    "Authorization, Content-Type, Content-Encoding, Inference-Header-Content-Length, traceparent, tracestate, "
    "X-Request-Id, Content-Disposition"
)
_RESPONSE_HEADERS = f"Inference-Header-Content-Length, {PARAMETERS_HEADER}, Retry-After"
_PREFLIGHT_MAX_AGE_SECONDS = 600
_SIMPLE_CONTENT_TYPES = ("", "text/plain", "application/x-www-form-urlencoded", "multipart/form-data")
"""A browser sends these content types to any origin without a CORS preflight."""
_INFERENCE_SUFFIXES = ("/infer", ":predict", ":explain", "/invocations")

logger = logging.getLogger(__name__)


def build_middlewares(service: InferenceService, public_routes: Collection[str] | None) -> list[Middleware]:
    """Return the middlewares of one port, outermost first.

    Args:
        service: State shared by all requests.
        public_routes: The route templates that need no API key, or None if the whole port needs none.
    """
    origins, keys = service.config.serving.allowed_origins, service.clients
    return [
        *([_build_cors(origins)] if origins else []),
        _build_error_handler(service),
        *([] if keys is None or public_routes is None else [_build_authentication(keys, public_routes)]),
    ]


def _build_cors(origins: Collection[str]) -> Middleware:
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


def _build_error_handler(service: InferenceService) -> Middleware:
    config = service.config

    @web.middleware
    async def handle_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
        response: web.StreamResponse
        try:
            validate_headers(request)
            _check_origin(request, config.serving.allowed_origins)
            response = await handler(request)
        except RequestError as error:
            is_inference = request.method == "POST" and request.path.endswith(_INFERENCE_SUFFIXES)
            service.counters.record_rejection("http", error, is_inference=is_inference)
            response = to_aiohttp_response(error_response(error))
            if expects_continue(request) and not request.content.is_eof():  # the next bytes could be a new request
                response.force_close()
        except web.HTTPException as error:
            hint = (
                f"; send inference requests to POST /v2/models/{config.model_name}/infer" if error.status == 404 else ""
            )
            failure = RequestError(error.status, error.reason + hint)
            response = to_aiohttp_response(error_response(failure))
            if allowed := error.headers.get("Allow"):
                response.headers["Allow"] = allowed
        except Exception:
            logger.exception("%s %s failed", request.method, request.path)
            response = to_aiohttp_response(error_response(internal_error()))
        if response.status == 415 and "Content-Encoding" in request.headers:  # RFC 9110, 12.5.3
            response.headers["Accept-Encoding"] = ", ".join(ZLIB_WBITS)
        if request.version < HttpVersion11 and "Transfer-Encoding" in request.headers:  # RFC 9112, 6.1
            response.force_close()
        return response

    return handle_errors


def _check_origin(request: web.Request, origins: Collection[str]) -> None:
    """Reject a POST that a page of another origin sent without a preflight (cross-site request forgery)."""
    headers = request.headers
    origin = headers.get("Origin")
    if origin is None or request.method != "POST" or origin in origins or "*" in origins:
        return
    had_preflight = "Authorization" in headers or "Inference-Header-Content-Length" in headers
    if had_preflight or headers.get("Content-Type", "").partition(";")[0].strip().lower() not in _SIMPLE_CONTENT_TYPES:
        return
    own_hosts = (headers.get("Host"), headers.get("X-Forwarded-Host"))
    if headers.get("Sec-Fetch-Site") != "same-origin" and origin.partition("://")[2] not in own_hosts:
        message = f"Origin: '{origin[:80]}' is not allowed; add it to serving.allowedOrigins"
        raise RequestError(403, message)


def _build_authentication(keys: ApiKeyStore, public_routes: Collection[str]) -> Middleware:
    @web.middleware
    async def authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
        header = request.headers.get("Authorization")
        if (client := keys.find(None if header is None else header.encode("utf-8", "replace"))) is not None:
            request[CLIENT] = client
            return await handler(request)
        resource = request.match_info.route.resource
        route = None if resource is None else resource.canonical
        if route == "/":
            # A browser cannot send a key when it navigates. It displays the body of the 401, which prompts for one.
            page = await handler(request)
            if page.content_type == "text/html":
                page.set_status(401)
                page.headers["WWW-Authenticate"] = "Bearer"
                return page
        elif route in public_routes:
            try:
                return await handler(request)
            except RequestError as error:  # a 404 names the served model
                raise not_found("unknown model or version") if error.status == 404 else error from None
        raise unauthorized(has_key=header is not None)

    return authenticate
