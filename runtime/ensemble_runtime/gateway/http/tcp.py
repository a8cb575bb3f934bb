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


def watch_half_closed(transport: asyncio.Transport, asked: Callable[[], bool | None]) -> None:
    """Cut a connection off once its client turns out to have left.

    Args:
        transport: Of a client that sends no more.
        asked: Whether the request that is being answered came by HTTP/1.1; None: of its answer something is written.
    """
    loop = asyncio.get_running_loop()
    patient_until, told = loop.time() + _HTTP_1_0_GRACE_SECONDS, False

    def look() -> None:
        nonlocal told
        if transport.is_closing():
            return
        modern = asked()
        # The event loop does not look at a connection from which nothing is to be read.
        gone = transport.get_extra_info("socket").getsockopt(SOL_SOCKET, SO_ERROR)
        if gone or (modern is False and loop.time() > patient_until):
            transport.abort()
            return
        if modern and not told:
            told = True
            transport.write(_INTERIM_RESPONSE)
        loop.call_later(_POLL_SECONDS, look)

    loop.call_later(_POLL_SECONDS, look)


# Bytes that are followed by more are acknowledged at once.
#
# Many clients write head and body one after the other and leave `TCP_NODELAY` off, nginx among them. Their machine holds
# the second back until the first is acknowledged, and this one would take 40 ms, in the hope of sending an answer along.


def send_quick_ack(transport: asyncio.Transport) -> None:
    """The rest of a request is on its way. The kernel forgets this with the next answer."""
    if not transport.is_closing():
        transport.get_extra_info("socket").setsockopt(IPPROTO_TCP, TCP_QUICKACK, 1)
