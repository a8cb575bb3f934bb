"""The planner's choice of cascade stages."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from itertools import combinations

import pytest

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import OpenStages, Plan, PlanMember, Problem, given_plan, with_loads
from ensemble_operator.planner.sensitivity import estimate_cascade_saving
from ensemble_operator.planner.solve import candidates, make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind, Rule
from ensemble_runtime.errors import EnsembleError

Draw = Callable[..., Problem]


def with_open_stages(problem: Problem, further: float = 0.2, **objective: object) -> Problem:
    stages = OpenStages(Rule.SOFT_VOTE, (1.0,) * len(problem.members), further)
    return dataclasses.replace(problem, open_stages=stages, objective=Objective(**objective))


def first(plan: Plan) -> set[str]:
    return {member.name for member in plan.problem.members if member.load == 1}


def cells(plan: Plan) -> dict[tuple[str, str, str], int]:
    return {(device.node, device.name, member): size for device, member, size in plan.cells}


@pytest.mark.parametrize("seed", [2, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (5, 8))])
def test_chosen_first_stage_is_near_optimal(draw: Draw, seed: int) -> None:
    problem = draw(seed, max_devices=5, max_members=5)
    plan = make_plan(with_open_stages(problem), evaluations=150)
    names = [member.name for member in problem.members]
    rates = []
    for others in combinations(names, len(names) // 2 + 1):
        loads = [1.0 if name in others else 0.2 for name in names]
        rates.append(make_plan(with_loads(problem, loads), evaluations=60).rate)
    assert plan.rate >= 0.95 * max(rates)
    assert len(first(plan)) == len(names) // 2 + 1


def test_member_on_underused_device_joins_first_stage() -> None:
    """The slow member has the second device to itself, so running it first is free and relieves the fast members."""

    def member(name: str, seconds: float, type_: str) -> PlanMember:
        return PlanMember(name, {type_: Profile(name, type_, "FP32", (Point(8, seconds, 2**20),))})

    devices = tuple(Device(kind, "n", DeviceKind.SIMULATED, kind, 2**30) for kind in ("quick", "spare"))
    members = (*(member(f"m{i}", 0.01, "quick") for i in range(4)), member("slow", 0.02, "spare"))
    plan = make_plan(with_open_stages(Problem(devices, members), 0.1))
    assert "slow" in first(plan) and len(first(plan)) == 3
    assert plan.rate == pytest.approx(8 / (2 * 0.01 + 2 * 0.1 * 0.01))


@pytest.mark.parametrize("seed", [2, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (4, 8))])
def test_stages_are_recovered_from_cells(draw: Draw, seed: int) -> None:
    """Running replicas and previously measured plans depend on this."""
    plan = make_plan(with_open_stages(draw(seed)), evaluations=100)
    again = given_plan(with_open_stages(draw(seed)), cells(plan))
    assert first(again) == first(plan) and again.rate == pytest.approx(plan.rate)


@pytest.mark.extended
def test_latency_goal_may_use_single_stage(draw: Draw) -> None:
    """Sequential stages add latency, and at this rate the devices have capacity for all members."""
    problem = draw(2, max_devices=6, max_members=4)
    plan = make_plan(with_open_stages(problem, 0.9, goal=Goal.LATENCY, rate=2), evaluations=20)
    assert first(plan) == {member.name for member in problem.members}
    assert estimate_cascade_saving(plan) is None


def test_staged_candidates_are_distinct_and_sorted(draw: Draw) -> None:
    plans = candidates(with_open_stages(draw(0)), 3, evaluations=200)
    assert len({plan.digest for plan in plans}) == len(plans) == 3
    assert [plan.rate for plan in plans] == sorted((plan.rate for plan in plans), reverse=True)


def test_cascade_gain_is_reported(draw: Draw) -> None:
    problem = draw(2)
    plan = make_plan(with_open_stages(problem), evaluations=100)
    found = estimate_cascade_saving(plan)
    assert found is not None and found.gain is not None and found.without is not None
    assert found.without == pytest.approx(make_plan(problem, evaluations=500).rate, rel=0.01)
    assert found.gain == pytest.approx(plan.rate / found.without) and found.gain > 1
    assert found.members == pytest.approx(sum(share * len(names) for share, names in found.stages))


def test_saving_reports_objective_infeasible_without_cascade(draw: Draw) -> None:
    problem = draw(2)
    rate = 1.2 * make_plan(problem).rate
    plan = make_plan(with_open_stages(problem, 0.01, goal=Goal.FEWEST_DEVICES, rate=rate))
    found = estimate_cascade_saving(plan)
    assert found is not None and found.without is None and "no plan meets" in found.summary
    with pytest.raises(EnsembleError, match="sustains"):
        make_plan(with_open_stages(problem, goal=Goal.FEWEST_DEVICES, rate=100 * rate))
