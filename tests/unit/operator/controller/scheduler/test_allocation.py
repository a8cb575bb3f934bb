"""Allocation rules by example, with the real planner."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any

import pytest

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.controller.scheduler.allocation import Allocation, allocate
from ensemble_operator.controller.scheduler.placement import plan_on_devices, sample_devices
from ensemble_operator.controller.scheduler.request import DeviceRequest, Replica
from ensemble_operator.inventory.constraints import NodeConstraints
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory, Node, Taint
from ensemble_operator.planner import Plan, PlanMember, Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from support.sample_requests import build_request, update_request

GIB = 2**30
SPEED = {"big": 1.0, "small": 4.0, "cpu-1": 16.0}
"""Seconds of a batch of 8 on each type, in units of 10 ms."""


def solve(problem: Problem) -> Plan:
    return make_plan(problem, evaluations=60)


def gpus(node: str, count: int, type_: str = "big", gib: int = 40) -> tuple[Device, ...]:
    return tuple(Device(f"gpu{i}", node, DeviceKind.GPU, type_, gib * GIB) for i in range(count))


def node(name: str, count: int = 0, type_: str = "big", gib: int = 40, cores: int = 0, **more: Any) -> Node:
    cpu = {"cpu_millis": cores * 1000, "cpu_free_millis": cores * 1000}
    memory = dict.fromkeys(("memory_bytes", "memory_free_bytes"), int(cores * 5.4 * GIB))  # 4 GiB come with one core
    return Node(name, more.pop("ready", True), devices=gpus(name, count, type_, gib), **cpu, **memory, **more)


def cluster(*nodes: Node) -> Inventory:
    return Inventory(tuple(sorted(nodes, key=lambda n: n.name)))


def member(name: str, gib: float, types: Iterable[str] = SPEED) -> PlanMember:
    size = int(gib * GIB)
    points = {t: (Point(1, SPEED[t] * 0.004, size), Point(8, SPEED[t] * 0.01, size + GIB // 8)) for t in types}
    return PlanMember(name, {t: Profile(name, t, "FP32", p) for t, p in points.items()})


def problem(members: tuple[PlanMember, ...], objective: Objective = Objective()) -> Problem:  # noqa: B008
    """Return a problem with one placeholder device."""
    return Problem(gpus("any", 1), members, objective, node_cost=objective.node_cost, move_cost=objective.move_cost)


def make_request(key: str, *sizes: float, types: Iterable[str] = SPEED, **more: Any) -> DeviceRequest:
    members = tuple(member(f"m{i}", gib, types) for i, gib in enumerate(sizes))
    asked = problem(members, more.pop("objective", Objective()))
    return build_request(key, asked, **({"max_devices": len(members)} | more))


def holding(request: DeviceRequest, plans: Mapping[int, Plan]) -> DeviceRequest:
    """Return the request of the next cycle, in which the plans are running."""
    held = {}
    for index, plan in plans.items():
        devices = {(d.node, d.name): d for d, _, _ in plan.cells}
        held[index] = Replica(tuple(devices.values()), {(d.node, d.name, m): b for d, m, b in plan.cells})
    return update_request(request, held=held, up_to_date=frozenset(held))


def next_cycle(requests: Iterable[DeviceRequest], before: Allocation) -> list[DeviceRequest]:
    return [holding(r, before.grants[r.key].plans) if r.key in before.grants else r for r in requests]


def used(before: Allocation, key: str, index: int = 0) -> set[tuple[str, str]]:
    return {(d.node, d.name) for d, _, _ in before.grants[key].plans[index].cells}


def nodes_of(before: Allocation, key: str) -> list[str]:
    return sorted({n for i in before.grants[key].plans for n, _ in used(before, key, i)})


def test_replica_uses_one_node_if_it_fits() -> None:
    found = allocate([make_request("x/a", 30, 30)], cluster(node("a", 1), node("b", 1), node("c", 2)), solve)
    assert used(found, "x/a") == {("c", "gpu0"), ("c", "gpu1")}


def test_replica_spans_nodes_if_none_is_large_enough() -> None:
    found = allocate([make_request("x/a", 30, 30)], cluster(node("a", 1), node("b", 1)), solve)
    assert nodes_of(found, "x/a") == ["a", "b"]


def test_replicas_spread_over_zones_before_nodes() -> None:
    zone = {name: {"labels": {"topology.kubernetes.io/zone": name[0]}} for name in ("a1", "a2", "a3", "b1")}
    inventory = cluster(*(node(name, 2, **more) for name, more in zone.items()))
    found = allocate([make_request("x/a", 30, replicas=2)], inventory, solve)
    assert {name[0] for name in nodes_of(found, "x/a")} == {"a", "b"}


@pytest.mark.parametrize(("cost", "nodes"), [(0.0, {"n1", "n2"}), (1.0, {"n1"})])
def test_node_cost_prevents_spanning_nodes(cost: float, nodes: set[str]) -> None:
    request = make_request("x/a", 10, max_devices=2, objective=Objective(node_cost=cost))
    assert plan_on_devices(request, [*gpus("n1", 1), *gpus("n2", 1)], {}, solve).nodes == nodes


@pytest.mark.parametrize(("cost", "moved"), [(0.0, True), (1.0, False)])
def test_move_cost_keeps_running_cells(cost: float, moved: bool) -> None:
    request = make_request("x/a", 10, max_devices=2, objective=Objective(move_cost=cost))
    running = {("n1", "gpu0", "m0"): 8}
    assert (plan_on_devices(request, gpus("n1", 2), running, solve).running != running) is moved


def test_device_count_is_limited_by_max_devices() -> None:
    inventory = cluster(node("a", 8))
    assert len(used(allocate([make_request("x/a", 4, 4, 4)], inventory, solve), "x/a")) == 3
    assert len(used(allocate([make_request("x/a", 4, 4, 4, max_devices=1)], inventory, solve), "x/a")) == 1


def test_replicas_get_distinct_devices_and_nodes() -> None:
    found = allocate([make_request("x/a", 4, 4, replicas=3)], cluster(*(node(n, 4) for n in "abc")), solve)
    assert sorted(found.grants["x/a"].plans) == [0, 1, 2]
    assert nodes_of(found, "x/a") == ["a", "b", "c"]
    crowded = allocate([make_request("x/a", 4, replicas=3)], cluster(node("a", 2), node("b", 1)), solve)
    assert len({d for i in range(3) for d in used(crowded, "x/a", i)}) == 3


def test_fast_type_is_preferred_unless_memory_is_short() -> None:
    inventory = cluster(node("a", 1, "big", 16), node("b", 1, "small", 80))
    assert nodes_of(allocate([make_request("x/a", 10)], inventory, solve), "x/a") == ["a"]
    assert nodes_of(allocate([make_request("x/a", 60)], inventory, solve), "x/a") == ["b"]


def test_cpu_only_member_gets_a_cpu_device() -> None:
    members = (member("m0", 4, ["big"]), member("m1", 2, ["big"]), member("m2", 1, ["cpu-1"]))
    found = allocate([build_request("x/a", problem(members), max_devices=3)], cluster(node("a", 8, cores=4)), solve)
    devices = found.grants["x/a"].plans[0].problem.devices
    assert sorted(d.type for d in devices) == ["big", "big", "cpu-1"]


def test_members_sharing_one_device_use_cpu_if_no_gpu_fits_them() -> None:
    large, small = member("m0", 30, ["big"]), member("m0", 1, ["cpu-1"])
    gpu_and_cpu_request = [PlanMember(name, {**large.profiles, **small.profiles}) for name in ("m0", "m1")]
    found = allocate(
        [build_request("x/a", problem(tuple(gpu_and_cpu_request)), max_devices=1)],
        cluster(node("a", 1, cores=4)),
        solve,
    )
    assert {name[:3] for _, name in used(found, "x/a")} == {"cpu"}


def test_older_ensemble_wins_within_a_priority() -> None:
    inventory = cluster(node("a", 1))
    old, young = (
        make_request("x/b", 30, created="2026-01-01T00:00:00Z"),
        make_request("x/a", 30, created="2026-01-02T00:00:00Z"),
    )
    urgent = make_request("x/c", 30, created="2026-01-03T00:00:00Z", priority=1)
    for order in ([old, young], [young, old]):
        found = allocate(order, inventory, solve)
        assert found.grants["x/b"].plans
        assert not found.grants["x/a"].plans
    assert allocate([old, young, urgent], inventory, solve).grants["x/c"].plans


def test_held_devices_are_kept_without_preemption() -> None:
    inventory, holder = cluster(node("a", 1)), make_request("x/a", 30)
    before = allocate([holder], inventory, solve)
    found = allocate([*next_cycle([holder], before), make_request("x/urgent", 30, priority=9)], inventory, solve)
    assert used(found, "x/a") == used(before, "x/a")
    assert found.grants["x/urgent"].waiting == (
        "needs 1 device of 40 GiB, the best node has no free device; 1 device that it may use is taken"
    )


def test_allocation_is_stable_across_cycles() -> None:
    requests = [make_request("x/a", 4, 4, 4, replicas=2), make_request("x/b", 30, 30), make_request("x/c", 1)]
    inventory = cluster(node("a", 4), node("b", 3), node("c", 1, "small", 16, cores=8))
    first = allocate(requests, inventory, solve)
    second = allocate(next_cycle(requests, first), inventory, solve)
    for request in requests:
        plans = [{i: p.digest for i, p in round_.grants[request.key].plans.items()} for round_ in (first, second)]
        assert plans[0] == plans[1]


def running_requests(inventory: Inventory, *requests: DeviceRequest) -> list[DeviceRequest]:
    return next_cycle(requests, allocate(requests, inventory, solve))


def test_preemption_picks_fewest_lowest_youngest_victims() -> None:
    inventory = cluster(node("a", 4))
    running = running_requests(
        inventory,
        make_request("x/low-old", 30, created="1"),
        make_request("x/low-young", 30, created="2"),
        make_request("x/middle", 30, created="0", priority=1),
        make_request("x/high", 30, created="0", priority=5),
    )
    urgent = make_request("x/urgent", 30, priority=3, preempts=True, created="9")
    found = allocate([*running, urgent], inventory, solve)
    assert found.grants["x/urgent"].plans
    victims = {key: grant.preempted_by for key, grant in found.grants.items() if grant.preempted_by}
    assert victims == {"x/low-young": "x/urgent"}
    assert "needs 1 device" in str(found.grants["x/low-young"].waiting)
    two = allocate([*running, make_request("x/urgent", 30, 30, priority=3, preempts=True)], inventory, solve)
    assert {k for k, g in two.grants.items() if g.preempted_by} == {"x/low-young", "x/low-old"}


def test_preemption_spares_holders_of_unusable_devices() -> None:
    inventory = cluster(node("a", 1), node("b", 1, "small", 8))
    running = running_requests(
        inventory, make_request("x/big", 30), make_request("x/small", 4, types=["small"], created="later")
    )
    found = allocate([*running, make_request("x/urgent", 30, priority=1, preempts=True)], inventory, solve)
    assert {k for k, g in found.grants.items() if g.preempted_by} == {"x/big"}
    assert used(found, "x/small") == {("b", "gpu0")}


def test_no_preemption_for_infeasible_or_equal_priority_request() -> None:
    inventory = cluster(node("a", 1))
    running = running_requests(inventory, make_request("x/a", 30, created="2"))
    for urgent in (
        make_request("x/u", 90, priority=1, preempts=True),
        make_request("x/u", 30, created="1", preempts=True),
    ):
        found = allocate([*running, urgent], inventory, solve)
        assert found.grants["x/a"].plans
        assert not found.grants["x/u"].plans


def test_preemption_spares_first_candidate_if_a_later_one_suffices() -> None:
    inventory = cluster(dataclasses.replace(node("a", 1), devices=(*gpus("a", 1), _small("a"))))
    running = running_requests(
        inventory, make_request("x/old", 30, created="1"), make_request("x/young", 4, types=["small"], created="2")
    )
    found = allocate([*running, make_request("x/urgent", 30, 4, priority=1, preempts=True)], inventory, solve)
    assert {k for k, g in found.grants.items() if g.preempted_by} == {"x/old"}
    assert used(found, "x/urgent") == {("a", "gpu0")}


def test_preempted_replica_moves_to_another_node() -> None:
    inventory = cluster(node("a", 1), node("b", 1, "small", 40))
    running = [
        holding(
            make_request("x/a", 30),
            allocate([make_request("x/a", 30)], cluster(node("a", 1)), solve).grants["x/a"].plans,
        )
    ]
    found = allocate([*running, make_request("x/u", 30, types=["big"], priority=1, preempts=True)], inventory, solve)
    assert used(found, "x/u") == {("a", "gpu0")}
    assert used(found, "x/a") == {("b", "gpu0")}


def test_waiting_ensemble_reserves_free_devices() -> None:
    """A younger ensemble holds one GPU. The other stays free for the one that needs both."""
    inventory = cluster(node("a", 2))
    large = make_request("x/large", 30, 30, created="1")
    later = holding(make_request("x/later", 30, created="2"), {0: solve(Problem(gpus("a", 1), (member("m0", 30),)))})
    small = make_request("x/small", 30, created="3")
    found = allocate([large, later, small], inventory, solve)
    assert not found.grants["x/large"].plans
    assert not found.grants["x/small"].plans
    assert found.left.free_gpus() == ()
    gone = allocate([large, small], inventory, solve)
    assert len(used(gone, "x/large")) == 2


def test_infeasible_ensemble_reserves_nothing() -> None:
    inventory = cluster(node("a", 2))
    found = allocate(
        [make_request("x/huge", 90, created="1"), make_request("x/small", 30, created="2")], inventory, solve
    )
    assert found.grants["x/small"].plans
    assert found.grants["x/huge"].waiting == "needs 1 device of 90 GiB, the best node has 2 of 40 GiB"


def test_waiting_ensemble_reserves_only_usable_devices() -> None:
    inventory = cluster(node("a", 1), node("b", 3, "small", 8))
    later = holding(make_request("x/later", 30, created="2"), {0: solve(Problem(gpus("a", 1), (member("m0", 30),)))})
    found = allocate(
        [make_request("x/large", 30, created="1"), later, make_request("x/tiny", 4, types=["small"], created="3")],
        inventory,
        solve,
    )
    assert found.grants["x/tiny"].plans


def test_waiting_reason_names_need_and_best_node() -> None:
    inventory = cluster(node("a", 1, "small", 24), node("b", 1, "small", 16))
    found = allocate([make_request("x/a", 20, 20, 20)], inventory, solve)
    assert found.grants["x/a"].waiting == "needs 3 devices of 24 GiB, the best node has 1 of 24 GiB"
    limited = allocate([make_request("x/a", 30, 30, max_devices=1)], cluster(node("a", 2)), solve)
    assert "spec.devices.max permits 1 device; the members need 2 of 40 GiB" in str(limited.grants["x/a"].waiting)


def test_waiting_reason_counts_excluded_nodes() -> None:
    taint = (Taint("team", "b", "NoSchedule"),)
    inventory = cluster(node("a", 1, taints=taint), node("b", 1, ready=False, excluded="NotReady"), node("c"))
    found = allocate([make_request("x/a", 1)], inventory, solve)
    assert found.grants["x/a"].waiting == (
        "no node has a device that it may use; nodes refused: 1 NotReady, 1 Tainted (team=b:NoSchedule)"
    )


def test_waiting_reason_includes_node_notes() -> None:
    inventory = cluster(*(node(name, notes=("nvidia.com/gpu: shared",)) for name in "abcde"))
    assert allocate([make_request("x/a", 1)], inventory, solve).grants["x/a"].waiting == (
        "no node has a device that it may use; a: nvidia.com/gpu: shared; b: nvidia.com/gpu: shared; "
        "c: nvidia.com/gpu: shared; and 2 more nodes with such notes"
    )


def test_waiting_reason_names_unmet_objective() -> None:
    request = make_request("x/a", 1, objective=Objective(goal=Goal.FEWEST_DEVICES, rate=1e6))
    found = allocate([request], cluster(node("a", 1)), solve)
    assert "rows/s" in str(found.grants["x/a"].waiting)


def test_node_loss_moves_only_its_replica() -> None:
    requests = [make_request("x/a", 30), make_request("x/b", 30)]
    inventory = cluster(node("a", 1), node("b", 1), node("c", 1))
    first = allocate(requests, inventory, solve)
    (gone,) = nodes_of(first, "x/a")
    left = cluster(*(dataclasses.replace(n, ready=n.name != gone) for n in inventory.nodes))
    left = cluster(*(n if n.ready else dataclasses.replace(n, excluded="NotReady") for n in left.nodes))
    second = allocate(next_cycle(requests, first), left, solve)
    assert nodes_of(second, "x/a") == [({"a", "b", "c"} - {gone} - set(nodes_of(first, "x/b"))).pop()]
    assert used(second, "x/b") == used(first, "x/b")


def test_cordoned_node_keeps_replicas_and_gets_no_new_ones() -> None:
    request, inventory = make_request("x/a", 4, 4), cluster(node("a", 2))
    before = allocate([request], inventory, solve)
    closed = cluster(dataclasses.replace(inventory.nodes[0], excluded="Cordoned"))
    found = allocate([*next_cycle([request], before), make_request("x/b", 1)], closed, solve)
    assert used(found, "x/a") == used(before, "x/a")
    assert not found.grants["x/b"].plans


def test_replica_stays_on_its_node_after_losing_a_gpu() -> None:
    request = make_request("x/a", 4, 4)
    before = allocate([request], cluster(node("a", 2)), solve)
    found = allocate(next_cycle([request], before), cluster(node("a", 1), node("b", 2)), solve)
    assert used(found, "x/a") == {("a", "gpu0")}


def test_running_replica_is_replanned_only_on_free_devices() -> None:
    request = make_request("x/a", 4, 4, replans=True)
    before = allocate([request], cluster(node("a", 1)), solve)
    for count, expected in ((2, {"gpu0"}), (3, {"gpu1", "gpu2"})):
        running = next_cycle([request], before)
        found = allocate(running, cluster(node("a", count)), solve)
        assert used(found, "x/a") == {("a", name) for name in expected}
        assert "gpu0" not in {device.name for device in found.left.free_gpus()}, (
            "what it serves on stays its own until then"
        )
    never = [update_request(running[0], replans=False)]
    assert used(allocate(never, cluster(node("a", 3)), solve), "x/a") == {("a", "gpu0")}
    starting = [update_request(running[0], starting=frozenset({0}))]
    assert used(allocate(starting, cluster(node("a", 3)), solve), "x/a") == {("a", "gpu0")}
    waiting = make_request("x/b", 30, created="later")
    found = allocate([*next_cycle([request], before), waiting], cluster(node("a", 3)), solve)
    assert used(found, "x/a") == {("a", "gpu0")}, "one that waits comes before one that could do with more"
    assert found.grants["x/b"].plans


def test_replica_is_not_moved_for_a_small_gain() -> None:
    request = make_request("x/a", 4, 4, replans=True)
    before = allocate([request], cluster(node("a", 1)), solve)
    assert used(allocate(next_cycle([request], before), cluster(node("a", 1, cores=8)), solve), "x/a") == {
        ("a", "gpu0")
    }
    assert len(used(allocate([request], cluster(node("a", 1, cores=1)), solve), "x/a")) == 2


def test_cpu_fallback_moves_back_to_a_free_gpu() -> None:
    request = make_request("x/a", 4, replans=True)
    before = allocate([request], cluster(node("a", 0, cores=2)), solve)
    assert {name[:3] for _, name in used(before, "x/a")} == {"cpu"}
    assert used(
        allocate(next_cycle([request], before), cluster(node("a", 0, cores=2), node("b", 1)), solve), "x/a"
    ) == {("b", "gpu0")}


def test_gpu_replica_does_not_fall_back_to_cpu_by_default() -> None:
    request = make_request("x/a", 4)
    lost = next_cycle([request], allocate([request], cluster(node("a", 1)), solve))[0]
    inventory = cluster(node("b", 0, cores=2))
    bound = update_request(lost, gpu_members={0: frozenset({"m0"})})
    grant = allocate([bound], inventory, solve).grants["x/a"]
    assert not grant.plans
    assert "spec.devices.kinds includes CPU" in str(grant.waiting)
    assert allocate([lost], inventory, solve).grants["x/a"].plans


def test_up_to_date_replica_keeps_its_plan() -> None:
    """New profiles or a new planner version must not restart a serving replica."""
    request, inventory = make_request("x/a", 4), cluster(node("a", 1))
    running = update_request(request, held={0: Replica(gpus("a", 1), {("a", "gpu0", "m0"): 1})})
    up_to_date = update_request(running, up_to_date=frozenset({0}))
    assert [batch for *_, batch in allocate([up_to_date], inventory, solve).grants["x/a"].plans[0].cells] == [1]
    assert [batch for *_, batch in allocate([running], inventory, solve).grants["x/a"].plans[0].cells] == [8]


def test_edited_replica_surges_if_devices_are_free() -> None:
    wide = make_request("x/a", 4, 4, types=["big"])
    first = allocate([wide], cluster(node("a", 2)), solve)
    assert len(used(first, "x/a")) == 2
    narrow = update_request(next_cycle([wide], first)[0], max_devices=1, up_to_date=frozenset(), surge=True)
    assert used(allocate([narrow], cluster(node("a", 3)), solve), "x/a") == {("a", "gpu2")}
    assert used(allocate([narrow], cluster(node("a", 2)), solve), "x/a") < used(first, "x/a")


def test_scale_down_frees_the_highest_replicas() -> None:
    request = make_request("x/a", 30, replicas=3)
    inventory = cluster(*(node(n, 1) for n in "abc"))
    before = allocate([request], inventory, solve)
    (less,) = next_cycle([request], before)
    found = allocate([update_request(less, replicas=1), make_request("x/b", 30, replicas=2)], inventory, solve)
    assert used(found, "x/a", 0) == used(before, "x/a", 0)
    assert sorted(found.grants["x/b"].plans) == [0, 1]


def test_busy_devices_are_not_allocated() -> None:
    inventory = cluster(node("a", 1, cores=3))
    profiling = (*gpus("a", 1), Device("cpu0", "a", DeviceKind.CPU, "cpu-1", 4 * GIB))
    found = allocate([make_request("x/a", 1, 1, 1)], inventory, solve, busy=profiling)
    assert used(found, "x/a") == {("a", "cpu1")}
    crowded = allocate([make_request("x/a", 1, 1, 1)], cluster(node("a", 1, cores=2)), solve, busy=profiling)
    assert not crowded.grants["x/a"].plans, "the last core drives the GPU"


def test_plan_only_request_allocates_nothing() -> None:
    inventory = cluster(node("a", 2))
    plan_only = make_request("x/dry", 30, 30, plan_only=True, priority=9)
    found = allocate([plan_only, make_request("x/b", 30), make_request("x/c", 30)], inventory, solve)
    assert found.grants["x/b"].plans
    assert found.grants["x/c"].plans
    assert "needs 2 devices of 40 GiB" in str(found.grants["x/dry"].waiting)
    assert len(used(allocate([plan_only], inventory, solve), "x/dry")) == 2
    assert len(allocate([plan_only], inventory, solve).left.free_gpus()) == 2


def test_pod_overhead_must_fit_the_node() -> None:
    request = make_request("x/a", 1, pod_millis=500, pod_bytes=GIB)
    found = allocate([request], cluster(node("a", 1)), solve)
    assert found.grants["x/a"].waiting == "no node has a device that it may use; nodes refused: 1 NoRoom"
    greedy = update_request(request, pod_millis=1000)
    for cores, served in ((3, [1, 0]), (4, [1, 1])):
        two = allocate([greedy, update_request(greedy, key="x/b")], cluster(node("a", 0, cores=cores)), solve)
        assert [len(two.grants[key].plans) for key in ("x/a", "x/b")] == served


def gpu_and_cpu_request(key: str, **more: Any) -> DeviceRequest:
    """A member that needs a GPU, and one that needs a core."""
    members = (_on("big", 1), dataclasses.replace(_on("cpu-1", 1), name="m1"))
    return build_request(key, problem(members), 2, gpu_millis=500, gpu_exclusive_millis=1000, **more)


def test_gpu_host_cpu_depends_on_cpu_devices_in_the_pod() -> None:
    on_a_gpu = update_request(gpu_and_cpu_request("x/gpu"), problem=problem((_on("big", 1),)), max_devices=1)
    on_a_core = update_request(gpu_and_cpu_request("x/core"), problem=problem((_on("cpu-1", 1),)), max_devices=1)
    for cores, first, expected in (
        (1, gpu_and_cpu_request("x/both"), {"x/core"}),
        (2, gpu_and_cpu_request("x/both"), {"x/both"}),
        (3, gpu_and_cpu_request("x/both"), {"x/both", "x/core"}),
        (1, on_a_gpu, {"x/gpu"}),
        (2, on_a_gpu, {"x/gpu", "x/core"}),
    ):
        inventory = cluster(node("a", 1, cores=cores))
        found = allocate([update_request(first, priority=1), on_a_core], inventory, solve)
        assert {key for key, grant in found.grants.items() if grant.plans} == expected, cores
    (grant,) = allocate([gpu_and_cpu_request("x/both")], cluster(node("a", 1, cores=1)), solve).grants.values()
    assert "host core" in str(grant.waiting)


def test_running_replica_keeps_a_host_core_for_its_gpu() -> None:
    quick = update_request(
        gpu_and_cpu_request("x/a"), problem=problem((member("m0", 1), member("m1", 1))), max_devices=2
    )
    for cores, more in ((1, 0), (2, 1)):
        inventory = cluster(node("a", 1, cores=cores))
        running = holding(quick, {0: plan_on_devices(quick, gpus("a", 1), {}, solve).plan})
        found = allocate([running], inventory, solve)
        assert sum(name.startswith("cpu") for _, name in used(found, "x/a")) <= more


def test_last_core_of_a_node_is_allocatable() -> None:
    request = make_request("x/a", 4, 4, types=("cpu-1",), pod_bytes=GIB)
    found = allocate([request], cluster(node("a", 0, cores=2)), solve)
    assert used(found, "x/a") == {("a", "cpu0"), ("a", "cpu1")}


def test_strict_pinning_uses_only_devices_with_uuid() -> None:
    named = Node("b", True, devices=(Device("gpu-0", "b", DeviceKind.GPU, "big", 40 * GIB, uuid="GPU-1"),))
    inventory = cluster(node("a", 4), named)
    found = allocate([make_request("x/a", 4, 4, constraints=NodeConstraints(pinned=True))], inventory, solve)
    assert used(found, "x/a") == {("b", "gpu-0")}


def test_sample_devices_returns_each_class_once() -> None:
    inventory = cluster(
        node("a", 2, cores=4), node("b", 2), node("c", 1, "small", 16), node("d", 1, "x", excluded="Cordoned")
    )
    assert [(d.type, d.node) for d in sample_devices(inventory, NodeConstraints())] == [
        ("cpu-1", "a"),
        ("big", "a"),
        ("small", "c"),
    ]
    assert [d.type for d in sample_devices(inventory, NodeConstraints(kinds=frozenset({DeviceKind.GPU})))] == [
        "big",
        "small",
    ]


@pytest.mark.parametrize("cores", [1, 2])
def test_cores_are_not_allocated_twice(cores: int) -> None:
    inventory = cluster(node("a", cores=4))
    requests = [make_request(f"x/{i}", 1, types=["cpu-1"]) for i in range(3)]
    other = update_request(
        make_request("x/wide", 1),
        constraints=NodeConstraints(cores_per_device=cores),
        problem=problem((_on(f"cpu-{cores}", 1),)),
        priority=1,
    )
    found = allocate([*requests, other], inventory, solve)
    assert found.grants["x/wide"].plans
    assert sum(bool(found.grants[r.key].plans) for r in requests) == 4 - cores if cores == 2 else 3
    names = [d for r in (*requests, other) for i in found.grants[r.key].plans for d in used(found, r.key, i)]
    assert len(names) == len(set(names))


def _small(name: str) -> Device:
    return Device("slow0", name, DeviceKind.GPU, "small", 16 * GIB)


def _on(type_: str, gib: float) -> PlanMember:
    return PlanMember("m0", {type_: Profile("m0", type_, "FP32", (Point(1, 0.1, int(gib * GIB)),))})


def test_spec_priority_does_not_put_growth_before_the_only_replica_of_another_tenant() -> None:
    requests = [
        make_request("x/high", 30, replicas=3, min_replicas=1, tenant="x", priority=9, created="1"),
        make_request("x/low", 30, tenant="x", created="2"),
        make_request("y/other", 30, tenant="y", created="3"),
    ]
    grants = allocate(requests, cluster(node("a", 3)), solve).grants
    assert [len(grants[request.key].plans) for request in requests] == [2, 0, 1]
