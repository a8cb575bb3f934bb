"""What RFC 9110 and RFC 9112 ask of a server, and aiohttp leaves to its user."""

from __future__ import annotations

import re

from aiohttp import HttpVersion10, HttpVersion11, web

from ensemble_runtime.gateway.refusal import FailureReason, RequestError, bad_request

_HOST_PATTERN = re.compile(r"[\w.~%!$&'()*+,;=:\[\]-]*", re.ASCII)
"""What the header may say: a name or an address, and a port (RFC 9110, 7.2); it may be empty."""

_VERSIONS = (HttpVersion10, HttpVersion11)
_CONTINUE = "100-continue"


def validate_headers(request: web.BaseRequest) -> None:
    """Refuse a request whose head aiohttp understands otherwise than it is meant.

    Raises:
        RequestError: 505, 501, 417 or 400.
    """
    if request.version not in _VERSIONS:
        force_http_1_1(request)
        raise unsupported_version()
    if request.version >= HttpVersion11 and request.headers.get("Expect", _CONTINUE).lower() != _CONTINUE:
        raise RequestError(417, f"Expect: only {_CONTINUE} is understood", FailureReason.INVALID)
    coding = request.headers.get("Transfer-Encoding", "chunked").strip().lower()
    if coding != "chunked":
        raise RequestError(501, f"Transfer-Encoding: expected chunked, got '{coding[:80]}'", FailureReason.INVALID)
    if not _HOST_PATTERN.fullmatch(host := request.headers.get("Host", "")):
        raise bad_request(f"Host: expected a name or an address, got '{host[:80]}'")


def unsupported_version() -> RequestError:
    """The request is in another version of HTTP: 505."""
    return RequestError(505, "expected HTTP/1.1; HTTP/2 is spoken on the port for gRPC alone", FailureReason.INVALID)


def force_http_1_1(request: web.BaseRequest) -> None:
    """Where aiohttp would answer in the version that it has read, or in 1.0 if it could read none."""
    request._cache["version"] = HttpVersion11


async def defer_continue(_: web.Request) -> None:
    """What aiohttp calls for an expectation, before it is known whether the request is refused; see `send_continue`."""


async def send_continue(request: web.BaseRequest) -> None:
    """Tell a client that waits for it to send the body; one that is refused by its head alone is never told."""
    if expects_continue(request):
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0


def expects_continue(request: web.BaseRequest) -> bool:
    """Whether the client may wait to be told to send the body; one of HTTP/1.0 does not (RFC 9110, 10.1.1)."""
    return request.version >= HttpVersion11 and request.headers.get("Expect", "").lower() == _CONTINUE
