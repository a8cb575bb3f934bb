"""Drains of several replicas, with the real Eviction API, disruption controller and kube-scheduler."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import pytest

from support.testbed.client import ApiError, Manifest
from support.testbed.evictions import (
    OPERATOR_POD,
    RELEASE_NAMESPACE,
    evict,
    restart_with_webhook,
    run_operator_with_webhook,
)
from support.testbed.helm import Helm
from support.testbed.history import Recording, count_fewest_endpoints, get_ready_endpoints
from support.testbed.kwok import Kwok, gpu_node, node
from support.testbed.operating import Operator, Space, ensemble
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
ZONE = "topology.kubernetes.io/zone"
DRAIN = ("drain", "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=60s")
ONE_GPU = {"devices": {"kinds": ["GPU"], "max": 1}}
AddNodes = Callable[..., None]


@pytest.fixture(scope="class")
def operator(request: pytest.FixtureRequest, kwok: Kwok, helm: Helm) -> Iterator[Operator]:
    with run_operator_with_webhook(kwok.plane, helm, **request.cls.SETTINGS) as running:
        yield running


@pytest.fixture
def add_nodes(space: Space, kwok: Kwok) -> Iterator[AddNodes]:
    names: list[str] = []
    yield lambda *nodes: names.extend(kwok.add(*nodes))
    space.clear()
    kwok.remove(names)


def list_gpu_nodes(count: int, **labels: str) -> list[Manifest]:
    return [gpu_node(f"drained-{index}", count=1, labels=labels) for index in range(count)]


def wait_until_served(space: Space, name: str = "e") -> list[Manifest]:
    space.wait(name, "UpToDate")
    wait_for(lambda: get_ready_endpoints(space, name) == space.list_pod_uids(name), "all endpoints")
    return space.pods(name)


def serve(space: Space, replicas: int, **spec: Any) -> list[Manifest]:
    space.apply("e", **ONE_GPU, replicas=replicas, **spec)
    pods = wait_until_served(space)
    wait_for(lambda: evict(space, pods[0], dryRun="All"), "a budget that allows an eviction")
    return pods


def break_new_pods(space: Space) -> None:
    account = f"/api/v1/namespaces/{space.namespace}/serviceaccounts/default"
    space.plane.admin.merge(account, {"imagePullSecrets": [{"name": "wrong"}]})  # new pods inherit it


def find_objection(space: Space, pod: Manifest) -> str:
    """Request an eviction, and return the message with which it is rejected, if any."""
    metadata = pod["metadata"]
    path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}/eviction"
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": metadata["name"]}}
    try:
        space.plane.admin.request("POST", path, body)
    except ApiError as error:
        return str(error)
    return ""


class TestDefaults:
    SETTINGS: ClassVar[dict[str, Any]] = {}

    def test_drains_of_a_full_cluster_keep_a_replica(
        self, space: Space, kwok: Kwok, operator: Operator, add_nodes: AddNodes
    ) -> None:
        add_nodes(*list_gpu_nodes(2))
        first, second = serve(space, 2)
        recording = Recording(space, "endpointslices")

        kwok.cordon(first["spec"]["nodeName"])
        wait_for(lambda: evict(space, first), "the first eviction")
        wait_for(lambda: len(space.items("pods")) == 1, "the end of the first pod")
        operator.idle()
        kwok.cordon(second["spec"]["nodeName"])
        wait_for(lambda: "disruption budget" in find_objection(space, second), "the budget's objection")

        kwok.cordon(first["spec"]["nodeName"], on=False)
        space.plane.kubectl(*DRAIN, second["spec"]["nodeName"])
        assert count_fewest_endpoints(recording, "e") == [1]

    def test_budget_lets_a_higher_priority_take_several_replicas(self, space: Space, add_nodes: AddNodes) -> None:
        add_nodes(*list_gpu_nodes(3))
        serve(space, 3)
        other = Space(space.plane, space.plane.namespace())
        other.profiles("a", "b")
        metadata = {"name": other.namespace}
        priority = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": metadata, "value": 1000}
        space.plane.admin.create(priority)
        try:
            placement = {"priorityClassName": other.namespace}
            other.apply("urgent", **ONE_GPU, replicas=2, preemption="LowerPriority", placement=placement)
            wait_for(lambda: other.status("urgent").get("readyReplicas") == 2, "both replicas")

            (survivor,) = space.pods("e")
            wait_for(lambda: not evict(space, survivor, dryRun="All"), "a budget for the last replica")
        finally:
            other.clear()
            space.plane.admin.delete(space.plane.admin.path(priority))

    def test_pod_on_a_spot_node_waits_only_without_a_sibling(self, space: Space, add_nodes: AddNodes) -> None:
        add_nodes(*list_gpu_nodes(4, **{"karpenter.sh/capacity-type": "spot"}))
        first, second = serve(space, 2)
        break_new_pods(space)

        assert evict(space, first)

        wait_for(lambda: "replacement is ready" in find_objection(space, second), "the hold of the last replica")

    def test_drains_keep_the_spread_over_zones(self, space: Space, add_nodes: AddNodes) -> None:
        add_nodes(*(node(f"{zone}-{index}", cores=2, labels={ZONE: zone}) for zone in "ab" for index in range(6)))
        space.profiles("a", "b", device_type="cpu-1", memory_mib=100)
        body = ensemble("e", space.namespace, devices={"kinds": ["CPU"], "max": 1}, replicas=2)
        for member in body["spec"]["members"]:
            del member["deviceKinds"]
        space.plane.admin.apply(body)

        def list_homes() -> list[str]:
            return sorted(pod["spec"]["nodeName"] for pod in wait_until_served(space))

        for _ in range(5):  # without the rule, kube-scheduler breaks the tie at random
            home = list_homes()[0]
            space.plane.kubectl("cordon", home)
            wait_for(lambda home=home: all(pod["spec"].get("nodeName") != home for pod in space.pods()), "the move")
            assert [name[0] for name in list_homes()] == ["a", "b"]

    def test_leader_stays_while_it_holds_an_eviction_on_another_node(
        self, space: Space, operator: Operator, add_nodes: AddNodes
    ) -> None:
        add_nodes(*list_gpu_nodes(2))
        (pod,) = serve(space, 1)
        leader = {"metadata": {"namespace": RELEASE_NAMESPACE, "name": OPERATOR_POD}}
        break_new_pods(space)
        assert not evict(space, pod)
        wait_for(lambda: len(space.pods("e")) == 2, "a replacement")

        assert not evict(space, leader)

        space.clear()
        wait_for(lambda: evict(space, leader), "the leader's eviction")


class TestStandby:
    SETTINGS: ClassVar[dict[str, Any]] = {"has_standby": "true"}

    def test_hold_outlasts_a_leader_that_crashes(
        self, space: Space, kwok: Kwok, operator: Operator, add_nodes: AddNodes
    ) -> None:
        add_nodes(*list_gpu_nodes(2))
        (pod,) = serve(space, 1)
        break_new_pods(space)
        kwok.cordon(pod["spec"]["nodeName"])
        assert not evict(space, pod)
        wait_for(lambda: len(space.pods("e")) == 2, "a replacement")

        operator.program.kill()
        try:
            assert "disruption budget" in find_objection(space, pod)
        finally:
            restart_with_webhook(operator)
        assert not evict(space, pod)

        space.apply("e", **ONE_GPU, rollout={"progressTimeoutSeconds": 5})
        wait_for(lambda: evict(space, pod), "the end of the hold")


class TestLimit:
    SETTINGS: ClassVar[dict[str, Any]] = {"has_standby": "true", "max_eviction_hold_seconds": 5}

    def test_hold_ends_before_the_progress_deadline(self, space: Space, add_nodes: AddNodes) -> None:
        add_nodes(*list_gpu_nodes(2))
        (pod,) = serve(space, 1, rollout={"progressTimeoutSeconds": 86_400})
        break_new_pods(space)

        assert not evict(space, pod)

        wait_for(lambda: evict(space, pod), "the end of the hold", 50)
