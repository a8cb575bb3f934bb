"""HTTP responses for both lanes, and helpers that build large bodies without holding the GIL for long."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from email.utils import formatdate
from http import HTTPStatus
from math import ceil
from secrets import token_hex

import numpy as np
import orjson

from ensemble_runtime.server.dispatch.port import Lease
from ensemble_runtime.server.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.util.wire_elements import Array

CHUNK_ELEMENTS = 16_384
"""Elements to serialize at once, which takes a millisecond or two."""

_ARRAY_PLACEHOLDER = token_hex(16).encode()
"""Stands in for a separately serialized array. It is random, so neither clients nor models can forge it."""
MIN_COMPRESS_BYTES = 1024
"""Smaller bodies fit into one packet and are not compressed."""
ZLIB_WBITS = {"gzip": 16 + zlib.MAX_WBITS, "deflate": zlib.MAX_WBITS}
PARAMETERS_HEADER = "Inference-Response-Parameters"
_REASON_PHRASES = {status.value: status.phrase for status in HTTPStatus}


class ChunkedArrayWriter:
    """Serializes the large JSON arrays of one response in chunks, which stay separate parts of its body."""

    def __init__(self) -> None:
        self._texts: list[list[memoryview]] = []
        self.has_null = False
        """Whether a chunked array may contain null."""

    def data(self, values: Array, to_json: Callable[[Array], Array | list[str]]) -> object:
        """Return the value that represents a tensor in the document passed to `orjson`.

        Args:
            values: The flattened tensor.
            to_json: Converts values to a type that `orjson` can serialize.
        """
        if values.size <= CHUNK_ELEMENTS:
            return to_json(values)
        parts: list[bytes | memoryview] = []
        for at in range(0, values.size, CHUNK_ELEMENTS):
            text = orjson.dumps(to_json(values[at : at + CHUNK_ELEMENTS]), option=orjson.OPT_SERIALIZE_NUMPY)
            self.has_null |= b"null" in text
            parts.append(memoryview(b"%b%b" % (b"," if at else b"[", text[1:-1])))
        return self.insert([*parts, b"]"])

    def insert(self, parts: Sequence[bytes | memoryview]) -> object:
        """Return the value that represents JSON that is already serialized, in parts."""
        self._texts.append([memoryview(part) for part in parts])
        return orjson.Fragment(_ARRAY_PLACEHOLDER)

    def parts(self, document: bytes) -> Sequence[bytes | memoryview]:
        """Split the serialized document at its placeholders and insert the arrays' chunks."""
        first, *others = document.split(_ARRAY_PLACEHOLDER)
        found: list[bytes | memoryview] = [first]
        for text, after in zip(self._texts, others, strict=True):
            found += [*text, after]
        return found


def copy_tensor(array: Array) -> memoryview:
    """Copy a tensor's bytes. Unlike `tobytes`, this releases the GIL."""
    copy = np.empty(array.shape, array.dtype)
    np.copyto(copy, array)
    return copy.reshape(-1).data.cast("B")  # an empty view can be cast only if it is flat


def join_buffers(parts: Sequence[bytes | memoryview]) -> memoryview:
    """Concatenate buffers. Unlike `bytes.join`, this releases the GIL."""
    whole, at = np.empty(sum(map(len, parts)), np.uint8), 0
    for part in parts:
        np.copyto(whole[at : at + len(part)], np.frombuffer(part, np.uint8))
        at += len(part)
    return whole.data


class Response:
    """A response to an inference request.

    Attributes:
        status: The HTTP status.
        parts: The JSON and any binary tensors. Small parts are joined when sent; large ones are memoryviews.
        json_bytes: The size of the JSON header of a binary response, or None if the body is all JSON.
        retry_after: The Retry-After value in seconds.
        encoding: The Content-Encoding, or None.
        cached_headers: Serialized headers for a keep-alive connection, without the status line and Date.
        is_large: Whether joining the parts would block the event loop. By default, the parts' types decide.
    """

    __slots__ = ("cached_headers", "encoding", "is_large", "json_bytes", "parts", "retry_after", "status")

    def __init__(
        self,
        status: int,
        parts: Sequence[bytes | memoryview],
        json_bytes: int | None = None,
        retry_after: float | None = None,
        encoding: str | None = None,
        cached_headers: bytes | None = None,
        is_large: bool | None = None,
    ) -> None:
        self.status = status
        self.parts = parts
        self.json_bytes = json_bytes
        self.retry_after = retry_after
        self.encoding = encoding
        self.cached_headers = cached_headers
        self.is_large = memoryview in map(type, parts) if is_large is None else is_large

    @property
    def body(self) -> bytes:
        """The joined body."""
        return b"".join(self.parts)

    @property
    def size(self) -> int:
        """The size of the body in bytes."""
        return sum(map(len, self.parts))

    def headers(self) -> dict[str, str]:
        """Return all headers except Content-Length, Connection and Date."""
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

    def should_compress(self) -> bool:
        """Return whether to compress. Errors are never compressed, because clients read them without decoding."""
        return self.status == 200 and self.size >= MIN_COMPRESS_BYTES

    def compress(self, encoding: str) -> Response:
        """Return a copy compressed with gzip or deflate (in zlib format, as RFC 9110 specifies)."""
        compressor = zlib.compressobj(1, wbits=ZLIB_WBITS[encoding])
        body = b"".join((*map(compressor.compress, self.parts), compressor.flush()))
        part = memoryview(body) if len(body) > LARGE_BODY_BYTES else body
        return Response(self.status, (part,), self.json_bytes, self.retry_after, encoding)

    def join(self) -> Response:
        """Return a copy with the body in one part. Call this in a thread for a large body."""
        return Response(self.status, (join_buffers(self.parts),), self.json_bytes, self.retry_after, self.encoding)

    def serialize(self, keep_alive: bool) -> bytes:
        """Return the complete HTTP/1.1 response as bytes."""
        if keep_alive and self.cached_headers is not None:
            return b"".join((_CachedHeaders.ok, self.cached_headers, *self.parts))
        return b"".join(self.to_buffers(keep_alive))

    def to_buffers(self, keep_alive: bool) -> Sequence[bytes | memoryview]:
        """Return the complete HTTP/1.1 response as buffers, without copying the body."""
        status = f"HTTP/1.1 {self.status} {_REASON_PHRASES.get(self.status, 'Error')}\r\n".encode("latin-1")
        return status, _CachedHeaders.date, serialize_headers(self, self.size, keep_alive), *self.parts


class FileResponse(Response):
    """A response whose body is one file. The parameters that its JSON would have are in a header."""

    __slots__ = ("_media_type", "_parameters")

    def __init__(self, file: bytes | memoryview, media_type: str, parameters: Mapping[str, object]) -> None:
        super().__init__(200, (file,))
        self._media_type = media_type
        self._parameters = parameters

    def headers(self) -> dict[str, str]:
        """See `Response.headers`."""
        headers = {"Content-Type": self._media_type, "X-Content-Type-Options": "nosniff"}
        if self._parameters:
            headers[PARAMETERS_HEADER] = json.dumps(self._parameters)  # unlike orjson, this escapes all but ASCII
        return headers

    def should_compress(self) -> bool:
        """Return False, because most file formats are compressed already."""
        return False

    def join(self) -> Response:
        """Return this response, whose body is one part."""
        return self


@dataclass(frozen=True, slots=True)
class ResponseTemplate:
    """A precomputed response that lacks only its tensors, which are all binary and of known size."""

    cached_headers: bytes
    json: bytes
    sizes: tuple[tuple[int, int], ...]
    """The index and byte size of each output, in response order."""
    is_large: bool
    """Whether the tensors should be copied in a thread."""
    by_outcome: dict[int, ResponseTemplate] = field(default_factory=dict)
    """Variants for a cascade, keyed by the `id` of its outcomes, which are few and never freed."""

    def fill(self, lease: Lease) -> Response | None:
        """Return the response with the lease's outputs, or None if their sizes differ from the template's."""
        parts: list[bytes | memoryview] = [self.json]
        for index, size in self.sizes:
            tensor = copy_tensor(lease.output(index)) if self.is_large else lease.output(index).tobytes()
            if len(tensor) != size:
                return None
            parts.append(tensor)
        return Response(200, parts, len(self.json), None, None, self.cached_headers, self.is_large)


def json_response(body: bytes | memoryview) -> Response:
    """Return a successful response that is all JSON. A large body is a memoryview."""
    headers = b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
    return Response(200, (body,), None, None, None, headers, isinstance(body, memoryview))


def serialize_headers(response: Response, content_length: int, keep_alive: bool) -> bytes:
    """Serialize the headers that follow the status line and Date, including the final empty line."""
    fields = response.headers() | {"Content-Length": str(content_length)}
    if not keep_alive:
        fields["Connection"] = "close"
    return "\r\n".join((*(f"{k}: {v}" for k, v in fields.items()), "", "")).encode("latin-1")


class _CachedHeaders:
    """The Date header (RFC 9110, 6.6.1), alone and after a 200 status line. It is formatted once a second."""

    date = b""
    ok = b""


def refresh_date_header() -> None:
    """Update the cached Date header. Call this once a second, and before the first response."""
    _CachedHeaders.date = f"Date: {formatdate(usegmt=True)}\r\n".encode()
    _CachedHeaders.ok = b"HTTP/1.1 200 OK\r\n" + _CachedHeaders.date


refresh_date_header()


def error_response(error: RequestError) -> Response:
    """Convert an error to a JSON response."""
    return Response(error.status, (orjson.dumps({"error": error.message}),), retry_after=error.retry_after)
