"""Streaming and decompression of request bodies under aiohttp.

Bodies are decompressed here, chunk by chunk and on demand. aiohttp would keep decompressing the rest of a rejected
body, so a decompression bomb could block the event loop.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from aiohttp import ClientError, web

from ensemble_runtime.gateway.errors import RequestError, bad_request, request_timeout
from ensemble_runtime.gateway.http.headers import send_continue
from ensemble_runtime.gateway.request import INLINE_BYTES
from ensemble_runtime.gateway.response import ZLIB_WBITS

_RAW_DEFLATE_WBITS = -zlib.MAX_WBITS
_YIELD_BYTES = 2**18
"""Bytes to consume before yielding to the event loop."""


class BodyDecompressor:
    """Decompresses one gzip or deflate body."""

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
        return _RAW_DEFLATE_WBITS if self._encoding == "deflate" and chunk[0] & 0xF != 8 else ZLIB_WBITS[self._encoding]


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
