"""The longer queue of a table changes no pod's identity, and fits with the operator or the runtime of release 4."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from ensemble_operator.inventory.node import parse_quantity
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.row_queue import build_row_queue
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.sizes import MAX_TABLE_ROWS, queue_rows, shared_memory_bound
from ensemble_runtime.shm.arena import Arena, fit_default_queue
from support.releases import extract_release
from support.sample_plans import DIGESTS, MIB, SETTINGS, UID, cpu, make_ensemble, make_plan

RELEASE_4 = "a490328a"
SHORT_QUEUE_ROWS = 8192
COLUMNS = [f"c{index}" for index in range(200)]
TABLE = make_ensemble(inputs=[{"name": "x", "datatype": "FP32", "shape": [len(COLUMNS)], "columns": COLUMNS}])
PLAN = make_plan([cpu("cpu0")], {("cpu0", member): 8 for member in DIGESTS})
DESCRIBE_TABLE = """
import json, sys
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests import revision
from ensemble_runtime.config import RuntimeConfig, sizes

spec, digests, config = json.load(sys.stdin)
config = RuntimeConfig.model_validate_json(config)
pod_revision = revision.hash_pod_revision(EnsembleSpec.model_validate_json(spec), digests)
json.dump([pod_revision, sizes.queue_rows(config), sizes.shared_memory_bound(config)], sys.stdout)
"""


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


@pytest.mark.lengthy
def test_either_plane_may_be_of_release_4(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = extract_release(RELEASE_4, tmp_path)
    config_json, pod = build_pod()
    request = json.dumps([TABLE.spec.model_dump_json(by_alias=True, exclude_defaults=True), DIGESTS, config_json])
    environment = os.environ | {"PYTHONPATH": f"{source / 'runtime'}:{source / 'operator'}"}
    command = [sys.executable, "-P", "-c", DESCRIBE_TABLE]
    output = subprocess.check_output(command, input=request, env=environment, text=True)
    old_revision, old_rows, old_bound = json.loads(output)

    # A pod's name follows from its revision and its plan, and the planner still counts on the short queue.
    assert pod["metadata"]["labels"][labels.REVISION] == old_revision
    assert build_row_queue(TABLE.spec, None).rows == old_rows == SHORT_QUEUE_ROWS
    # The old runtime fits a new pod.
    assert old_bound < shared_memory_bound(RuntimeConfig.model_validate_json(config_json)) <= get_shm_bytes(pod)
    # The new runtime fits an old pod.
    arena = create_arena(config_json, old_bound + MIB, monkeypatch)
    assert queue_rows(arena.config) == SHORT_QUEUE_ROWS
    assert arena.size <= old_bound
