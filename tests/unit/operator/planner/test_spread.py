"""The CPU devices of a cascade have the same members, so that none is idle while another stage has work."""

from __future__ import annotations

import dataclasses

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import Plan, PlanMember, Problem, make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind

GIB = 2**30
EVERYWHERE = {(device, member) for device in ("d0", "d1") for member in ("first", "second")}
APART = {("n0", "d0", "first"): 1, ("n0", "d1", "second"): 1}


def make_problem(
    *, load: float = 0.25, kind: DeviceKind = DeviceKind.CPU, memory_bytes: int = 8 * GIB, nodes: int = 1
) -> Problem:
    """Return two members that each keep exactly one of two devices busy, so that a further cell adds no rate."""

    def make_member(name: str, share: float) -> PlanMember:
        return PlanMember(name, {"t": Profile(name, "t", "FP32", (Point(1, 0.01 / share, GIB),))}, load=share)

    devices = tuple(Device(f"d{index}", f"n{index % nodes}", kind, "t", memory_bytes) for index in range(2))
    return Problem(devices, (make_member("first", 1.0), make_member("second", load)))


def list_cells(plan: Plan) -> set[tuple[str, str]]:
    return {(device.name, member) for device, member, _ in plan.cells}


def test_each_cpu_device_gets_all_stages_at_the_same_rate() -> None:
    plan = make_plan(make_problem())
    assert list_cells(plan) == EVERYWHERE
    assert round(plan.rate) == 100


def test_members_stay_apart_without_a_cascade_memory_a_common_node_or_cpus() -> None:
    for change in ({"load": 1.0}, {"memory_bytes": GIB}, {"nodes": 2}, {"kind": DeviceKind.GPU}):
        assert len(make_plan(make_problem(**change)).cells) == 2, change


def test_members_stay_apart_if_switching_is_expensive() -> None:
    problem = dataclasses.replace(make_problem(), interference={("t", "first", "second"): 0.5})
    assert len(make_plan(problem).cells) == 2


def test_replanning_changes_no_running_cell() -> None:
    everywhere = {("n0", device, member): 1 for device, member in EVERYWHERE}
    for running in (APART, everywhere):
        plan = make_plan(dataclasses.replace(make_problem(), running=running))
        assert list_cells(plan) == {(device, member) for _, device, member in running}
