"""Open-loop load: requests arrive at random at a given rate, whether or not the server keeps up."""

from __future__ import annotations

import asyncio
import time

import aiohttp
import numpy as np

from benchmarks.harness.load import Target

_CONNECTIONS = 256


async def latencies(target: Target, per_second: float, seconds: float) -> list[float]:
    """Return each request's latency in seconds under Poisson arrivals, measured from its scheduled time."""
    random = np.random.default_rng(1)
    due = np.cumsum(random.exponential(1 / per_second, int(per_second * seconds)))
    found: list[float] = []
    connector = aiohttp.TCPConnector(limit=_CONNECTIONS)
    async with (
        aiohttp.ClientSession(connector=connector, headers=target.headers) as session,
        asyncio.TaskGroup() as group,
    ):
        start = time.perf_counter() + 0.1
        for moment in due:
            await asyncio.sleep(max(0.0, start + moment - time.perf_counter()))
            group.create_task(_ask(session, target, start + moment, found))
    return found


async def _ask(session: aiohttp.ClientSession, target: Target, due: float, found: list[float]) -> None:
    async with session.post(target.url, data=target.body) as answer:
        await answer.read()
        if answer.status != 200:
            raise RuntimeError(f"{target.url}: status {answer.status}")
    found.append(time.perf_counter() - due)
