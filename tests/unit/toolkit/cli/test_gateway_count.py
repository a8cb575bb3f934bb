"""`ensemblectl up` starts as many gateways as the plan needs and the machine's cores and memory allow."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ensemble_operator.planner.solve import make_plan
from ensemble_runtime.config import Listen
from ensemblectl.running.local import serving
from ensemblectl.running.local.planning import prepare_planning

WORKERS = 4
"""Workers in the plan, each on its own device; the combiner needs one more core."""


@pytest.mark.parametrize(
    ("cores", "setting", "gateways"),
    [
        (2, "", 1),
        (WORKERS + 1 + 3, "", 3),
        (64, "", 6),
        (64, "serving: {gateways: 2}", 2),
        (64, "serving: {gateways: 1}", 1),
        (64, "objective: {requestRows: 64}", 1),
        (64, "serving: {queueRows: 1000000}", 2),
    ],
)
def test_gateway_count_follows_plan_cores_and_memory(
    manifest: Path, monkeypatch: pytest.MonkeyPatch, cores: int, setting: str, gateways: int
) -> None:
    monkeypatch.setattr(serving, "count_local_cores", lambda: cores)
    fast = re.sub(r"seconds: [0-9.]+", "seconds: 0.0001", manifest.read_text())
    manifest.write_text(fast.replace("  devices:", f"  {setting}\n  devices:"))
    prepared = prepare_planning(manifest, ())
    plan = make_plan(prepared.problem)
    assert len(plan.devices) == WORKERS
    assert serving.local_runtime_config(prepared, plan, Listen()).serving.gateway_count == gateways
    assert (serving.describe_gateway_limit(prepared, plan) is None) is (gateways == 6 or "requestRows" in setting)
