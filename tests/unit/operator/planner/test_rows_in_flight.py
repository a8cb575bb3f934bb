"""Plans account for the rows in flight, so that more devices are never slower."""

from __future__ import annotations

import heapq
import random
from dataclasses import replace

import pytest

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import Plan, PlanMember, Problem, given_plan, make_plan
from ensemble_operator.planner.explain import explain_plan
from ensemble_operator.planner.model.problem import RowQueue
from ensemble_operator.planner.variants.fusion_groups import fuse_members
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.capacity.sizes import count_window_rows

SCANS = RowQueue(8, is_ordered=True)
PHOTOS = RowQueue(64)
ROWS = RowQueue(8192)


def make_problem(
    devices: dict[str, tuple[int, float]],
    queue: RowQueue | None,
    *,
    members: int = 5,
    batch_sizes: tuple[int, ...] = (1,),
    is_fusable: bool = False,
) -> Problem:
    """`devices` has the count and the seconds for one row of each type. A further row adds half of that."""
    profiles = {}
    for type_, (_, seconds) in devices.items():
        times = {size: seconds * (size + 1) / 2 for size in batch_sizes}
        points = tuple(Point(size, time, size * 2**20, further_seconds=0.9 * time) for size, time in times.items())
        profiles[type_] = Profile("0" * 64, type_, "FP32", points)
    inventory = tuple(
        Device(f"{type_}-{i}", "node", DeviceKind.SIMULATED, type_, 2**34)
        for type_, (count, _) in devices.items()
        for i in range(count)
    )
    planned = tuple(PlanMember(f"fold-{i}", profiles) for i in range(members))
    fold = fuse_members(planned) if is_fusable else None
    return Problem(inventory, planned, folds=() if fold is None else (fold,), is_offline=True, queue=queue)


def list_cells(plan: Plan) -> dict[tuple[str, str, str], int]:
    return {(device.node, device.name, member): size for device, member, size in plan.cells}


def list_types(plan: Plan) -> set[str]:
    return {device.type for device in plan.devices}


@pytest.mark.parametrize("is_fusable", [False, True], ids=["apart", "fused"])
def test_cores_that_would_stall_a_scan_are_left_out(is_fusable: bool) -> None:
    problem = make_problem({"gpu": (1, 0.06), "core": (14, 18.0)}, SCANS, is_fusable=is_fusable)

    plan = make_plan(problem, evaluations=200)

    assert list_types(plan) == {"gpu"} and plan.limiting_rows is None
    assert bool(plan.problem.folded) is is_fusable
    assert list_types(make_plan(replace(problem, queue=None), evaluations=200)) == {"gpu", "core"}


def test_slow_devices_that_add_throughput_are_used() -> None:
    plan = make_plan(make_problem({"gpu": (1, 0.01), "core": (8, 1.0)}, ROWS, members=1))
    assert plan.rate == pytest.approx(108)


def test_slow_devices_that_add_almost_nothing_are_left_out() -> None:
    plan = make_plan(make_problem({"gpu": (1, 0.01), "core": (8, 10.0)}, ROWS, members=1))
    assert list_types(plan) == {"gpu"}


def test_only_the_slowest_of_three_types_is_left_out() -> None:
    devices = {"gpu": (1, 0.01), "core": (8, 0.5), "slow": (8, 5.0)}
    plan = make_plan(make_problem(devices, PHOTOS, members=1))
    assert list_types(plan) == {"gpu", "core"}


def test_plan_names_the_rows_in_flight_if_they_limit_it() -> None:
    plan = make_plan(make_problem({"gpu": (12, 0.1)}, SCANS, members=1))

    assert plan.rate == pytest.approx(6 / 0.1)
    assert sum(map(sum, plan.shares)) == pytest.approx(6)
    assert plan.document()["bottleneck"]["rowsInFlight"] == 6
    assert "serving.queueRows" in explain_plan(plan).bottleneck


def test_fused_group_holds_its_rows_for_the_time_of_all_members() -> None:
    problem = make_problem({"gpu": (12, 0.1)}, SCANS, is_fusable=True)
    fused = make_plan(replace(problem, queue=None), evaluations=100)

    plan = given_plan(replace(fused.problem, queue=SCANS), list_cells(fused))

    assert plan.rate == pytest.approx(6 / (0.1 + 4 * 0.09))


def test_running_cells_stay_and_report_their_limit() -> None:
    problem = make_problem({"gpu": (1, 0.06), "core": (2, 18.0)}, SCANS, members=1)
    running = list_cells(make_plan(replace(problem, queue=None)))

    plan = make_plan(replace(problem, running=running))

    assert list_cells(plan) == running and plan.rate == pytest.approx(6 / 18)


def test_fewest_devices_sustain_the_rate_with_the_rows_in_flight() -> None:
    problem = make_problem({"gpu": (4, 0.01)}, RowQueue(16), members=1, batch_sizes=(4, 64))
    objective = Objective(goal=Goal.FEWEST_DEVICES, rate=300)

    plan = make_plan(replace(problem, objective=objective))

    assert plan.rate >= 300 and {size for _, _, size in plan.cells} == {4}


class Simulation:
    """The runtime at full load: idle devices pull a batch from their longest queue, and rows leave once complete."""

    def __init__(self, plan: Plan) -> None:
        queue = plan.problem.queue
        self.is_ordered = queue.is_ordered
        batch_rows = max(map(sum, zip(*plan.matrix, strict=True)))
        self.capacity = count_window_rows(batch_rows, queue.rows) if queue.is_ordered else queue.rows
        self.profiles = {member.name: member.profiles for member in plan.problem.members}
        self.group_sizes = {group[0]: len(group) for group in plan.problem.folded}
        followers = {name for group in plan.problem.folded for name in group[1:]}
        self.cells: dict[Device, dict[str, int]] = {}
        for device, member, size in plan.cells:
            if member not in followers:
                self.cells.setdefault(device, {})[member] = size
        self.devices = list(self.cells)
        self.next_row = {member: 0 for member in self.profiles if member not in followers}
        self.missing: dict[int, int] = {}
        """For each row in flight, oldest first: the members that have not finished it."""
        self.admitted = 0
        self.running: list[tuple[float, int, range]] = []
        self.now = 0.0

    def measure_rate(self, rows: int) -> float:
        self.run_until_admitted(2 * self.capacity + rows // 4)
        start, admitted = self.now, self.admitted
        self.run_until_admitted(admitted + rows)
        return (self.admitted - admitted) / (self.now - start)

    def run_until_admitted(self, rows: int) -> None:
        while self.admitted < rows:
            self.start_batches()
            if self.running:
                self.finish_batch()
            while len(self.missing) < self.capacity:
                self.missing[self.admitted] = len(self.next_row)
                self.admitted += 1

    def start_batches(self) -> None:
        busy = {index for _, index, _ in self.running}
        for index, device in enumerate(self.devices):
            if index in busy:
                continue
            member = min(self.cells[device], key=self.next_row.get)
            first = self.next_row[member]
            rows = range(first, min(first + self.cells[device][member], self.admitted))
            if rows:
                self.next_row[member] = rows.stop
                point = self.profiles[member][device.type].points[0]
                seconds = point.seconds * (len(rows) + 1) / 2 * self.group_sizes.get(member, 1)
                heapq.heappush(self.running, (self.now + seconds, index, rows))

    def finish_batch(self) -> None:
        self.now, _, rows = heapq.heappop(self.running)
        for row in rows:
            self.missing[row] -= 1
        for row in list(self.missing) if self.is_ordered else rows:
            if not self.missing[row]:
                del self.missing[row]
            elif self.is_ordered:
                break


def compare_added_devices(seed: int, queue: RowQueue, *, knows_queue: bool = True) -> float:
    """Return the ratio of the simulated rates with and without some more devices, which may be faster or slower."""
    generator = random.Random(seed)
    seconds = [0.01, *(0.01 * 1000 ** generator.random() for _ in range(2))]
    generator.shuffle(seconds)
    counts = [generator.randint(1, 3), generator.randint(0, 3), 0]
    more = list(counts)
    more[generator.choice([0, 1, 2, 2])] += generator.randint(1, 6)
    members = generator.randint(1, 3)
    batch_sizes = generator.choice([(1,), (1, 4), (1, 4, 16)])
    is_fusable = generator.random() < 0.5
    rates = []
    for numbers in (counts, more):
        devices = {f"type-{i}": (count, seconds[i]) for i, count in enumerate(numbers) if count}
        problem = make_problem(devices, queue, members=members, batch_sizes=batch_sizes, is_fusable=is_fusable)
        plan = make_plan(problem if knows_queue else replace(problem, queue=None), evaluations=60)
        plan = replace(plan, problem=replace(plan.problem, queue=queue))
        rates.append(Simulation(plan).measure_rate(4000))
    return rates[1] / rates[0]


QUEUES = {"scans": SCANS, "tiles": RowQueue(64, is_ordered=True), "photos": PHOTOS, "rows": RowQueue(1024)}
SEEDS = [
    pytest.param(range(5), marks=pytest.mark.lengthy),
    *(pytest.param(range(first, first + 5), marks=pytest.mark.slow) for first in range(5, 100, 5)),
]


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.parametrize("queue", QUEUES.values(), ids=QUEUES.keys())
@pytest.mark.rotate(12)
def test_more_devices_are_never_slower(queue: RowQueue, seeds: range) -> None:
    ratios = {seed: compare_added_devices(seed, queue) for seed in seeds}
    assert {seed: ratio for seed, ratio in ratios.items() if ratio < 0.95} == {}


@pytest.mark.lengthy
def test_simulation_shows_the_loss_of_plans_that_ignore_the_queue() -> None:
    assert any(compare_added_devices(seed, SCANS, knows_queue=False) < 0.5 for seed in range(8))
