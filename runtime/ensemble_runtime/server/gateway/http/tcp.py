"""TCP details shared by both HTTP lanes: half-closed connections and delayed ACKs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from socket import IPPROTO_TCP, SO_ERROR, SOL_SOCKET, TCP_QUICKACK

_POLL_SECONDS = 0.05
"""A response that is ready sooner needs no probe."""
_HTTP_1_0_GRACE_SECONDS = 1.0
"""A half-closed HTTP/1.0 client, which cannot be probed, counts as disconnected after this time."""
_INTERIM_RESPONSE = b"HTTP/1.1 100 Continue\r\n\r\n"


def supports_half_close(transport: asyncio.Transport) -> bool:
    """Return whether a client can still read after EOF. TLS closes both directions at once."""
    return transport.can_write_eof()


def watch_half_closed(transport: asyncio.Transport, is_http_1_1: Callable[[], bool | None]) -> None:
    """Abort a half-closed connection once its client turns out to have disconnected.

    TCP does not distinguish a client that awaits its response, such as `nc -N`, from one that has closed its socket. An
    interim response does: the first skips it (RFC 9110, 15.2), and the second resets the connection.

    Args:
        transport: The half-closed connection.
        is_http_1_1: Returns whether the current request uses HTTP/1.1, or None if its response has started.
    """
    loop = asyncio.get_running_loop()
    deadline, probed = loop.time() + _HTTP_1_0_GRACE_SECONDS, False

    def poll() -> None:
        nonlocal probed
        if transport.is_closing():
            return
        can_probe = is_http_1_1()
        # The event loop does not poll a socket after EOF, so check for a reset here.
        socket_error = transport.get_extra_info("socket").getsockopt(SOL_SOCKET, SO_ERROR)
        if socket_error or (can_probe is False and loop.time() > deadline):
            transport.abort()
            return
        if can_probe and not probed:
            probed = True
            transport.write(_INTERIM_RESPONSE)
        loop.call_later(_POLL_SECONDS, poll)

    loop.call_later(_POLL_SECONDS, poll)


def send_quick_ack(transport: asyncio.Transport) -> None:
    """Acknowledge a partial request immediately. The kernel resets TCP_QUICKACK with the next response.

    Many clients, including nginx, write headers and body separately without TCP_NODELAY. Nagle's algorithm then holds
    back the body until the headers are acknowledged, which a delayed ACK postpones by 40 ms.
    """
    if not transport.is_closing():
        transport.get_extra_info("socket").setsockopt(IPPROTO_TCP, TCP_QUICKACK, 1)
