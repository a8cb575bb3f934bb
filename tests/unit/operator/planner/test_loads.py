"""A member that processes a fraction of the rows, as in a cascade, costs that fraction."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import Plan, PlanMember, Problem, given_plan
from ensemble_operator.planner.explain import explain_plan
from ensemble_operator.planner.latency.pipeline import Cell, Pipeline, build_pipeline
from ensemble_operator.planner.latency.queueing import estimate_latency_quantile
from ensemble_operator.planner.latency.simulation import simulate_closed_loop, simulate_open_loop
from ensemble_operator.planner.model.instance import build_instance
from ensemble_operator.planner.model.score import score_matrix
from ensemble_operator.planner.search.bound import solve_integer_program
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError, ManifestError, OutOfMemoryError

Draw = Callable[..., Problem]
SHARES = (1.0, 0.4, 0.1)


def staged(problem: Problem, seed: int) -> Problem:
    """Turn the problem into a cascade of up to three stages, with a non-empty first stage."""
    stages = np.random.default_rng(seed).integers(0, len(SHARES), len(problem.members))
    stages[0] = 0
    loads = [SHARES[stage] for stage in stages]
    return with_loads(problem, loads)


def with_loads(problem: Problem, loads: list[float]) -> Problem:
    members = (dataclasses.replace(m, load=load) for m, load in zip(problem.members, loads, strict=True))
    return dataclasses.replace(problem, members=tuple(members))


def equivalent_member(member: PlanMember) -> PlanMember:
    """Return an equivalent member that processes all rows proportionally faster."""
    profiles = {
        type_: dataclasses.replace(
            profile, points=tuple(dataclasses.replace(p, seconds=p.seconds * member.load) for p in profile.points)
        )
        for type_, profile in member.profiles.items()
    }
    return dataclasses.replace(member, profiles=profiles, load=1.0)


def drawn(plan: Plan) -> Pipeline:
    instance = build_instance(plan.problem, every_batch=True)
    found = score_matrix(instance, instance.matrix(plan.matrix))
    return build_pipeline(instance, found.matrix, found.steady)


@pytest.mark.lengthy
@settings(max_examples=15, deadline=None)
@given(st.integers(0, 10**6))
def test_load_scales_member_cost(draw: Draw, seed: int) -> None:
    """A load of 1 therefore changes nothing, and all properties of plans carry over to cascades."""
    problem = staged(draw(seed, max_devices=4, max_members=5), seed)
    alike = dataclasses.replace(problem, members=tuple(map(equivalent_member, problem.members)))
    try:
        plan, expected = make_plan(problem, evaluations=100), make_plan(alike, evaluations=100)
    except OutOfMemoryError:
        return
    assert plan.rate == pytest.approx(expected.rate, rel=1e-9)
    assert plan.bound == pytest.approx(expected.bound, rel=1e-6)
    served = {member.name: 0.0 for member in problem.members}
    for cell in explain_plan(plan).cells:
        served[cell.member] += cell.rate
    assert served == pytest.approx({m.name: plan.rate * m.load for m in problem.members})


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))])
def test_cascade_plan_is_near_exact_optimum(draw: Draw, seed: int) -> None:
    problem = staged(draw(seed, max_devices=4, max_members=4), seed)
    try:
        plan = make_plan(problem, evaluations=400)
    except OutOfMemoryError:
        return
    best = solve_integer_program(build_instance(problem), node_limit=300)
    assert 0.99 * make_plan(problem, evaluations=1, exact_nodes=300).rate <= plan.rate <= best.bound * (1 + 1e-6)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))])
def test_simulated_cascade_throughput_matches_plan(draw: Draw, seed: int) -> None:
    problem = staged(draw(seed, max_devices=6), seed)
    plan = make_plan(problem, evaluations=200)
    simulated = simulate_closed_loop(drawn(plan), clients=1024, request_rows=16, requests=16_000)
    assert simulated.rate == pytest.approx(plan.rate, rel=0.08)


@pytest.mark.parametrize("rows", [1, 16])
@pytest.mark.parametrize("part", [0.2, 0.6])
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (3, 5))])
def test_cascade_latency_model_approximates_simulation(draw: Draw, seed: int, part: float, rows: int) -> None:
    plan = make_plan(staged(draw(seed, max_devices=6, max_members=6), seed), evaluations=100)
    line = drawn(plan)
    simulated = simulate_open_loop(line, rate=part * plan.rate, request_rows=rows, requests=8_000)
    assert estimate_latency_quantile(line, rate=part * plan.rate, request_rows=rows) == pytest.approx(
        simulated.quantile(0.99), rel=0.5
    )


def test_latency_sums_stages_reached() -> None:
    """Each member has its own device: 10 and 30 ms in stage one, and 20 ms in stage two, which 40% of rows reach."""
    seconds = (0.01, 0.03, 0.02)
    cells = tuple(Cell(i, i, 8, 1.0, np.full(9, each)) for i, each in enumerate(seconds))
    line = Pipeline(cells, 3, 3, (1.0, 1.0, 0.4))
    simulated = simulate_open_loop(line, rate=0.01, request_rows=1, requests=2_000)
    for part, expected in ((0.5, 0.03), (0.7, 0.05)):
        assert simulated.quantile(part) == pytest.approx(expected)
        assert estimate_latency_quantile(line, rate=0.01, request_rows=1, quantile=part) == pytest.approx(
            expected, rel=0.02
        )
    assert float((simulated.latencies > 0.04).mean()) == pytest.approx(0.4, abs=0.04)
    many = simulate_open_loop(line, rate=0.01, request_rows=8, requests=500)
    assert many.quantile(0.1) == pytest.approx(0.05), "of 8 rows one at least goes on"


@pytest.mark.extended
def test_all_objectives_account_for_loads(draw: Draw) -> None:
    problem = draw(2)
    loads = [1.0 if i < 2 else 0.1 for i in range(len(problem.members))]
    fastest = make_plan(problem, evaluations=100)
    cells = {(device.node, device.name, member): size for device, member, size in fastest.cells}

    def both(goal: Goal, **requested: float) -> tuple[Problem, Problem]:
        plain = dataclasses.replace(problem, objective=Objective(goal=goal, **requested))
        return plain, with_loads(plain, loads)

    plain, less = (given_plan(one, cells) for one in both(Goal.GOODPUT, p99_ms=400))
    assert plain.goodput and less.goodput and less.goodput > 1.2 * plain.goodput
    plain, less = (given_plan(one, cells) for one in both(Goal.LATENCY, rate=0.9 * fastest.rate))
    assert plain.p99_seconds and less.p99_seconds and less.p99_seconds < plain.p99_seconds / 1.2
    plain, less = (make_plan(one) for one in both(Goal.FEWEST_DEVICES, rate=0.5 * fastest.rate))
    assert len(less.devices) < len(plain.devices)


def test_rarely_reached_member_may_exceed_p99_limit() -> None:
    def member(name: str, seconds: float, load: float) -> PlanMember:
        return PlanMember(name, {"t": Profile(name, "t", "FP32", (Point(1, seconds, 1),))}, load=load)

    devices = tuple(Device(f"d{i}", "n", DeviceKind.SIMULATED, "t", 2**30) for i in range(2))
    requested = Objective(goal=Goal.FEWEST_DEVICES, rate=5, p99_ms=50)
    seldom = Problem(devices, (member("quick", 0.01, 1), member("slow", 0.1, 0.001)), requested)
    plan = make_plan(seldom, evaluations=20)
    assert plan.p99_seconds is not None and plan.p99_seconds < 0.05
    with pytest.raises(EnsembleError, match="within 50 ms"):
        make_plan(with_loads(seldom, [1.0, 0.5]), evaluations=20)


@pytest.mark.parametrize("load", [0.0, -0.5, 1.5, float("nan")])
def test_load_outside_unit_interval_is_rejected(draw: Draw, load: float) -> None:
    with pytest.raises(ManifestError, match="expected a fraction"):
        with_loads(draw(1, max_members=1), [load])
