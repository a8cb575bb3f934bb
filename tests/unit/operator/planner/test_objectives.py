from __future__ import annotations

import dataclasses
from collections.abc import Callable

import pytest

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.planner import Plan, Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_runtime.errors import EnsembleError

Draw = Callable[..., Problem]


def planned(problem: Problem, **objective: object) -> Plan:
    return make_plan(dataclasses.replace(problem, objective=Objective(**objective)), evaluations=90)


@pytest.fixture(scope="module")
def problem(draw: Draw) -> Problem:
    return draw(11)


@pytest.fixture(scope="module")
def fastest(problem: Problem) -> Plan:
    return make_plan(problem)


@pytest.mark.lengthy
def test_lower_rate_gives_lower_latency(problem: Problem, fastest: Plan) -> None:
    calm = planned(problem, goal=Goal.LATENCY, rate=0.2 * fastest.rate)
    busy = planned(problem, goal=Goal.LATENCY, rate=0.7 * fastest.rate)
    assert calm.p99_seconds and busy.p99_seconds
    assert calm.p99_seconds < busy.p99_seconds


@pytest.mark.extended
def test_goodput_meets_limit_and_grows_with_it(problem: Problem, fastest: Plan) -> None:
    strict = planned(problem, goal=Goal.GOODPUT, p99_ms=150)
    lenient = planned(problem, goal=Goal.GOODPUT, p99_ms=1000)
    for plan, limit in ((strict, 0.15), (lenient, 1.0)):
        assert plan.goodput and plan.p99_seconds
        assert plan.p99_seconds <= limit
        assert plan.goodput <= plan.rate <= fastest.bound
    assert strict.goodput < lenient.goodput


def test_fewest_devices_sustain_rate(draw: Draw) -> None:
    problem = draw(2)
    whole = make_plan(problem)
    some = planned(problem, goal=Goal.FEWEST_DEVICES, rate=0.5 * whole.rate)
    used = {device.name for device, _, _ in some.cells}
    assert some.rate >= 0.5 * whole.rate
    assert some.fewest_devices is not None
    assert some.fewest_devices <= len(used) < len(problem.devices)


def test_lowest_cost_selects_cheapest_devices(draw: Draw) -> None:
    plain = draw(2)
    expensive = max(plain.devices, key=lambda d: d.memory_bytes).type
    devices = tuple(dataclasses.replace(d, price=8.0 if d.type == expensive else 1.0) for d in plain.devices)
    problem = dataclasses.replace(plain, devices=devices)
    rate = 0.2 * make_plan(problem).rate
    cheapest = planned(problem, goal=Goal.LOWEST_COST, rate=rate)
    fewest = planned(problem, goal=Goal.FEWEST_DEVICES, rate=rate)
    assert cheapest.rate >= rate
    assert cheapest.price <= fewest.price
    same_price = dataclasses.replace(plain, devices=tuple(dataclasses.replace(d, price=2.0) for d in plain.devices))
    assert len(planned(same_price, goal=Goal.LOWEST_COST, rate=rate).devices) == len(fewest.devices)


def test_fewest_devices_meet_p99(problem: Problem) -> None:
    plan = planned(problem, goal=Goal.FEWEST_DEVICES, rate=40.0, p99_ms=400)
    assert plan.p99_seconds is not None
    assert plan.p99_seconds <= 0.4


@pytest.mark.parametrize(
    ("objective", "field"),
    [
        ({"goal": Goal.LATENCY, "rate": 1e6}, "objective.rate"),
        ({"goal": Goal.GOODPUT, "p99_ms": 0.001}, "objective.p99Ms"),
        ({"goal": Goal.FEWEST_DEVICES, "rate": 1e6}, "sustains 1e.06 rows/s"),
    ],
)
def test_infeasible_objective_names_field(problem: Problem, objective: dict[str, object], field: str) -> None:
    with pytest.raises(EnsembleError, match=field):
        planned(problem, **objective)
