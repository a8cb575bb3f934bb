"""Nodes that admission rules out, and GPUs that are no longer offered, with the real API server and scheduler."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

from support.testbed.history import Recording
from support.testbed.kwok import Kwok, device_class, gpu_node, node, resource_slice
from support.testbed.operating import Operator, Space, is_ready
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
TAINT = {"key": "dedicated", "value": "sandbox", "effect": "NoExecute"}
NODES = (
    *(gpu_node(f"admit-a{index}", count=1, labels={"group": "others"}) for index in range(4)),
    gpu_node("admit-ours", count=1, labels={"group": "ours"}),
    gpu_node("admit-sandbox", count=1, labels={"group": "sandbox"}) | {"spec": {"taints": [TAINT]}},
    node("admit-dra", cores=8, memory_gib=64, labels={"group": "dra"}),
)
ONE = {"a": 1.0}


def confine(space: Space, group: str) -> None:
    """Give the namespace a node selector, and wait until the API server's cache has it."""
    annotation = f"scheduler.alpha.kubernetes.io/node-selector=group={group}"
    space.plane.kubectl("annotate", "--overwrite", "namespace", space.namespace, annotation)
    wait_for(lambda: get_admitted_group(space) == group, "the namespace's node selector")


def get_admitted_group(space: Space) -> str | None:
    metadata = {"name": "probe", "namespace": space.namespace}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata}
    pod["spec"] = {"containers": [{"name": "main", "image": "none"}]}
    return space.plane.admin.create(pod, dryRun="All")["spec"].get("nodeSelector", {}).get("group")


def count_pods(recording: Recording) -> int:
    return len({pod["metadata"]["uid"] for pods in recording.replay() for pod in pods})


def test_first_pod_starts_on_a_node_of_its_namespace(space: Space) -> None:
    confine(space, "nowhere")
    recording = Recording(space, "pods")
    space.apply("e", ONE)
    wait_for(lambda: "group=nowhere" in space.condition("e", "Planned")[2], "the selector in the status")

    confine(space, "ours")
    space.apply("e", ONE, priority=1)
    space.wait("e")

    assert [pod["spec"]["nodeName"] for pod in space.pods()] == ["admit-ours"]
    assert count_pods(recording) == 1


def test_runtime_class_selects_and_opens_a_tainted_node(space: Space, operator: Operator) -> None:
    scheduling = {"nodeSelector": {"group": "sandbox"}, "tolerations": [TAINT]}
    body = {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": space.namespace}}
    space.plane.admin.create(body | {"handler": "sandbox", "scheduling": scheduling})
    recording = Recording(space, "pods")
    try:
        space.apply("e", ONE, placement={"runtimeClassName": space.namespace})
        space.wait("e", "UpToDate")
        operator.restart()
        operator.idle()
    finally:
        space.plane.admin.delete(f"/apis/node.k8s.io/v1/runtimeclasses/{space.namespace}")

    assert [pod["spec"]["nodeName"] for pod in space.pods()] == ["admit-sandbox"]
    assert count_pods(recording) == 1


def check_update_waits(space: Space, operator: Operator, group: str, outage: Callable[[], AbstractContextManager]):
    placement = {"nodeSelector": {"group": group}}
    space.apply("e", ONE, placement=placement)
    space.wait("e", "UpToDate")
    before = space.list_pod_uids("e")

    with outage():
        operator.idle()
        space.apply("e", {"a": 2.0}, placement=placement)
        wait_for(lambda: space.status("e").get("reason") == "UpgradeBlocked", "the blocked update")
        operator.idle()
        assert "not offered" in space.condition("e", "Planned")[2]
        assert space.list_pod_uids("e") == before and all(map(is_ready, space.pods()))

    space.wait("e", "UpToDate")
    assert space.list_pod_uids("e").isdisjoint(before)


def test_update_waits_for_the_device_plugin(space: Space, operator: Operator, kwok: Kwok) -> None:
    check_update_waits(space, operator, "ours", lambda: kwok.without_plugin("admit-ours"))


def test_update_waits_for_the_dra_driver(space: Space, operator: Operator) -> None:
    admin = space.plane.admin
    published = resource_slice("admit-dra", count=1)
    admin.apply(device_class("gpu.nvidia.com", "gpu.nvidia.com", "gpu"))
    admin.create(published)

    @contextmanager
    def without_slice() -> Iterator[None]:
        admin.delete(admin.path(published))
        yield
        admin.create(published)

    check_update_waits(space, operator, "dra", without_slice)


def test_common_labels_reach_the_service_and_leave_it_again(space: Space, operator: Operator) -> None:
    def list_teams(plural: str) -> set[str | None]:
        return {body["metadata"]["labels"].get("team") for body in space.items(plural, "e")}

    space.apply("e", ONE, commonMetadata={"labels": {"team": "fraud"}})
    space.wait("e", "UpToDate")
    assert list_teams("pods") == list_teams("configmaps") == list_teams("services") == {"fraud"}
    before = space.list_pod_uids("e")

    space.apply("e", ONE)
    wait_for(lambda: list_teams("services") == {None}, "the Service without the label")
    operator.idle()
    assert space.list_pod_uids("e") == before
