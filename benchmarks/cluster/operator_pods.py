"""Serves the statistics of all KWOK pods, so that the operator really polls them. It needs a private network namespace.

Each pod address reports its own Poisson traffic. `POST /burst` overloads ten of them.
"""

from __future__ import annotations

import time
from collections import Counter

import numpy as np
from aiohttp import web

PORT, NETWORK = 8000, "10.64.0.0/10"
RATES, BURST_RATE, BURST_PODS = (5.0, 20.0), 600.0, 10
LATENCY_SECONDS = 0.03


def build_app() -> web.Application:
    """Build the server. `GET /polls` returns the number of load requests so far."""
    random, polls = np.random.default_rng(0), Counter[str]()
    rates: dict[str, float] = {}
    counters: dict[str, tuple[float, int]] = {}

    def count_rows(request: web.Request) -> int:
        now, pod = time.monotonic(), request.host
        since, rows = counters.get(pod, (now, 0))
        counters[pod] = now, rows + int(random.poisson(rates.setdefault(pod, random.uniform(*RATES)) * (now - since)))
        return counters[pod][1]

    async def load(request: web.Request) -> web.Response:
        rows = count_rows(request)
        polls[request.host] += 1
        return web.json_response(
            {"requests": rows, "rows": rows, "seconds": rows * LATENCY_SECONDS, "dropped": 0, "pending": 0}
        )

    async def stats(request: web.Request) -> web.Response:
        return web.json_response({"model_stats": [{"inference_count": count_rows(request)}]})

    async def devices(_: web.Request) -> web.Response:
        return web.json_response([])

    async def count_polls(_: web.Request) -> web.Response:
        return web.json_response(polls.total())

    async def burst(_: web.Request) -> web.Response:
        rates.update((pod, BURST_RATE) for pod, _ in polls.most_common(BURST_PODS))
        return web.Response()

    app = web.Application()
    app.router.add_get("/v2/ensemble/load", load)
    app.router.add_get("/v2/ensemble/devices", devices)
    app.router.add_get("/v2/models/{model}/stats", stats)
    app.router.add_get("/polls", count_polls)
    app.router.add_post("/burst", burst)
    return app


if __name__ == "__main__":
    web.run_app(build_app(), port=PORT, access_log=None, print=None, backlog=1024)
