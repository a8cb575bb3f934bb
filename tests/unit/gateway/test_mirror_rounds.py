"""The number of requests that an analysis mirrors at once."""

import math

import pytest

from ensemble_runtime.gateway.items.analysis import count_round_requests
from ensemble_runtime.shm.analysis_table import MAX_MIRRORED_REQUESTS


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
