"""Clients that send no more: some wait for an answer, as `nc -N` does, and most have left. TCP says the same of both.

An interim response tells them apart: who waits reads past it (RFC 9110, 15.2), and where nobody is any more the machine
resets the connection. HTTP/1.0 has none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from socket import IPPROTO_TCP, SO_ERROR, SOL_SOCKET, TCP_QUICKACK

_POLL_SECONDS = 0.05
"""An answer that is there sooner needs no such question."""
_HTTP_1_0_GRACE_SECONDS = 1.0
"""A client of HTTP/1.0 is taken for gone after this time."""
_INTERIM_RESPONSE = b"HTTP/1.1 100 Continue\r\n\r\n"


def supports_half_close(transport: asyncio.Transport) -> bool:
    """Whether a client that sends no more can still read; TLS ends both ways at once."""
    return transport.can_write_eof()


def watch_half_closed(transport: asyncio.Transport, is_http_1_1: Callable[[], bool | None]) -> None:
    """Cut a connection off once its client turns out to have left.

    Args:
        transport: Of a client that sends no more.
        is_http_1_1: Whether the request that is being answered came by HTTP/1.1; None: of its answer something is written.
    """
    loop = asyncio.get_running_loop()
    deadline, probed = loop.time() + _HTTP_1_0_GRACE_SECONDS, False

    def poll() -> None:
        nonlocal probed
        if transport.is_closing():
            return
        can_probe = is_http_1_1()
        # The event loop does not look at a connection from which nothing is to be read.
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
    """The rest of a request is on its way. The kernel forgets this with the next answer."""
    if not transport.is_closing():
        transport.get_extra_info("socket").setsockopt(IPPROTO_TCP, TCP_QUICKACK, 1)
