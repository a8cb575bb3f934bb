"""Clients for slow or large requests, which need no wrk."""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from benchmarks.harness.load import Target
from benchmarks.harness.servers import ask

REQUEST_TIMEOUT_SECONDS = 120.0


def measure_request_rate(targets: Sequence[Target], clients: int, seconds: float, warm_up_seconds: float) -> float:
    """Return the requests per second of clients that send the targets in turn, each with one request in flight.

    A request counts with the part of its duration that is in the measured period, so a few long ones suffice.
    """
    start = time.monotonic() + warm_up_seconds
    end = start + seconds

    def run_client(_: int) -> float:
        requests = 0.0
        endless = itertools.cycle(targets)
        while (sent := time.monotonic()) < end:
            ask(next(endless), REQUEST_TIMEOUT_SECONDS)
            received = time.monotonic()
            measured_seconds = max(0.0, min(received, end) - max(sent, start))
            requests += measured_seconds / (received - sent)
        return requests

    with ThreadPoolExecutor(clients) as pool:
        return sum(pool.map(run_client, range(clients))) / seconds
