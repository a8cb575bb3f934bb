"""Gateways with cores have as many connections each; those without take only the ones that nobody else does."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
import uvloop

from ensemble_runtime.gateway import accepting
from ensemble_runtime.shm.gateway_tables import CONNECTIONS, LOOKS
from support.testbed.certificates import certificate

WAVES, CLIENTS = 5, 8


def named(name: str) -> Callable[[], asyncio.Protocol]:
    """A gateway that tells its clients who it is."""

    class Gateway(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            transport.write(name.encode())

    return Gateway


async def connected(port: int, context: ssl.SSLContext | None = None) -> tuple[bytes, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    return await asyncio.wait_for(reader.readexactly(1), 30), writer


async def reached(port: int) -> bytes:
    name, writer = await connected(port)
    writer.close()
    return name


def new_loads() -> list[memoryview]:
    return [memoryview(bytearray(16)).cast("q") for _ in range(3)]


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110  # words of shared memory wake nobody
            await asyncio.sleep(0.001)


@asynccontextmanager
async def gateways(
    cores: int,
    monkeypatch: pytest.MonkeyPatch,
    loads: list[memoryview] | None = None,
    running: int = 3,
    context: ssl.SSLContext | None = None,
) -> AsyncIterator[tuple[int, list[accepting.Accepting]]]:
    """Three on one port of a machine with so many cores."""
    monkeypatch.setattr(accepting, "usable_cores", lambda: [*range(cores)])
    loads = loads or new_loads()
    with socket.create_server(("127.0.0.1", 0)) as shared:
        shared.setblocking(False)
        peers = [accepting.Peers(number, loads) for number in range(running)]
        started = [await accepting.accept(named(str(one.gateway)), shared.dup(), one, context) for one in peers]
        try:
            yield shared.getsockname()[1], started
        finally:
            for one in started:
                one.close()


@pytest.mark.parametrize("run", [uvloop.run, asyncio.run])
@pytest.mark.parametrize("seed", range(4))
def test_new_connections_go_to_those_that_have_fewest(seed: int, run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """However many come at once, and whichever have left."""
    monkeypatch.setattr(accepting, "_STUCK_SECONDS", 600)  # a busy machine may hold one up for longer
    monkeypatch.setattr(accepting, "_BRIEF_SECONDS", 0)
    draw, loads = random.Random(seed), new_loads()

    async def main() -> None:
        async with gateways(4, monkeypatch, loads) as (port, _):
            clients: list[tuple[bytes, asyncio.StreamWriter]] = []

            def counts() -> list[int]:
                return [sum(name == b"%d" % number for name, _ in clients) for number in range(3)]

            for _ in range(10):
                expected, coming = counts(), draw.randint(1, 30 - len(clients))
                for _ in range(coming):
                    expected[expected.index(min(expected))] += 1
                clients += await asyncio.gather(*(connected(port) for _ in range(coming)))
                assert sorted(counts()) == sorted(expected)
                for _ in range(draw.randint(1, len(clients))):
                    clients.pop(draw.randrange(len(clients)))[1].close()
                await until(lambda: [load[CONNECTIONS] for load in loads] == counts())
            for _, writer in clients:
                writer.close()

    run(main())


def test_the_others_share_what_a_dead_one_would_take(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepting, "_STUCK_SECONDS", 600)

    async def main() -> None:
        async with gateways(4, monkeypatch, running=2) as (port, _):
            clients = await asyncio.gather(*(connected(port) for _ in range(20)))
            assert Counter(name for name, _ in clients) == {b"0": 10, b"1": 10}
            for _, writer in clients:
                writer.close()

    uvloop.run(main())


def test_one_that_is_stuck_is_waited_for_once_and_again_when_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    loads = new_loads()
    loads[1][LOOKS] = 7

    async def main() -> None:
        async with gateways(4, monkeypatch, loads, running=1) as (port, _):
            clients = [await connected(port) for _ in range(2)]
            monkeypatch.setattr(accepting, "_STUCK_SECONDS", 600)
            clients += await asyncio.gather(*(connected(port) for _ in range(CLIENTS)))
            loads[1][LOOKS] += 1
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(connected(port), 0.1)
            for _, writer in clients:
                writer.close()

    uvloop.run(main())


def test_a_brief_connection_is_replaced_without_waiting_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients that connect for each request would otherwise be let in a millisecond apart."""
    for patience in ("_STUCK_SECONDS", "_BRIEF_SECONDS"):
        monkeypatch.setattr(accepting, patience, 600)
    loads = new_loads()

    async def main() -> None:
        async with gateways(4, monkeypatch, loads, running=1) as (port, _):
            (_, lasting), (_, brief) = await connected(port), await connected(port)
            loads[1][LOOKS] = 1  # another one that has fewer, and would be waited for
            for _ in range(CLIENTS):
                brief.close()
                _, brief = await connected(port)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(connected(port), 0.1)
            lasting.close()
            brief.close()

    uvloop.run(main())


def test_a_connection_whose_handshake_fails_does_not_count(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    made, key = certificate(tmp_path, "server", "IP:127.0.0.1")
    context, loads = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), new_loads()
    context.load_cert_chain(made, key)

    def count() -> int:
        return sum(load[CONNECTIONS] for load in loads)

    async def main() -> None:
        async with gateways(4, monkeypatch, loads, context=context) as (port, _):
            _, sound = await connected(port, ssl.create_default_context(cafile=made))
            _, plain = await asyncio.open_connection("127.0.0.1", port)
            with closing(sound), closing(plain):
                await until(lambda: count() == 2)
                plain.write(b"GET / HTTP/1.1\r\n\r\n")
                await until(lambda: count() == 1)
            await until(lambda: count() == 0)

    uvloop.run(main())


def test_those_without_a_core_leave_connections_to_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepting, "_PATIENCE_SECONDS", 600)  # else they may help on a busy machine

    async def main() -> None:
        async with gateways(2, monkeypatch) as (port, _):
            for _ in range(WAVES):
                assert {*await asyncio.gather(*(reached(port) for _ in range(CLIENTS)))} == {b"0"}

    uvloop.run(main())


def test_they_take_what_nobody_else_does(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with gateways(2, monkeypatch) as (port, (first, *_)):
            first.close()
            for _ in range(WAVES):
                assert b"0" not in await asyncio.gather(*(reached(port) for _ in range(CLIENTS)))

    uvloop.run(main())


def test_there_is_a_core_for_each_but_the_members_one(monkeypatch: pytest.MonkeyPatch) -> None:
    for cores, taking in (1, 1), (2, 1), (3, 2), (4, 3), (64, 3):
        monkeypatch.setattr(accepting, "usable_cores", lambda cores=cores: [*range(cores)])
        assert sum(map(accepting.has_core, range(3))) == taking
