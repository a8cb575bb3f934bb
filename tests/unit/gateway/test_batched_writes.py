"""Answers that leave together: each reaches its client whole, in order, and nobody else."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

import pytest
import uvloop

from ensemble_runtime.gateway.http import batched_writes
from ensemble_runtime.gateway.http.batched_writes import BatchedWriter


class Server(asyncio.Protocol):
    """Tells of its connections."""

    def __init__(self, connected: asyncio.Queue[asyncio.BaseTransport]) -> None:
        self._connected = connected

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._connected.put_nowait(transport)


Script = Callable[[BatchedWriter, list[asyncio.Transport], list[socket.socket]], Awaitable[None]]


def play(clients: int, script: Script) -> None:
    """Have a script write to so many clients."""

    async def main() -> None:
        loop, connected = asyncio.get_running_loop(), asyncio.Queue[asyncio.Transport]()
        server = await loop.create_server(lambda: Server(connected), "127.0.0.1", 0)
        with ExitStack() as stack:
            sockets, transports = [], []
            for _ in range(clients):  # one after the other, so that both lists have one order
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
    """Whether the kernel takes several writes at once; there is no system call of the other number."""
    if request.param == "forbidden":
        monkeypatch.setattr(batched_writes, "_SETUP", 9999)
    return bool(request.param == "together")


def test_each_client_gets_what_is_its_own_in_order(able: bool) -> None:
    async def script(writes: BatchedWriter, transports: list[asyncio.Transport], clients: list[socket.socket]) -> None:
        files, rng = [writes.get_fd(transport) for transport in transports], random.Random(0)
        assert (None not in files) is able
        sent = [b""] * len(clients)
        for _ in range(30):
            for _ in range(rng.randrange(200)):  # some clients several times in one turn, and at times more than fit
                each = rng.randrange(len(clients))
                data = rng.randbytes(rng.choice((1, 200, 2048, 2049, 9000)))
                writes.write(transports[each], files[each] if rng.random() < 0.9 else None, data)
                sent[each] += data
            await asyncio.sleep(0)
        for client, expected in zip(clients, sent, strict=True):
            assert await received(client, len(expected)) == expected

    play(100, script)


def test_nothing_overtakes_what_a_slow_client_has_not_read_yet() -> None:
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
        read = clients[0].recv(1 << 20)  # there is room now, which the transport has not seen
        write_to_all()
        writes.flush()
        expected = b"".join(b"%07d\n" % line * 200 for line in range(lines + 1))
        assert read + await received(clients[0], len(expected) - len(read)) == expected

    play(2, script)


def test_a_connection_that_has_ended_gets_no_answer_any_more() -> None:
    async def script(writes: BatchedWriter, transports: list[asyncio.Transport], clients: list[socket.socket]) -> None:
        for transport in transports:
            writes.write(transport, writes.get_fd(transport), b"answer")
        transports[0].abort()
        assert await received(clients[0], 6) == b""
        assert [await received(client, 6) for client in clients[1:]] == [b"answer"] * 2

    play(3, script)
