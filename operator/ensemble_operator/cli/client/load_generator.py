"""A closed-loop load generator."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import cycle, islice
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.client.connection import connect
from ensemble_operator.cli.client.inference import encode_request
from ensemble_operator.cli.client.server import RETRY_STATUSES, ServedModel, format_http_error
from ensemble_operator.cli.command_errors import ServerRefusedError
from ensemble_runtime.config import Datatype

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

_WARM_UP_RATIO = 0.2
_MAX_DISTINCT_REQUESTS, _MAX_REQUEST_BYTES = 8, 32 * 2**20
"""So many different ones are sent in turn, within so many bytes; from few strange rows no cascade suspects a drift."""
_VARIABLE_DIMENSION = 16
_TEXT_BYTES = 256
_MAX_BACKOFF_SECONDS = 1.0
_TICK_SECONDS = 0.1
_GRACE_SECONDS = 60.0


@dataclass(frozen=True)
class Load:
    """What is sent."""

    connections: int
    """Each sends its next request when it has the answer to the last."""
    rows: int
    """Rows of each request."""
    seconds: float
    """How long is measured; a fifth of it is sent before, unmeasured, to warm up."""


@dataclass(frozen=True)
class LoadResult:
    """The answers within the measured time."""

    load: Load
    requests: int
    refused: int
    """Answers 503, sent again after the pause that the server asked for."""
    latencies: tuple[float, ...]
    """Seconds of each answered request, rising."""

    @property
    def rows_per_second(self) -> float:
        """Rows answered per second."""
        return self.requests * self.load.rows / self.load.seconds

    def percentile(self, share: float) -> float:
        """Seconds within which this share of the requests was answered."""
        return self.latencies[min(len(self.latencies) - 1, int(share * len(self.latencies)))]

    def document(self) -> dict[str, Any]:
        """Plain data: rates per second, latencies in milliseconds."""
        return {
            "connections": self.load.connections,
            "rowsPerRequest": self.load.rows,
            "seconds": self.load.seconds,
            "requests": self.requests,
            "refused": self.refused,
            "requestsPerSecond": self.requests / self.load.seconds,
            "rowsPerSecond": self.rows_per_second,
            "latencyMs": {
                name: self.percentile(share) * 1000 for name, share in (("p50", 0.5), ("p95", 0.95), ("p99", 0.99))
            },
        }


@dataclass
class _Recorder:
    """Counts the answers that come while the pipeline is full.

    That is when the warm-up is over and as many answers came as requests are in flight; the rate before does not last.
    """

    load: Load
    warm: float
    """When the warm-up is over."""
    begin: float = math.inf
    answers: int = 0
    refused: int = 0
    latencies: list[float] = field(default_factory=list)

    @property
    def end(self) -> float:
        return self.begin + self.load.seconds

    def answered(self, sent: float, now: float) -> None:
        self.answers += 1
        if self.begin < now <= self.end:
            self.latencies.append(now - sent)
        elif self.begin == math.inf and now >= self.warm and self.answers >= self.load.connections:
            self.begin = now


def generate_load(server: ServedModel, load: Load, tick: Callable[[float], None] = lambda _: None) -> LoadResult:
    """Send requests of random rows until the time is over.

    Args:
        server: Where to.
        load: How much.
        tick: Told now and then the share of the time that has passed, 0 to 1.

    Raises:
        ServerRefusedError: The server answered with an error, or with nothing in all that time.
        ServerUnreachableError: The connection broke.
    """
    try:
        return asyncio.run(_run(server, load, tick))
    except ExceptionGroup as group:  # what one connection meets, the others meet too
        raise group.exceptions[0] from None
    except TimeoutError:
        message = f"{server.base}: not enough answers within {_GRACE_SECONDS:g} s more than the time to measure"
        raise ServerRefusedError(message) from None


async def _run(server: ServedModel, load: Load, tick: Callable[[float], None]) -> LoadResult:
    requests = _build_requests(server, load.rows)
    start = time.perf_counter()
    expected = load.seconds * (1 + _WARM_UP_RATIO)
    tally = _Recorder(load, start + load.seconds * _WARM_UP_RATIO)
    async with asyncio.timeout(expected + _GRACE_SECONDS), asyncio.TaskGroup() as group:
        group.create_task(_report_progress(start, expected, tally, tick))
        for connection in range(load.connections):
            own = islice(cycle(requests), connection % len(requests), None)
            group.create_task(_send(server, own, tally))
    if not tally.latencies:
        raise ServerRefusedError(f"no answer within {load.seconds:g} s; measure for longer")
    return LoadResult(load, len(tally.latencies), tally.refused, tuple(sorted(tally.latencies)))


def _build_requests(server: ServedModel, rows: int) -> list[bytes]:
    """Several, for in a cascade it depends on the rows who is asked."""

    def request(seed: int) -> bytes:
        return encode_request(server, random_rows(server, rows, seed), slice(None), {})

    first = request(0)
    return [first, *map(request, range(1, min(_MAX_DISTINCT_REQUESTS, _MAX_REQUEST_BYTES // len(first))))]


async def _send(server: ServedModel, requests: Iterator[bytes], tally: _Recorder) -> None:
    connection = await connect(server.base)
    try:
        for request in requests:
            if (sent := time.perf_counter()) >= tally.end:
                break
            reply = await connection.request(request)
            if reply.status in RETRY_STATUSES:
                tally.refused += 1
                await asyncio.sleep(min(reply.retry_after or _TICK_SECONDS, _MAX_BACKOFF_SECONDS))
            elif reply.status != 200:
                raise ServerRefusedError(format_http_error(reply.status, reply.body))
            else:
                tally.answered(sent, time.perf_counter())
    finally:
        connection.close()


async def _report_progress(start: float, expected: float, tally: _Recorder, tick: Callable[[float], None]) -> None:
    while (now := time.perf_counter()) < tally.end:
        tick(min((now - start) / expected, 1.0))
        await asyncio.sleep(_TICK_SECONDS)


def random_rows(server: ServedModel, rows: int, seed: int = 0) -> dict[str, NDArray[np.generic]]:
    """Rows for every input, the same each time: fractions, words, or 0 and 1, which index anything."""
    import numpy as np

    from ensemble_runtime.config.synthetic_texts import synthetic_texts

    random = np.random.default_rng(seed)
    arrays: dict[str, NDArray[np.generic]] = {}
    for tensor in server.inputs:
        length = min(_VARIABLE_DIMENSION, tensor.max_length or _VARIABLE_DIMENSION)
        shape = (rows, *(length if dim == -1 else dim for dim in tensor.shape))
        if tensor.datatype is Datatype.BYTES:
            most = min(_TEXT_BYTES, tensor.max_bytes or _TEXT_BYTES)
            arrays[tensor.name] = synthetic_texts(shape, most, random, tensor.examples)
            continue
        dtype = np.dtype(tensor.datatype.numpy)
        values = random.random(shape) if dtype.kind == "f" else random.integers(0, 2, shape)
        arrays[tensor.name] = values.astype(dtype)
    return arrays
