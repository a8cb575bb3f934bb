"""New connections do not wait for one iteration of the event loop each."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from contextlib import ExitStack

import uvloop

from ensemble_runtime.server.gateway.http.backlog import Acceptor

CLIENTS = 64


async def count_accepted(gateways: int, limit: int) -> list[int]:
    """Return the number of waiting clients that each iteration connects, without the iterations that connect none."""
    iteration = 0
    counts: Counter[int] = Counter()

    class Connection(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            assert transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            counts[iteration] += 1
            transport.close()

    listener = socket.create_server(("127.0.0.1", 0), backlog=CLIENTS)
    with ExitStack() as clients:
        for _ in range(CLIENTS):
            clients.enter_context(socket.create_connection(listener.getsockname()))
        acceptor = Acceptor(listener, None, Connection, lambda: limit - counts.total(), gateways)
        await acceptor.start()
        async with asyncio.timeout(20):
            while counts.total() < CLIENTS:
                iteration += 1
                await asyncio.sleep(0)
        await acceptor.stop()
    return list(counts.values())


def test_whole_backlog_is_accepted_at_once() -> None:
    assert len(uvloop.run(count_accepted(gateways=1, limit=1000))) <= 3


def test_gateway_leaves_connections_for_the_others() -> None:
    assert 1 < max(uvloop.run(count_accepted(gateways=2, limit=1000))) <= CLIENTS // 2


def test_no_more_than_the_limit_is_accepted_at_once() -> None:
    assert max(uvloop.run(count_accepted(gateways=1, limit=10))) <= 10
