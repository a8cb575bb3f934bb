"""HTTP header handling: the fast lane's parser, and the RFC 9110 and RFC 9112 checks that aiohttp omits."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hmac import compare_digest

import httptools
from aiohttp import HttpVersion10, HttpVersion11, web
from multidict import CIMultiDictProxy

from ensemble_runtime.server.gateway.auth import ApiClient, ApiKeyStore
from ensemble_runtime.server.gateway.errors import RequestError, bad_request
from ensemble_runtime.server.gateway.protocol.files import NO_LABEL, FileLabel
from ensemble_runtime.server.gateway.protocol.layouts import INVOCATIONS_PATH, BodyFormat, choose_body_format
from ensemble_runtime.server.gateway.protocol.parameters import REQUEST_HEADERS
from ensemble_runtime.server.gateway.protocol.parser import ParseCache

_HOST_PATTERN = re.compile(r"[\w.~%!$&'()*+,;=:\[\]-]*", re.ASCII)
"""A Host value: a name or address with an optional port, or empty (RFC 9110, 7.2)."""

_VERSIONS = (HttpVersion10, HttpVersion11)
_CONTINUE = "100-continue"
MAX_HEADER_BYTES = 16_384
"""The largest header block that the fast lane buffers, and the largest single header that aiohttp accepts."""
_REQUEST_NAMES = "|".join(REQUEST_HEADERS).encode()
_REQUEST_LINE = re.compile(rb"\r\n(" + _REQUEST_NAMES + rb"):([ -~\t\x80-\xff]*)(?=\r\n[^ \t])", re.IGNORECASE)
"""Matches one of `REQUEST_HEADERS`. Folded headers do not match and are left to the parser."""
REQUEST_LINE_PREFIX = b"POST /"
_ENCODINGS = ("gzip", "deflate")
_FALLBACK_HEADERS = frozenset(
    b"transfer-encoding content-encoding content-disposition expect upgrade trailer te origin".split()
)


def validate_headers(request: web.BaseRequest) -> None:
    """Reject headers that aiohttp would misinterpret.

    Raises:
        RequestError: 505, 501, 417 or 400.
    """
    if request.version not in _VERSIONS:
        force_http_1_1(request)
        raise unsupported_version()
    if request.version >= HttpVersion11 and request.headers.get("Expect", _CONTINUE).lower() != _CONTINUE:
        raise RequestError(417, f"Expect: only {_CONTINUE} is supported")
    encoding = request.headers.get("Transfer-Encoding", "chunked").strip().lower()
    if encoding != "chunked":
        raise RequestError(501, f"Transfer-Encoding: expected chunked, got '{encoding[:80]}'")
    if not _HOST_PATTERN.fullmatch(host := request.headers.get("Host", "")):
        raise bad_request(f"Host: expected a name or an address, got '{host[:80]}'")


def unsupported_version() -> RequestError:
    """Return the 505 error for an unsupported HTTP version."""
    return RequestError(505, "expected HTTP/1.1; for gRPC, connect to serving.grpcPort")


def force_http_1_1(request: web.BaseRequest) -> None:
    """Respond in HTTP/1.1. aiohttp would echo the request's version, or use 1.0 if it could not parse one.

    This writes to a private cache of aiohttp; see test_aiohttp_internals.py.
    """
    request._cache["version"] = HttpVersion11


async def defer_continue(_: web.Request) -> None:
    """Replace aiohttp's Expect handler, which would send 100 Continue before validation; see `send_continue`."""


async def send_continue(request: web.BaseRequest) -> None:
    """Send 100 Continue if the client expects it. Call this once the headers are accepted."""
    if expects_continue(request):
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0


def expects_continue(request: web.BaseRequest) -> bool:
    """Return whether the client may wait for 100 Continue. HTTP/1.0 clients do not (RFC 9110, 10.1.1)."""
    return request.version >= HttpVersion11 and request.headers.get("Expect", "").lower() == _CONTINUE


@dataclass(frozen=True, slots=True)
class RequestHeaders:
    """The parsed headers of a fast-lane request."""

    length: int
    """Content-Length, at least 1."""
    json_bytes: int | None
    """Inference-Header-Content-Length: None if absent, and -1 if malformed."""
    keep_alive: bool
    encoding: str | None
    """The negotiated response encoding."""
    client: ApiClient | None = None
    """The authenticated client, if API keys are configured."""
    identifiers: Mapping[str, str] | None = None
    """Those of `REQUEST_HEADERS` that it has: the request's ID and W3C Trace Context."""
    body_format: BodyFormat = BodyFormat.V2
    label: FileLabel = NO_LABEL


class HeaderParser:
    """Parses header blocks strictly, and caches the results by their exact bytes."""

    def __init__(
        self,
        targets: Iterable[str],
        max_body: int,
        authorization: bytes | None = None,
        clients: ApiKeyStore | None = None,
    ) -> None:
        """Configure which requests the fast lane accepts.

        Args:
            targets: The request targets for inference.
            max_body: The largest Content-Length.
            authorization: The required Authorization value on a shard, otherwise None.
            clients: The accepted API keys, or None if authentication is off.
        """
        self._authorization = authorization
        self._clients = clients
        self._targets = frozenset(target.encode() for target in targets)
        self._max_body = max_body
        self._cache = ParseCache[RequestHeaders](max_entries=4096, max_key_bytes=2048)
        self.get_cached = self._cache.get

    def parse(self, raw: bytes) -> RequestHeaders | None:
        """Parse a header block including its empty line. Return None if aiohttp must serve the request."""
        if len(raw) > MAX_HEADER_BYTES:
            return None
        # Some headers differ in every request, so the cache key excludes them.
        if identifiers := _REQUEST_LINE.findall(raw):
            rest = _REQUEST_LINE.sub(b"", raw)
            headers = self.get_cached(rest) or self._parse_uncached(rest)
            return headers and RequestHeaders(
                headers.length,
                headers.json_bytes,
                headers.keep_alive,
                headers.encoding,
                headers.client,
                merge_headers(identifiers),
                headers.body_format,
                headers.label,
            )
        return self._parse_uncached(raw)

    def _parse_uncached(self, raw: bytes) -> RequestHeaders | None:
        fields = _HeaderCollector()
        parser = httptools.HttpRequestParser(fields)
        try:
            parser.feed_data(raw)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            return None
        if not fields.complete or fields.body or fields.url not in self._targets:
            return None
        hosts = fields.values.get(b"host", [])
        if len(hosts) != 1 or not _HOST_PATTERN.fullmatch(hosts[0].decode("latin-1")):  # see RFC 9112, 3.2
            return None
        if parser.get_method() != b"POST" or parser.get_http_version() != "1.1":
            return None
        if not _FALLBACK_HEADERS.isdisjoint(fields.values):
            return None
        length = fields.get_single(b"content-length")
        if length is None or not length.isdigit() or not 1 <= int(length) <= self._max_body:
            return None
        if self._authorization is not None and not compare_digest(
            fields.get_single(b"authorization") or b"", self._authorization
        ):
            return None
        client = None
        if self._clients is not None and (client := self._clients.find(fields.get_single(b"authorization"))) is None:
            return None
        body_format = fields.get_body_format()
        headers = RequestHeaders(
            length=int(length),
            json_bytes=fields.get_json_bytes() if body_format is BodyFormat.V2 else None,
            keep_alive=parser.should_keep_alive(),
            encoding=negotiate_encoding(b",".join(fields.values.get(b"accept-encoding", ())).decode("latin-1")),
            client=client,
            body_format=body_format,
            label=FileLabel(media_type=fields.get_content_type()),
        )
        self._cache.put(raw, headers)
        return headers

    def clear_cache(self) -> None:
        """Discard the cached results, because the API keys have changed."""
        self._cache.clear()


def can_match_fast_lane(view: memoryview) -> bool:
    """Return whether a partial header block may still suit the fast lane. Bare line feeds rule it out."""
    if len(view) > MAX_HEADER_BYTES:
        return False
    return REQUEST_LINE_PREFIX.startswith(bytes(view[: len(REQUEST_LINE_PREFIX)])) and b"\n\n" not in bytes(view)


class _HeaderCollector:
    """Collects the callbacks of httptools."""

    def __init__(self) -> None:
        self.url = b""
        self.complete = False
        self.body = False
        self.values: dict[bytes, list[bytes]] = {}
        """The values of each header, by its lower-case name."""

    def on_url(self, url: bytes) -> None:
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.values.setdefault(name.lower(), []).append(value)

    def on_headers_complete(self) -> None:
        self.complete = True

    def on_body(self, body: bytes) -> None:
        self.body = True

    def on_message_complete(self) -> None:
        self.body = True

    def get_body_format(self) -> BodyFormat:
        if self.url == INVOCATIONS_PATH.encode():
            return choose_body_format(self.get_content_type())
        return BodyFormat.V1 if self.url.startswith(b"/v1/") else BodyFormat.V2

    def get_content_type(self) -> str:
        return (self.get_single(b"content-type") or b"").decode("latin-1")

    def get_json_bytes(self) -> int | None:
        value = self.get_single(b"inference-header-content-length")
        return None if value is None else parse_length(value.decode("latin-1"))

    def get_single(self, name: bytes) -> bytes | None:
        if not (values := self.values.get(name)):
            return None
        return values[0].strip() if len(values) == 1 else b"repeated"


def extract_request_headers(headers: CIMultiDictProxy[str]) -> Mapping[str, str] | None:
    """Return those of `REQUEST_HEADERS` that a request in the aiohttp lane has, or None."""
    found = [(name, value) for name in REQUEST_HEADERS for value in headers.getall(name, ())]
    return (
        merge_headers([(name.encode(), value.encode("utf-8", "replace")) for name, value in found]) if found else None
    )


def merge_headers(found: Iterable[tuple[bytes, bytes]]) -> Mapping[str, str]:
    """Map lower-case names to values, joining repeated headers with commas."""
    values: dict[str, str] = {}
    for raw, value in found:
        name, text = raw.decode("ascii").lower(), value.decode(errors="replace").strip()
        values[name] = f"{values[name]},{text}" if name in values else text
    return values


def parse_length(text: str) -> int:
    """Parse Inference-Header-Content-Length, and return -1 if it is malformed."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 18 else -1


def negotiate_encoding(accepted: str) -> str | None:
    """Choose gzip, deflate or None from an Accept-Encoding header (RFC 9110, 12.5.3)."""
    weights: dict[str, float] = {}
    for item in accepted.split(","):
        name, _, parameter = item.partition(";")
        key, _, weight = parameter.partition("=")
        encoding = name.strip().lower().removeprefix("x-")
        try:
            weights[encoding] = float(weight) if key.strip().lower() == "q" else 1.0
        except ValueError:
            weights[encoding] = 0.0
    others = weights.get("*", 0.0)
    best = max(_ENCODINGS, key=lambda encoding: weights.get(encoding, others))
    return best if weights.get(best, others) > weights.get("identity", others) else None
