import dataclasses
import math
import time

import pytest

from ensemble_operator.controller.scheduler.cache import CachingSolver
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import Fold, PlanMember, Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import OutOfMemoryError

GIB = 2**30


def gpu(name, node="a", memory=16 * GIB, kind="T4"):
    return Device(name, node, DeviceKind.GPU, kind, memory)


def member(name, seconds, memory=4 * GIB, kind="T4"):
    points = tuple(Point(size, seconds * size**0.5, memory) for size in (1, 8))
    return PlanMember(name, {kind: Profile("0" * 64, kind, "FP32", points)})


def problem(*names, node="a", members=("x", "y"), memory=4 * GIB):
    plan_members = tuple(member(name, 0.01 * (i + 1), memory) for i, name in enumerate(members))
    return Problem(tuple(gpu(name, node) for name in names), plan_members)


def solver(seconds=math.inf):
    made = CachingSolver()
    made.deadline = time.monotonic() + seconds
    return made


def test_plan_has_the_problems_names():
    input_problem = problem("gpu0", "gpu1", "gpu2")
    plan, direct = solver()(input_problem), make_plan(input_problem)

    assert plan.problem is input_problem
    assert (plan.matrix, plan.rate) == (direct.matrix, direct.rate)
    assert plan.bottleneck in {"gpu0", "gpu1", "gpu2"} and plan.bottleneck_member in {"x", "y"}


def test_equivalent_problems_are_solved_once(monkeypatch):
    calls = []

    def counted(input_problem, **rest):
        calls.append(input_problem)
        return make_plan(input_problem, **rest)

    monkeypatch.setattr("ensemble_operator.controller.scheduler.cache.make_plan", counted)
    solve = solver()
    first = solve(problem("gpu0", "gpu1"))
    second = solve(problem("gpu4", "gpu7", node="b", members=("u", "v")))

    assert len(calls) == 1
    assert first.matrix == second.matrix
    assert {(d.node, d.name) for d, _, _ in second.cells} <= {("b", "gpu4"), ("b", "gpu7")}
    assert {name for _, name, _ in second.cells} == {"u", "v"}


@pytest.mark.lengthy
def test_running_cells_are_part_of_the_key():
    input_problem = problem("gpu0", "gpu1")
    solve = solver()
    cold = solve(input_problem)
    running = {("a", "gpu1", "x"): 8, ("a", "gpu0", "y"): 8}
    warm = solve(dataclasses.replace(input_problem, running=running))

    assert {(d.name, m) for d, m, _ in warm.cells} >= {("gpu1", "x"), ("gpu0", "y")}
    assert cold.problem.running != warm.problem.running


def test_infeasible_problem_raises_every_time():
    solve, input_problem = solver(), problem("gpu0", memory=40 * GIB)

    for _ in range(2):
        with pytest.raises(OutOfMemoryError):
            solve(input_problem)


def test_plan_found_after_the_deadline_is_not_cached():
    solve, input_problem = solver(0.0), problem("gpu0", "gpu1", "gpu2")
    hurried = solve(input_problem)
    solve.deadline = math.inf

    assert hurried.cells
    assert solve(problem("gpu0", "gpu1", "gpu2")).rate == make_plan(input_problem).rate


def test_pair_plan_is_cached_and_renamed(monkeypatch):
    """The rows of such a plan are pairs, so its problem differs from the input."""
    pair = "T4:cpu-1"

    def partitioned(node, first, second):
        points = (Point(1, 0.01, GIB, GIB),)
        member = PlanMember("x", {}, {pair: Profile("0" * 64, pair, "FP32", points)})
        cores = Device(second, node, DeviceKind.CPU, "cpu-1", 4 * GIB)
        return Problem((cores, gpu(first, node)), (member,))

    solve = solver()
    one = solve(partitioned("a", "gpu0", "cpu0"))
    monkeypatch.setattr("ensemble_operator.controller.scheduler.cache.make_plan", None)
    other = solve(partitioned("b", "gpu7", "cpu3"))

    assert [(d.name, d.type) for d in one.devices] == [("gpu0", "T4"), ("cpu0", "cpu-1")]
    assert [(d.node, d.name) for d in other.devices] == [("b", "gpu7"), ("b", "cpu3")]
    assert other.second(other.cells[0][0], "x").name == "cpu3"
    assert one.digest != other.digest


def test_fused_groups_have_the_problems_names():
    def costs(seconds):
        return {"cpu-1": Profile("a" * 64, "cpu-1", "FP32", (Point(1, seconds, 2**20),))}

    core = Device("cpu0", "a", DeviceKind.CPU, "cpu-1", GIB, cores=(0,))
    members = tuple(PlanMember(name, costs(1e-4)) for name in "xyz")
    input_problem = Problem((core,), members, folds=(Fold(("z", "x"), costs(1.2e-4)),))
    solve = solver()
    plan = solve(input_problem)
    assert plan.problem.folded == (("z", "x"),)
    cells = {(device.node, device.name, name): batch for device, name, batch in plan.cells}
    running = solve(dataclasses.replace(input_problem, running=cells, fixed=True))
    assert (running.problem.folded, running.digest) == (plan.problem.folded, plan.digest)
