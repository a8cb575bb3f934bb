import asyncio

import aiohttp
import pytest
from prometheus_client import CollectorRegistry

from ensemble_operator.controller.metrics import Heartbeat, serve_health_and_metrics


@pytest.mark.parametrize(("timeout", "status", "said"), [(60.0, 200, "ok"), (-1.0, 500, "no progress")])
def test_liveness_probe_fails_without_a_recent_heartbeat(timeout, status, said):
    async def probe():
        heartbeat = Heartbeat(timeout)
        heartbeat.beat()
        registry = CollectorRegistry()
        async with (
            serve_health_and_metrics(liveness_port=0, metrics_port=0, check=heartbeat.check, registry=registry) as (
                port,
                _,
            ),
            aiohttp.ClientSession() as session,
            session.get(f"http://127.0.0.1:{port}/healthz") as response,
        ):
            return response.status, said in await response.text()

    assert asyncio.run(probe()) == (status, True)
