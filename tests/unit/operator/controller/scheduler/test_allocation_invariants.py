"""Allocation invariants over random clusters and ensembles."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.controller.scheduler.allocation import Allocation, allocate
from ensemble_operator.controller.scheduler.request import DeviceRequest, Replica, rank_requests
from ensemble_operator.inventory.constraints import NodeConstraints
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS, GPU_MILLIS, count_cores
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory, Node
from ensemble_operator.planner import Plan, PlanMember, Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from support.sample_requests import build_request, update_request

GIB = 2**30
TYPES = {"big": (40, 0.01), "small": (16, 0.03)}
"""Memory in GiB and seconds per row, by device type."""
CORE_GIB = 2
CPU_DEVICE_GIB = 3
"""What a pod requests for each CPU device, so that memory can run out before the cores do."""


def solve(problem: Problem) -> Plan:
    return make_plan(problem, evaluations=8)


def _node(index: int, drawn: tuple[int, str, int]) -> Node:
    count, type_, cores = drawn
    name, size = f"n{index}", TYPES[type_][0] * GIB
    devices = tuple(Device(f"gpu{i}", name, DeviceKind.GPU, type_, size) for i in range(count))
    millis, memory = cores * 1000, cores * CORE_GIB * GIB
    return Node(name, True, None, devices, millis, memory, millis, memory)


def compute_pod_memory(devices) -> Counter[str]:
    sizes = Counter[str]()
    for device in devices:
        if device.kind is DeviceKind.CPU:
            sizes[device.node] += CPU_DEVICE_GIB * GIB
    return sizes


def _request(index: int, drawn: tuple[list[int], int, int, bool, int]) -> DeviceRequest:
    sizes, replicas, priority, preempts, cores = drawn
    types = {t: seconds for t, (_, seconds) in TYPES.items()} | {f"cpu-{cores}": 0.3}
    members = tuple(
        PlanMember(f"m{i}", {t: Profile(f"m{i}", t, "FP32", (Point(1, s, size * GIB),)) for t, s in types.items()})
        for i, size in enumerate(sizes)
    )
    constraints = NodeConstraints(cores_per_device=cores)
    host = {"gpu_millis": GPU_MILLIS, "gpu_exclusive_millis": GPU_EXCLUSIVE_MILLIS}
    host["compute_memory"] = lambda placed: compute_pod_memory(placed.devices)
    problem = Problem((Device("any", "any", DeviceKind.GPU, "any", GIB),), members)
    order = {"priority": priority, "created": f"{index:04}", "preempts": preempts}
    return build_request(
        f"x/e{index}", problem, len(members), constraints=constraints, replicas=replicas, **order, **host
    )


NODES = st.lists(
    st.tuples(st.integers(0, 3), st.sampled_from(sorted(TYPES)), st.integers(0, 4)), min_size=1, max_size=4
).map(lambda drawn: Inventory(tuple(_node(i, d) for i, d in enumerate(drawn))))
REQUEST = st.tuples(
    st.lists(st.sampled_from([1, 3, 10, 14, 30]), min_size=1, max_size=3),
    st.integers(1, 2),
    st.integers(0, 2),
    st.booleans(),
    st.integers(1, 2),
)
REQUESTS = st.lists(REQUEST, min_size=1, max_size=5).map(lambda drawn: [_request(i, d) for i, d in enumerate(drawn)])


def used(plan: Plan) -> set[Device]:
    return {device for device, _, _ in plan.cells}


def holding(requests: list[DeviceRequest], before: Allocation) -> list[DeviceRequest]:
    return [
        update_request(
            request,
            held={
                i: Replica(tuple(used(plan)), {(d.node, d.name, m): b for d, m, b in plan.cells})
                for i, plan in before.grants[request.key].plans.items()
            },
            up_to_date=frozenset(before.grants[request.key].plans),
        )
        for request in requests
    ]


def digests(found: Allocation) -> dict[str, dict[int, str]]:
    return {key: {i: plan.digest for i, plan in grant.plans.items()} for key, grant in found.grants.items()}


def host_millis(found: Allocation, node: str) -> int:
    """Return the host millicores that the pods on a node request for their GPUs."""
    total = 0
    for plan in (plan for grant in found.grants.values() for plan in grant.plans.values()):
        kinds = Counter(device.kind for device in used(plan) if device.node == node)
        total += kinds[DeviceKind.GPU] * (GPU_EXCLUSIVE_MILLIS if kinds[DeviceKind.CPU] else GPU_MILLIS)
    return total


def assert_sound(requests: list[DeviceRequest], inventory: Inventory, found: Allocation) -> None:
    """Assert that devices exist and are allocated once, and that no node capacity or limit is exceeded."""
    given_out = [device for grant in found.grants.values() for plan in grant.plans.values() for device in used(plan)]
    assert max(Counter((d.node, d.name) for d in given_out).values(), default=1) == 1
    for node in inventory.nodes:
        here = [d for d in given_out if d.node == node.name]
        assert {d for d in here if d.kind is DeviceKind.GPU} <= set(node.devices)
        assert sum(map(count_cores, here)) * 1000 + host_millis(found, node.name) <= node.cpu_free_millis
        assert compute_pod_memory(here)[node.name] <= node.memory_free_bytes
    assert not set(found.left.free_gpus()) & set(given_out)
    for request in requests:
        grant = found.grants[request.key]
        assert all(len(used(plan)) <= request.demand.max_devices for plan in grant.plans.values())
        assert set(grant.plans) <= set(range(request.demand.replicas))
        assert (grant.waiting is None) == (len(grant.plans) == request.demand.replicas)


@pytest.mark.lengthy
@settings(max_examples=30, deadline=None)
@given(st.data(), NODES, REQUESTS)
def test_allocation_is_sound_and_order_independent(
    data: st.DataObject, inventory: Inventory, requests: list[DeviceRequest]
) -> None:
    found = allocate(requests, inventory, solve)
    assert_sound(requests, inventory, found)
    assert digests(allocate(data.draw(st.permutations(requests)), inventory, solve)) == digests(found)


@pytest.mark.lengthy
@settings(max_examples=30, deadline=None)
@given(NODES, REQUESTS)
def test_lower_ranks_do_not_affect_higher_ones(inventory: Inventory, requests: list[DeviceRequest]) -> None:
    """A lower priority affects no replica of an ensemble, and a lower rank of its own priority not the first."""
    found = digests(allocate(requests, inventory, solve))
    ranked = rank_requests(requests)
    for position, request in enumerate(ranked):
        peers = [other for other in ranked if other.rank.priority >= request.rank.priority]
        assert digests(allocate(peers, inventory, solve))[request.key].keys() == found[request.key].keys()
        alone = digests(allocate(ranked[: position + 1], inventory, solve))
        assert (0 in alone[request.key]) == (0 in found[request.key])


@pytest.mark.lengthy
@settings(max_examples=20, deadline=None)
@given(NODES, REQUESTS)
def test_running_replicas_keep_their_devices(inventory: Inventory, requests: list[DeviceRequest]) -> None:
    non_preempting = [update_request(request, preempts=False) for request in requests]
    first = allocate(non_preempting, inventory, solve)
    second = allocate(holding(non_preempting, first), inventory, solve)
    assert_sound(non_preempting, inventory, second)
    for key, grant in first.grants.items():
        for index, plan in grant.plans.items():
            assert used(plan) <= used(second.grants[key].plans[index]) or len(
                used(second.grants[key].plans[index])
            ) < len(used(plan))


@pytest.mark.lengthy
@settings(max_examples=20, deadline=None)
@given(NODES, REQUESTS, REQUEST)
def test_new_ensemble_displaces_others_only_by_preemption(
    inventory: Inventory, requests: list[DeviceRequest], drawn: tuple[list[int], int, int, bool, int]
) -> None:
    non_preempting = [update_request(request, preempts=False) for request in requests]
    running = holding(non_preempting, allocate(non_preempting, inventory, solve))
    newcomer = update_request(_request(9, drawn), priority=3)
    without_preemption = allocate([*running, update_request(newcomer, preempts=False)], inventory, solve)
    with_preemption = allocate([*running, update_request(newcomer, preempts=True)], inventory, solve)
    for found in (without_preemption, with_preemption):
        assert_sound([*running, newcomer], inventory, found)
    assert all(without_preemption.grants[r.key].plans.keys() >= r.holdings.replicas.keys() for r in running)
    victims = {key for key, grant in with_preemption.grants.items() if grant.preempted_by}
    assert not victims or with_preemption.grants[newcomer.key].plans
    assert all(
        with_preemption.grants[r.key].plans.keys() >= r.holdings.replicas.keys()
        for r in running
        if r.key not in victims
    )


@pytest.mark.lengthy
@settings(max_examples=15, deadline=None)
@given(
    st.lists(st.integers(1, 3), min_size=1, max_size=2).filter(lambda counts: sum(counts) > 1),
    st.lists(st.tuples(st.integers(1, 2), st.integers(1, 3)), min_size=4, max_size=8),
)
def test_large_ensemble_does_not_starve(counts: list[int], stream: list[tuple[int, int]]) -> None:
    """An ensemble that needs every GPU gets them once the earlier ones end, despite later arrivals."""
    inventory = Inventory(tuple(_node(i, (count, "big", 2)) for i, count in enumerate(counts)))
    large = update_request(_request(5000, ([30] * sum(counts), 1, 0, False, 1)))
    early = [_request(i, ([30] * stream[i][0], 1, 0, False, 1)) for i in range(2)]
    present = [(request, 3) for request in holding(early, allocate(early, inventory, solve))]
    for turn, (size, stay) in enumerate(stream * 2):
        newcomer = _request(9000 + turn, ([30] * size, 1, 0, False, 1))
        present = [(r, left - 1) for r, left in present if left > 1 or not r.holdings.replicas] + [(newcomer, stay)]
        requests = [request for request, _ in present]
        found = allocate([large, *requests], inventory, solve)
        if found.grants[large.key].plans:
            return
        present = list(zip(holding(requests, found), (left for _, left in present), strict=True))
    raise AssertionError("it was overtaken again and again")
