"""The share of a replica that an analysis gets, and its measured rate."""

import asyncio
import math
import sys
from unittest.mock import Mock

import pytest

from ensemble_runtime.server.dispatch.port import OverloadedError
from ensemble_runtime.server.gateway.admission import AdmissionQueue
from ensemble_runtime.server.gateway.analysis import RateMeter, compute_pause, wait_for_lease
from ensemble_runtime.server.gateway.items.analysis import count_round_requests
from ensemble_runtime.server.shm.analysis_table import MAX_MIRRORED_REQUESTS


@pytest.mark.parametrize(
    ("client_items", "request_seconds", "timeout_seconds", "expected"),
    [
        pytest.param(100, 0.01, 30, MAX_MIRRORED_REQUESTS, id="saturated replica"),
        pytest.param(3, 0.01, 30, 3, id="few clients"),
        pytest.param(100, math.inf, 30, 1, id="first round"),
        pytest.param(100, 18, 300, 1, id="scans"),
        pytest.param(100, 0.02, 0.1, 2, id="short timeout"),
    ],
)
def test_round_is_limited_by_the_clients_and_by_seconds(client_items, request_seconds, timeout_seconds, expected):
    assert count_round_requests(client_items, request_seconds, timeout_seconds) == expected


@pytest.mark.parametrize("gateways", [1, 4])
def test_all_gateways_together_compare_for_a_quarter_of_the_time(gateways):
    assert gateways * 2 / (2 + compute_pause(2, gateways)) == pytest.approx(0.25)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_mirrored_request_gets_freed_capacity_before_a_waiting_client_and_never_leaks_it(is_stopped):
    free = []

    def lease():
        if not free:
            raise OverloadedError("full", 1)
        return free.pop()

    async def run():
        queue, client = AdmissionQueue(), Mock(is_done=False)
        queue.enqueue(client, 0, sys.maxsize, lambda: free.pop() if free else None)
        waiting = asyncio.create_task(wait_for_lease(queue, lease, free.append))
        await asyncio.sleep(0)
        free.append("rows")
        queue.admit()
        client.admit.assert_not_called()
        if is_stopped:
            waiting.cancel()
        await asyncio.wait([waiting])
        assert (free if is_stopped else [waiting.result()]) == ["rows"]

    asyncio.run(run())


def test_rate_follows_the_present_traffic():
    meter = RateMeter(0, 0)
    for second in range(1, 601):
        assert meter.measure(second, 0) == 0
    rates = [meter.measure(600 + second, 10 * second) for second in range(1, 101)]
    assert rates[40:] == pytest.approx([10] * 60)
    rates = [meter.measure(700 + second, 1000) for second in range(1, 101)]
    assert 0 < rates[-1] < 0.2
