"""Manifests as `init` writes them, with the real operator: what an update may change, and who gets a GPU."""

from __future__ import annotations

import json
from typing import Any

import pytest

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.transforms import get_transform_key
from support.testbed.client import Manifest
from support.testbed.kwok import gpu_node, node
from support.testbed.operating import Operator, Space, digest, ensemble, profile, tree_ensemble
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = (gpu_node("imported-gpu", count=2), node("imported-cpu"))


def apply_with_profile(space: Space, **spec: Any) -> None:
    """Apply the ensemble `e`, and a profile of its transforms."""
    body = ensemble("e", space.namespace, {"a": 1.0}, **spec)
    key = get_transform_key(EnsembleSpec.model_validate_json(json.dumps(body["spec"])))[0]
    measured = profile(key[:10], space.namespace, "cpu-1", memory_mib=50)
    measured["spec"] |= {"model": {"sha256": key}, "transform": {"rowsPerItem": 1}}
    space.plane.admin.apply(measured)
    space.plane.admin.apply(body)


def declare_predictor(features: int, *columns: str) -> Manifest:
    table = {"name": "numbers", "datatype": "FP64", "shape": [len(columns)], "columns": columns}
    transform = {
        "type": "AutoGluon",
        "files": {"generator": {"uri": "https://models/generator.pkl", "sha256": digest(str(features))}},
        "allowPickle": True,
        "options": {"inputs": [table | {"columnTypes": ["Float"] * len(columns)}]},
    }
    return {"transforms": [transform], "inputs": [{"name": "features", "datatype": "FP64", "shape": [features]}]}


def declare_image(side: int) -> list[Manifest]:
    return [{"name": "image", "datatype": "UINT8", "shape": [side, side, 3]}]


def test_retrained_predictor_rolls_out_unless_its_columns_change(space: Space) -> None:
    for features in (128, 160):
        apply_with_profile(space, **declare_predictor(features, "age", "income"))
        space.wait("e", "UpToDate")

    apply_with_profile(space, **declare_predictor(160, "income", "age"))

    space.wait("e", "Accepted", "False")
    assert "column 'income' in place of 'age'" in space.condition("e", "Accepted")[2]


def test_model_size_behind_photo_may_change_but_photo_must_stay(space: Space, operator: Operator) -> None:
    for side in (32, 64):
        apply_with_profile(space, transforms=[{"type": "Photo"}], inputs=declare_image(side))
        space.wait("e", "UpToDate")
    operator.idle(0.3)
    pods = space.list_pod_uids("e")

    space.apply("e", {"a": 1.0}, inputs=declare_image(64))

    space.wait("e", "Accepted", "False")
    _, reason, message = space.condition("e", "Accepted")
    assert reason == "Invalid" and "input 'image'" in message and "image/jpeg" in message
    apply_with_profile(space, transforms=[{"type": "Photo"}], inputs=declare_image(64))
    space.wait("e", "UpToDate")
    assert space.list_pod_uids("e") == pods


def test_trees_get_no_gpu_for_profiling_or_serving(space: Space, operator: Operator) -> None:
    def list_gpu_counts() -> list[int]:
        limits = [pod["spec"]["containers"][0]["resources"]["limits"] for pod in space.pods("e")]
        return [int(limit.get("nvidia.com/gpu", 0)) for limit in limits]

    space.plane.admin.apply(tree_ensemble("e", space.namespace, "fold"))
    wait_for(lambda: space.pods("e"), "a profiling pod")
    operator.idle(0.3)
    assert list_gpu_counts() == [0]

    space.profiles("fold", seconds=0.001)  # as an earlier release measured it on the fast CPU of a GPU node
    space.profiles("fold", device_type="cpu-1", memory_mib=100)
    space.wait("e")
    assert set(list_gpu_counts()) == {0}
