"""The operator with only the chart's RBAC permissions, cluster-wide and namespaced, and on a faulty connection."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import A100, Operator, Space
from support.testbed.permissions import allow
from support.testbed.processes import wait_for
from support.testbed.unreliable import Unreliable

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def nodes(kwok: Kwok) -> Iterator[list[str]]:
    names = kwok.add(gpu_node("rights", count=4))
    yield names
    kwok.remove(names)


@pytest.fixture
def space(kwok: Kwok, nodes: list[str], namespace: str) -> Iterator[Space]:
    found = Space(kwok.plane, namespace)
    found.profiles("a", "b")
    yield found
    found.clear()


def live(space: Space, operator: Operator) -> None:
    """Create, change, scale, suspend and delete an ensemble."""
    space.apply("digits", {"a": 1.0, "b": 1.0})
    space.wait("digits")
    space.apply("digits", {"a": 1.0, "b": 1.0}, combination={"rule": "Mean"}, replicas=2)
    wait_for(lambda: space.status("digits").get("readyReplicas") == 2, "two copies")
    space.apply("digits", {"a": 1.0, "b": 1.0}, suspend=True)
    space.wait("digits", "Suspended")
    wait_for(lambda: not space.items("pods"), "no pod")
    space.delete("digits")
    operator.idle()


def requests_of(space: Space, mark: int) -> list:
    return space.plane.requests(f"system:serviceaccount:{space.namespace}:ensemble-operator", mark)


def test_with_the_charts_cluster_role_nothing_is_forbidden(space: Space, kwok: Kwok) -> None:
    token, mark = allow(kwok, space.namespace, cluster=True), space.plane.mark()
    with Operator(space.plane, token=token) as operator:
        live(space, operator)

    made = requests_of(space, mark)
    assert len(made) > 20 and not [r for r in made if r.code == 403]


def test_namespaced_operator_uses_static_inventory(space: Space, kwok: Kwok) -> None:
    token, mark = allow(kwok, space.namespace, cluster=False), space.plane.mark()
    gpus = {"type": A100, "count": 4, "memoryMib": 40960}
    stated = [{"name": "rights", "gpus": gpus, "cores": 32, "memoryMib": 131072}]
    part_of = {"app.kubernetes.io/part-of": "ensembles"}
    inventory = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "inventory", "namespace": space.namespace, "labels": part_of},
        "data": {"nodes.yaml": json.dumps(stated)},
    }
    space.plane.admin.apply(inventory)
    with Operator(space.plane, token=token, namespace=space.namespace, static_inventory="inventory") as operator:
        live(space, operator)

    made = requests_of(space, mark)
    assert len(made) > 20 and not [r for r in made if r.code == 403]
    assert {r.namespace for r in made if r.resource == "pods"} == {space.namespace}


def test_api_errors_and_broken_watches_only_delay(space: Space, kwok: Kwok) -> None:
    with (
        Unreliable(space.plane, share=0.3, watch_seconds=1.5) as way,
        Operator(space.plane, url=way.url, resync_seconds=15) as operator,
    ):
        live(space, operator)

        assert {409, 429, 500} <= way.refused.keys() and way.cut > 5
        assert operator.program.running()
