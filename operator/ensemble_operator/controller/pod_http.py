"""The only way in which the operator reads from an ensemble's pods. They may run a tenant's own code."""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Any

import aiohttp

MAX_RESPONSE_BYTES = 2**22
_TIMEOUT = aiohttp.ClientTimeout(total=2.0)


class PodResponseError(Exception):
    """A pod is unreachable, or its response is not acceptable."""


def create_pod_session() -> aiohttp.ClientSession:
    """Return a session that stores no cookies. Callers limit the number of concurrent requests."""
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), cookie_jar=aiohttp.DummyCookieJar())


async def fetch_pod_json(session: aiohttp.ClientSession, url: str, max_bytes: int = MAX_RESPONSE_BYTES) -> Any:
    """Return the JSON body of a GET request to a pod.

    A redirect would let a tenant send requests from the operator's place in the network, and a small compressed body
    could fill its memory. Neither is accepted.

    Raises:
        PodResponseError: The request failed or timed out, the status is not 200, or the body is too large or not JSON.
    """
    body = bytearray()
    headers = {"Accept-Encoding": "identity"}
    try:
        async with session.get(
            url, headers=headers, allow_redirects=False, auto_decompress=False, timeout=_TIMEOUT
        ) as response:
            if response.status != HTTPStatus.OK:
                raise PodResponseError(f"status: got {response.status}, expected 200")
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > max_bytes:
                    raise PodResponseError(f"body: got more than {max_bytes} bytes")
        return json.loads(body)
    except (aiohttp.ClientError, TimeoutError, ValueError, RecursionError) as error:
        raise PodResponseError(repr(error)) from error
