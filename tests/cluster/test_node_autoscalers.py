"""CPU replicas under a node autoscaler, with the real API server, kube-scheduler and the eviction webhook.

`support.testbed.scale_down` names the sources of the stand-ins' rules.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from support.testbed.autoscaler import Autoscaler, Group
from support.testbed.evictions import evict, run_operator_with_webhook
from support.testbed.helm import Helm
from support.testbed.history import Recording, count_fewest_endpoints, get_ready_endpoints
from support.testbed.kwok import Kwok, gpu_node, node
from support.testbed.operating import Operator, Space, ensemble
from support.testbed.processes import wait_for
from support.testbed.scale_down import CLUSTER_AUTOSCALER, KARPENTER, ScaleDownRules

pytestmark = pytest.mark.timeout(300)
POOL = {"pool": "autoscaled"}
NODES = (node("autoscaled-full", cores=1, labels=POOL),)
COSTS = {"device_type": "cpu-1", "memory_mib": 100}
DECLARED_POOL = {"name": "declared", "labels": {"pool": "declared"}, "cores": 16, "memoryMib": 16384, "maxNodes": 4}


def apply_ensemble(space: Space, name: str = "e", labels: dict[str, str] = POOL, **spec: Any) -> None:
    devices = {"kinds": ["CPU"], "max": 1}
    body = ensemble(name, space.namespace, devices=devices, placement={"nodeSelector": labels}, **spec)
    for member in body["spec"]["members"]:
        del member["deviceKinds"]
    space.plane.admin.apply(body)


def wait_until_served(space: Space, name: str = "e", replicas: int = 1) -> set[str]:
    """Wait until all replicas are up to date and endpoints, and return their nodes."""
    space.wait(name, "UpToDate")
    wait_for(lambda: len(get_ready_endpoints(space, name) & space.list_pod_uids(name)) == replicas, "all endpoints")
    return {pod["spec"]["nodeName"] for pod in space.pods(name)}


def remove_one_node(space: Space, kwok: Kwok, names: list[str], rules: ScaleDownRules) -> None:
    """Wait until the autoscaler chooses one of these nodes, and empty and remove it as the autoscaler does."""

    def choose_node() -> str | None:
        nodes = [space.plane.admin.get(f"/api/v1/nodes/{name}") for name in names]
        return rules.choose_node(nodes, space.pods(), lambda pod: evict(space, pod, dryRun="All"))

    wait_for(choose_node, f"a node that {rules.name} may remove")
    name = choose_node()
    kwok.taint(name, {"key": rules.taint, "effect": "NoSchedule"})
    time.sleep(rules.delay_seconds)

    def is_empty() -> bool:
        pods = kwok.pods(name)
        for pod in pods:
            evict(space, pod)
        return not pods

    wait_for(is_empty, f"the eviction of the pods on {name}")
    kwok.remove([name])
    names.remove(name)


@contextmanager
def fill_nodes(space: Space, names: list[str]) -> Iterator[None]:
    """Let other work take the free cores of nodes that have 16 and one replica."""
    container = {"name": "work", "image": "work", "resources": {"requests": {"cpu": "15"}}}
    for name in names:
        space.create("v1", "Pod", name, {"nodeName": name, "containers": [container]})
    yield
    for name in names:
        space.plane.kubectl("delete", "pod", name, namespace=space.namespace)


@pytest.fixture(scope="module")
def operator(kwok: Kwok, nodes: list[str], helm: Helm) -> Iterator[Operator]:
    metadata = {"name": "pools", "namespace": "default", "labels": {"app.kubernetes.io/part-of": "ensembles"}}
    data = {"pools.yaml": json.dumps([DECLARED_POOL])}
    pools = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
    kwok.plane.admin.create(pools)
    with run_operator_with_webhook(kwok.plane, helm, static_inventory="pools", static_namespace="default") as running:
        yield running
    kwok.plane.kubectl("delete", "configmap", "pools", "pools-learnt", "--ignore-not-found", namespace="default")


@pytest.fixture
def added_nodes(space: Space, kwok: Kwok) -> Iterator[list[str]]:
    """The names of the nodes that are removed after the test."""
    names: list[str] = []
    yield names
    space.clear()
    kwok.remove(names)


def test_scale_up_gets_nodes(space: Space, kwok: Kwok) -> None:
    group = Group("scale-up", node("template", cores=1, labels=POOL))
    with Autoscaler(kwok, group, idle_seconds=300):
        apply_ensemble(space, replicas=3)

        assert len(wait_until_served(space, replicas=3)) == 3
        space.clear()


def test_update_on_a_full_node_gets_a_node_and_leaves_no_gap(space: Space, kwok: Kwok) -> None:
    apply_ensemble(space)
    wait_until_served(space)
    old = space.list_pod_uids("e")
    recording = Recording(space, "endpointslices")

    apply_ensemble(space, restartedAt="1")
    wait_for(lambda: space.condition("e", "Progressing")[1] == "AwaitingNodes", "a Pending surge pod")
    new = space.list_pod_uids("e") - old
    assert space.condition("e", "Degraded")[0] == "False"

    with Autoscaler(kwok, Group("update", node("template", cores=1, labels=POOL)), idle_seconds=300):
        assert wait_until_served(space) == {"update-1"}
        assert space.list_pod_uids("e") == new
        assert count_fewest_endpoints(recording, "e") == [1]
        space.clear()


def test_update_that_gets_no_node_stops_the_old_pod_for_the_pending_one(space: Space) -> None:
    apply_ensemble(space)
    wait_until_served(space)
    old = space.list_pod_uids("e")

    apply_ensemble(space, restartedAt="1", rollout={"progressTimeoutSeconds": 45})
    wait_for(lambda: len(space.pods("e")) == 2, "a Pending surge pod")
    new = space.list_pod_uids("e") - old

    assert wait_until_served(space) == {"autoscaled-full"}
    assert space.list_pod_uids("e") == new


@pytest.mark.parametrize("rules", [CLUSTER_AUTOSCALER, KARPENTER], ids=lambda rules: rules.name)
def test_autoscaler_empties_an_underused_node(
    space: Space, kwok: Kwok, added_nodes: list[str], rules: ScaleDownRules
) -> None:
    labels = {"pool": "underused"}
    for name in "ab":
        added_nodes += kwok.add(node(f"underused-{name}", cores=16, labels=labels | rules.node_labels))
        with fill_nodes(space, added_nodes[:-1]):
            apply_ensemble(space, name, labels)
            assert wait_until_served(space, name) == {f"underused-{name}"}
    recording = Recording(space, "endpointslices")

    remove_one_node(space, kwok, added_nodes, rules)

    assert wait_until_served(space, "a") == wait_until_served(space, "b") == set(added_nodes)
    assert count_fewest_endpoints(recording, "a", "b") == [1, 1]


def test_drain_in_a_declared_pool_leaves_no_gap(space: Space, kwok: Kwok, added_nodes: list[str]) -> None:
    labels = DECLARED_POOL["labels"]
    added_nodes += kwok.add(*(node(f"declared-{name}", cores=16, labels=labels) for name in "ab"))
    apply_ensemble(space, labels=labels)
    (home,) = wait_until_served(space)
    recording = Recording(space, "endpointslices")

    space.plane.kubectl("drain", home, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=60s")

    assert wait_until_served(space) == set(added_nodes) - {home}
    assert count_fewest_endpoints(recording, "e") == [1]


def test_cpu_replica_prefers_a_small_node_to_an_idle_one_with_gpus(
    space: Space, kwok: Kwok, added_nodes: list[str]
) -> None:
    labels = {"pool": "mixed"}
    added_nodes += kwok.add(gpu_node("mixed-gpu", labels=labels), node("mixed-small", cores=2, labels=labels))

    apply_ensemble(space, labels=labels)

    assert wait_until_served(space) == {"mixed-small"}
