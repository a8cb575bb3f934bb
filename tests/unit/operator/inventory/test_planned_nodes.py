"""Nodes that an autoscaler has yet to add."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable, parse_volume
from ensemble_operator.inventory.node import NodeRecord
from ensemble_operator.inventory.pools import (
    SLOTS_PER_NODE,
    get_planned_node_number,
    list_planned_nodes,
    reserve_new_nodes,
)
from ensemble_operator.inventory.static import StaticPool
from ensemble_operator.inventory.usage import PodUsage

GPU = "nvidia.com/gpu"


def pool(name: str = "a100", **fields: object) -> StaticPool:
    gpus = {"type": "NVIDIA-A100-SXM4-40GB", "count": 2, "memoryMib": 40960}
    stated = {"name": name, "labels": {"pool": name}, "gpus": gpus, "cores": 8, "memoryMib": 32768, "maxNodes": 4}
    return StaticPool.model_validate(stated | fields, by_alias=True, by_name=False)


def node(name: str, gpus: int = 2, *, ready: bool = True, **labels: str) -> NodeRecord:
    there = {"cpu": 8000, "memory": 2**35, GPU: gpus}
    return NodeRecord(name, ready, False, (), {"pool": "a100", **labels}, there)


def waiting(name: str, at: str, device: str, gpus: int = 1) -> PodUsage:
    return PodUsage("n", name, "", {"cpu": 500, GPU: gpus}, ((at, device),))


def test_existing_nodes_count_against_pool_size() -> None:
    found = list_planned_nodes([pool()], [node("here"), node("elsewhere", pool="l4")], [], 0)
    assert [(n.pool, len(n.devices), n.ready) for n in found] == [("a100", 2, True)] * 3
    assert not list_planned_nodes([pool(maxNodes=1)], [node("here")], [], 0)


def test_awaited_node_is_kept_at_any_pool_size() -> None:
    (first, *_) = list_planned_nodes([pool()], [], [], 0)
    pod = waiting("p", first.name, first.devices[0].name)
    assert list_planned_nodes([pool(maxNodes=1)], [node("here")], [pod], 0) == (first,)


def test_new_node_is_reserved_for_pending_pods() -> None:
    (first, *_) = list_planned_nodes([pool()], [], [], 0)
    pods = [waiting(name, first.name, first.devices[0].name, 2) for name in ("a", "b")]
    assert not list(reserve_new_nodes([pool()], [node("new", ready=False)], pods))
    assert not list(reserve_new_nodes([pool()], [node("small", gpus=1)], pods))
    (taken,) = reserve_new_nodes([pool()], [node("new")], pods)
    assert (taken.node, taken.holds, taken.name) == ("new", None, "a")
    there = PodUsage("n", "c", "new", {GPU: 1})
    assert not list(reserve_new_nodes([pool()], [node("new")], [*pods, there]))


@pytest.mark.lengthy
@given(st.lists(st.sampled_from(["a", "b", "c"]), max_size=12), st.integers(1, 3))
def test_slot_numbers_are_unique_in_cluster(order: list[str], kinds: int) -> None:
    """Pods take planned nodes in turn. Some nodes are created, and their numbers stay in use."""
    pools = [pool(name, maxNodes=40) for name in "abc"[:kinds]]
    pods: list[PodUsage] = []
    for turn, name in enumerate(order):
        offered = [n for n in list_planned_nodes(pools, [], pods, 0) if n.pool == name]
        fresh = [n for n in offered if not any(at == n.name for pod in pods for at, _ in pod.holds or ())]
        if fresh:
            slot = fresh[0].devices[0].name
            landed = turn % 2 == 0
            pods.append(
                PodUsage("n", f"p{turn}", "real" if landed else "", {}, (("real" if landed else fresh[0].name, slot),))
            )
    numbers = [get_planned_node_number(slot) for pod in pods for _, slot in pod.holds or ()]
    assert len(set(numbers)) == len(numbers)
    assert 0 not in numbers


@pytest.mark.parametrize(
    ("key", "value", "open_"),
    [
        ("topology.kubernetes.io/zone", "a", True),  # a zonal disk: the autoscaler adds a node in its zone
        ("pool", "a100", True),
        ("pool", "l4", False),
        ("kubernetes.io/hostname", "here", False),  # a node-local disk
    ],
)
def test_volume_affinity_applies_to_known_labels_of_planned_nodes(key: str, value: str, open_: bool) -> None:
    body = {
        "metadata": {"name": "disk"},
        "spec": {
            "claimRef": {"namespace": "n", "name": "models"},
            "nodeAffinity": {
                "required": {
                    "nodeSelectorTerms": [{"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}]
                }
            },
        },
    }
    volume = parse_volume(body)
    assert volume is not None and volume.reach is not None
    (first, *_) = list_planned_nodes([pool()], [], [], 0)
    assert (explain_unschedulable(first, NodeConstraints(volumes=(volume.reach,))) is None) is open_


@pytest.mark.parametrize(
    ("name", "number"), [("gpu0", 0), (f"gpu{SLOTS_PER_NODE - 1}", 0), (f"cpu{3 * SLOTS_PER_NODE + 2}", 3), ("x", 0)]
)
def test_slot_number_identifies_planned_node(name: str, number: int) -> None:
    assert get_planned_node_number(name) == number
