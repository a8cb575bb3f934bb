"""Adapted pods, the tenants' limits, taints, quotas and ended pods, with the real operator and scheduler."""

from __future__ import annotations

import json
from typing import Any

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.util.termination_message import pack
from ensemblectl.running.score.job import JobOptions, build_scoring_job
from support.testbed.client import ApiError, Manifest
from support.testbed.kwok import Kwok, gpu_node, node
from support.testbed.operating import Operator, Space, ensemble, is_ready
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
TAINTED = {"spec": {"taints": [{"key": "nvidia.com/gpu", "value": "present", "effect": "NoSchedule"}]}}
NODES = (
    gpu_node("place-a", count=1, labels={"rack": "1"}) | TAINTED,
    gpu_node("place-b", count=1, labels={"rack": "2"}) | TAINTED,
    gpu_node("place-c", count=1, labels={"rack": "3"}) | TAINTED,
    node("place-cpu", cores=8, memory_gib=32),
    # It is the emptiest node, which kube-scheduler would choose.
    node("place-arm", cores=256, memory_gib=1024, labels={"kubernetes.io/arch": "arm64"}),
)
PROXY = "http://user:hidden-password@proxy.invalid:3128"
SETTINGS = {
    "custom_code_namespaces": "trusted-*",
    "allow_pickle": "false",
    "placement_env": "TEAM_*",
    "placement_mount_paths": "/srv",
    "placement_secrets": "licence",
    "runtime_https_proxy": PROXY,
}
ONE = {"a": 1.0}
PHOTOS: dict[str, Any] = {
    "transforms": [{"type": "Photo"}],
    "inputs": [{"name": "x", "datatype": "UINT8", "shape": [32, 32, 3]}],
}
ON_ONE_GPU = {"nodeSelector": {"rack": "1"}}


def select_racks(operator: str, *values: str) -> Manifest:
    return {"matchExpressions": [{"key": "rack", "operator": operator, "values": list(values)}]}


def build_affinity(required: Manifest, preferred: Manifest) -> Manifest:
    affinity = {
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [required]},
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": preferred}],
    }
    return {"nodeAffinity": affinity}


def mount(path: str, **source: Manifest) -> Manifest:
    return {"volumes": [{"name": "config", **source}], "volumeMounts": [{"name": "config", "mountPath": path}]}


def wait_for_nodes(space: Space, count: int = 1) -> list[Manifest]:
    """Return the namespace's pods, once there are so many and all have a node."""
    wait_for(lambda: ["nodeName" in pod["spec"] for pod in space.pods()] == [True] * count, "scheduled pods")
    return space.pods()


def test_every_kind_of_pod_gets_the_placement(space: Space, operator: Operator) -> None:
    space.plane.kubectl("label", "namespace", space.namespace, "pod-security.kubernetes.io/enforce=restricted")
    variable = {"name": "TEAM_KEY", "valueFrom": {"secretKeyRef": {"name": "licence", "key": "key"}}}
    affinity = build_affinity(select_racks("Gt", "1"), select_racks("In", "1", "3"))
    placement = {"env": [variable], "affinity": affinity, **mount("/srv/tables", configMap={"name": "tables"})}

    body = space.apply("serving", ONE, placement=placement)
    space.wait("serving")
    assert [pod["spec"]["nodeName"] for pod in space.pods()] == ["place-c"]
    space.apply("profiling", {"unprofiled": 1.0}, placement=placement, **PHOTOS)
    managed = [pod["spec"] for pod in wait_for_nodes(space, 3)]
    assert {pod["nodeName"] for pod in managed} == {"place-b", "place-c"}
    assert all({"name": "HTTPS_PROXY", "value": PROXY} in pod["containers"][0]["env"] for pod in managed)

    parsed = InferenceEnsemble.model_validate(body)
    job = build_scoring_job(parsed, (), ["s3://b/rows"], "s3://b/out", (), JobOptions(), PodSettings("onnx", "full"))
    job["metadata"]["namespace"] = space.namespace
    scoring = space.plane.admin.create(job, dryRun="All")["spec"]["template"]["spec"]
    for pod in (*managed, scoring):
        (container,) = pod["containers"]
        assert variable in container["env"]
        assert {"name": "user-config", "mountPath": "/srv/tables"} in container["volumeMounts"]
        required = pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert [term["matchExpressions"][-1]["operator"] for term in required["nodeSelectorTerms"]] == ["Gt"]

    affinity = build_affinity(select_racks("Lt", "2"), select_racks("In", "3"))
    space.apply("serving", ONE, placement=placement | {"affinity": affinity})
    wait_for(lambda: [pod["spec"].get("nodeName") for pod in space.pods("serving")] == ["place-a"], "the move")
    assert "hidden-password" not in json.dumps([operator.log(), space.events()])


def test_tenant_gets_no_more_than_the_administrator_allows(space: Space) -> None:
    rejected = {
        "python-path": ({"env": [{"name": "PYTHONPATH", "value": "/data"}]}, "PlacementNotAllowed", "env[0].name"),
        "preload": (mount("/etc/ld.so.preload", configMap={"name": "c"}), "PlacementNotAllowed", "mountPath"),
        "secret": (mount("/data", secret={"secretName": "other"}), "PlacementNotAllowed", "secretName"),
        "gpus": ({"env": [{"name": "NVIDIA_VISIBLE_DEVICES", "value": "all"}]}, "Invalid", "env[0].name"),
        "our-mount": (mount("/etc/ensemble", emptyDir={}), "Invalid", "mountPath"),
        "image": ({"image": "custom"}, "CustomCodeNotAllowed", "image"),
    }
    for name, (placement, _, _) in rejected.items():
        space.apply(name, ONE, placement=placement)
    pickled = ensemble("pickle", space.namespace, ONE)
    pickled["spec"]["members"][0]["model"]["allowPickle"] = True
    space.plane.admin.apply(pickled)
    rejected["pickle"] = ({}, "CustomCodeNotAllowed", "allowPickle")

    for name, (_, reason, field) in rejected.items():
        space.wait(name, "Accepted", "False")
        _, reported, message = space.condition(name, "Accepted")
        assert reported == reason and field in message
    assert not space.pods()

    host_path = ensemble("host", space.namespace, placement=mount("/data", hostPath={"path": "/data"}))
    with pytest.raises(ApiError, match="exactly one of configMap"):
        space.plane.admin.create(host_path, fieldValidation="Ignore")


def test_custom_code_runs_in_a_listed_namespace(space: Space) -> None:
    trusted = Space(space.plane, f"trusted-{space.namespace}")
    space.plane.kubectl("create", "namespace", trusted.namespace)
    try:
        trusted.profiles("a")
        trusted.apply("e", ONE, placement={"image": "custom", "env": [{"name": "PYTHONPATH", "value": "/data"}]})
        trusted.wait("e")
    finally:
        trusted.clear()
        space.plane.admin.delete(f"/api/v1/namespaces/{trusted.namespace}")


def test_cpu_replicas_stay_off_tainted_gpu_nodes(space: Space) -> None:
    space.profiles("a", device_type="cpu-1", memory_mib=100)
    body = ensemble("e", space.namespace, ONE, devices={}, replicas=4)
    body["spec"]["members"][0]["deviceKinds"] = ["CPU"]
    space.plane.admin.apply(body)

    for pod in wait_for_nodes(space, 4):
        assert pod["spec"]["nodeName"] == "place-cpu"
        assert "nvidia.com/gpu" not in json.dumps(pod["spec"].get("tolerations"))


def test_transforms_are_profiled_on_our_platform_and_fit_the_quota(space: Space, kwok: Kwok) -> None:
    quota = space.create("v1", "ResourceQuota", "cores", {"hard": {"requests.cpu": "8"}})
    wait_for(lambda: "used" in space.plane.admin.get(quota)["status"], "the quota's status")
    space.apply("e", ONE, **PHOTOS)
    (profiler,) = wait_for_nodes(space)
    assert profiler["spec"]["nodeName"] == "place-cpu"

    (config_map,) = space.items("configmaps", "e")
    record = {
        "digest": json.loads(config_map["data"]["request.json"])["digest"],
        "deviceType": "cpu-1",
        "precision": "FP32",
        "batchSize": 1,
        "seconds": 0.02,
        "memoryBytes": 50 * 2**20,
        "transform": {"item": "a photo", "rowsPerItem": 1.0, "itemBytes": 500_000, "files": {}},
    }
    kwok.finish(profiler, message=pack([record]))
    space.wait("e")
    (pod,) = filter(is_ready, space.pods())
    assert pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] == "7500m"


def test_ended_pod_with_a_finalizer_is_replaced_on_its_gpu(space: Space, operator: Operator, kwok: Kwok) -> None:
    space.apply("e", ONE, placement=ON_ONE_GPU)
    space.wait("e")
    (ended,) = space.pods()
    path = f"/api/v1/namespaces/{space.namespace}/pods/{ended['metadata']['name']}"
    space.plane.admin.merge(path, {"metadata": {"finalizers": ["kueue.x-k8s.io/managed"]}})
    try:
        kwok.finish(ended)
        wait_for(lambda: any(map(is_ready, space.pods())), "a replacement")
        space.wait("e", "UpToDate")
        replacement = space.list_pod_uids("e")
        assert space.plane.admin.get(path)["status"]["phase"] == "Succeeded"
    finally:
        space.plane.admin.merge(path, {"metadata": {"finalizers": None}})

    operator.restart()
    operator.idle()
    assert space.list_pod_uids("e") == replacement
