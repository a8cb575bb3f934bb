"""A gateway rejects requests until the ensemble has been ready once. Its replacement remembers that."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.server.shm.gateway_tables import GatewayTables
from support.evaluation import make_config

REQUEST = SimpleNamespace(rows=1, shapes=[None])
LEASE = object()


def test_restarted_gateway_accepts_requests_while_the_combiner_restarts() -> None:
    config = make_config({"shape": [2]})
    health = SimpleNamespace(ready=False, reason="the combiner is restarting")
    pipeline = SimpleNamespace(config=config, max_rows=8, health=lambda: health, lease=lambda *_: LEASE)
    tables = GatewayTables.alone(config)
    first = InferenceService(pipeline, tables)

    with pytest.raises(RequestError) as rejection:
        first.try_lease(REQUEST)
    assert rejection.value.status == 503

    health.ready = True
    assert first.try_lease(REQUEST) is LEASE

    health.ready = False
    tables.forget(0)
    assert InferenceService(pipeline, tables).try_lease(REQUEST) is LEASE
