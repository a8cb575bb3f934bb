"""Batched writes reach the right client, complete and in order."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

import pytest
import uvloop

from ensemble_runtime.gateway.http import fastlane
from ensemble_runtime.gateway.http.fastlane import BatchedWriter


class Server(asyncio.Protocol):
    """Reports each new connection to a queue."""

    def __init__(self, connected: asyncio.Queue[asyncio.BaseTransport]) -> None:
        self._connected = connected

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._connected.put_nowait(transport)


Script = Callable[[BatchedWriter, list[asyncio.Transport], list[socket.socket]], Awaitable[None]]


def run_script(clients: int, script: Script) -> None:
    """Run `script` with the given number of connected clients."""

    async def main() -> None:
        loop, connected = asyncio.get_running_loop(), asyncio.Queue[asyncio.Transport]()
        server = await loop.create_server(lambda: Server(connected), "127.0.0.1", 0)
        with ExitStack() as stack:
            sockets, transports = [], []
            for _ in range(clients):  # connect sequentially, so that both lists have the same order
                sockets.append(stack.enter_context(socket.create_connection(server.sockets[0].getsockname())))
                sockets[-1].setblocking(False)
                transports.append(await connected.get())
            await script(BatchedWriter(loop), transports, sockets)
        for transport in transports:
            transport.abort()
        server.close()

    uvloop.run(asyncio.wait_for(main(), 30))


async def received(client: socket.socket, size: int) -> bytes:
    loop, data = asyncio.get_running_loop(), b""
    while len(data) < size and (more := await loop.sock_recv(client, 1 << 20)):
        data += more
    return data


@pytest.fixture(params=["together", "forbidden"])
def able(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Whether AIO is available. An invalid syscall number simulates a kernel that forbids it."""
    if request.param == "forbidden":
        monkeypatch.setattr(fastlane, "_SETUP", 9999)
    return bool(request.param == "together")


def test_each_client_gets_its_data_in_order(able: bool) -> None:
    async def script(writes: BatchedWriter, transports: list[asyncio.Transport], clients: list[socket.socket]) -> None:
        files, rng = [writes.get_fd(transport) for transport in transports], random.Random(0)
        assert (None not in files) is able
        sent = [b""] * len(clients)
        for _ in range(30):
            for _ in range(rng.randrange(200)):  # may repeat a client and exceed the batch size
                each = rng.randrange(len(clients))
                data = rng.randbytes(rng.choice((1, 200, 2048, 2049, 9000)))
                writes.write(transports[each], files[each] if rng.random() < 0.9 else None, data)
                sent[each] += data
            await asyncio.sleep(0)
        for client, expected in zip(clients, sent, strict=True):
            assert await received(client, len(expected)) == expected

    run_script(100, script)


def test_write_does_not_overtake_buffered_data() -> None:
    async def script(writes: BatchedWriter, transports: list[asyncio.Transport], clients: list[socket.socket]) -> None:
        files, lines = [writes.get_fd(transport) for transport in transports], 0

        def write_to_all() -> None:
            for transport, file in zip(transports, files, strict=True):
                writes.write(transport, file, b"%07d\n" % lines * 200)

        while not transports[0].get_write_buffer_size():
            write_to_all()
            await asyncio.sleep(0)
            assert await received(clients[1], 1600) == b"%07d\n" % lines * 200
            lines += 1
        read = clients[0].recv(1 << 20)  # frees buffer space without the transport noticing
        write_to_all()
        writes.flush()
        expected = b"".join(b"%07d\n" % line * 200 for line in range(lines + 1))
        assert read + await received(clients[0], len(expected) - len(read)) == expected

    run_script(2, script)


def test_closed_connection_is_skipped() -> None:
    async def script(writes: BatchedWriter, transports: list[asyncio.Transport], clients: list[socket.socket]) -> None:
        for transport in transports:
            writes.write(transport, writes.get_fd(transport), b"answer")
        transports[0].abort()
        assert await received(clients[0], 6) == b""
        assert [await received(client, 6) for client in clients[1:]] == [b"answer"] * 2

    run_script(3, script)
