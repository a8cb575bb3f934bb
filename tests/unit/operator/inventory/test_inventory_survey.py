"""The whole inventory, and its invariants."""

from __future__ import annotations

import sys
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.api.placement import Toleration
from ensemble_operator.inventory.builder import build_inventory
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable, must_leave
from ensemble_operator.inventory.cpu import build_cpu_devices, count_cores
from ensemble_operator.inventory.node import Inventory, Node, parse_node
from ensemble_operator.inventory.slices import parse_slice
from ensemble_operator.inventory.static import parse_static_inventory
from ensemble_operator.inventory.usage import collect_held_devices, parse_claim_usage, parse_pod_usage


def survey(nodes: list[Any], pods: Any = (), slices: Any = (), claims: Any = (), **more: Any) -> Inventory:
    uses = [use for pod in pods if (use := parse_pod_usage(pod))]
    return build_inventory(
        [parse_node(node) for node in nodes],
        uses,
        [parse_slice(s) for s in slices],
        [use for claim in claims if (use := parse_claim_usage(claim))],
        held=collect_held_devices(uses),
        **more,
    )


def only(found: Inventory) -> Node:
    (node,) = found.nodes
    return node


def test_each_node_is_read_from_the_source_that_it_has(bodies: Any) -> None:
    nodes = [bodies.node("plugin"), bodies.node("dra", gpus=None, labels={}), bodies.node("cpu", gpus=0, labels={})]
    found = survey(nodes, slices=[bodies.slice_([bodies.gpu("gpu-0")], node="dra", pool="dra")])
    assert [(n.name, n.source, len(n.devices)) for n in found.nodes] == [
        ("cpu", "None", 0),
        ("dra", "ResourceSlices", 1),
        ("plugin", "Labels", 2),
    ]


def test_a_node_with_both_a_driver_and_a_plugin_is_refused(bodies: Any) -> None:
    node = only(survey([bodies.node()], slices=[bodies.slice_([bodies.gpu("gpu-0")])]))
    assert node.devices == ()
    assert "both" in node.notes[0]


def test_slices_of_unknown_drivers_only_add_note(bodies: Any) -> None:
    node = only(survey([bodies.node()], slices=[bodies.slice_([bodies.gpu("nic-0")], driver="nic.example.com")]))
    assert (node.source, len(node.devices)) == ("Labels", 2)
    assert "nic.example.com" in node.notes[0]


def test_static_inventory_overrides_labels(bodies: Any) -> None:
    stated = parse_static_inventory({"nodes.yaml": "- {name: n, gpus: {type: X, count: 1, memoryMib: 8192}}"})
    node = only(survey([bodies.node(cordoned=True)], static=stated))
    assert [(d.type, d.source) for d in node.devices] == [("X", "Static")]
    assert (node.excluded, node.cpu_free_millis) == ("Cordoned", 15900)


@pytest.mark.parametrize(
    ("change", "reason"), [({"ready": "Unknown"}, "NotReady"), ({"cordoned": True}, "Cordoned"), ({}, None)]
)
def test_excluded_node_has_reason(bodies: Any, change: dict[str, Any], reason: str | None) -> None:
    node = only(survey([bodies.node(**change)]))
    assert node.excluded == explain_unschedulable(node, NodeConstraints()) == reason
    assert must_leave(node, NodeConstraints()) == (reason == "NotReady")


@pytest.mark.parametrize(
    ("tolerations", "enters", "stays"),
    [
        ([], False, False),
        ([{"key": "team", "value": "b"}], False, False),
        ([{"key": "team", "value": "a", "effect": "NoSchedule"}], False, False),
        ([{"key": "team", "value": "a"}], True, True),
        ([{"key": "team", "operator": "Exists"}], True, True),
        ([{"operator": "Exists", "effect": "NoExecute"}], True, True),
    ],
)
def test_untolerated_taints_block_and_evict(bodies: Any, tolerations: list[Any], enters: bool, stays: bool) -> None:
    taints = [
        {"key": "nvidia.com/gpu", "effect": "NoSchedule", "value": "present"},
        {"key": "soft", "effect": "PreferNoSchedule"},
        {"key": "team", "value": "a", "effect": "NoExecute"},
    ]
    node = only(survey([bodies.node(taints=taints)]))
    terms = NodeConstraints(tolerations=tuple(Toleration.model_validate(t) for t in tolerations))
    assert (explain_unschedulable(node, terms) is None, not must_leave(node, terms)) == (enters, stays)


@pytest.mark.parametrize(
    ("system", "machine", "platforms", "open_"),
    [
        ("linux", "amd64", ["linux/amd64"], True),
        ("linux", "arm64", ["linux/amd64"], False),
        ("windows", "amd64", ["linux/amd64"], False),
        ("linux", "arm64", ["linux/amd64", "linux/arm64"], True),
        ("windows", "amd64", ["linux"], False),
        (None, None, ["linux/amd64"], True),
    ],
)
def test_only_nodes_that_the_images_are_built_for_take_pods(
    bodies: Any, system: str | None, machine: str | None, platforms: list[str], open_: bool
) -> None:
    labels = {"kubernetes.io/os": system, "kubernetes.io/arch": machine}
    one = bodies.node(gpus=None, labels={key: value for key, value in labels.items() if value})
    reason = explain_unschedulable(only(survey([one], platforms=platforms)), NodeConstraints())
    assert (reason is None) == open_
    assert open_ or f"OtherPlatform: it is {system}/{machine}" in str(reason)


def test_a_selector_chooses_nodes(bodies: Any) -> None:
    node = only(survey([bodies.node(labels={"zone": "a"})]))
    assert explain_unschedulable(node, NodeConstraints(node_selector={"zone": "a"})) is None
    assert "zone" in str(explain_unschedulable(node, NodeConstraints(node_selector={"zone": "b"})))
    assert must_leave(node, NodeConstraints(node_selector={"zone": "b"}))


def test_free_cores_exclude_foreign_requests(bodies: Any) -> None:
    pods = [
        bodies.pod("a", requests={"cpu": "5", "memory": "8Gi"}),
        bodies.pod("b", requests={"cpu": "4"}, holds=[("n", "cpu0")]),
    ]
    node = only(survey([bodies.node()], pods))
    devices = build_cpu_devices(node, 2)
    assert [d.name for d in devices] == [f"cpu{i}" for i in range(5)]  # 10.9 cores of 15.9
    assert all((d.type, count_cores(d), d.uuid, d.cores) == ("cpu-2", 2, None, ()) for d in devices)
    assert {d.memory_bytes for d in devices} == {node.memory_bytes}
    assert [d.name for d in build_cpu_devices(node, 2, held={"cpu1", "gpu0"}, limit=2)] == ["cpu0", "cpu2"]
    assert len(build_cpu_devices(node, 1, free_millis=0)) == 0


AMOUNTS = st.integers(0, 9)
PODS = st.lists(
    st.tuples(st.sampled_from("ab"), AMOUNTS, st.sampled_from([None, 0, 1, 2]), st.sampled_from(["Running", "Failed"])),
    max_size=12,
)


@pytest.mark.lengthy
@settings(max_examples=150, deadline=None)
@given(st.data(), AMOUNTS, AMOUNTS, PODS)
def test_inventory_is_bounded_and_order_independent(
    bodies: Any, data: st.DataObject, first: int, second: int, drawn: list[tuple[str, int, int | None, str]]
) -> None:
    nodes = [bodies.node("a", gpus=first), bodies.node("b", gpus=second)]
    pods = [
        bodies.pod(
            f"p{i}",
            node,
            {"nvidia.com/gpu": str(count), "cpu": f"{count}", "memory": f"{count}Gi"},
            None if held is None else [(node, f"gpu{held}")],
            phase,
        )
        for i, (node, count, held, phase) in enumerate(drawn)
    ]
    found = survey(nodes, pods)
    assert found == survey(nodes[::-1], data.draw(st.permutations(pods)))
    for node, allocatable in zip(found.nodes, (first, second), strict=True):
        running = [(count, held) for n, count, held, phase in drawn if n == node.name and phase == "Running"]
        others = sum(count if held is None else max(0, count - 1) for count, held in running)
        ours = {f"gpu{h}" for n, _, h, phase in drawn if n == node.name and h is not None and phase == "Running"}
        there = {device.name for device in node.devices}
        assert len(there) == len(node.devices) == max(0, allocatable - others)
        assert ours <= there or len(there) < len(ours)
        assert node.cpu_free_millis >= 0
        assert node.memory_free_bytes >= 0


def count_lines_of_survey(bodies: Any, node_count: int) -> int:
    """Return the number of lines of Python that run for a cluster with ten pods on each node."""
    nodes = [bodies.node(f"n{i}", gpus=8) for i in range(node_count)]
    requests = {"cpu": "100m", "memory": "1Gi"}
    pods = [bodies.pod(f"p{i}", f"n{i % node_count}", requests) for i in range(10 * node_count)]
    lines = 0

    def count_line(_frame: object, event: str, _argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return count_line

    previous_tracer = sys.gettrace()
    sys.settrace(count_line)
    try:
        inventory = survey(nodes, pods)
    finally:
        sys.settrace(previous_tracer)
    assert sum(len(node.devices) for node in inventory.nodes) == 8 * node_count
    return lines


def test_inventory_work_grows_linearly_with_the_cluster(bodies: Any) -> None:
    small = count_lines_of_survey(bodies, 10)
    large = count_lines_of_survey(bodies, 100)
    assert small < large < 11 * small
