"""Bodies of requests in aiohttp's lane, taken as they come."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from aiohttp import ClientError, web

from ensemble_runtime.gateway.http.codings import BodyDecompressor
from ensemble_runtime.gateway.http.rules import send_continue
from ensemble_runtime.gateway.refusal import bad_request, request_timeout

_YIELD_BYTES = 2**18
"""Of a body that are taken in one turn of the event loop."""


async def read_body(
    request: web.Request,
    seconds: float,
    take: Callable[[bytes], bool],
    wait: Callable[[], Awaitable[bool]] | None = None,
) -> None:
    """Pass the body on in pieces, to its end or until `take`, or `wait` before the next piece, stops.

    Args:
        request: Whose body it is.
        seconds: In which it has to be there.
        take: Gets each piece; says whether it wants more.
        wait: Returns when there is room for the next piece; says whether it is wanted still.

    Raises:
        RefusedError: 408 if that takes too long, 400 or 415 if the body is not what its head says.
    """
    unpacker = BodyDecompressor.of(request)
    taken = 0
    await send_continue(request)
    try:
        async with asyncio.timeout(seconds):
            async for chunk in request.content.iter_any():
                for part in unpacker.pieces(chunk) if unpacker else (chunk,):
                    if not take(part) or (wait is not None and not await wait()):
                        return
                    taken += len(part)
                    if taken > _YIELD_BYTES:
                        taken = 0
                        await asyncio.sleep(0)  # a few bytes may unpack to millions, and others wait
        if unpacker:
            unpacker.end()
    except TimeoutError:
        raise request_timeout(seconds) from None
    except (web.RequestPayloadError, ClientError, ValueError) as error:
        detail = str(error).rpartition("\n")[2].strip()  # aiohttp has a line with the status before it
        raise bad_request(f"the body cannot be read: {detail}") from None
