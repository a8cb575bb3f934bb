"""Two operators in one cluster: one manages each ensemble, and the other takes over when that is gone."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator

import psutil
import pytest

from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import A100, Operator, Space
from support.testbed.processes import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def nodes(kwok: Kwok) -> Iterator[list[str]]:
    names = kwok.add(gpu_node("twice", count=4))
    yield names
    kwok.remove(names)


@pytest.fixture
def space(kwok: Kwok, nodes: list[str], namespace: str) -> Space:
    return Space(kwok.plane, namespace)


def called(name: str, space: Space, monkeypatch: pytest.MonkeyPatch, **settings: str) -> Operator:
    """Start an operator with this pod name."""
    monkeypatch.setenv("HOSTNAME", name)
    return Operator(space.plane, **settings)


def says(operator: Operator, word: str) -> bool:
    return any(word in line["message"] for line in operator.log())


def uids(space: Space) -> set[str]:
    return {pod["metadata"]["uid"] for pod in space.pods()}


def find_planning_process(operator: Operator) -> psutil.Process:
    children = psutil.Process(operator.program.pid).children()
    (process,) = (child for child in children if "--multiprocessing-fork" in child.cmdline())
    return process


def test_a_second_operator_waits_and_takes_over_when_the_first_is_gone(
    space: Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    space.profiles("a", "b")
    with called("first", space, monkeypatch) as first, called("second", space, monkeypatch) as second:
        space.apply("digits")
        space.wait("digits", "UpToDate")
        wait_for(lambda: says(first, "standing by") or says(second, "standing by"), "one of them waits")
        holder, other = (first, second) if says(second, "standing by") else (second, first)
        before = uids(space)
        wait_for(lambda: space.condition("digits", "Contested")[0] == "True", "the ensemble tells of both")
        message = space.condition("digits", "Contested")[2]
        assert "first" in message and "second" in message

        holder.program.kill()
        space.apply("later", {"a": 1.0})
        space.wait("later", "UpToDate")
        assert uids(space) > before
        wait_for(lambda: not space.condition("digits", "Contested")[0], "no other operator is left")
        holder.start()
        other.idle(2.0)
        assert uids(space) > before
        space.clear()


def test_standby_of_the_same_installation_is_no_conflict_and_takes_over(
    space: Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    space.profiles("a", "b")
    with called("leader", space, monkeypatch, installation="ops/ens") as leader:
        space.apply("digits", {"a": 1.0})
        space.wait("digits", "UpToDate")
        before = uids(space)
        with called("standby", space, monkeypatch, installation="ops/ens") as standby:
            wait_for(lambda: says(standby, "standing by"), "the second one waits")
            time.sleep(36)  # another installation would be reported by now
            assert not space.condition("digits", "Contested")[0]
            assert standby.healthy() and [o.metrics()["ensembles_operator_leader"] for o in (leader, standby)] == [1, 0]
            planning_process = find_planning_process(standby)

            leader.program.kill(signal.SIGTERM)
            space.apply("digits", {"a": 1.0}, replicas=2)
            # The limit is less than the Lease's duration, so the leader must have released it.
            wait_for(lambda: standby.metrics()["ensembles_operator_leader"] == 1, "the standby leads", 14)
            space.wait("digits", "UpToDate")
            assert uids(space) > before
            assert find_planning_process(standby) == planning_process
            space.clear()
            standby.program.kill(signal.SIGTERM)


def test_cluster_operator_yields_namespace_to_namespaced_one(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise they would create and delete each other's profiling pods."""
    gpus = {"type": A100, "count": 4, "memoryMib": 40960}
    inventory = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {
            "name": "inventory",
            "namespace": space.namespace,
            "labels": {"app.kubernetes.io/part-of": "ensembles"},
        },
        "data": {"nodes.yaml": json.dumps([{"name": "twice", "gpus": gpus, "cores": 32, "memoryMib": 131072}])},
    }
    space.plane.admin.apply(inventory)
    own = called("own", space, monkeypatch, namespace=space.namespace, static_inventory="inventory")
    with called("whole", space, monkeypatch) as whole, own:
        wait_for(lambda: says(whole, f"manage these namespaces: {space.namespace}"), "the whole one has noticed")
        space.apply("digits", {"a": 1.0})
        wait_for(lambda: space.pods(), "it is being measured")
        for operator in (whole, own):
            operator.idle(2.0)
        measuring = uids(space)
        space.apply("other", {"a": 1.0})  # a change that both operators see
        for operator in (whole, own):
            operator.idle(2.0)
        assert uids(space) == measuring and len(measuring) == 1

        own.program.kill(signal.SIGTERM)
        path = f"/apis/coordination.k8s.io/v1/namespaces/{space.namespace}/leases/ensemble-operator"
        assert not space.plane.admin.get(path)["spec"].get("holderIdentity"), "so that a successor need not wait"
        space.profiles("a")
        space.wait("digits", "UpToDate")
        space.clear()


def test_standby_that_is_stopped_ends_its_planning_process(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    space.profiles("a")
    with called("active", space, monkeypatch, installation="ops/ens") as leader:
        space.apply("digits", {"a": 1.0})
        space.wait("digits", "UpToDate")
        with called("waiting", space, monkeypatch, installation="ops/ens") as standby:
            wait_for(lambda: says(standby, "standing by"), "the second one waits")
            planning_process = find_planning_process(standby)

            psutil.Process(standby.program.pid).terminate()
            wait_for(lambda: not standby.program.running(), "the standby has exited")

            assert not planning_process.is_running()
        space.clear()
        leader.program.kill(signal.SIGTERM)
