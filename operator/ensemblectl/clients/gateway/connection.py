"""A minimal keep-alive HTTP/1.1 client for inference requests.

General-purpose clients spend more CPU time per request than the server does on a small model, which would distort
`bench` and slow down `predict`.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Coroutine, Iterable
from typing import cast
from urllib.parse import urlsplit

from ensemble_runtime.util.http_response import RawResponse, ResponseReader
from ensemblectl.errors import ServerRefusedError, ServerUnreachableError

_MAX_HEADER_BYTES = 65_536


class _HttpProtocol(asyncio.Protocol):
    """Exchanges requests and responses over one socket."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self._reader: ResponseReader
        self._waiter: asyncio.Future[RawResponse] | None = None

    def send(self, request: bytes) -> asyncio.Future[RawResponse]:
        self._reader = ResponseReader(_MAX_HEADER_BYTES)
        self._waiter = asyncio.get_running_loop().create_future()
        self.transport.write(request)
        return self._waiter

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The transports of uvloop, which Ray installs in its workers, are not subclasses of `asyncio.Transport`.
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self._waiter is None or self._waiter.done():  # such as a 408 on an idle connection
            self.transport.abort()
            return
        try:
            self._reader.feed(data)
        except ValueError as error:
            self._reject(self._waiter, error)
            return
        if self._reader.is_complete:
            self._complete(self._waiter)

    def connection_lost(self, error: Exception | None) -> None:
        if self._waiter is None or self._waiter.done():
            return
        if error is None and self._reader.ends_with_connection:
            self._complete(self._waiter)
            return
        cause = error or "the server closed it"
        self._waiter.set_exception(ServerUnreachableError(f"the connection was lost: {cause}"))

    def _complete(self, waiter: asyncio.Future[RawResponse]) -> None:
        try:
            waiter.set_result(self._reader.to_response())
        except ValueError as error:
            self._reject(waiter, error)
        if not self._reader.can_reuse_connection:
            self.transport.abort()

    def _reject(self, waiter: asyncio.Future[RawResponse], error: ValueError) -> None:
        waiter.set_exception(ServerRefusedError(f"the response is not valid HTTP: {error}"))
        self.transport.abort()


class Connection:
    """Sends one request at a time, and reconnects if the server has closed the connection after a response."""

    def __init__(self, base: str, protocol: _HttpProtocol) -> None:
        self._base = base
        self._protocol = protocol

    async def request(self, data: bytes) -> RawResponse:
        """Send a serialized request and wait for its response.

        Raises:
            ServerUnreachableError: The connection was lost.
            ServerRefusedError: The response is not HTTP.
        """
        if self._protocol.transport.is_closing():
            self._protocol = await _open_socket(self._base)
        return await self._protocol.send(data)

    def close(self) -> None:
        """Close the connection, which cancels a pending request."""
        self._protocol.transport.abort()


async def connect(base: str) -> Connection:
    """Open a connection to http://host:port or https://host:port.

    Raises:
        ServerUnreachableError: The connection failed.
    """
    return Connection(base, await _open_socket(base))


async def _open_socket(base: str) -> _HttpProtocol:
    parts = urlsplit(base)
    tls = ssl.create_default_context() if parts.scheme == "https" else None
    host = parts.hostname or ""
    port = parts.port or (443 if tls else 80)
    try:
        _, protocol = await asyncio.get_running_loop().create_connection(_HttpProtocol, host, port, ssl=tls)
    except OSError as error:
        raise ServerUnreachableError(f"cannot connect to {base}: {error}") from error
    return protocol


async def run_concurrently(coroutines: Iterable[Coroutine[None, None, None]]) -> None:
    """Run coroutines until all have finished or one fails. Raise only the first error: connections fail alike."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
