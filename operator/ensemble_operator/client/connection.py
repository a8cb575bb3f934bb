"""A minimal keep-alive HTTP/1.1 client for inference requests.

General-purpose clients spend more CPU time per request than the server does on a small model, which would distort
`bench` and slow down `predict`.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass
from typing import cast
from urllib.parse import urlsplit

from ensemble_operator.client.server import HEADER_LENGTH
from ensemble_operator.errors import ServerRefusedError, ServerUnreachableError

_MAX_HEADER_BYTES = 65_536


@dataclass(frozen=True, slots=True)
class RawResponse:
    """An undecoded HTTP response."""

    status: int
    body: bytes
    header_length: int | None
    """Size of the JSON header before the binary tensors; None if the whole body is JSON."""
    retry_after: float | None
    """Seconds."""


class Connection(asyncio.Protocol):
    """A connection that sends one request at a time."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None
        self._waiter: asyncio.Future[RawResponse] | None = None
        self._headers: RawResponse | None = None
        self._body_start = 0
        self._end = 0

    async def request(self, data: bytes) -> RawResponse:
        """Send a serialized request and wait for its response.

        Raises:
            ServerUnreachableError: The connection was lost.
            ServerRefusedError: The response is not HTTP with a Content-Length.
        """
        assert self._transport is not None
        if self._transport.is_closing():
            raise ServerUnreachableError("the server closed the connection")
        self._waiter = asyncio.get_running_loop().create_future()
        self._transport.write(data)
        return await self._waiter

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        # The transports of uvloop, which Ray installs in its workers, are not subclasses of `asyncio.Transport`.
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the pending request."""
        self._fail(ServerUnreachableError(f"the connection was lost: {error or 'the server closed it'}"))

    def data_received(self, data: bytes) -> None:
        """Buffer data, and complete the pending request once its whole response has arrived."""
        self._buffer += data
        if self._headers is None:
            at = self._buffer.find(b"\r\n\r\n")
            if at < 0 and len(self._buffer) <= _MAX_HEADER_BYTES:
                return
            try:
                self._headers, length = _parse_headers(bytes(self._buffer[: max(at, 0)]))
            except (ValueError, LookupError):
                self._fail(ServerRefusedError("the response is not HTTP/1.1 with a Content-Length"))
                self.close()
                return
            self._body_start, self._end = at + 4, at + 4 + length
        if len(self._buffer) >= self._end:
            head, body = self._headers, bytes(self._buffer[self._body_start : self._end])
            del self._buffer[: self._end]
            self._headers = None
            if self._waiter is not None and not self._waiter.done():
                self._waiter.set_result(RawResponse(head.status, body, head.header_length, head.retry_after))

    def _fail(self, error: Exception) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(error)


async def connect(base: str) -> Connection:
    """Open a connection to http://host:port or https://host:port.

    Raises:
        ServerUnreachableError: The connection failed.
    """
    parts = urlsplit(base)
    tls = ssl.create_default_context() if parts.scheme == "https" else None
    host, port = parts.hostname or "", parts.port or (443 if tls else 80)
    try:
        _, connection = await asyncio.get_running_loop().create_connection(Connection, host, port, ssl=tls)
    except OSError as error:
        raise ServerUnreachableError(f"cannot connect to {base}: {error}") from error
    return connection


async def run_concurrently(coroutines: Iterable[Coroutine[None, None, None]]) -> None:
    """Run coroutines until all have finished or one fails. Raise only the first error: connections fail alike."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def _parse_headers(head: bytes) -> tuple[RawResponse, int]:
    status_line, *lines = head.decode("latin-1").split("\r\n")
    headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    header_length, retry_after = headers.get(HEADER_LENGTH.lower()), headers.get("retry-after")
    response = RawResponse(
        int(status_line.split(" ")[1]),
        b"",
        None if header_length is None else int(header_length),
        None if retry_after is None else float(retry_after),
    )
    return response, int(headers["content-length"])
