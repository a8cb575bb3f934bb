"""The chart's GPU test on a real API server and scheduler, with the hook's environment and its ServiceAccount.

No kubelet runs here, so the tests end the GPU pods and supply their logs. `test_doctor_serving.py` runs the
command of those pods.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest
from kubernetes.config import kube_config

from ensemblectl.cli import gpu_test
from ensemblectl.clients.cluster import Cluster
from support.chart_values import STATED, of_kind
from support.testbed.helm import Helm, Object
from support.testbed.kwok import Kwok, device_class, gpu_node, node, resource_slice
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(120)

NAME = "ens-ensembles-test-gpu"
DRA = "gpu.nvidia.com"
OWN_NODES = {"gpu-test": "true"}
"""The other modules share the control plane, and may have nodes in it."""
Start = Callable[..., Future[int]]


@pytest.fixture
def namespace(kwok: Kwok) -> Iterator[str]:
    name = kwok.plane.namespace(enforce="restricted")
    yield name
    kwok.plane.admin.delete(f"/api/v1/namespaces/{name}")


@pytest.fixture
def add_nodes(kwok: Kwok) -> Iterator[Callable[..., None]]:
    names: list[str] = []

    def add(*nodes: Object) -> None:
        for manifest in nodes:
            manifest["metadata"]["labels"] |= OWN_NODES
        names.extend(kwok.add(*nodes))

    yield add
    kwok.remove(names)


@pytest.fixture
def expired(monkeypatch: pytest.MonkeyPatch) -> Event:
    """The program's time limit passes when this is set."""
    event = Event()
    clock = SimpleNamespace(monotonic=lambda: 1e9 if event.is_set() else 0.0, sleep=lambda _: event.wait(0.1))
    monkeypatch.setattr("ensemblectl.cluster.doctor.cluster.time", clock)
    return event


@pytest.fixture
def start(
    kwok: Kwok, helm: Helm, namespace: str, expired: Event, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Start]:
    """Create the hooks as Helm would, and run the program of their pod in a thread."""
    admin, hooks = kwok.plane.admin, []
    monkeypatch.setattr(Cluster, "log", lambda _, pod, container, lines: f"the log of {container}")

    def is_allowed(**attributes: str) -> bool:
        spec = {"user": f"system:serviceaccount:{namespace}:{NAME}", "resourceAttributes": attributes}
        review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec}
        return admin.request("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)["status"]["allowed"]

    def start(placement: dict[str, Any] | None = None, **values: Any) -> Future[int]:
        placement = {"nodeSelector": OWN_NODES} | (placement or {})
        values["tests"] = {"gpu": {"enabled": True, "placement": placement}}
        objects = helm.template(values, namespace=namespace)
        hooks.extend(admin.create(hook) for hook in objects if hook["metadata"]["name"] == NAME)
        (pod,) = of_kind(hooks, "Pod")
        for variable in pod["spec"]["containers"][0]["env"]:
            value = pod["metadata"]["uid"] if "valueFrom" in variable else variable.get("value", "")
            monkeypatch.setenv(variable["name"], value)
        for config_map in of_kind(objects, "ConfigMap"):
            if config_map["metadata"]["name"].endswith("-inventory"):
                monkeypatch.setenv("TEST_INVENTORY", str(tmp_path))
                for key, text in config_map["data"].items():
                    (tmp_path / key).write_text(text)
        kubeconfig = kwok.plane.kubeconfig(kwok.plane.service_account(namespace, NAME))
        monkeypatch.setattr(kube_config, "KUBE_CONFIG_DEFAULT_LOCATION", str(kubeconfig))
        wait_for(lambda: is_allowed(verb="get", resource="pods", subresource="log", namespace=namespace), "the Role")
        if of_kind(hooks, "ClusterRole"):
            wait_for(lambda: is_allowed(verb="list", resource="nodes"), "the ClusterRole")
        return executor.submit(gpu_test.main)

    with ThreadPoolExecutor(1) as executor:
        yield start
        expired.set()
    for hook in hooks:
        admin.delete(admin.path(hook))


def list_gpu_pods(kwok: Kwok, namespace: str) -> list[Object]:
    pods = kwok.plane.admin.items(f"/api/v1/namespaces/{namespace}/pods")
    return [pod for pod in pods if pod["metadata"]["name"].startswith(f"{NAME}-")]


def wait_for_pods(kwok: Kwok, namespace: str, *nodes: str) -> dict[str, Object]:
    """Return the GPU pods by node, once there is one on each of these nodes and on no other."""

    def by_node() -> dict[str, Object]:
        return {pod["spec"].get("nodeName"): pod for pod in list_gpu_pods(kwok, namespace)}

    wait_for(lambda: by_node().keys() == set(nodes), f"pods on {nodes}")
    return by_node()


def occupy_gpu(kwok: Kwok, namespace: str, node_name: str) -> None:
    security = {"runAsNonRoot": True, "allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    container = {
        "name": "training",
        "image": "training",
        "resources": {"limits": {"nvidia.com/gpu": "1"}},
        "securityContext": security | {"seccompProfile": {"type": "RuntimeDefault"}},
    }
    metadata = {"name": "training", "namespace": namespace}
    spec = {"nodeName": node_name, "containers": [container]}
    kwok.plane.admin.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})


def test_each_gpu_type_gets_a_pod_with_its_image_on_a_free_gpu(
    kwok: Kwok, namespace: str, add_nodes: Callable[..., None], start: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    old_driver = {"nvidia.com/cuda.driver-version.major": "535"}
    l4 = [gpu_node(name, "NVIDIA-L4", 1) for name in ("l4-busy", "l4-free")]
    add_nodes(*l4, gpu_node("l4-old", "NVIDIA-L4", 1, labels=old_driver), node("dra"))
    kwok.taint("l4-old", {"key": "team", "effect": "NoSchedule"}, {"key": "nvidia.com/gpu", "effect": "NoSchedule"})
    kwok.plane.admin.apply(device_class(DRA, DRA, "gpu"))
    kwok.plane.admin.create(resource_slice("dra", count=2))
    runtime_class = {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "handler": "nvidia"}
    kwok.plane.admin.apply(runtime_class | {"metadata": {"name": "gpu-test"}})
    occupy_gpu(kwok, namespace, "l4-busy")
    placement = {"tolerations": [{"key": "team", "operator": "Exists"}], "runtimeClassName": "gpu-test"}

    run = start(placement, **{"global": {"imagePullSecrets": ["pull"]}})

    pods = wait_for_pods(kwok, namespace, "l4-free", "l4-old", "dra")
    for pod in pods.values():
        kwok.finish(pod)
    assert run.result() == 0
    images = {name: pod["spec"]["containers"][0]["image"].rpartition("-")[2] for name, pod in pods.items()}
    assert images == {"l4-free": "full", "l4-old": "cuda12", "dra": "full"}
    assert [name for name, pod in pods.items() if "resourceClaims" in pod["spec"]] == ["dra"]
    for pod in pods.values():
        assert pod["spec"]["containers"][0]["command"] == ["ensemblectl", "doctor", "--serve"]
        assert (pod["spec"]["runtimeClassName"], pod["spec"]["imagePullSecrets"]) == ("gpu-test", [{"name": "pull"}])
    assert capsys.readouterr().out.count("the log of runtime") == 3
    wait_for(lambda: not list_gpu_pods(kwok, namespace), "the deletion of the pods")


def test_failed_pod_fails_the_test_of_a_namespaced_installation(
    kwok: Kwok, namespace: str, add_nodes: Callable[..., None], start: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    add_nodes(gpu_node("node-1", "NVIDIA-L4", 2))
    static = [STATED[0] | {"memoryMib": 16_384}]

    run = start({"nodeSelector": {}}, scope="Namespace", inventory={"static": static})

    kwok.finish(wait_for_pods(kwok, namespace, "node-1")["node-1"], exit_code=1)
    assert run.result() == 1
    assert "error   NVIDIA-L4: failed on node node-1 (Error)\n        the log of runtime" in capsys.readouterr().out


def test_every_gpu_type_that_cannot_be_tested_is_an_error(
    kwok: Kwok,
    namespace: str,
    add_nodes: Callable[..., None],
    start: Start,
    expired: Event,
    capsys: pytest.CaptureFixture[str],
) -> None:
    add_nodes(
        gpu_node("busy", "NVIDIA-L4", 1),
        gpu_node("tainted", "NVIDIA-A10", 1),
        gpu_node("ancient", "Tesla-K80", 1),
        gpu_node("driverless", "NVIDIA-H100", 0),
    )
    kwok.taint("tainted", {"key": "team", "effect": "NoSchedule"})
    occupy_gpu(kwok, namespace, "busy")
    gpus = {"type": "Tesla-T4", "count": 1, "memoryMib": 15_360}
    pool = {"name": "t4", "labels": OWN_NODES | {"pool": "t4"}, "gpus": gpus, "maxNodes": 1}

    run = start(inventory={"pools": [pool]})

    def count_unschedulable() -> int:
        return sum("conditions" in pod["status"] for pod in list_gpu_pods(kwok, namespace))

    wait_for(lambda: count_unschedulable() == 2, "the scheduler's verdict on the L4 and the T4")
    expired.set()
    assert run.result() == 1
    lines = capsys.readouterr().out.splitlines()
    errors = dict(line.removeprefix("error   ").split(": ", 1) for line in lines if line.startswith("error"))
    assert errors.keys() == {"NVIDIA-L4", "NVIDIA-A10", "Tesla-K80", "node driverless", "Tesla-T4, new node"}
    assert "Insufficient nvidia.com/gpu" in errors["NVIDIA-L4"]
    assert "Tainted: team" in errors["NVIDIA-A10"]
    assert "no runtime image supports" in errors["Tesla-K80"]


def test_cluster_without_gpus_is_an_error(start: Start, capsys: pytest.CaptureFixture[str]) -> None:
    assert start().result() == 1
    assert "GPU types: found none" in capsys.readouterr().out


def test_only_the_value_adds_hooks_and_keeps_the_pods_for_their_logs(helm: Helm) -> None:
    default, enabled = helm.template(), helm.template({"tests": {"gpu": {"enabled": True}}})

    added = [found for found in enabled if found["metadata"]["name"] == NAME]
    assert len(enabled) == len(default) + len(added)
    assert {found["metadata"]["annotations"]["helm.sh/hook"] for found in added} == {"test"}
    policies = [pod["metadata"]["annotations"]["helm.sh/hook-delete-policy"] for pod in of_kind(enabled, "Pod")]
    assert policies == ["before-hook-creation"] * 2
    (cluster_role,) = of_kind(added, "ClusterRole")
    granted = [(*rule["verbs"], *rule["resources"]) for rule in cluster_role["rules"]]
    assert granted == [("list", "nodes"), ("list", "resourceslices")]
