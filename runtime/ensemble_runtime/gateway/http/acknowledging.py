"""Bytes that are followed by more are acknowledged at once.

Many clients write head and body one after the other and leave `TCP_NODELAY` off, nginx among them. Their machine holds
the second back until the first is acknowledged, and this one would take 40 ms, in the hope of sending an answer along.
"""

from __future__ import annotations

import asyncio
from socket import IPPROTO_TCP, TCP_QUICKACK


def send_quick_ack(transport: asyncio.Transport) -> None:
    """The rest of a request is on its way. The kernel forgets this with the next answer."""
    if not transport.is_closing():
        transport.get_extra_info("socket").setsockopt(IPPROTO_TCP, TCP_QUICKACK, 1)
