"""An ensemble with a transform, with the real operator and API server."""

from __future__ import annotations

import json

import pytest

from ensemble_runtime.util.termination_message import pack
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import ENSEMBLES, Operator, Space
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = (gpu_node("photos-a", count=8, cores=65),)
"""Each GPU comes with 7 cores for transforms."""


def test_transform_is_profiled_and_gets_its_cores(space: Space, operator: Operator, kwok: Kwok) -> None:
    space.profiles("photo-net")
    inputs = [{"name": "x", "datatype": "UINT8", "shape": [32, 32, 3]}]
    objective = {"itemShape": [1080, 1920]}
    space.apply("photos", {"photo-net": 1.0}, transforms=[{"type": "Photo"}], inputs=inputs, objective=objective)

    wait_for(lambda: [p for p in space.items("pods", "photos") if p["spec"].get("nodeName")], "the profiling pod")
    (profiler,) = space.items("pods", "photos")
    (container,) = profiler["spec"]["containers"]
    assert "profile-transforms" in container["command"] and "nvidia.com/gpu" not in container["resources"]["requests"]
    space.wait("photos", "Profiled", "False")
    (config_map,) = space.items("configmaps", "photos")
    request = json.loads(config_map["data"]["request.json"])
    assert request["itemShape"] == [1080, 1920]
    record = {
        "digest": request["digest"],
        "deviceType": "cpu-1",
        "precision": "FP32",
        "batchSize": 1,
        "seconds": 0.1,
        "memoryBytes": 50 * 2**20,
        "transform": {"item": "a photo", "rowsPerItem": 1.0, "itemBytes": 500_000, "files": {}},
    }
    kwok.finish(profiler, message=pack([record]))

    space.wait("photos")
    operator.idle()
    profiles = space.plane.admin.items(f"{ENSEMBLES}/namespaces/{space.namespace}/modelprofiles")
    (stored,) = [profile["spec"] for profile in profiles if "transform" in profile["spec"]]
    assert (stored["transform"]["rowsPerItem"], stored["points"][0]["seconds"]) == (1, 0.1)
    (pod,) = space.pods("photos")
    assert pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] == "7500m"
    status = space.status("photos")
    assert status["bottleneck"].startswith("transform Photo") and status["rate"] == pytest.approx(70, rel=0.05)

    operator.restart()
    operator.idle()
    assert space.list_pod_uids("photos") == {pod["metadata"]["uid"]}
