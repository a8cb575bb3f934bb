"""Members of one architecture, planned as one or apart."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.explain import explain
from ensemble_operator.planner.fold_parts import as_one
from ensemble_operator.planner.folds import with_folds
from ensemble_operator.planner.given import given_plan
from ensemble_operator.planner.open_stages import OpenStages
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import Fold, PlanMember, Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind, Rule

MIB = 2**20
SIZES = (1, 8, 64)


def profile(lone: float, row: float, mib: int = 10) -> Profile:
    return Profile("a" * 64, "cpu-1", "FP32", tuple(Point(size, lone + size * row, mib * MIB) for size in SIZES))


def problem(members: int, seconds: tuple[float, float], as_one: tuple[float, float], cores: int = 2) -> Problem:
    """So many members and cores; seconds of a batch and of each of its rows, of a member and of the fold."""
    names = [f"fold-{i}" for i in range(members)]
    return Problem(
        tuple(Device(f"cpu{i}", "n", DeviceKind.CPU, "cpu-1", 4000 * MIB, cores=(i,)) for i in range(cores)),
        tuple(PlanMember(name, {"cpu-1": profile(*seconds)}) for name in names),
        folds=(Fold(tuple(names), {"cpu-1": profile(*as_one, mib=30)}),),
    )


def assert_columns_alike(plan: Plan) -> None:
    for fold in plan.problem.folded:
        places = [i for i, member in enumerate(plan.problem.members) if member.name in fold]
        for row in plan.matrix:
            assert len({row[place] for place in places}) == 1


def test_small_members_are_one_where_a_call_for_all_is_quicker() -> None:
    asked = problem(5, (50e-6, 10e-6), (70e-6, 45e-6))
    plan = make_plan(asked)
    assert plan.problem.folded == (tuple(f"fold-{i}" for i in range(5)),)
    assert_columns_alike(plan)
    assert plan.rate == pytest.approx(2 * 64 / (70e-6 + 64 * 45e-6))
    assert plan.rate > make_plan(replace(asked, folds=())).rate
    assert sum(plan.seconds_per_row.values()) == pytest.approx(2 / plan.rate)
    why = explain(plan)
    assert {use.memory_mib for use in why.devices} == {30} and "fold-0, fold-1" in why.bottleneck
    assert [(cell.device, cell.member) for cell in why.cells] == [(d.name, name) for d, name, _ in plan.cells]
    assert all(cell.rate == pytest.approx(plan.rate / 2) and "falls by 50.0%" in cell.reason for cell in why.cells)
    assert sum(cell.time for cell in why.cells) == pytest.approx(2)


def test_large_members_stay_apart_since_a_lone_row_has_them_side_by_side() -> None:
    plan = make_plan(problem(4, (5e-3, 1e-3), (18e-3, 4e-3)))
    assert not plan.problem.folded


def test_members_stay_apart_where_as_one_they_carry_less() -> None:
    plan = make_plan(problem(5, (50e-6, 10e-6), (70e-6, 60e-6)))
    assert not plan.problem.folded


def folds_of(
    members: int, cores: int, seconds: tuple[float, float], further: float, mib: int = 10, loads: Sequence[float] = ()
) -> Problem:
    """Members of which each further one adds a part of its seconds; cores with 4,000 MiB each."""
    alone = profile(*seconds, mib=mib)
    points = tuple(replace(point, further_seconds=further * point.seconds) for point in alone.points)
    found = tuple(
        PlanMember(f"fold-{i}", {"cpu-1": replace(alone, points=points)}, load=load)
        for i, load in enumerate(loads or [1.0] * members)
    )
    whole = as_one(found)
    assert whole is not None
    return replace(problem(members, seconds, seconds, cores), members=found, folds=(whole,))


def of_two(one: Problem, other: Problem) -> Problem:
    """The members of both, on the devices of the first."""
    names = {member.name: f"other-{i}" for i, member in enumerate(other.members)}
    members = (replace(member, name=names[member.name]) for member in other.members)
    fold = replace(other.folds[0], members=tuple(names.values()))
    return replace(one, members=(*one.members, *members), folds=(*one.folds, fold))


def test_of_two_architectures_the_one_is_computed_as_one_that_gains() -> None:
    """All or none of both would carry a tenth less."""
    gaining, losing = folds_of(5, 2, (1e-4, 1e-6), 0.3), problem(5, (50e-6, 10e-6), (70e-6, 90e-6))
    both = of_two(gaining, losing)
    plan = make_plan(both)
    assert plan.problem.folded == (gaining.folds[0].members,)
    assert plan.rate > 1.1 * make_plan(replace(both, folds=())).rate


@pytest.mark.parametrize(
    ("members", "cores", "seconds", "mib", "sizes"),
    [
        (5, 2, 1e-4, 10, [5]),
        (8, 4, 5e-4, 10, [4, 4]),  # a lone row would wait longer for eight on one core than for two on each
        (5, 4, 2e-3, 10, [2, 3]),
        (10, 2, 1e-4, 500, [5, 5]),  # more do not fit into a device
    ],
)
def test_a_group_is_computed_in_as_few_parts_as_will_do(
    members: int, cores: int, seconds: float, mib: int, sizes: list[int]
) -> None:
    asked = folds_of(members, cores, (seconds, seconds / 10), 0.3, mib)
    plan = make_plan(asked)
    assert [len(fold) for fold in plan.problem.folded] == sizes
    assert_columns_alike(plan)
    assert plan.rate > 1.5 * make_plan(replace(asked, folds=())).rate
    cells = {(device.node, device.name, member): batch for device, member, batch in plan.cells}
    assert given_plan(asked, cells).problem.folded == plan.problem.folded


def test_folds_of_a_cascade_are_of_one_stage_and_keep_its_load() -> None:
    asked = folds_of(5, 1, (1e-4, 1e-5), 0.3, loads=(1.0, 0.25, 1.0, 0.25, 1.0))
    plan = make_plan(asked)
    assert plan.problem.folded == (("fold-0", "fold-2", "fold-4"), ("fold-1", "fold-3"))
    assert [member.load for member in plan.problem.members] == [member.load for member in asked.members]
    batch = 1e-4 + 64 * 1e-5
    assert plan.rate == pytest.approx(64 / (1.6 * batch + 0.25 * 1.3 * batch))


def test_where_the_planner_chooses_the_stages_it_chooses_folds_within_them() -> None:
    asked = replace(folds_of(5, 1, (1e-4, 1e-5), 0.3), open_stages=OpenStages(Rule.SOFT_VOTE, (1.0,) * 5, 0.2))
    plan = make_plan(asked)
    loads = {member.name: member.load for member in plan.problem.members}
    assert sorted(map(len, plan.problem.folded)) == [2, 3]
    assert all(len({loads[name] for name in fold}) == 1 for fold in plan.problem.folded)


@pytest.mark.parametrize("share", [0.5, 1.0, 1.1, 1.3])
@pytest.mark.parametrize("cores", [1, 2])
def test_what_runs_is_judged_as_it_was_planned(cores: int, share: float) -> None:
    """Also where members have like cells, and are apart all the same: as one they would take longer."""
    asked = problem(4, (1e-5, 1e-5), (4 * share * 1e-5, 4 * share * 1e-5), cores)
    for each in (asked, of_two(asked, problem(3, (1e-4, 1e-6), (1e-4, 2e-6), cores))):
        plan = make_plan(each)
        cells = {(device.node, device.name, member): batch for device, member, batch in plan.cells}
        again = given_plan(each, cells)
        assert again.problem.folded == plan.problem.folded and again.rate == pytest.approx(plan.rate)


@settings(max_examples=60, derandomize=True, deadline=None)
@given(
    members=st.integers(2, 6),
    cores=st.integers(1, 4),
    other=st.floats(1e-6, 1e-3),
    as_one=st.tuples(st.floats(1e-6, 1e-3), st.floats(1e-6, 1e-3)),
)
def test_a_plan_with_folds_is_what_its_cells_are_worth(
    members: int, cores: int, other: float, as_one: tuple[float, float]
) -> None:
    asked = problem(members, (1e-4, 1e-4), as_one, cores)
    beside = PlanMember("another", {"cpu-1": profile(other, other)})
    folded = with_folds(replace(asked, members=(*asked.members[:1], beside, *asked.members[1:])))
    plan = make_plan(folded)
    assert_columns_alike(plan)
    assert all(sum(row) <= 1 + 1e-6 for row in plan.shares)
    assert [sum(column) for column in zip(*plan.work, strict=True)] == pytest.approx([1.0] * (members + 1))
    cells = {(device.node, device.name, member): batch for device, member, batch in plan.cells}
    assert given_plan(folded, cells).rate == pytest.approx(plan.rate, rel=1e-6)


@settings(max_examples=40, derandomize=True, deadline=None)
@given(parts=st.integers(1, 3), spare=st.integers(0, 1), lacking=st.integers(1, 2), place=st.integers(0, 100))
def test_a_fold_that_is_added_joins_one_part_and_moves_nobody(parts: int, spare: int, lacking: int, place: int) -> None:
    """A device has room for five; no other plan is worth what a move costs here."""
    asked = replace(folds_of(5 * parts - lacking + 1, parts + spare, (1e-4, 1e-6), 0.02, mib=790), move_cost=0.5)
    new = asked.members[place % len(asked.members)]
    old = tuple(member for member in asked.members if member is not new)
    before = make_plan(replace(asked, members=old, folds=tuple(filter(None, [as_one(old)]))), evaluations=100)
    running = {(device.node, device.name, member): batch for device, member, batch in before.cells}
    after = make_plan(replace(asked, running=running), evaluations=100)
    assert {cell for cell in after.cells if cell[1] != new.name} <= set(before.cells)  # one may be idle now
    assert len(set(after.problem.folded) - set(before.problem.folded)) == 1
    cells = {(device.node, device.name, member): batch for device, member, batch in after.cells}
    assert set(given_plan(asked, cells).problem.folded) == set(after.problem.folded)
