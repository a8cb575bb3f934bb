"""Allocation, failure and preemption of simulated GPUs. Pods run up to the first CUDA call."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from support.testbed.images import RUNTIME
from support.testbed.machines import Machines
from support.testbed.operating import A100
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(600)  # the first test brings the cluster up
NODE = "node-3"
NO_CUDA = "this ONNX Runtime has no CUDA"
LOOK = """
import json
from ensemble_runtime.models.devices.nvidia import gpus
print(json.dumps([gpu.uuid for gpu in gpus()]))
"""
Make = Callable[..., Served]


def on_gpus(served: Make, name: str, **spec: Any) -> Served:
    """Apply an ensemble whose replicas each need one of the node's two GPUs."""
    placement = {"nodeSelector": {"kubernetes.io/hostname": NODE}}
    ensemble = served(name, 1, devices={"kinds": ["GPU"], "max": 1}, placement=placement, **spec)
    ensemble.profiles(A100)
    ensemble.apply()
    return ensemble


def gpus(ensemble: Served) -> dict[str, list[str]]:
    """Return the UUIDs of the GPUs that the kubelet assigned, by pod UID."""
    found = {}
    for pod in ensemble.space.items("pods", ensemble.name):
        containers = pod["status"].get("containerStatuses", ())
        resources = [r for container in containers for r in container.get("allocatedResourcesStatus", ())]
        found[pod["metadata"]["uid"]] = [one["resourceID"] for r in resources for one in r["resources"]]
    return found


def given(ensemble: Served, count: int) -> dict[str, list[str]]:
    """Wait until exactly this many pods have one GPU each, and return the UUIDs."""
    wait_for(lambda: list(map(len, gpus(ensemble).values())) == [1] * count, f"{count} pods on GPUs", 120)
    return gpus(ensemble)


def placed(ensemble: Served) -> dict[str, Any]:
    """Wait for the matrix's only row, which is absent while the pod is recreated."""
    found: list[dict[str, Any]] = []

    def there() -> bool:
        found[:] = ensemble.space.status(ensemble.name).get("matrix", ())
        return len(found) == 1

    wait_for(there, "one device in its matrix", 60)
    return found[0]


def wait_for_message(ensemble: Served, words: str) -> None:
    """Wait for a condition's message."""

    def said() -> str:
        return ensemble.space.condition(ensemble.name, "Degraded")[2]

    try:
        wait_for(lambda: words in said(), words, 60)
    except TimeoutError as error:
        raise TimeoutError(f"{error}; it says {said()}") from None


def test_pod_sees_own_gpu_and_is_replaced_when_it_fails(machines: Machines, served: Make) -> None:
    node = machines.nodes[NODE]
    one = on_gpus(served, "one")
    before = given(one, 1)
    ((own,),) = before.values()
    wait_for_message(one, f"container runtime ended with 69: member 'net-0': gpu0: {NO_CUDA}")
    row = placed(one)
    assert (row["node"], row["device"], row["type"], row["source"]) == (NODE, "gpu0", A100, "Labels")
    node.break_gpus(own)
    try:
        wait_for(lambda: not before.keys() & gpus(one).keys(), "the pod gone", 120)
        ((uuid,),) = given(one, 1).values()
        assert {uuid, own} == set(node.place.gpus)
        assert placed(one)["node"] == NODE
    finally:
        node.break_gpus()
        wait_for(lambda: node.allocatable("nvidia.com/gpu") == 2, "both GPUs back")


STANDS_IN = """
import signal, sys
from http.server import BaseHTTPRequestHandler, HTTPServer
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
class Well(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
HTTPServer(("", 8000), Well).serve_forever()
"""
"""A stand-in that reports readiness, because the runtime finds no CUDA here."""


@pytest.fixture
def standing_in(machines: Machines, room: str) -> Iterator[None]:
    """Make the namespace's pods become ready."""
    admin, group, name = machines.plane.admin, machines.plane.features.mutating, f"ready-{room}"
    pods = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
    command = json.dumps(["python", "-c", STANDS_IN])
    patch = f"""[JSONPatch{{op: "replace", path: "/spec/containers/0/command", value: {command}}}]"""
    spec = {
        "reinvocationPolicy": "Never",
        "matchConstraints": {"resourceRules": [pods]},
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}],
    }
    where = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": room}}}
    made = [
        {"apiVersion": group, "kind": kind, "metadata": {"name": name}, "spec": said}
        for kind, said in (
            ("MutatingAdmissionPolicy", spec),
            ("MutatingAdmissionPolicyBinding", {"policyName": name, "matchResources": where}),
        )
    ]
    for one in made:
        admin.create(one)
    modest = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    container = {"name": "c", "image": "i", "command": ["x"], "securityContext": modest}
    security = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    trial = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "trial", "namespace": room}}
    trial |= {"spec": {"containers": [container], "securityContext": security}}

    def counts() -> bool:
        return bool(admin.create(trial, dryRun="All")["spec"]["containers"][0]["command"] != ["x"])

    wait_for(counts, "the policy counts")
    yield
    for one in reversed(made):
        admin.delete(admin.path(one))


@pytest.mark.usefixtures("standing_in")
def test_plugin_or_kubelet_restart_moves_no_pod(machines: Machines, served: Make) -> None:
    """The kubelet reports no GPUs during the restart."""
    node = machines.nodes[NODE]
    one = on_gpus(served, "one")
    one.wait()
    before = given(one, 1)
    with node.without_gpu_driver():
        wait_for(lambda: node.allocatable("nvidia.com/gpu") == 0, "no GPU offered")
        other = on_gpus(served, "other")
        other.wait("Planned", "False")
        assert gpus(one) == before and one.space.condition("one", "Ready")[0] == "True"
    other.wait()
    assert gpus(one) == before and set(map(tuple, given(other, 1).values())).isdisjoint(map(tuple, before.values()))

    pods = {pod["metadata"]["uid"] for ensemble in (one, other) for pod in ensemble.pods()}
    node.restart_kubelet()
    wait_for(lambda: node.allocatable("nvidia.com/gpu") == 2, "both GPUs offered again")
    for ensemble in (one, other):
        ensemble.wait()
    assert {pod["metadata"]["uid"] for ensemble in (one, other) for pod in ensemble.pods()} == pods


@pytest.mark.slow
def test_a_pod_sees_the_gpu_that_it_claimed(machines: Machines, served: Make) -> None:
    """The pod claims a GPU by UUID, and the DRA driver injects it through CDI."""
    node = machines.add(claims=True)
    here = {"nodeSelector": {"kubernetes.io/hostname": node.name}, "devicePinning": "Strict"}
    claiming = served("claiming", 1, devices={"kinds": ["GPU"], "max": 1}, placement=here)
    claiming.profiles(A100, memory_mib=1024)
    claiming.apply()
    wait_for_message(claiming, f"container runtime ended with 69: member 'net-0': gpu-0: {NO_CUDA}")
    (pod,) = claiming.pods()
    (device,) = json.loads(pod["metadata"]["annotations"]["ensembles.dev/devices"])
    assert pod["spec"]["nodeName"] == node.name and device["uuid"] in node.place.gpus
    row = placed(claiming)
    assert (row["node"], row["device"], row["type"], row["source"]) == (node.name, "gpu-0", A100, "ResourceSlices")
    (other,) = set(node.place.gpus) - {device["uuid"]}
    assert seen_by_a_claim(machines, claiming.space.namespace) == [other], "the ensemble holds the first"
    claiming.delete()
    wait_for(lambda: not node.prepared(), "the claims given back")
    machines.remove(node.name)


@pytest.mark.usefixtures("standing_in")
@pytest.mark.slow
def test_two_ensembles_receive_the_same_gpu(machines: Machines, served: Make) -> None:
    """The DRA driver prepares one claim, and NVML shows its GPU in both pods."""
    node = machines.add(claims=True)
    here = {"nodeSelector": {"kubernetes.io/hostname": node.name}}
    both = [served(name, 1, devices={"kinds": ["GPU"], "sharing": "Namespace"}, placement=here) for name in ("a", "b")]
    for ensemble in both:
        ensemble.profiles(A100, memory_mib=1024)
        ensemble.apply()
    seen = []
    for ensemble in both:
        ensemble.wait()
        (pod,) = ensemble.pods()
        command = "exec", pod["metadata"]["name"], "-c", "runtime", "--", "python", "-c", LOOK
        seen.append(json.loads(machines.plane.kubectl(*command, namespace=ensemble.space.namespace)))
    assert seen[0] == seen[1] == [placed(both[0])["uuid"]] and len(node.prepared()) == 1
    for ensemble in both:
        ensemble.delete()
    wait_for(lambda: not node.prepared(), "the claim given back")
    machines.remove(node.name)


def seen_by_a_claim(machines: Machines, namespace: str) -> list[str]:
    """UUIDs of the GPUs that NVML shows in a pod that claims any one."""
    plane, meta = machines.plane, {"name": "look", "namespace": namespace}
    request = {"name": "gpu", "exactly": {"deviceClassName": "gpu.nvidia.com"}}
    claim = {"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": meta}
    plane.admin.create(claim | {"spec": {"devices": {"requests": [request]}}})
    container = {
        "name": "look",
        "image": RUNTIME,
        "command": ["python", "-c", LOOK],
        "resources": {"claims": [{"name": "gpu"}]},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec = {
        "containers": [container],
        "resourceClaims": [{"name": "gpu", "resourceClaimName": "look"}],
        "restartPolicy": "Never",
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
    }
    plane.admin.create({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec})
    plane.kubectl("wait", "pod/look", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=50s", namespace=namespace)
    found: list[str] = json.loads(plane.kubectl("logs", "look", namespace=namespace))
    plane.kubectl("delete", "pod/look", "resourceclaim/look", namespace=namespace)
    return found


@pytest.mark.slow
def test_preempted_ensemble_reports_it_and_recovers(machines: Machines, served: Make) -> None:
    assert len(machines.nodes[NODE].place.gpus) == 2
    first = on_gpus(served, "first", replicas=2)
    given(first, 2)
    late = on_gpus(served, "late")
    late.wait("Planned", "False")
    _, reason, message = late.space.condition("late", "Planned")
    assert reason == "DoesNotFit" and "the best node has no free device" in message and "taken" in message
    urgent = on_gpus(served, "urgent", priority=10, preemption="LowerPriority")
    given(urgent, 1)
    first.wait("Planned", "False")
    _, reason, message = first.space.condition("first", "Planned")
    assert reason == "Preempted" and f"{urgent.space.namespace}/urgent" in message
    (kept,) = given(first, 1)

    # Every ensemble gets its first replica before another one gets its second.
    urgent.delete()
    late.wait("Planned", "True")
    given(late, 1)
    assert first.space.condition("first", "Planned")[0] == "False"

    late.delete()
    first.wait("Planned", "True")
    assert kept in given(first, 2)
