"""The operator never reduces serving capacity on its own initiative."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from support.testbed.client import Manifest
from support.testbed.kwok import Kwok, gpu_node, node
from support.testbed.operating import Operator, Space, digest, ensemble, is_ready
from support.testbed.processes import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
NODES = (gpu_node("steady-a", count=3), gpu_node("steady-b", count=3), node("steady-cores", cores=4))
ON = {
    body["metadata"]["name"]: {"nodeSelector": {"kubernetes.io/hostname": body["metadata"]["name"]}} for body in NODES
}


def uids(space: Space, name: str) -> dict[str, str]:
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in space.pods(name)}


def devices(space: Space, name: str) -> set[str]:
    return {row["device"] for row in space.status(name).get("matrix", ())}


def settled(space: Space, operator: Operator, name: str) -> dict[str, str]:
    space.wait(name)
    space.wait(name, "Progressing", "False")
    operator.idle()
    return uids(space, name)


def apply_anywhere(space: Space, name: str, **spec: Any) -> None:
    """Apply an ensemble whose members may run on GPUs and CPUs, and have profiles for both."""
    space.profiles("a", "b", device_type="cpu-1", seconds=0.02, memory_mib=64)
    body = ensemble(name, space.namespace, placement=ON["steady-a"], **spec)
    for member in body["spec"]["members"]:
        del member["deviceKinds"]
    space.plane.admin.apply(body)


@pytest.mark.parametrize("kinds", [None, ["GPU"]], ids=["by-default", "on-gpus"])
def test_device_plugin_restart_moves_and_reassigns_nothing(
    space: Space, operator: Operator, kwok: Kwok, kinds: list[str] | None
) -> None:
    apply_anywhere(space, "digits", devices={"max": 2} | ({"kinds": kinds} if kinds else {}))
    before = settled(space, operator, "digits")
    assert devices(space, "digits") == {"gpu0", "gpu1"}
    with kwok.without_plugin("steady-a"):
        operator.idle()
        space.apply("other", {"c": 1.0}, placement=ON["steady-a"])
        space.wait("other", "Planned", "False")
        operator.idle()
        assert uids(space, "digits") == before and space.condition("digits", "Ready")[0] == "True"
        operator.restart()
        operator.idle()
        assert uids(space, "digits") == before, "a new operator sees the same"
    space.wait("other")
    assert uids(space, "digits") == before and not devices(space, "other") & devices(space, "digits")


def test_restarted_operator_waits_for_missing_gpus(space: Space, operator: Operator, kwok: Kwok) -> None:
    apply_anywhere(space, "digits", devices={"max": 1})
    (pod,) = settled(space, operator, "digits")
    with kwok.without_plugin("steady-a"):
        operator.program.kill()
        space.plane.admin.delete(f"/api/v1/namespaces/{space.namespace}/pods/{pod}")
        wait_for(lambda: not space.items("pods"), "the pod is gone")
        operator.start()
        wait_for(lambda: "includes CPU" in space.condition("digits", "Planned")[2], "it waits for GPUs")
        assert not space.pods("digits")
    settled(space, operator, "digits")
    assert devices(space, "digits") == {"gpu0"}


def test_only_replica_expands_only_onto_free_devices(space: Space, operator: Operator) -> None:
    for name in ("first", "second"):
        space.apply(name, {"c": 1.0}, placement=ON["steady-b"])
        settled(space, operator, name)
    space.apply("digits", placement=ON["steady-b"])
    before = settled(space, operator, "digits")
    assert len(devices(space, "digits")) == 1

    space.delete("first")
    wait_for(lambda: not space.pods("first"), "the neighbour is gone")
    operator.idle()
    assert uids(space, "digits") == before, "one free device would have to be taken together with its own"

    space.delete("second")

    def moved() -> bool:
        pods = space.pods("digits")
        assert any(map(is_ready, pods)), "a pod serves at every moment"
        return len(pods) == 1 and not before.items() & uids(space, "digits").items()

    wait_for(moved, "it serves on two devices")
    settled(space, operator, "digits")
    assert len(devices(space, "digits")) == 2


def apply_on_cores(space: Space, name: str, *members: str, uri: str = "https://models/{}.onnx", **spec: Any) -> None:
    """Apply an ensemble whose members run only on CPU."""
    spec.setdefault("devices", {"kinds": ["CPU"]})
    body = ensemble(name, space.namespace, **spec)
    body["spec"]["members"] = [
        {
            "name": member,
            "model": {"uri": uri.format(member), "format": "ONNX", "sha256": digest(member)},
            "deviceKinds": ["CPU"],
            "batchSizes": [1, 8],
        }
        for member in members
    ]
    space.plane.admin.apply(body)


def policy(name: str, version: str) -> list[Manifest]:
    """A mesh: each pod of a namespace that is labelled so gets a proxy when it is admitted."""
    kind = {"apiVersion": version, "metadata": {"name": name}}
    pods = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
    patch = """[JSONPatch{op: "add", path: "/spec/containers/-", value: Object.spec.containers{
        name: "proxy", image: "proxy",
        resources: Object.spec.containers.resources{requests: {"cpu": "100m"}}}}]"""
    spec = {
        "reinvocationPolicy": "IfNeeded",
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [pods]},
        "matchConditions": [{"name": "once", "expression": "!object.spec.containers.exists(c, c.name == 'proxy')"}],
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}],
    }
    where = {"namespaceSelector": {"matchLabels": {"mesh": "on"}}}
    bound = {"policyName": name, "matchResources": where}
    return [
        {**kind, "kind": "MutatingAdmissionPolicy", "spec": spec},
        {**kind, "kind": "MutatingAdmissionPolicyBinding", "spec": bound},
    ]


@pytest.fixture
def meshed(kwok: Kwok, operator: Operator) -> Iterator[Space]:
    """A namespace whose pods get a proxy."""
    space, admin = Space(kwok.plane, kwok.plane.namespace()), kwok.plane.admin
    admin.merge(f"/api/v1/namespaces/{space.namespace}", {"metadata": {"labels": {"mesh": "on"}}})
    made = policy(f"proxies-{space.namespace}", kwok.plane.features.mutating)
    for body in made:
        admin.create(body)
    probe = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "probe", "namespace": space.namespace}}
    probe |= {"spec": {"containers": [{"name": "c", "image": "i"}]}}
    wait_for(lambda: len(admin.create(probe, dryRun="All")["spec"]["containers"]) == 2, "the policy is in force")
    yield space
    space.clear()
    for body in made:
        admin.delete(admin.path(body))
    admin.delete(f"/api/v1/namespaces/{space.namespace}")


def test_mesh_sidecars_do_not_block_any_ensemble(space: Space, meshed: Space) -> None:
    """On four cores, neither four plus a sidecar fit, nor two plus two plus a sidecar."""
    for one in (space, meshed):
        one.profiles("a", "b", "c", "d", device_type="cpu-1", memory_mib=64)
    here = {"placement": ON["steady-cores"], "rollout": {"replan": "Never"}}
    # Without `max`, it would take only two cores.
    apply_on_cores(meshed, "first", "a", "b", "c", "d", devices={"kinds": ["CPU"], "max": 4}, **here)
    meshed.wait("first")
    assert len(devices(meshed, "first")) == 3
    # The new pod first waits a third of the deadline for another node.
    impatient = here | {"rollout": {"replan": "Never", "progressTimeoutSeconds": 45}}
    apply_on_cores(meshed, "first", "a", "b", **impatient)
    meshed.wait("first", "Progressing", "False")
    wait_for(lambda: len(devices(meshed, "first")) == 2, "two cores are enough for it")
    apply_on_cores(space, "second", "c", "d", **here)
    space.wait("second")
    assert len(devices(space, "second")) == 1


def test_pod_follows_model_volume_affinity(space: Space) -> None:
    size = {"storage": "1Gi"}
    name = f"models-{space.namespace}"
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["steady-b"]}]}
    common = {"accessModes": ["ReadOnlyMany"], "storageClassName": ""}
    volume = {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name},
        "spec": {
            **common,
            "capacity": size,
            "local": {"path": "/models"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "claimRef": {"namespace": space.namespace, "name": "models"},
        },
    }
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "models", "namespace": space.namespace},
        "spec": {**common, "resources": {"requests": size}, "volumeName": name},
    }
    try:
        for body in (volume, claim):
            space.plane.admin.create(body)
        body = ensemble("digits", space.namespace, {"a": 1.0})
        body["spec"]["members"][0]["model"]["uri"] = "pvc://models/a.onnx"
        space.plane.admin.apply(body)
        space.wait("digits")
        assert {row["node"] for row in space.status("digits")["matrix"]} == {"steady-b"}
    finally:
        space.clear()
        for body in (claim, volume):
            space.plane.admin.delete(space.plane.admin.path(body))


def test_pod_rejected_by_kubelet_is_replanned(space: Space) -> None:
    """The topology manager finds no cores near the GPU, which the operator cannot foresee."""
    space.apply("pull-fails", {"a": 1.0})
    wait_for(lambda: [p for p in space.pods("pull-fails") if p["spec"].get("nodeName")], "a node")
    (pod,) = space.pods("pull-fails")
    home = pod["spec"]["nodeName"]
    wait_for(lambda: space.condition("pull-fails", "Degraded")[0] == "True", "it has not started")
    refused = {"phase": "Failed", "reason": "TopologyAffinityError", "message": "Resources cannot be allocated"}
    container = {"name": "runtime", "image": "i", "imageID": "", "ready": False, "restartCount": 0}
    waits = [{**container, "state": {"waiting": {"reason": "ContainerCreating"}}}]  # otherwise KWOK would restart it
    path = f"/api/v1/namespaces/{space.namespace}/pods/{pod['metadata']['name']}/status"
    space.plane.admin.merge(path, {"status": {**refused, "containerStatuses": waits}})
    wait_for(
        lambda: {row["node"] for row in space.status("pull-fails").get("matrix", ())} not in ({home}, set()), "moved"
    )
    wait_for(lambda: {p["spec"].get("nodeName") for p in space.pods("pull-fails")} not in ({home}, {None}), "its pod")


def test_quota_limits_plan_and_edit_replaces_in_place(space: Space) -> None:
    quota = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "one", "namespace": space.namespace}}
    space.plane.admin.create({**quota, "spec": {"hard": {"requests.nvidia.com/gpu": "1"}}})
    path = f"/api/v1/namespaces/{space.namespace}/resourcequotas/one"
    wait_for(lambda: space.plane.admin.get(path).get("status", {}).get("used"), "the quota counts")
    space.apply("digits")
    space.wait("digits", "UpToDate")
    before = uids(space, "digits")
    assert len(devices(space, "digits")) == 1

    space.apply("digits", {"a": 1.0, "b": 2.0})
    space.wait("digits", "UpToDate")
    assert not before.items() & uids(space, "digits").items()
