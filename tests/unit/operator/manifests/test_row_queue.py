"""The planner gets the queue that the runtime will have."""

from __future__ import annotations

import pytest
import yaml

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import build_table
from ensemble_runtime.config import DeviceKind, Listen
from ensemble_runtime.config.capacity.sizes import queue_rows

DIGEST = "a" * 64
WINDOWS = {"type": "SlidingWindows", "options": {"convention": "nnUNet", "channels": "First"}}
SCANS = {
    "inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 128, 128, 128]}],
    "outputs": [{"name": "y", "datatype": "FP32", "shape": [2, 128, 128, 128], "kind": "Regression"}],
    "transforms": [WINDOWS],
}
ROWS = {
    "inputs": [{"name": "x", "datatype": "UINT8", "shape": [224, 224, 3]}],
    "outputs": [{"name": "y", "datatype": "FP32", "shape": [1000]}],
}


@pytest.mark.parametrize(
    ("spec", "is_ordered"),
    [
        pytest.param(SCANS, True, id="scans"),
        pytest.param(SCANS | {"serving": {"queueRows": 8}}, True, id="scans with queueRows"),
        pytest.param(ROWS | {"transforms": [{"type": "Photo"}]}, False, id="photos"),
        pytest.param(ROWS, False, id="rows"),
    ],
)
def test_problem_has_the_queue_of_the_runtime(spec, is_ordered):
    model = {"uri": "https://h/m.onnx", "format": "ONNX", "sha256": DIGEST}
    digests = {"a": DIGEST, "b": DIGEST}
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    document = head | {"spec": spec | {"members": [{"name": name, "model": model} for name in digests]}}
    ensemble = load_manifest(yaml.safe_dump(document), folder="/").ensemble
    gpu = Device("gpu0", "local", DeviceKind.GPU, "A100", 2**34, uuid="GPU-1")
    profiles = build_table([Profile(DIGEST, "A100", "FP32", (Point(1, 0.01, 2**20),))])

    problem = build_problem(ensemble.spec, digests, [gpu], profiles)

    config = build_local_config(ensemble, digests, make_plan(problem), Listen())
    assert (problem.queue.rows, problem.queue.is_ordered) == (queue_rows(config), is_ordered)
