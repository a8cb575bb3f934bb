"""A cluster that tenants share with each other and with other workloads: priorities, quotas and node changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from support.sample_objects import FAST_FAILOVER
from support.testbed.client import Manifest
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import A100, Operator, Space, ensemble
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = ()
ONE = {"kinds": ["GPU"], "max": 1}
CLASSES = {"placeholder": -10, "important": 1000}
PREEMPTS = {"preemption": "LowerPriority", "placement": {"priorityClassName": "important"}}
GPU = "nvidia.com/gpu"
AddNodes = Callable[..., None]


@pytest.fixture(autouse=True, scope="module")
def priority_classes(kwok: Kwok) -> Iterator[None]:
    bodies = [
        {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": value}
        for name, value in CLASSES.items()
    ]
    for body in bodies:
        kwok.plane.admin.create(body)
    yield
    for body in bodies:
        kwok.plane.admin.delete(kwok.plane.admin.path(body))


@pytest.fixture
def add_nodes(kwok: Kwok) -> Iterator[AddNodes]:
    """Add nodes for one test."""
    names: list[str] = []
    yield lambda *nodes: names.extend(kwok.add(*nodes))
    kwok.remove(names)


@pytest.fixture
def other(kwok: Kwok, operator: Operator) -> Iterator[Space]:
    """A second tenant."""
    found = Space(kwok.plane, kwok.plane.namespace())
    found.profiles("a")
    yield found
    found.clear()
    kwok.plane.admin.delete(f"/api/v1/namespaces/{found.namespace}")


def apply(space: Space, name: str, **spec: Any) -> None:
    space.apply(name, {"a": 1.0}, devices=ONE, **spec)


def serve(space: Space, name: str, **spec: Any) -> set[str]:
    """Start an ensemble of one GPU per replica, and return the UIDs of its pods."""
    apply(space, name, **spec)
    space.wait(name, "UpToDate")
    return uids(space, name)


def uids(space: Space, name: str) -> set[str]:
    return {pod["metadata"]["uid"] for pod in space.pods(name)}


def homes(space: Space, name: str | None = None) -> set[str]:
    return {pod["spec"].get("nodeName", "") for pod in space.pods(name)}


def wait_for_message(space: Space, name: str, text: str) -> None:
    wait_for(lambda: text in space.condition(name, "Planned")[2], f"'{text}' in the Planned condition of {name}", 60)


def create_quota(space: Space, spec: Manifest) -> None:
    path = space.create("v1", "ResourceQuota", "team", spec)
    wait_for(lambda: "used" in space.plane.admin.get(path).get("status", {}), "the quota's status")


def test_spec_priority_does_not_count_across_namespaces(
    space: Space, other: Space, operator: Operator, add_nodes: AddNodes
) -> None:
    add_nodes(gpu_node("only", count=1))
    before = serve(other, "victim")
    apply(space, "greedy", priority=10**9, preemption="LowerPriority")
    space.wait("greedy", "Planned", "False")
    operator.idle(0.5)
    assert uids(other, "victim") == before and not space.pods()


def test_priority_class_preempts_by_eviction_within_the_budget(
    space: Space, other: Space, operator: Operator, add_nodes: AddNodes
) -> None:
    add_nodes(gpu_node("only", count=1))
    before = serve(other, "victim")
    selector = {"matchLabels": {"ensembles.dev/ensemble": "victim"}}
    budget = other.create("policy/v1", "PodDisruptionBudget", "own", {"minAvailable": 1, "selector": selector})
    apply(space, "urgent", **PREEMPTS)
    wait_for_message(space, "urgent", "PodDisruptionBudget")
    assert uids(other, "victim") == before and not space.pods()

    space.plane.admin.delete(budget)
    space.wait("urgent")
    wait_for(lambda: other.condition("victim", "Planned")[1] == "Preempted", "the victim's status")
    assert not other.pods()


@pytest.mark.parametrize("scoped", [False, True], ids=["quota", "scoped-quota"])
def test_quota_of_one_gpu_costs_others_one_pod(
    space: Space, other: Space, operator: Operator, add_nodes: AddNodes, scoped: bool
) -> None:
    """The scheduler does not interpret a scoped quota, so only the dry run can enforce it."""
    add_nodes(gpu_node("only", count=4))
    before = serve(other, "victim", replicas=4)
    scope = {"matchExpressions": [{"scopeName": "PriorityClass", "operator": "In", "values": ["important"]}]}
    create_quota(space, {"hard": {f"requests.{GPU}": "1"}, **({"scopeSelector": scope} if scoped else {})})
    apply(space, "urgent", replicas=4, **PREEMPTS)
    space.wait("urgent")
    wait_for_message(space, "urgent", "exceeded quota" if scoped else "quotas leave its namespace 0 GPUs")
    operator.idle(0.5)
    assert len(space.pods()) == 1 and len(uids(other, "victim") & before) == 3


def test_setting_restores_preemption_by_spec_priority(
    kwok: Kwok, space: Space, other: Space, operator: Operator, add_nodes: AddNodes
) -> None:
    add_nodes(gpu_node("only", count=1))
    serve(other, "victim")
    operator.program.kill()
    try:
        with Operator(kwok.plane, cross_namespace_preemption="SpecPriority"):
            serve(space, "trusted", priority=1, preemption="LowerPriority")
            assert not other.pods()
    finally:
        operator.start()


def test_only_init_container_of_profiling_pod_gets_the_secret(space: Space, add_nodes: AddNodes) -> None:
    add_nodes(gpu_node("only", count=1))
    body = ensemble("private", space.namespace, {"new": 1.0})
    body["spec"]["members"][0]["model"] = {"uri": "s3://models/new.onnx", "format": "ONNX", "secretName": "store"}
    space.plane.admin.apply(body)
    wait_for(lambda: bool(space.pods()), "the profiling pod")
    spec = space.pods()[0]["spec"]
    assert [container.get("envFrom") for container in spec["containers"]] == [None]
    assert [container["envFrom"] for container in spec["initContainers"]] == [[{"secretRef": {"name": "store"}}]]


def test_gpus_cannot_be_taken_outside_the_plan(space: Space, other: Space, add_nodes: AddNodes) -> None:
    add_nodes(gpu_node("only", count=2))
    apply(space, "greedy", placement={"resources": {"requests": {GPU: "2"}, "limits": {GPU: "2"}}})
    wait_for(lambda: "spec.placement.resources" in str(space.status("greedy")), "the field in a condition", 30)
    assert not space.pods()

    serve(space, "honest")
    (pod,) = space.pods()
    held = pod["metadata"]["annotations"]["ensembles.dev/devices"].replace("gpu0", "gpu1")
    spec = {"nodeName": "only", "containers": [{"name": "idle", "image": "idle"}]}
    labels, annotations = {"app.kubernetes.io/managed-by": "ensemble-operator"}, {"ensembles.dev/devices": held}
    lookalike = other.create("v1", "Pod", "lookalike", spec, labels=labels, annotations=annotations)
    try:
        serve(space, "second")
    finally:
        space.plane.admin.delete(lookalike)


def test_placeholder_yields_its_gpu_but_an_equal_pod_does_not(space: Space, other: Space, add_nodes: AddNodes) -> None:
    add_nodes(gpu_node("kept", count=1), gpu_node("warm", count=1))
    containers = [{"name": "pause", "image": "pause", "resources": {"limits": {GPU: "1", "memory": "510Gi"}}}]
    kept, warm = (
        other.create("v1", "Pod", node, {"nodeName": node, "priorityClassName": name, "containers": containers})
        for node, name in (("kept", "important"), ("warm", "placeholder"))
    )
    apply(space, "e", replicas=2, placement={"priorityClassName": "important"})
    space.wait("e", seconds=60)
    assert homes(space) == {"warm"} and space.condition("e", "Planned")[1] == "DoesNotFit"
    assert space.plane.admin.exists(kept) and not space.plane.admin.exists(warm)


def test_plan_fits_host_memory(space: Space, add_nodes: AddNodes) -> None:
    add_nodes(gpu_node("small", count=1, memory_mib=23_034, memory_gib=15))
    space.profiles("a", memory_mib=14_336)
    apply(space, "e")
    wait_for_message(space, "e", "host memory")
    assert not space.pods()

    points = [
        {"batchSize": 1, "seconds": 0.002, "memoryMib": 8192},
        {"batchSize": 8, "seconds": 0.004, "memoryMib": 14_336},
    ]
    path = f"/apis/ensembles.dev/v1alpha1/namespaces/{space.namespace}/modelprofiles/a-{A100.lower()}"
    space.plane.admin.merge(path, {"spec": {"points": points}})
    space.wait("e")
    assert '"batchSize":1}' in space.pods()[0]["metadata"]["annotations"]["ensembles.dev/cells"]


def test_replica_leaves_not_ready_node_only_after_its_grace_period(
    kwok: Kwok, space: Space, operator: Operator, add_nodes: AddNodes
) -> None:
    add_nodes(gpu_node("flaky", count=2))
    before = serve(space, "patient", rollout={"strategy": "Recreate"})
    serve(space, "hasty", placement=FAST_FAILOVER)
    add_nodes(gpu_node("spare", count=2))
    kwok.lose("flaky")
    wait_for(lambda: homes(space, "hasty") == {"spare"}, "the replica with a short toleration on the other node")
    assert uids(space, "patient") == before
    kwok.find("flaky")
    operator.idle(0.5)
    assert uids(space, "patient") == before


def test_pinned_pod_states_its_constraints_as_labels(space: Space, add_nodes: AddNodes) -> None:
    """Karpenter and Kueue read `nodeSelector` and `matchExpressions`, but not `matchFields`."""
    karpenter = {"pool": "karpenter", "karpenter.k8s.aws/instance-gpu-name": "a100"}
    add_nodes(gpu_node("plain", count=1, labels={"pool": "plain"}), gpu_node("managed", count=1, labels=karpenter))
    expected = {"plain": (f"{GPU}.product", A100), "karpenter": ("karpenter.k8s.aws/instance-gpu-name", "a100")}
    for pool, (key, value) in expected.items():
        serve(space, pool, placement={"nodeSelector": {"pool": pool}})
        (pod,) = space.pods(pool)
        required = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert required["nodeSelectorTerms"][0]["matchExpressions"] == [
            {"key": key, "operator": "In", "values": [value]}
        ]
        assert pod["spec"]["nodeSelector"] == {"pool": pool}
        disposable = pod["metadata"]["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"]
        assert set(disposable.split(",")) == {v["name"] for v in pod["spec"]["volumes"] if "emptyDir" in v}


def test_half_empty_nodes_are_consolidated(space: Space, operator: Operator, add_nodes: AddNodes) -> None:
    add_nodes(gpu_node("first", count=2), gpu_node("second", count=2))
    placement = {"annotations": {"cluster-autoscaler.kubernetes.io/safe-to-evict": "true"}}
    for name in "abcd":
        serve(space, name, placement=placement)
    by_node = {node: name for name in "abcd" for node in homes(space, name)}
    for name in by_node.values():
        space.delete(name)
    wait_for(lambda: len(space.pods()) == 2 and len(homes(space)) == 1, "both replicas on one node", 60)
    operator.idle(0.5)
    assert len(space.pods()) == 2 and len(homes(space)) == 1


def test_drain_that_spares_local_storage_succeeds_after_the_replica_moved(
    kwok: Kwok, space: Space, add_nodes: AddNodes
) -> None:
    """The GPU Operator's driver upgrade cordons the node, and by default deletes no pod that has an emptyDir."""
    add_nodes(gpu_node("upgraded", count=1))
    serve(space, "e")
    add_nodes(gpu_node("spare", count=1))
    kwok.cordon("upgraded")
    wait_for(lambda: homes(space) == {"spare"} and not kwok.pods("upgraded"), "the replica on the other node", 60)
    kwok.plane.kubectl("drain", "upgraded", "--ignore-daemonsets", "--timeout=20s")
