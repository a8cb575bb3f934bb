"""The watch of the pods may report a binding to a new node before the watch of the nodes reports that node."""

import pytest

from ensemble_operator.controller.kube.client import Listing
from ensemble_operator.controller.kube.resources import NODES
from support.fleet.hardware import A100
from support.sample_objects import pool


def freeze_node_watch(api, monkeypatch):
    frozen = Listing(tuple(api.list_objects("Node")), api.version)
    list_current = api.list

    async def list_with_frozen_nodes(resource, **options):
        return frozen if resource is NODES else await list_current(resource, **options)

    monkeypatch.setattr(api, "list", list_with_frozen_nodes)


@pytest.mark.parametrize("is_registered", [False, True], ids=["unknown", "not ready"])
@pytest.mark.parametrize(("profiled", "pods"), [((A100,), 1), ((), 2)], ids=["serving", "profiling"])
def test_pod_stays_on_a_node_whose_watch_event_is_late(fleet, monkeypatch, is_registered, profiled, pods):
    fleet.add_node("cores")
    fleet.set_pools(pool("a100", A100.name))
    fleet.add_ensemble("model", profiled=profiled)
    fleet.run(10)
    if is_registered:
        fleet.api.store({"kind": "Node", "metadata": {"name": "added"}})
    freeze_node_watch(fleet.api, monkeypatch)

    fleet.add_node("added", A100, labels={"pool": "a100"})
    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["added"]
    assert len(fleet.api.created_pods) == pods
