"""Answers: a status, a body and the headers that describe it, as both lanes send them."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from email.utils import formatdate
from http import HTTPStatus
from math import ceil
from secrets import token_hex

import numpy as np
import orjson

from ensemble_runtime.dispatch.port import Outcome, Verdict
from ensemble_runtime.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.gateway.errors import FailureReason, RequestError, unavailable
from ensemble_runtime.util.wire_elements import Array

CHUNK_ELEMENTS = 16_384
"""Numbers or texts that are written at once, in a millisecond or two."""

_ARRAY_PLACEHOLDER = token_hex(16).encode()
"""Marks the place of an array that is written apart; no client and no model can write it."""
MIN_COMPRESS_BYTES = 1024
"""Smaller bodies are not compressed: they fit into a packet."""
ZLIB_WBITS = {"gzip": 16 + zlib.MAX_WBITS, "deflate": zlib.MAX_WBITS}
_REASON_PHRASES = {status.value: status.phrase for status in HTTPStatus}


class ChunkedArrayWriter:
    """Those of one answer."""

    def __init__(self) -> None:
        self._texts: list[list[memoryview]] = []
        self.has_null = False
        """Whether a number may be missing in one."""

    def data(self, values: Array, to_json: Callable[[Array], Array | list[str]]) -> object:
        """What stands for the values of a tensor in the document that `orjson` writes.

        Args:
            values: All of them, flat.
            to_json: Makes of them what `orjson` can write.
        """
        if values.size <= CHUNK_ELEMENTS:
            return to_json(values)
        parts = []
        for at in range(0, values.size, CHUNK_ELEMENTS):
            text = orjson.dumps(to_json(values[at : at + CHUNK_ELEMENTS]), option=orjson.OPT_SERIALIZE_NUMPY)
            self.has_null |= b"null" in text
            parts.append(memoryview(b"%b%b" % (b"," if at else b"[", text[1:-1])))
        self._texts.append([*parts, memoryview(b"]")])
        return orjson.Fragment(_ARRAY_PLACEHOLDER)

    def parts(self, document: bytes) -> Sequence[bytes | memoryview]:
        """The document in parts, with the arrays in their places."""
        first, *others = document.split(_ARRAY_PLACEHOLDER)
        found: list[bytes | memoryview] = [first]
        for text, after in zip(self._texts, others, strict=True):
            found += [*text, after]
        return found


def join_buffers(parts: Sequence[bytes | memoryview]) -> memoryview:
    """All of them in a row. Other threads run meanwhile, which `bytes` does not let them."""
    whole, at = np.empty(sum(map(len, parts)), np.uint8), 0
    for part in parts:
        np.copyto(whole[at : at + len(part)], np.frombuffer(part, np.uint8))
        at += len(part)
    return whole.data


class Response:
    """A response to the client.

    Attributes:
        status: The HTTP status.
        parts: JSON, or JSON and the binary tensors: joined only once they are sent, and long ones not even then.
        json_bytes: How much of the body is JSON; None if all of it.
        retry_after: For a Retry-After header, in seconds.
        encoding: The content coding of the body; None: as it is.
        cached_headers: The prepared head of the response on a kept-alive connection, without its first two lines.
    """

    __slots__ = ("cached_headers", "encoding", "json_bytes", "parts", "retry_after", "status")

    def __init__(
        self,
        status: int,
        parts: Sequence[bytes | memoryview],
        json_bytes: int | None = None,
        retry_after: float | None = None,
        encoding: str | None = None,
        cached_headers: bytes | None = None,
    ) -> None:
        self.status = status
        self.parts = parts
        self.json_bytes = json_bytes
        self.retry_after = retry_after
        self.encoding = encoding
        self.cached_headers = cached_headers

    @property
    def body(self) -> bytes:
        """All of it."""
        return b"".join(self.parts)

    @property
    def size(self) -> int:
        """The body's bytes."""
        return sum(map(len, self.parts))

    def headers(self) -> dict[str, str]:
        """All headers but Content-Length and Connection."""
        headers = {"Content-Type": "application/json"}
        if self.json_bytes is not None:
            headers["Content-Type"] = "application/octet-stream"
            headers["Inference-Header-Content-Length"] = str(self.json_bytes)
        if self.encoding is not None:
            headers["Content-Encoding"] = self.encoding
        if self.retry_after is not None:
            headers["Retry-After"] = str(ceil(self.retry_after))
        if self.status == HTTPStatus.UNAUTHORIZED:
            headers["WWW-Authenticate"] = "Bearer"
        return headers

    def should_compress(self, encoding: str | None) -> bool:
        """Whether to send it in this coding. Errors stay as they are: clients read them without decoding."""
        return encoding is not None and self.status == 200 and self.size >= MIN_COMPRESS_BYTES

    def compress(self, encoding: str) -> Response:
        """The same answer in gzip or deflate (in zlib's format, as RFC 9110 has it)."""
        compressor = zlib.compressobj(1, wbits=ZLIB_WBITS[encoding])
        body = b"".join((*map(compressor.compress, self.parts), compressor.flush()))
        part = memoryview(body) if len(body) > LARGE_BODY_BYTES else body
        return Response(self.status, (part,), self.json_bytes, self.retry_after, encoding)

    def join(self) -> Response:
        """The same with its body in one part; a thread does it for a long one."""
        return Response(self.status, (join_buffers(self.parts),), self.json_bytes, self.retry_after, self.encoding)

    @property
    def is_large(self) -> bool:
        """Whether to join its parts would hold up others."""
        return memoryview in map(type, self.parts)

    def serialize(self, keep_alive: bool) -> bytes:
        """The bytes of the whole HTTP/1.1 response."""
        return b"".join(self.to_buffers(keep_alive))

    def to_buffers(self, keep_alive: bool) -> Sequence[bytes | memoryview]:
        """The same, as it is."""
        if keep_alive and self.cached_headers is not None:
            return _CachedHeaders.ok, self.cached_headers, *self.parts
        status = f"HTTP/1.1 {self.status} {_REASON_PHRASES[self.status]}\r\n".encode("latin-1")
        return status, _CachedHeaders.date, serialize_headers(self, self.size, keep_alive), *self.parts


def serialize_headers(response: Response, content_length: int, keep_alive: bool) -> bytes:
    """The bytes of a response from its third line up to its body, the empty line included."""
    fields = response.headers() | {"Content-Length": str(content_length)}
    if not keep_alive:
        fields["Connection"] = "close"
    return "\r\n".join((*(f"{k}: {v}" for k, v in fields.items()), "", "")).encode("latin-1")


class _CachedHeaders:
    """How responses begin, with the `Date` header (RFC 9110, 6.6.1): written once a second, not once an answer."""

    date = b""
    ok = b""


def refresh_date_header() -> None:
    """Call once a second, and before the first answer."""
    _CachedHeaders.date = f"Date: {formatdate(usegmt=True)}\r\n".encode()
    _CachedHeaders.ok = b"HTTP/1.1 200 OK\r\n" + _CachedHeaders.date


refresh_date_header()


def error_response(error: RequestError) -> Response:
    """The answer to a request that gets no prediction."""
    return Response(error.status, (orjson.dumps({"error": error.message}),), retry_after=error.retry_after)


def outcome_error(outcome: Outcome) -> RequestError:
    """A request that the members could not answer: which of them, and why."""
    if outcome.verdict is Verdict.INTERRUPTED:
        return unavailable("the combination process is being restarted; try again")
    members = "; ".join(f"{member}: {reason}" for member, reason in outcome.missing.items())
    if outcome.verdict is Verdict.TIMED_OUT:
        return RequestError(504, f"timed out; missing members: {members}", FailureReason.TIMED_OUT)
    return RequestError(500, f"members failed: {members}", FailureReason.MEMBER_FAILED)
