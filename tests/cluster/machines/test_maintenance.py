"""Node drains and the failure of the operator's node do not affect clients."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from support.testbed.chart import SELECTOR
from support.testbed.cluster import OPERATORS, Cluster
from support.testbed.machines import Machines
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up
ONE_CORE = {"kinds": ["CPU"], "max": 1}
DRAIN = ("drain", "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=55s")


def nodes(served: Served) -> list[str]:
    return sorted(pod["spec"]["nodeName"] for pod in served.pods())


@pytest.mark.usefixtures("serving")  # on node-1, which has no other core to give
def test_draining_node_with_both_replicas_fails_no_request(machines: Machines, served: Callable[..., Served]) -> None:
    """The disruption budget allows the second eviction only when the first replica serves elsewhere."""
    two, plane = served("two", devices=ONE_CORE, replicas=2), machines.plane
    plane.kubectl("cordon", "node-2")
    try:
        two.apply()
        two.has(2)
        plane.kubectl("uncordon", "node-2")
        assert nodes(two) == ["node-3", "node-3"]
        with two.load() as load:
            load.more()
            plane.kubectl(*DRAIN, "node-3")
            two.has(2)
            assert nodes(two) == ["node-2", "node-2"]
            load.more()
    finally:
        plane.kubectl("uncordon", "node-2", "node-3")
    assert not load.failures, load.summary()


@pytest.mark.usefixtures("serving")
def test_draining_node_of_the_only_replica_fails_no_request(machines: Machines, served: Callable[..., Served]) -> None:
    """The old pod must be ready until its replacement is, however long a terminating pod would linger."""
    one, plane = served("one", devices=ONE_CORE), machines.plane
    one.apply()
    one.has(1)
    (home,) = nodes(one)
    try:
        with one.load() as load:
            load.more()
            plane.kubectl(*DRAIN, home)
            one.has(1)
            load.more()
    finally:
        plane.kubectl("uncordon", home)
    print(load.summary())
    assert nodes(one) != [home] and not load.failures, load.summary()
    asked = [r for r in plane.requests() if r.namespace == one.space.namespace and r.resource.startswith("pods")]
    removals = [(r.resource, r.code) for r in asked if r.resource == "pods/eviction" or r.verb == "delete"]
    assert set(removals[: removals.index(("pods", 200))]) == {("pods/eviction", 429)}, "held until it was replaced"


def operator(cluster: Cluster) -> tuple[str, str]:
    """Return the UID and node of the operator's ready, non-terminating pod, if there is one."""
    label = SELECTOR[1]
    for pod in cluster.plane.admin.items(f"/api/v1/namespaces/{cluster.chart.namespace}/pods", labelSelector=label):
        ready = any(c["type"] == "Ready" and c["status"] == "True" for c in pod["status"].get("conditions", ()))
        if ready and "deletionTimestamp" not in pod["metadata"]:
            return pod["metadata"]["uid"], pod["spec"]["nodeName"]
    return "", ""


def test_operator_moves_when_its_node_fails(
    machines: Machines, cluster: Cluster, serving: Served, served: Callable[..., Served]
) -> None:
    """The operator is first moved to node-3, and nothing else moves."""
    plane, namespace, before = machines.plane, cluster.chart.namespace, serving.containers()
    plane.kubectl("label", "node", "node-3", f"{OPERATORS}=yes")
    plane.kubectl("label", "node", "node-1", f"{OPERATORS}-")
    plane.kubectl("delete", "pods", *SELECTOR, namespace=namespace)
    wait_for(lambda: operator(cluster)[1] == "node-3", "the operator on node-3")
    plane.kubectl("label", "node", "node-3", f"{OPERATORS}-")
    plane.kubectl("label", "node", "node-1", f"{OPERATORS}=yes")
    with serving.load() as load:
        load.more()
        killed = load.now
        with machines.nodes["node-3"].off():
            wait_for(lambda: operator(cluster)[1] == "node-1", "the operator on node-1")
            print(f"the operator's node died: another is ready after {load.now - killed:.1f} s")
            late = served("late", devices=ONE_CORE)
            late.apply()
            late.wait()
            load.more()
    assert nodes(late) == ["node-2"]
    assert not load.failures, load.summary()
    assert serving.containers() == before
