from __future__ import annotations

import importlib.util
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.partition.schedule import (
    Flow,
    Link,
    OperatorGroup,
    Schedule,
    SchedulingProblem,
    candidate_orders,
    coarsen,
    merge_groups,
    schedule_assignment,
    simulate_schedule,
)
from ensemble_runtime.models.partition.search import (
    MAX_TASKS,
    PLANNING_TOLERANCE,
    NoScheduleError,
    minimize_bytes,
    minimize_bytes_refined,
    minimize_makespan,
    pareto_curve,
    prove_bytes,
    prove_makespan,
)

Generator = Callable[..., SchedulingProblem]
seeds = st.integers(0, 10_000)
LATENCY_SEEDS, MEMORY_SEEDS = 4, 2
"""Random graphs per size, up to the exact solver's limit. `benchmarks/partition/partition_planning.py` runs more."""


def _cases() -> ModuleType:
    path = Path(__file__).parents[5] / "benchmarks" / "partition" / "partition_cases.py"
    spec = importlib.util.spec_from_file_location("partition_cases", path)
    assert spec and spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


CASES = _cases()
random_graph: Generator = CASES.random_graph
stacked: Generator = CASES.stacked


def assert_feasible(schedule: Schedule) -> None:
    """Assert that tasks start after their inputs arrive and do not overlap on a device."""
    instance, starts = schedule.instance, schedule.starts
    assert sorted(schedule.sequence) == list(range(len(instance.tasks)))
    for i, flow in enumerate(instance.flows):
        for consumer in flow.consumers:
            to = schedule.device[consumer]
            if flow.producer is None:
                ready = instance.crossing[i][1 - to] if instance.home == 1 - to else 0.0
            else:
                source = schedule.device[flow.producer]
                ready = schedule.finish(flow.producer) + (instance.crossing[i][source] if source != to else 0.0)
            assert starts[consumer] >= ready - 1e-9
    for device in (0, 1):
        for one, other in pairwise(schedule.order(device)):
            assert starts[other] >= schedule.finish(one) - 1e-9
    assert schedule.makespan >= max(map(schedule.finish, schedule.sequence)) - 1e-9


@pytest.mark.lengthy
@settings(max_examples=12, deadline=None)
@given(seeds, st.integers(1, 12))
def test_schedule_is_feasible_and_no_worse_than_one_device(seed: int, count: int) -> None:
    instance = random_graph(seed, count)
    best = minimize_makespan(instance)
    assert_feasible(best)
    for device in (0, 1):
        alone = schedule_assignment(instance, (device,) * count)
        assert best.makespan <= alone.makespan
        assert minimize_bytes(instance, alone.makespan).scarce_bytes <= alone.scarce_bytes


@pytest.mark.lengthy
@settings(max_examples=30, deadline=None)
@given(seeds, st.integers(1, 8))
def test_search_is_within_five_percent_of_optimum(seed: int, count: int) -> None:
    instance = random_graph(seed, count)
    best = minimize_makespan(instance)
    proof = prove_makespan(instance)
    assert proof is not None and proof.complete
    assert proof.bound <= best.makespan <= 1.05 * proof.schedule.makespan
    smallest = prove_bytes(instance, 1.3 * best.makespan)
    assert smallest is not None and smallest.complete
    assert smallest.schedule.makespan <= 1.3 * best.makespan * (1 + 1e-9)
    assert smallest.bound <= minimize_bytes_refined(instance, 1.3 * best.makespan).scarce_bytes <= 1.05 * smallest.bound


@pytest.mark.lengthy
@pytest.mark.parametrize("count", [9, *(pytest.param(n, marks=pytest.mark.slow) for n in range(10, MAX_TASKS + 1))])
@pytest.mark.parametrize("seed", range(LATENCY_SEEDS))
@pytest.mark.rotate(4)
def test_search_is_within_five_percent_of_optimum_on_larger_graphs(count: int, seed: int) -> None:
    """A 5% tolerance cuts the exact solver's node count to a tenth."""
    instance = random_graph(seed, count)
    best = minimize_makespan(instance)
    proof = prove_makespan(instance, tolerance=PLANNING_TOLERANCE)
    assert proof is not None and proof.complete
    assert best.makespan <= 1.05 * proof.schedule.makespan
    if seed < MEMORY_SEEDS:
        smallest = prove_bytes(instance, 1.3 * best.makespan, tolerance=PLANNING_TOLERANCE)
        assert smallest is not None and smallest.complete
        assert minimize_bytes_refined(instance, 1.3 * best.makespan).scarce_bytes <= 1.05 * smallest.bound


@settings(max_examples=20, deadline=None)
@given(seeds, st.integers(1, 5))
def test_branch_and_bound_matches_brute_force(seed: int, count: int) -> None:
    from itertools import permutations, product

    instance = random_graph(seed, count)
    before = instance.predecessors
    sequences = [
        order
        for order in permutations(range(count))
        if all(order.index(p) < order.index(t) for t in range(count) for p in before[t])
    ]
    least = min(simulate_schedule(instance, d, order)[1] for d in product((0, 1), repeat=count) for order in sequences)
    proof = prove_makespan(instance)
    assert proof is not None
    assert proof.bound <= least <= proof.schedule.makespan <= least * 1.001 + 1e-12


@pytest.mark.lengthy
@pytest.mark.parametrize(("layers", "chunks", "speed"), [(2, 7, 1.0), (7, 2, 1.0), (2, 6, 3.0), (3, 4, 1.0)])
def test_recurrent_stacks_are_within_five_percent_of_optimum(layers: int, chunks: int, speed: float) -> None:
    instance = stacked(layers, chunks, speed=speed)
    assert len(instance.tasks) <= MAX_TASKS
    proof = prove_makespan(instance)
    assert proof is not None and proof.complete
    assert minimize_makespan(instance).makespan <= 1.05 * proof.schedule.makespan


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(9, id="a task overtakes another with what it needs"),
        pytest.param(95, id="three tasks change places at once"),
    ],
)
def test_memory_search_finds_optimum_that_needs_compound_moves(seed: int) -> None:
    instance = random_graph(seed, 10)
    limit = 1.3 * minimize_makespan(instance).makespan
    smallest = prove_bytes(instance, limit)
    assert smallest is not None
    assert smallest.complete
    assert minimize_bytes(instance, limit).scarce_bytes == smallest.schedule.scarce_bytes


@pytest.mark.parametrize(("seed", "count"), [(7, 6), pytest.param(41, 14, marks=pytest.mark.slow)])
def test_branch_and_bound_improves_on_memory_search(seed: int, count: int) -> None:
    """The best placement meets the latency only in an order that the local search does not try."""
    instance = random_graph(seed, count)
    limit = 1.3 * minimize_makespan(instance).makespan
    found = minimize_bytes_refined(instance, limit)
    assert found.scarce_bytes < minimize_bytes(instance, limit).scarce_bytes / 1.05
    assert found.makespan <= limit * (1 + 1e-9)
    if count <= 10:  # for larger graphs, a second proof would double the test's time
        smallest = prove_bytes(instance, limit, tolerance=PLANNING_TOLERANCE)
        assert smallest is not None and smallest.complete and found.scarce_bytes <= 1.05 * smallest.bound


def test_layers_overlap_as_a_wavefront() -> None:
    best = minimize_makespan(stacked(4, 8, latency=0.00001))
    work = 32 * 0.001
    assert work / best.makespan > 1.7


@pytest.mark.lengthy
def test_memory_objective_moves_whole_layers() -> None:
    # Device 0 is three times faster. Allowing 1.5 times its makespan lets some layers move off it.
    instance = stacked(8, 4, speed=3.0)
    alone = schedule_assignment(instance, (0,) * 32)
    small = minimize_bytes(instance, 1.5 * alone.makespan)
    assert small.makespan <= 1.5 * alone.makespan
    assert small.scarce_bytes < 0.8 * alone.scarce_bytes
    held = [{small.device[layer * 4 + chunk] for chunk in range(4)} for layer in range(8)]
    assert all(len(devices) == 1 for devices in held), "a split layer would hold its weights twice"


def test_shared_weights_count_once_per_device() -> None:
    instance = stacked(1, 4)
    tensors = instance.scarce_bytes((0, 0, 0, 0)) - 1_000_000
    assert 0 < tensors < 50_000
    assert 1_000_000 <= instance.scarce_bytes((0, 1, 0, 1)) < 1_050_000
    assert instance.scarce_bytes((1, 1, 1, 1)) == 0


def test_tensors_count_only_while_live() -> None:
    tasks = tuple(OperatorGroup(name, (1.0, 1.0), (), 10 if name == "b" else 0) for name in "abc")
    flows = (Flow("x", 100, None, (0,)), Flow("ab", 30, 0, (1,)), Flow("bc", 7, 1, (2,)), Flow("y", 1, 2, (), True))
    instance = SchedulingProblem(tasks, flows, {}, home=1)
    assert instance.scarce_bytes((0, 0, 0)) == 130
    assert instance.scarce_bytes((1, 0, 0)) == 30 + 7 + 10
    assert instance.scarce_bytes((1, 1, 0)) == 7 + 1


@pytest.mark.lengthy
def test_pareto_curve_is_monotonic() -> None:
    points = pareto_curve(stacked(6, 6, speed=2.0))
    assert all(a.makespan < b.makespan and a.scarce_bytes > b.scarce_bytes for a, b in pairwise(points))
    assert points[-1].scarce_bytes == 0
    assert len(points) >= 6


def test_unsupported_tasks_stay_on_other_device() -> None:
    instance = stacked(2, 3)
    bound = replace(
        instance, tasks=tuple(replace(t, seconds=(None, 0.001)) for t in instance.tasks[:3]) + instance.tasks[3:]
    )
    for schedule in (minimize_makespan(bound), *pareto_curve(bound)):
        assert schedule.device[:3] == (1, 1, 1)
    assert bound.whole(0) is None


def test_infeasible_latency_error_reports_fastest_schedule() -> None:
    with pytest.raises(NoScheduleError, match=r"the fastest schedule takes .* ms, 0.001 ms are permitted"):
        minimize_bytes(stacked(2, 2), 1e-6)


def test_invalid_problems_are_rejected() -> None:
    with pytest.raises(ModelInvalidError, match="read before it is produced"):
        SchedulingProblem((OperatorGroup("a", (1.0, 1.0)), OperatorGroup("b", (1.0, 1.0))), (Flow("x", 1, 1, (0,)),))
    with pytest.raises(ModelInvalidError, match="no finite time"):
        SchedulingProblem((OperatorGroup("a", (None, None)),), ())
    with pytest.raises(ModelInvalidError, match="no operators"):
        minimize_makespan(SchedulingProblem((), ()))


def test_search_is_deterministic() -> None:
    one, other = (minimize_makespan(random_graph(7, 20)) for _ in range(2))
    assert (one.device, one.sequence) == (other.device, other.sequence)


@settings(max_examples=40, deadline=None)
@given(seeds, st.integers(1, 30), st.data())
def test_candidate_orders_are_topological(seed: int, count: int, data: st.DataObject) -> None:
    instance = random_graph(seed, count)
    device = data.draw(st.lists(st.integers(0, 1), min_size=count, max_size=count))
    for order in candidate_orders(instance, device):
        place = {task: i for i, task in enumerate(order)}
        assert sorted(order) == list(range(count))
        assert all(place[p] < place[t] for t in range(count) for p in instance.predecessors[t])


@settings(max_examples=60, deadline=None)
@given(seeds, st.integers(1, 30), st.floats(0.1, 3.0))
def test_coarsening_preserves_work_and_acyclicity(seed: int, count: int, cheap: float) -> None:
    instance = random_graph(seed, count)
    instance = replace(instance, weights=dict.fromkeys(instance.weights, 0), home=None)
    groups = coarsen(instance, cheap)
    assert sorted(task for group in groups for task in group) == list(range(count))
    smaller = merge_groups(instance, groups)  # raises if the groups are not in topological order
    for device in (0, 1):
        assert sum(s[device] for s in smaller.seconds) == pytest.approx(sum(s[device] for s in instance.seconds))
        alone = schedule_assignment(smaller, (device,) * len(groups))
        assert alone.makespan == pytest.approx(schedule_assignment(instance, (device,) * count).makespan)


def test_coarsening_merges_cheap_chains_but_not_large_weights() -> None:
    tasks = (
        OperatorGroup("table", (1e-6, 1e-6), ("table",)),
        *(OperatorGroup(f"t{i}", (1e-6, 1e-6)) for i in range(3)),
    )
    slow = OperatorGroup("slow", (1.0, 1.0), ("w",))
    flows = [Flow(f"f{i}", 4, i, (i + 1,)) for i in range(4)]
    instance = SchedulingProblem((*tasks, slow), (*flows, Flow("y", 4, 4, (), True)), {"table": 10**9, "w": 10**6})
    assert coarsen(instance, 1e-5) == ((0,), (1, 2, 3, 4))
    assert coarsen(instance, 1e-9) == ((0,), (1,), (2,), (3,), (4,))


@pytest.mark.lengthy
def test_search_scales_to_two_thousand_operators() -> None:
    instance = stacked(20, 100)
    best = minimize_makespan(instance)
    assert_feasible(best)
    assert 2000 * 0.001 / best.makespan > 1.8


def test_transfer_cost_depends_on_direction() -> None:
    tasks = (OperatorGroup("a", (1.0, None)), OperatorGroup("b", (None, 1.0)), OperatorGroup("c", (1.0, None)))
    flows = (Flow("ab", 10, 0, (1,)), Flow("bc", 10, 1, (2,)), Flow("y", 10, 2, (), True))
    instance = SchedulingProblem(tasks, flows, {}, (Link(0.5, 0.1), Link(0.25, 0.0)), home=1)
    schedule = minimize_makespan(instance)
    assert schedule.makespan == pytest.approx(1 + 1.5 + 1 + 0.25 + 1 + 1.5)
    found = [moment for t in schedule.transfers() for moment in (t.source, t.start, t.finish)]
    assert found == pytest.approx([0, 1.0, 2.5, 1, 3.5, 3.75, 0, 4.75, 6.25])
