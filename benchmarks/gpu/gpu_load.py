"""A closed-loop load generator for gpu.py, whose machines may lack wrk."""

from __future__ import annotations

import asyncio
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import cast
from urllib.parse import urlsplit

import uvloop

from benchmarks.gpu.gpu_http import Messages
from benchmarks.harness.load import Target


def responses_per_second(target: Target, connections: int, seconds: float, warm: float, processes: int) -> float:
    """Load a server, and return its steady-state responses per second.

    Args:
        target: The URL and the request.
        connections: The total number of connections, divided among the processes.
        seconds: The duration of the measurement.
        warm: The duration of the warm-up before it.
        processes: The number of client processes.

    Raises:
        RuntimeError: A response was missing or unsuccessful.
    """
    shares = [len(range(i, connections, processes)) for i in range(processes)]
    with ProcessPoolExecutor(processes, multiprocessing.get_context("spawn")) as pool:
        found = [pool.submit(_client, target, share, seconds, warm) for share in shares if share]
        return sum(future.result() for future in found)


def _client(target: Target, connections: int, seconds: float, warm: float) -> float:
    return uvloop.run(_load(target, connections, seconds, warm))


@dataclass
class _Tally:
    """Counts one process's responses in a fixed window, since batching servers respond in bursts."""

    begin: float
    end: float
    failure: asyncio.Future[None] | None = None
    count: int = 0

    def answered(self, now: float) -> None:
        self.count += self.begin <= now < self.end

    def per_second(self) -> float:
        if not self.count:
            raise RuntimeError(f"no answer within {self.end - self.begin:.1f} s")
        return self.count / (self.end - self.begin)

    def failed(self, reason: str) -> None:
        if self.failure is not None and not self.failure.done():
            self.failure.set_exception(RuntimeError(reason))


class _Connection(asyncio.Protocol):
    def __init__(self, request: bytes, tally: _Tally) -> None:
        self._request, self._tally = request, tally
        self._messages = Messages()
        self._time = asyncio.get_running_loop().time

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        try:
            for headers, _ in self._messages.feed(data):
                if b" 200 " not in headers[:16]:
                    raise ValueError(headers.split(b"\r\n")[0].decode())
                self._tally.answered(self._time())
                self._transport.write(self._request)
        except ValueError as error:
            self._tally.failed(f"refused a request: {error}")

    def connection_lost(self, error: Exception | None) -> None:
        self._tally.failed(f"closed a connection: {error or 'without a word'}")


async def _load(target: Target, connections: int, seconds: float, warm: float) -> float:
    loop, url = asyncio.get_running_loop(), urlsplit(target.url)
    headers = {"Host": url.netloc, "Content-Length": str(len(target.body)), **target.headers}
    lines = [f"POST {url.path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", ""]
    request = "\r\n".join(lines).encode() + target.body
    now = loop.time()
    failure: asyncio.Future[None] = loop.create_future()
    tally = _Tally(now + warm, now + warm + seconds, failure)
    for _ in range(connections):
        await loop.create_connection(lambda: _Connection(request, tally), url.hostname, url.port)
    with suppress(TimeoutError):  # a timeout means that nothing failed
        await asyncio.wait_for(failure, tally.end - loop.time())
    return tally.per_second()
