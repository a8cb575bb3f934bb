"""Reads an inference server's HTTP response with httptools, for the CLI and for the client of a shard."""

from __future__ import annotations

from dataclasses import dataclass
from http import HTTPStatus

import httptools


@dataclass(frozen=True, slots=True)
class RawResponse:
    """An undecoded HTTP response."""

    status: int
    body: bytes
    header_length: int | None
    """Size of the JSON header before the binary tensors; None if the whole body is JSON."""
    retry_after: float | None
    """Seconds."""


class ResponseReader:
    """Collects one response from the callbacks of httptools, which also decodes a chunked body."""

    def __init__(self, max_header_bytes: int) -> None:
        self._max_header_bytes = max_header_bytes
        self._parser = httptools.HttpResponseParser(self)
        self._headers: dict[bytes, bytes] = {}
        self._chunks: list[bytes] = []
        self._bytes_before_body = 0
        self._status = 0
        self.is_complete = False
        self.can_reuse_connection = False

    def feed(self, data: bytes | memoryview) -> None:
        """Parse the next bytes, or raise `ValueError`."""
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            raise ValueError(str(error)) from error
        if self._status < HTTPStatus.OK:
            self._bytes_before_body += len(data)
            if self._bytes_before_body > self._max_header_bytes:
                raise ValueError(f"its headers exceed {self._max_header_bytes:,} bytes")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Record a header."""
        self._headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        """Record the status."""
        self._status = self._parser.get_status_code()
        self.can_reuse_connection = self._parser.should_keep_alive()

    def on_body(self, chunk: bytes) -> None:
        """Collect a part of the body."""
        self._chunks.append(chunk)

    def on_message_complete(self) -> None:
        """End the response, unless it is an interim one."""
        if self._status >= HTTPStatus.OK:
            self.is_complete = True
        else:  # an interim response, such as 100 Continue
            self._headers.clear()

    @property
    def ends_with_connection(self) -> bool:
        """Whether the body has neither a length nor chunks, as from an HTTP/1.0 proxy."""
        is_framed = b"content-length" in self._headers or b"transfer-encoding" in self._headers
        return self._status >= HTTPStatus.OK and not is_framed

    def to_response(self) -> RawResponse:
        """Return the complete response, or raise `ValueError`."""
        header_length = self._headers.get(b"inference-header-content-length")
        body = b"".join(self._chunks)
        self._chunks.clear()  # the parser refers to this object, so only the garbage collector frees it
        return RawResponse(
            self._status,
            body,
            None if header_length is None else int(header_length),
            _parse_retry_after(self._headers.get(b"retry-after")),
        )


def _parse_retry_after(value: bytes | None) -> float | None:
    if value is None:
        return None
    try:
        return float(value)
    except ValueError:
        return None  # a proxy may send a date; the caller's own backoff then applies
