"""Accepts the connections that wait in the backlog of a listening socket.

libuv accepts one connection in each iteration of the event loop. Under load, an iteration serves a request of every
open connection, so the last of N new clients would wait for N such rounds.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from collections.abc import Callable
from contextlib import suppress

from ensemble_runtime.server.gateway import limits

_BACKLOG = 1024
_TCP_INFO_UNACKED = struct.Struct("24xI")
"""The field of Linux's `tcp_info` that holds the length of a listening socket's accept queue."""


class Acceptor:
    """An asyncio server that, with each connection, also accepts those that wait behind it.

    Connections over the limit and errors of `accept`, such as EMFILE, are left to the event loop.
    """

    _server: asyncio.Server

    def __init__(
        self,
        listener: socket.socket,
        context: ssl.SSLContext | None,
        create_protocol: Callable[[], asyncio.BaseProtocol],
        count_free_connections: Callable[[], int],
        gateways: int,
    ) -> None:
        """`context` enables TLS, and `gateways` is the number of processes that accept from `listener`."""
        self._listener = listener
        self._context = context
        self._handshake_seconds = None if context is None else limits.HEADER_TIMEOUT_SECONDS
        self._create_protocol = create_protocol
        self._count_free_connections = count_free_connections
        self._gateways = gateways
        self._loop = asyncio.get_running_loop()
        self._connecting: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start accepting."""
        self._listener.setblocking(False)
        self._server = await self._loop.create_server(
            self._on_connection,
            sock=self._listener,
            backlog=_BACKLOG,
            ssl=self._context,
            ssl_handshake_timeout=self._handshake_seconds,
        )

    async def stop(self) -> None:
        """Close the listening socket, and abandon the unfinished TLS handshakes of the backlog."""
        self._server.close()
        await asyncio.sleep(0)  # a task that has not started would not close its socket
        for task in self._connecting:
            task.cancel()

    def _on_connection(self) -> asyncio.BaseProtocol:
        with suppress(OSError):  # usually, the backlog is empty
            for _ in range(self._count_acceptable()):
                connection, _address = self._listener.accept()
                task = self._loop.create_task(self._connect(connection))
                self._connecting.add(task)
                task.add_done_callback(self._connecting.discard)
        return self._create_protocol()

    def _count_acceptable(self) -> int:
        """Return how many connections to accept besides the event loop's. Other gateways keep their share."""
        free = self._count_free_connections() - len(self._connecting) - 1
        if self._gateways == 1:
            return min(free, _BACKLOG)
        info = self._listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_UNACKED.size)
        waiting: int = _TCP_INFO_UNACKED.unpack(info)[0]
        return min(free, waiting // (2 * self._gateways))  # half, because this gateway may be first again

    async def _connect(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        with suppress(OSError):  # the TLS handshake failed, and the transport has closed the socket
            await self._loop.connect_accepted_socket(
                self._create_protocol, connection, ssl=self._context, ssl_handshake_timeout=self._handshake_seconds
            )
