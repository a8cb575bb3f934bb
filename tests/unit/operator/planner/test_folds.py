"""The planner's choice between fused and unfused members of one architecture."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import (
    Fold,
    OpenStages,
    Plan,
    PlanMember,
    Problem,
    curve,
    given_plan,
    one_more,
    what_if,
    with_folds,
)
from ensemble_operator.planner.explain import describe_skipped_fusion, explain_plan
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.planner.variants.fusion_groups import fuse_members
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind, Rule

MIB = 2**20
SIZES = (1, 8, 64)


def profile(fixed: float, row: float, mib: int = 10) -> Profile:
    return Profile("a" * 64, "cpu-1", "FP32", tuple(Point(size, fixed + size * row, mib * MIB) for size in SIZES))


def problem(members: int, seconds: tuple[float, float], as_one: tuple[float, float], cores: int = 2) -> Problem:
    """Return a problem with (per-batch, per-row) `seconds` for each member, and `as_one` for the fused group."""
    names = [f"fold-{i}" for i in range(members)]
    return Problem(
        tuple(Device(f"cpu{i}", "n", DeviceKind.CPU, "cpu-1", 4000 * MIB, cores=(i,)) for i in range(cores)),
        tuple(PlanMember(name, {"cpu-1": profile(*seconds)}) for name in names),
        folds=(Fold(tuple(names), {"cpu-1": profile(*as_one, mib=30)}),),
    )


def assert_equal_columns(plan: Plan) -> None:
    for fold in plan.problem.folded:
        places = [i for i, member in enumerate(plan.problem.members) if member.name in fold]
        for row in plan.matrix:
            assert len({row[place] for place in places}) == 1


def test_small_members_are_fused_if_faster() -> None:
    case = problem(5, (50e-6, 10e-6), (70e-6, 45e-6))
    plan = make_plan(case)
    assert plan.problem.folded == (tuple(f"fold-{i}" for i in range(5)),)
    assert_equal_columns(plan)
    assert plan.rate == pytest.approx(2 * 64 / (70e-6 + 64 * 45e-6))
    assert plan.rate > make_plan(replace(case, folds=())).rate
    assert sum(plan.seconds_per_row.values()) == pytest.approx(2 / plan.rate)
    explanation = explain_plan(plan)
    assert {use.memory_mib for use in explanation.devices} == {30} and "fold-0, fold-1" in explanation.bottleneck
    assert [(cell.device, cell.member) for cell in explanation.cells] == [(d.name, name) for d, name, _ in plan.cells]
    assert all(
        cell.rate == pytest.approx(plan.rate / 2) and "falls by 50.0%" in cell.reason for cell in explanation.cells
    )
    assert sum(cell.time for cell in explanation.cells) == pytest.approx(2)


def test_large_members_stay_unfused_for_single_row_latency() -> None:
    plan = make_plan(problem(4, (5e-3, 1e-3), (18e-3, 4e-3)))
    assert not plan.problem.folded


def test_members_stay_unfused_if_fusion_lowers_rate() -> None:
    plan = make_plan(problem(5, (50e-6, 10e-6), (70e-6, 60e-6)))
    assert not plan.problem.folded


def folds_of(
    members: int, cores: int, seconds: tuple[float, float], further: float, mib: int = 10, loads: Sequence[float] = ()
) -> Problem:
    """Return a problem in which each extra fused member adds `further` of its time, on CPUs with 4,000 MiB."""
    alone = profile(*seconds, mib=mib)
    points = tuple(replace(point, further_seconds=further * point.seconds) for point in alone.points)
    found = tuple(
        PlanMember(f"fold-{i}", {"cpu-1": replace(alone, points=points)}, load=load)
        for i, load in enumerate(loads or [1.0] * members)
    )
    whole = fuse_members(found)
    assert whole is not None
    return replace(problem(members, seconds, seconds, cores), members=found, folds=(whole,))


def of_two(one: Problem, other: Problem) -> Problem:
    """Combine the members of two problems on the first one's devices."""
    names = {member.name: f"other-{i}" for i, member in enumerate(other.members)}
    members = (replace(member, name=names[member.name]) for member in other.members)
    fold = replace(other.folds[0], members=tuple(names.values()))
    return replace(one, members=(*one.members, *members), folds=(*one.folds, fold))


def test_only_architecture_that_benefits_is_fused() -> None:
    """Fusing both architectures or neither would lower the rate by a tenth."""
    gaining, losing = folds_of(5, 2, (1e-4, 1e-6), 0.3), problem(5, (50e-6, 10e-6), (70e-6, 90e-6))
    both = of_two(gaining, losing)
    plan = make_plan(both)
    assert plan.problem.folded == (gaining.folds[0].members,)
    assert plan.rate > 1.1 * make_plan(replace(both, folds=())).rate


@pytest.mark.parametrize(
    ("members", "cores", "seconds", "mib", "sizes"),
    [
        (5, 2, 1e-4, 10, [5]),
        (8, 4, 5e-4, 10, [4, 4]),  # a single row would take longer with eight members on one core than with two on each
        (5, 4, 2e-3, 10, [2, 3]),
        (10, 2, 1e-4, 500, [5, 5]),  # larger groups do not fit on a device
    ],
)
def test_members_form_fewest_feasible_groups(
    members: int, cores: int, seconds: float, mib: int, sizes: list[int]
) -> None:
    case = folds_of(members, cores, (seconds, seconds / 10), 0.3, mib)
    plan = make_plan(case)
    assert [len(fold) for fold in plan.problem.folded] == sizes
    assert_equal_columns(plan)
    assert plan.rate > 1.5 * make_plan(replace(case, folds=())).rate
    cells = {(device.node, device.name, member): batch for device, member, batch in plan.cells}
    assert given_plan(case, cells).problem.folded == plan.problem.folded


@pytest.mark.parametrize(("members", "cores", "further"), [(3, 2, 0.6), (3, 1, 0.3), (5, 2, 0.3), (8, 3, 0.3)])
def test_one_more_and_curve_agree_with_what_if(members: int, cores: int, further: float) -> None:
    case = folds_of(members, cores, (1e-5, 1e-6), further)
    plan, larger = make_plan(case), make_plan(what_if(case, {"cpu-1": 1}))
    cells = {(device.node, device.name, member): batch for device, member, batch in plan.cells}
    for known in (plan, given_plan(case, cells)):
        assert [more.rate for more in one_more(known)] == [larger.rate]
    assert dict(curve(larger.open_problem))[cores] == pytest.approx(plan.rate)
    # With a core for each member, a single row is faster without fusion.
    assert bool(describe_skipped_fusion(larger)) is (members == cores + 1) is (not larger.problem.folded)
    assert plan.problem.folded and not describe_skipped_fusion(plan)


@pytest.mark.parametrize("further", [0.05, 0.3, 0.6])
def test_another_device_never_costs_the_throughput_of_fusion(further: float) -> None:
    cases = [folds_of(4, cores, (1e-3, 1e-4), further) for cores in range(1, 7)]
    rates = [make_plan(case, evaluations=100).rate for case in cases]
    assert all(larger >= 0.95 * smaller for smaller, larger in pairwise(rates)), rates


def test_members_that_run_apart_are_not_fused_for_throughput() -> None:
    case = folds_of(3, 3, (1e-5, 1e-6), 0.3)
    running = {("n", f"cpu{i}", f"fold-{i}"): 64 for i in range(3)}
    assert make_plan(case).problem.folded
    assert not make_plan(replace(case, running=running)).problem.folded


def test_offline_plan_fuses_although_a_single_row_is_slower() -> None:
    case = folds_of(3, 3, (1e-5, 1e-6), 0.6)
    online, offline = make_plan(case), make_plan(replace(case, is_offline=True))
    assert not online.problem.folded and offline.problem.folded == (("fold-0", "fold-1", "fold-2"),)
    assert offline.rate > online.rate


def test_fused_groups_stay_within_cascade_stages() -> None:
    case = folds_of(5, 1, (1e-4, 1e-5), 0.3, loads=(1.0, 0.25, 1.0, 0.25, 1.0))
    plan = make_plan(case)
    assert plan.problem.folded == (("fold-0", "fold-2", "fold-4"), ("fold-1", "fold-3"))
    assert [member.load for member in plan.problem.members] == [member.load for member in case.members]
    batch = 1e-4 + 64 * 1e-5
    assert plan.rate == pytest.approx(64 / (1.6 * batch + 0.25 * 1.3 * batch))


def test_open_stages_are_fused_within_chosen_stages() -> None:
    case = replace(folds_of(5, 1, (1e-4, 1e-5), 0.3), open_stages=OpenStages(Rule.SOFT_VOTE, (1.0,) * 5, 0.2))
    plan = make_plan(case)
    loads = {member.name: member.load for member in plan.problem.members}
    assert sorted(map(len, plan.problem.folded)) == [2, 3]
    assert all(len({loads[name] for name in fold}) == 1 for fold in plan.problem.folded)


@pytest.mark.parametrize("share", [0.5, 1.0, 1.1, 1.3])
@pytest.mark.parametrize("cores", [1, 2])
def test_running_cells_reproduce_planned_fusion(cores: int, share: float) -> None:
    """This includes members that have identical cells but are unfused, because fusion would be slower."""
    case = problem(4, (1e-5, 1e-5), (4 * share * 1e-5, 4 * share * 1e-5), cores)
    for each in (case, of_two(case, problem(3, (1e-4, 1e-6), (1e-4, 2e-6), cores))):
        plan = make_plan(each)
        cells = {(device.node, device.name, member): batch for device, member, batch in plan.cells}
        again = given_plan(each, cells)
        assert again.problem.folded == plan.problem.folded and again.rate == pytest.approx(plan.rate)


@pytest.mark.lengthy
@settings(max_examples=60, deadline=None)
@given(
    members=st.integers(2, 6),
    cores=st.integers(1, 4),
    other=st.floats(1e-6, 1e-3),
    as_one=st.tuples(st.floats(1e-6, 1e-3), st.floats(1e-6, 1e-3)),
)
def test_fused_plan_matches_evaluation_of_its_cells(
    members: int, cores: int, other: float, as_one: tuple[float, float]
) -> None:
    case = problem(members, (1e-4, 1e-4), as_one, cores)
    beside = PlanMember("another", {"cpu-1": profile(other, other)})
    folded = with_folds(replace(case, members=(*case.members[:1], beside, *case.members[1:])))
    plan = make_plan(folded)
    assert_equal_columns(plan)
    assert all(sum(row) <= 1 + 1e-6 for row in plan.shares)
    assert [sum(column) for column in zip(*plan.work, strict=True)] == pytest.approx([1.0] * (members + 1))
    cells = {(device.node, device.name, member): batch for device, member, batch in plan.cells}
    assert given_plan(folded, cells).rate == pytest.approx(plan.rate, rel=1e-6)


@pytest.mark.lengthy
@settings(max_examples=8, deadline=None)
@given(parts=st.integers(1, 3), spare=st.integers(0, 1), lacking=st.integers(1, 2), place=st.integers(0, 100))
def test_added_member_joins_one_group_without_moves(parts: int, spare: int, lacking: int, place: int) -> None:
    """A device holds five members, and no other plan justifies the move cost."""
    case = replace(folds_of(5 * parts - lacking + 1, parts + spare, (1e-4, 1e-6), 0.02, mib=790), move_cost=0.5)
    new = case.members[place % len(case.members)]
    old = tuple(member for member in case.members if member is not new)
    before = make_plan(replace(case, members=old, folds=tuple(filter(None, [fuse_members(old)]))), evaluations=100)
    running = {(device.node, device.name, member): batch for device, member, batch in before.cells}
    after = make_plan(replace(case, running=running), evaluations=100)
    assert {cell for cell in after.cells if cell[1] != new.name} <= set(before.cells)  # a cell may have become idle
    assert len(set(after.problem.folded) - set(before.problem.folded)) == 1
    cells = {(device.node, device.name, member): batch for device, member, batch in after.cells}
    assert set(given_plan(case, cells).problem.folded) == set(after.problem.folded)
