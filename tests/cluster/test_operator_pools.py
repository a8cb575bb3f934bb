"""Node pools that scale from zero, with the real operator and scheduler and a simulated autoscaler."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from ensemble_runtime.util.termination_message import pack
from support.testbed.autoscaler import Autoscaler, Group
from support.testbed.kwok import Kwok, gpu_node, node, resource_slice
from support.testbed.operating import A100, Operator, Space, digest
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = (node("pools-cores"),)
SETTINGS = {"static_inventory": "pools", "static_namespace": "default"}
LABELS = {"pool": "a100"}
TAINT = {"key": "nvidia.com/gpu", "value": "present", "effect": "NoSchedule"}
POOL = {
    "name": "a100",
    "labels": LABELS,
    "gpus": {"type": A100, "count": 2, "memoryMib": 40960},
    "cores": 16,
    "memoryMib": 65536,
    "maxNodes": 3,
}


APART = {"key": "claimed", "value": "", "effect": "NoSchedule"}
CLAIMED = {**POOL, "name": "claimed", "labels": {"pool": "claimed"}, "taints": [APART]}
"""A pool whose GPUs a DRA driver publishes."""


def template(count: int = 2) -> dict:
    return gpu_node("a100", count=count, labels=LABELS) | {"spec": {"taints": [TAINT]}}


@pytest.fixture(autouse=True, scope="module")
def pools(kwok: Kwok) -> Iterator[None]:
    """Return the operator's pool configuration."""
    marks = {"app.kubernetes.io/part-of": "ensembles"}
    metadata = {"name": "pools", "namespace": "default", "labels": marks}
    body = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "data": {"pools.yaml": json.dumps([POOL, CLAIMED])},
    }
    kwok.plane.admin.create(body)
    yield
    kwok.plane.admin.delete("/api/v1/namespaces/default/configmaps/pools")


def test_a_pool_grows_from_zero_and_shrinks_when_idle(kwok: Kwok, space: Space, operator: Operator) -> None:
    space.apply("digits")
    wait_for(lambda: space.condition("digits", "Progressing")[1] == "AwaitingNodes", "the status says so")
    assert "1 for pool a100" in space.condition("digits", "Progressing")[2]
    assert space.condition("digits", "Degraded")[0] == "False"
    wait_for(lambda: bool(space.pods("digits")), "the pending pod")
    (before,) = space.pods("digits")
    assert before["spec"]["nodeSelector"] == LABELS and "matchFields" not in str(before["spec"]["affinity"])

    group = Group("a100", template())
    with Autoscaler(kwok, group):
        space.wait("digits")
        (pod,) = space.pods("digits")
        assert pod["metadata"]["uid"] == before["metadata"]["uid"]
        assert group.nodes == [pod["spec"]["nodeName"]]
        operator.idle()
        assert [p["metadata"]["uid"] for p in space.pods("digits")] == [pod["metadata"]["uid"]]
        assert {row["node"] for row in space.status("digits")["matrix"]} == set(group.nodes)

        space.apply("digits", suspend=True)
        wait_for(lambda: not group.nodes, "the idle node removed")


def test_smaller_nodes_than_configured_are_replanned(kwok: Kwok, space: Space, operator: Operator) -> None:
    space.profiles("a", "b", memory_mib=30_000)
    space.apply("digits")
    wait_for(lambda: space.condition("digits", "Progressing")[1] == "AwaitingNodes", "the status says so")
    assert len(space.pods("digits")) == 1
    group = Group("a100", template(), comes=template(count=1))
    with Autoscaler(kwok, group, idle_seconds=20.0):
        space.wait("digits", "UpToDate")
        assert len(space.pods("digits")) == 2
        assert {pod["spec"]["nodeName"] for pod in space.pods("digits")} == set(group.nodes)
        kept = kwok.plane.admin.get("/api/v1/namespaces/default/configmaps/pools-learnt")
        assert json.loads(kept["data"]["learnt.json"]).popitem()[1]["gpus"]["count"] == 1


def measure(kwok: Kwok, space: Space, name: str, model: str, type_: str) -> None:
    """Wait for an ensemble's profiling pod, and let it finish."""

    def measuring() -> list[dict]:
        pods = [pod for pod in space.pods(name) if pod["spec"].get("nodeName")]
        return [pod for pod in pods if pod["metadata"]["labels"]["app.kubernetes.io/component"] == "profiler"]

    wait_for(lambda: bool(measuring()), "a profiling pod on its node")
    told = {"digest": digest(model), "deviceType": type_, "precision": "FP32", "seconds": 0.01, "memoryBytes": 2**30}
    kwok.finish(measuring()[0], message=pack([told | {"batchSize": size} for size in (1, 8)]))


def test_profiling_scales_pool_up(kwok: Kwok, space: Space, operator: Operator) -> None:
    space.apply("fresh", {"new": 1.0})
    wait_for(lambda: space.condition("fresh", "Progressing")[1] == "AwaitingNodes", "the status says so")
    assert space.condition("fresh", "Profiled")[1] == "AwaitingNodes"
    told = {(event["type"], event["involvedObject"]["kind"]) for event in space.events()}
    assert ("Warning", "InferenceEnsemble") not in told, "all is well"
    with Autoscaler(kwok, Group("a100", template()), idle_seconds=20.0):
        measure(kwok, space, "fresh", "new", A100)
        space.wait("fresh")


def test_a_pool_whose_gpus_a_dra_driver_publishes_grows_too(kwok: Kwok, space: Space, operator: Operator) -> None:
    """The DeviceClass backs the extended resource, so the scheduler claims a GPU exclusively."""
    of_gpus = {"cel": {"expression": "device.driver == 'gpu.nvidia.com'"}}
    spec = {"selectors": [of_gpus], "extendedResourceName": "nvidia.com/gpu"}
    about = {"apiVersion": "resource.k8s.io/v1", "kind": "DeviceClass", "metadata": {"name": "gpu.nvidia.com"}}
    kwok.plane.admin.apply({**about, "spec": spec})
    tolerations = [{"key": "claimed", "operator": "Exists"}]
    placement = {"nodeSelector": CLAIMED["labels"], "tolerations": tolerations}
    here = {"placement": placement, "devices": {"kinds": ["GPU"], "max": 1}}
    tainted = {"spec": {"taints": [APART]}}
    thought = gpu_node("claimed", count=2, labels=CLAIMED["labels"]) | tainted
    comes = node("claimed", labels=CLAIMED["labels"]) | tainted
    group = Group("claimed", thought, comes=comes, publishes=lambda name: resource_slice(name, count=2))
    space.apply("first", {"a": 1.0}, **here)
    with Autoscaler(kwok, group, idle_seconds=20.0):
        space.wait("first", "UpToDate")
        before = [pod["metadata"]["uid"] for pod in space.pods("first")]
        space.apply("second", {"b": 1.0}, **here)
        space.wait("second", "UpToDate")
        operator.idle()
        assert len(group.nodes) == 1, "there was a GPU left"
        assert [pod["metadata"]["uid"] for pod in space.pods("first")] == before
        space.clear()


def test_other_gpu_than_configured_is_profiled_and_used(kwok: Kwok, space: Space, operator: Operator) -> None:
    """This test runs last, because the operator remembers the pool's observed shape."""
    space.apply("never-ready", {"a": 1.0})
    wait_for(lambda: space.condition("never-ready", "Progressing")[1] == "AwaitingNodes", "the status says so")
    other = gpu_node("a100", "NVIDIA-L4", 2, 23_034, labels=LABELS) | {"spec": {"taints": [TAINT]}}
    with Autoscaler(kwok, Group("a100", template(), comes=other), idle_seconds=60.0):
        measure(kwok, space, "never-ready", "a", "NVIDIA-L4")
        wait_for(
            lambda: {row["type"] for row in space.status("never-ready").get("matrix", ())} == {"NVIDIA-L4"},
            "a plan for what came",
        )
        wait_for(lambda: [p["spec"].get("nodeName") for p in space.pods("never-ready")] not in ([], [None]), "its pod")
