"""A table gets a longer queue if the pod's shared memory holds it."""

from __future__ import annotations

import os
from typing import Any

import pytest

from ensemble_operator.inventory.node import parse_quantity
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.row_queue import build_row_queue
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sizes import MAX_TABLE_ROWS, queue_rows, shared_memory_bound
from ensemble_runtime.server.shm.arena import Arena, fit_default_queue
from support.sample_plans import DIGESTS, MIB, SETTINGS, UID, cpu, make_ensemble, make_plan

SHORT_QUEUE_ROWS = 8192
COLUMNS = [f"c{index}" for index in range(200)]
TABLE = make_ensemble(inputs=[{"name": "x", "datatype": "FP32", "shape": [len(COLUMNS)], "columns": COLUMNS}])
PLAN = make_plan([cpu("cpu0")], {("cpu0", member): 8 for member in DIGESTS})


def build_pod() -> tuple[str, dict[str, Any]]:
    """Return the configuration in JSON, and the pod."""
    config_map, pod = build_replica_objects(TABLE, UID, 0, PLAN, DIGESTS, SETTINGS)
    return config_map["data"]["config.json"], pod


def get_shm_bytes(pod: dict[str, Any]) -> int:
    folders = [volume.get("emptyDir", {}) for volume in pod["spec"]["volumes"]]
    (shm,) = (folder for folder in folders if folder.get("medium") == "Memory")
    return parse_quantity(shm["sizeLimit"])


def create_arena(config_json: str, shm_bytes: int, monkeypatch: pytest.MonkeyPatch) -> Arena:
    """Size the arena as a server does whose /dev/shm has this capacity."""
    blocks = shm_bytes // 4096
    monkeypatch.setattr(os, "fstatvfs", lambda _: os.statvfs_result((4096, 4096, *[blocks] * 3, 0, 0, 0, 4096, 255)))
    arena = Arena.create(fit_default_queue(RuntimeConfig.model_validate_json(config_json)))
    os.close(arena.fd)
    return arena


def test_new_pod_has_the_long_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    config_json, pod = build_pod()

    arena = create_arena(config_json, get_shm_bytes(pod), monkeypatch)

    assert queue_rows(arena.config) == MAX_TABLE_ROWS
    assert arena.config.serving.queue_rows is None


def test_planner_counts_on_the_short_queue_that_a_small_volume_gets(monkeypatch: pytest.MonkeyPatch) -> None:
    config_json, _ = build_pod()
    config = RuntimeConfig.model_validate_json(config_json)
    serving = config.serving.model_copy(update={"queue_rows": SHORT_QUEUE_ROWS})
    bound = shared_memory_bound(config.model_copy(update={"serving": serving}))

    arena = create_arena(config_json, bound + MIB, monkeypatch)

    assert queue_rows(arena.config) == build_row_queue(TABLE.spec, None).rows == SHORT_QUEUE_ROWS
    assert arena.size <= bound
