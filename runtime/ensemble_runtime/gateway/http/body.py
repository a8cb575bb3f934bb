"""Bodies of requests that come compressed.

They are unpacked piece by piece as they are wanted. aiohttp would go on with what is left of a refused one, and hold up
all others: a few kilobytes may hold gigabytes.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from aiohttp import ClientError, web

from ensemble_runtime.gateway.errors import FailureReason, RequestError, bad_request, request_timeout
from ensemble_runtime.gateway.http.headers import send_continue
from ensemble_runtime.gateway.request import INLINE_BYTES
from ensemble_runtime.gateway.response import ZLIB_WBITS

_RAW_DEFLATE_WBITS = -zlib.MAX_WBITS
_YIELD_BYTES = 2**18
"""Of a body that are taken in one turn of the event loop."""


class BodyDecompressor:
    """Decompresses one body."""

    def __init__(self, encoding: str) -> None:
        """For gzip or deflate."""
        self._encoding = encoding
        self._inflater: Any = None

    @staticmethod
    def for_request(request: web.BaseRequest) -> BodyDecompressor | None:
        """What a request's body needs, if anything.

        Raises:
            RequestError: 415 for an unknown coding.
        """
        declared = request.headers.get("Content-Encoding", "identity").strip().lower()
        if declared in ("", "identity"):
            return None
        encoding = declared.removeprefix("x-")  # once these were only tried out (RFC 9110, 8.4.1.3)
        if encoding not in ZLIB_WBITS:
            raise RequestError(
                415, f"Content-Encoding: expected gzip or deflate, got '{declared[:80]}'", FailureReason.INVALID
            )
        return BodyDecompressor(encoding)

    def decompress_chunks(self, chunk: bytes) -> Iterator[bytes]:
        """What a part of the body holds.

        Raises:
            RequestError: 400 if it is no such thing.
        """
        while chunk:
            if self._inflater is None or self._inflater.eof:  # gzip may have several members (RFC 1952, 2.2)
                self._inflater = zlib.decompressobj(self._format(chunk))
            try:
                piece = self._inflater.decompress(chunk, INLINE_BYTES)
            except zlib.error:
                raise bad_request(f"the body cannot be read: it is not in {self._encoding}, or damaged") from None
            if piece:
                yield piece
            chunk = self._inflater.unconsumed_tail or self._inflater.unused_data

    def end(self) -> None:
        """The body is over.

        Raises:
            RequestError: 400 if something is missing.
        """
        if self._inflater is not None and not self._inflater.eof:
            raise bad_request(f"the body cannot be read: its {self._encoding} is cut short")

    def _format(self, chunk: bytes) -> int:
        # Some clients leave out the header that RFC 9110, 8.4.1.2, has around deflate.
        return _RAW_DEFLATE_WBITS if self._encoding == "deflate" and chunk[0] & 0xF != 8 else ZLIB_WBITS[self._encoding]


async def read_body(
    request: web.Request,
    seconds: float,
    consume: Callable[[bytes], bool],
    wait: Callable[[], Awaitable[bool]] | None = None,
) -> None:
    """Pass the body on in pieces, to its end or until `consume`, or `wait` before the next piece, stops.

    Args:
        request: Whose body it is.
        seconds: In which it has to be there.
        consume: Gets each piece; says whether it wants more.
        wait: Returns when there is room for the next piece; says whether it is wanted still.

    Raises:
        RefusedError: 408 if that takes too long, 400 or 415 if the body is not what its head says.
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
                        await asyncio.sleep(0)  # a few bytes may unpack to millions, and others wait
        if decompressor:
            decompressor.end()
    except TimeoutError:
        raise request_timeout(seconds) from None
    except (web.RequestPayloadError, ClientError, ValueError) as error:
        detail = str(error).rpartition("\n")[2].strip()  # aiohttp has a line with the status before it
        raise bad_request(f"the body cannot be read: {detail}") from None
