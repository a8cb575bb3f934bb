"""Profiling, with the real operator and API server."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from ensemble_operator.manifests.objects import make_profiling_name
from ensemble_runtime.util.termination_message import pack
from support.testbed.client import Manifest
from support.testbed.controlplane import ControlPlane
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import A100, ENSEMBLES, Operator, Space, digest, ensemble, profile
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = (gpu_node("measure-a", count=4), gpu_node("measure-b", count=4))


def measuring(space: Space, name: str, but_on: str = "") -> Manifest:
    """Wait until an ensemble's profiling pod is scheduled, optionally on another node than the given one."""

    def there() -> list[Manifest]:
        return [p for p in space.items("pods", name) if p["spec"].get("nodeName") not in (None, but_on)]

    wait_for(lambda: len(there()) == 1, "a profiling pod on a node")
    (pod,) = there()
    return pod


def test_missing_profile_is_measured_and_stored(space: Space, operator: Operator, kwok: Kwok) -> None:
    space.apply("fresh", {"new": 1.0})
    pod = measuring(space, "fresh")
    assert pod["metadata"]["labels"]["app.kubernetes.io/component"] == "profiler"
    space.wait("fresh", "Profiled", "False")
    assert space.condition("fresh", "Profiled")[1] == "Profiling"

    points = [
        {
            "digest": digest("new"),
            "deviceType": A100,
            "precision": "FP32",
            "batchSize": size,
            "seconds": 0.01,
            "memoryBytes": 2**30,
        }
        for size in (1, 8)
    ]
    kwok.finish(pod, message=pack(points))

    space.wait("fresh")
    operator.idle()
    assert space.condition("fresh", "Profiled")[:2] == ("True", "Measured")
    assert [p["metadata"]["labels"]["app.kubernetes.io/component"] for p in space.pods("fresh")] == ["shard"]
    wait_for(lambda: len(space.made("fresh")["configmaps"]) == 1, "the measurement's own is gone")
    profiles = space.plane.admin.items(f"{ENSEMBLES}/namespaces/{space.namespace}/modelprofiles")
    (kept,) = [p for p in profiles if p["spec"]["model"]["sha256"] == digest("new")]
    assert [p["batchSize"] for p in kept["spec"]["points"]] == [1, 8] and "ownerReferences" not in kept["metadata"]


def test_pair_profile_is_measured_stored_and_used(space: Space, operator: Operator, kwok: Kwok) -> None:
    """The recurrent member fits a GPU only with some of its operators on a CPU."""
    for kind, memory_mib in ((A100, 45_000), ("cpu-1", 600_000)):
        space.profiles("rnn", device_type=kind, memory_mib=memory_mib)
    wanted = ensemble("split", space.namespace, {"rnn": 1.0}, devices={"kinds": ["GPU", "CPU"]})
    member = {"partition": {"objective": "Memory", "latencyMs": 50}, "deviceKinds": ["GPU", "CPU"]}
    wanted["spec"]["members"][0] |= member
    space.plane.admin.apply(wanted)
    pod = measuring(space, "split")
    assert pod["metadata"]["labels"]["app.kubernetes.io/component"] == "profiler"
    held = json.loads(pod["metadata"]["annotations"]["ensembles.dev/devices"])
    assert [device["type"] for device in held] == [A100, "cpu-1"]
    (container,) = pod["spec"]["containers"]
    assert "partition" in container["command"] and container["resources"]["limits"]["cpu"] == "2"

    point = {"digest": digest("rnn"), "deviceType": f"{A100}:cpu-1", "precision": "FP32", "seconds": 0.01}
    found = [point | {"batchSize": size, "memoryBytes": 9_000 * 2**20, "secondBytes": 1_500 * 2**20} for size in (1, 8)]
    kwok.finish(pod, message=pack(found))
    space.wait("split")
    (served,) = space.pods("split")
    held = json.loads(served["metadata"]["annotations"]["ensembles.dev/devices"])
    assert sorted(device["type"] for device in held) == [A100, "cpu-1"]
    profiles = space.plane.admin.items(f"{ENSEMBLES}/namespaces/{space.namespace}/modelprofiles")
    (kept,) = [p for p in profiles if p["spec"]["deviceType"] == f"{A100}:cpu-1"]
    assert kept["spec"]["partition"] == {"objective": "Memory", "latencyMs": 50}
    assert [p["secondMemoryMib"] for p in kept["spec"]["points"]] == [1_500, 1_500]


def test_profiling_moves_off_lost_node(space: Space, operator: Operator, kwok: Kwok) -> None:
    space.apply("moves", {"moved": 1.0})
    lost = measuring(space, "moves")["spec"]["nodeName"]
    kwok.lose(lost)
    try:
        pod = measuring(space, "moves", but_on=lost)
        point = {"digest": digest("moved"), "deviceType": A100, "precision": "FP32", "seconds": 0.01}
        kwok.finish(pod, message=pack([point | {"batchSize": size, "memoryBytes": 2**30} for size in (1, 8)]))
        space.wait("moves")
    finally:
        kwok.find(lost)


def test_profiling_resumes_when_nodes_return(space: Space, operator: Operator, kwok: Kwok, nodes: list[str]) -> None:
    space.apply("waits", {"kept": 1.0})
    measuring(space, "waits")
    try:
        for name in nodes:
            kwok.lose(name)
        wait_for(lambda: not space.items("pods", "waits"), "the end of a pod that measures nothing")
        wait_for(lambda: "2 NotReady" in space.condition("waits", "Planned")[2], "the condition names what is missing")
    finally:
        for name in nodes:
            kwok.find(name)
    measuring(space, "waits")


@pytest.fixture
def meshed(namespace: str, control_plane: ControlPlane) -> Iterator[None]:
    """A namespace in which admission adds a proxy to every pod, the first of its containers."""
    label, name = {"mesh": namespace}, f"mesh-{namespace}"
    control_plane.admin.merge(f"/api/v1/namespaces/{namespace}", {"metadata": {"labels": label}})
    proxy = "{name: 'proxy', image: 'proxy', resources: {requests: {'cpu': '100m'}}}"
    patch = f"""[JSONPatch{{op: "add", path: "/spec/containers/0", value: Object.spec.containers{proxy}}}]"""
    patch = patch.replace("resources: {requests", "resources: Object.spec.containers.resources{requests")
    spec = {
        "matchConstraints": {
            "resourceRules": [
                {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
            ]
        },
        "matchConditions": [{"name": "once", "expression": "!object.spec.containers.exists(c, c.name == 'proxy')"}],
        "reinvocationPolicy": "IfNeeded",
        "failurePolicy": "Fail",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}],
    }
    policy = {
        "apiVersion": control_plane.features.mutating,
        "kind": "MutatingAdmissionPolicy",
        "metadata": {"name": name},
        "spec": spec,
    }
    where = {"matchResources": {"namespaceSelector": {"matchLabels": label}}}
    binding = {**policy, "kind": "MutatingAdmissionPolicyBinding", "spec": {"policyName": name, **where}}
    for made in (policy, binding):
        control_plane.admin.create(made)

    def joins() -> bool:
        trial = {"metadata": {"name": "trial", "namespace": namespace}, "apiVersion": "v1", "kind": "Pod"}
        trial |= {"spec": {"containers": [{"name": "runtime", "image": "runtime"}]}}
        return len(control_plane.admin.create(trial, dryRun="All")["spec"]["containers"]) == 2

    wait_for(joins, "the proxy joins pods")
    yield
    for made in (binding, policy):
        control_plane.admin.delete(control_plane.admin.path(made))


def test_profiling_finishes_despite_mesh_sidecar(meshed: None, space: Space, operator: Operator, kwok: Kwok) -> None:
    space.apply("meshed", {"beside": 1.0})
    pod = measuring(space, "meshed")
    assert [c["name"] for c in pod["spec"]["containers"]] == ["proxy", "runtime"]
    point = {"digest": digest("beside"), "deviceType": A100, "precision": "FP32", "seconds": 0.01}
    kwok.finish(pod, message=pack([point | {"batchSize": size, "memoryBytes": 2**30} for size in (1, 8)]), alone=True)
    space.wait("meshed")
    (served,) = space.pods("meshed")
    assert served["metadata"]["labels"]["app.kubernetes.io/component"] == "shard"


def test_wrong_uri_affects_only_its_ensemble(space: Space, operator: Operator, kwok: Kwok) -> None:
    """Two ensembles use the same digest, and the first has a wrong URI."""
    wrong = ensemble("a-typo", space.namespace, {"shared": 1.0})
    wrong["spec"]["members"][0]["model"]["uri"] = "https://models/shraed.onnx"
    space.plane.admin.apply(wrong)
    kwok.finish(measuring(space, "a-typo"), 66, "cannot fetch https://models/shraed.onnx: 404")
    wait_for(lambda: space.condition("a-typo", "Profiled")[1] == "ProfilingFailed", "the condition")

    space.apply("right", {"shared": 1.0})
    point = {"digest": digest("shared"), "deviceType": A100, "precision": "FP32", "seconds": 0.01}
    kwok.finish(measuring(space, "right"), message=pack([point | {"batchSize": 8, "memoryBytes": 2**30}]))
    space.wait("right")


def test_profiling_preserves_points_of_other_ensemble(space: Space, operator: Operator, kwok: Kwok) -> None:
    """Two ensembles allow different batch sizes of one model, and must not overwrite each other's points."""
    point = {"digest": digest("both"), "deviceType": A100, "precision": "FP32", "seconds": 0.01}
    for name, size in (("small", 1), ("large", 32)):
        wanted = ensemble(name, space.namespace, {"both": 1.0})
        wanted["spec"]["members"][0]["batchSizes"] = [size]
        space.plane.admin.apply(wanted)
        wait_for(lambda: space.items("pods", name), "a profiling pod")  # noqa: B023
        kwok.finish(measuring(space, name), message=pack([point | {"batchSize": size, "memoryBytes": 2**30}]))
        space.wait(name)
    operator.idle()
    assert space.condition("small", "Profiled")[0] == space.condition("large", "Profiled")[0] == "True"


def test_one_model_is_measured_for_each_size_of_its_rows(space: Space, operator: Operator, kwok: Kwok) -> None:
    """Rows have 16 and 512 tokens. The first release measured the 16 without recording the size."""
    old = profile("texts", space.namespace)
    old["metadata"]["labels"] = {"app.kubernetes.io/managed-by": "ensemble-operator"}
    space.plane.admin.apply(old)
    # It must also sort first by name, because creation times have a resolution of one second.
    space.apply("brief", {"texts": 1.0}, inputs=[{"name": "x", "datatype": "INT64", "shape": [16]}])
    space.wait("brief")
    space.apply("long", {"texts": 1.0}, inputs=[{"name": "x", "datatype": "INT64", "shape": [512]}])
    point = {"digest": digest("texts"), "deviceType": A100, "precision": "FP32", "seconds": 0.5}
    kwok.finish(measuring(space, "long"), message=pack([point | {"batchSize": 1, "memoryBytes": 2**30}]))
    space.wait("long")
    operator.idle()
    components = [pod["metadata"]["labels"]["app.kubernetes.io/component"] for pod in space.pods()]
    assert components == ["shard", "shard"], "the older one keeps what is known"
    profiles = space.plane.admin.items(f"{ENSEMBLES}/namespaces/{space.namespace}/modelprofiles")
    kept = [p["spec"] for p in profiles if p["spec"]["model"]["sha256"] == digest("texts")]
    assert sorted(spec.get("rowBytes", 0) for spec in kept) == [0, 8 * 512]


def test_failed_profiling_reports_reason_and_backs_off(space: Space, operator: Operator, kwok: Kwok) -> None:
    space.apply("broken", {"gone": 1.0})
    kwok.finish(measuring(space, "broken"), 66, "cannot fetch https://models/gone.onnx: 404")

    wait_for(lambda: space.condition("broken", "Profiled")[1] == "ProfilingFailed", "the condition")
    operator.idle()
    assert (
        "gone on NVIDIA-A100-SXM4-40GB: cannot fetch https://models/gone.onnx: 404"
        in space.condition("broken", "Profiled")[2]
    )
    assert not space.pods("broken")


@pytest.mark.parametrize("layers", [[], [{"digest": "a" * 12, "time": 0.9, "weights": 0.9}]], ids=["folds", "backbone"])
def test_fusion_costs_are_measured_while_serving(space: Space, operator: Operator, kwok: Kwok, layers: list) -> None:
    """Profiles of the first release are extended one at a time, and no pod restarts."""
    names = ("one", "two")
    for name in names:
        old = profile(name, space.namespace, "cpu-1", seconds=1e-4, memory_mib=10)
        old["metadata"]["labels"] = {"app.kubernetes.io/managed-by": "ensemble-operator"}
        if name == "two":  # the operator's own name, so that it extends this profile
            old["metadata"]["name"] = make_profiling_name((digest(name), "cpu-1", "FP32", None))
        space.plane.admin.apply(old)
    wanted = ensemble("folds", space.namespace, dict.fromkeys(names, 1.0), devices={"kinds": ["CPU"]})
    for member in wanted["spec"]["members"]:
        member["deviceKinds"] = ["CPU"]
    space.plane.admin.apply(wanted)
    space.wait("folds")
    assert space.condition("folds", "Profiled")[1] == "Measured"

    def pods(component: str) -> list[Manifest]:
        own = space.pods("folds")
        return [pod for pod in own if pod["metadata"]["labels"]["app.kubernetes.io/component"] == component]

    serving = {pod["metadata"]["uid"] for pod in pods("shard")}
    for _ in names:
        wait_for(lambda: [p for p in pods("profiler") if p["spec"].get("nodeName")], "a profiling pod on a node")
        (pod,) = pods("profiler")
        request = space.plane.admin.get(f"/api/v1/namespaces/{space.namespace}/configmaps/{pod['metadata']['name']}")
        asked = json.loads(request["data"]["request.json"])
        found = {"digest": asked["members"][0]["model"]["sha256"], "deviceType": "cpu-1", "precision": "FP32"}
        found |= {"architecture": "1" * 16, "layers": layers}
        kwok.finish(pod, message=pack([found | known | {"furtherSeconds": 3e-5} for known in asked["known"]]))
        wait_for(lambda gone=pod: gone["metadata"]["name"] not in str(pods("profiler")), "its end")
    operator.idle()
    assert serving and not pods("profiler")
    assert {pod["metadata"]["uid"] for pod in pods("shard")} == serving
    profiles = space.plane.admin.items(f"{ENSEMBLES}/namespaces/{space.namespace}/modelprofiles")
    assert [p["spec"]["architecture"] for p in profiles if "architecture" in p["spec"]] == ["1" * 16] * 2
    assert [p["spec"]["layers"] for p in profiles if "layers" in p["spec"]] == [layers] * 2
