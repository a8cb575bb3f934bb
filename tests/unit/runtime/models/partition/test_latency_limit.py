"""`latencyMs` is checked against measured times, but a planned worker starts even if it has become slower."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import onnx
import pytest

from ensemble_runtime.commands import partition as report
from ensemble_runtime.commands.messages.profiling import PartitionRequest
from ensemble_runtime.commands.partition import report_partitions
from ensemble_runtime.commands.profiling.peak_memory import PeakMemory
from ensemble_runtime.config import (
    Datatype,
    Device,
    DeviceKind,
    Member,
    ModelFormat,
    ModelSource,
    Partition,
    PartitionObjective,
    TensorSpec,
)
from ensemble_runtime.errors import EnsembleError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.partition import planning
from ensemble_runtime.models.partition.execute.executor import PROCESS_BYTES
from ensemble_runtime.models.partition.graph import Graph, parse_graph
from ensemble_runtime.models.partition.measure import OperatorTimes
from ensemble_runtime.models.partition.partitioned_model import PartitionedModel, load_partitioned
from ensemble_runtime.models.partition.planning import (
    Candidate,
    CostModel,
    GraphVariant,
    measure_variants,
    replan,
)
from ensemble_runtime.models.partition.schedule import SimulatedGpu
from ensemble_runtime.models.partition.search import NoScheduleError, minimize_bytes, minimize_makespan
from support.partitions import plan_partition

pytestmark = pytest.mark.lengthy

LATENCY, MEMORY = PartitionObjective.LATENCY, PartitionObjective.MEMORY
Devices = tuple[Device, Device]
HIDDEN, STEPS = 16, 12


def scaled(choice: Candidate, factor: float) -> Candidate:
    """Return the candidate with all durations scaled by `factor`."""
    problem = choice.schedule.instance
    tasks = tuple(replace(task, seconds=tuple(s and s * factor for s in task.seconds)) for task in problem.tasks)
    links = tuple(replace(link, latency=link.latency * factor) for link in problem.links)
    return Candidate(choice.variant, replace(choice.schedule, instance=replace(problem, tasks=tasks, links=links)))


def slower(monkeypatch: pytest.MonkeyPatch, factor: float) -> list[float]:
    """Make split candidates measure slower than predicted, and return a list that records their predictions."""
    predictions: list[float] = []

    def remeasure(self: CostModel, choice: Candidate) -> Candidate:
        predictions.append(choice.schedule.makespan)
        return scaled(choice, factor) if choice.split else choice

    monkeypatch.setattr(CostModel, "remeasure", remeasure)
    return predictions


def simulated_gpu_case(
    models: ModuleType, two_cores: Devices, patch: pytest.MonkeyPatch
) -> tuple[Graph, CostModel, GraphVariant]:
    """Return four layers and a simulated GPU on which each takes 0.25 ms."""
    gpu = Device(name="gpu0", kind=DeviceKind.SIMULATED, type="gpu", memory_bytes=2**30)
    costs = CostModel((gpu, two_cores[1]), SimulatedGpu(speedup=4, launch_us=0, latency_us=1))
    graph = parse_graph(models.stacked("LSTM", 64, 4, 16), {"x": (1, 16, 64)})
    seconds = {x.name: 1e-3 if x.op_type == "LSTM" else 1e-6 for x in graph.operators}
    patch.setattr(planning, "measure_operators", lambda *_: (OperatorTimes(seconds, seconds),))
    patch.setattr(planning, "chunk_lengths", lambda _: [None])
    return graph, costs, costs.of(graph, None)


def test_slow_minimum_memory_schedule_is_retried_with_tighter_target(
    recurrent_models: ModuleType, two_cores: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the schedule is 5% over the limit, one more layer stays on the GPU, not all of them."""
    graph, costs, variant = simulated_gpu_case(recurrent_models, two_cores, monkeypatch)
    whole = variant.alone.scarce_bytes((0,) * len(variant.groups))
    fast = minimize_makespan(variant.busy).makespan
    exact = minimize_bytes(variant.busy, 2.5 * fast)
    assert 0 < exact.scarce_bytes < whole
    wanted = Partition(objective=MEMORY, latency_ms=1000 * exact.makespan * (1 + 1e-9))
    predictions = slower(monkeypatch, 1.05)
    found = plan_partition(graph, wanted, costs, chart=False).choice
    assert found.schedule.makespan <= exact.makespan
    assert exact.scarce_bytes < found.schedule.scarce_bytes < 0.9 * whole
    assert len(predictions) <= 1 + planning.MAX_REPLANS


@pytest.mark.slow
def test_replan_succeeds_when_latency_limit_is_missed(
    small_stack: Graph, two_cores: Devices, caplog: pytest.LogCaptureFixture
) -> None:
    wanted = Partition(objective=MEMORY, latency_ms=1e-3)  # as if contention had made every schedule too slow
    with pytest.raises(NoScheduleError):
        plan_partition(small_stack, wanted, CostModel(two_cores), chart=False)
    weights = sum(small_stack.weights.values())
    with caplog.at_level(logging.WARNING):
        measured = measure_variants(small_stack, CostModel(two_cores))
        free = replan(measured, wanted, CostModel(two_cores))
        bound = replan(measured, wanted, CostModel(two_cores, reserved_bytes=weights // 2))
        nothing = replan(measured, wanted, CostModel(two_cores, reserved_bytes=0))
    assert free.placement.device
    assert bound.schedule.scarce_bytes <= weights // 2 and nothing.schedule.scarce_bytes == 0
    assert len(caplog.records) == 3 and "latencyMs permits 0.001" in caplog.records[0].getMessage()


@pytest.mark.extended
def test_schedule_stays_within_memory_budget(small_stack: Graph, two_cores: Devices) -> None:
    """This holds for both workers and plans: the fastest schedule is chosen within the budget."""
    costs = CostModel(two_cores, reserved_bytes=sum(small_stack.weights.values()) // 2)
    for found in (
        replan(measure_variants(small_stack, costs), Partition(objective=LATENCY), costs),
        plan_partition(small_stack, Partition(objective=LATENCY), costs, chart=False).choice,
    ):
        assert found.schedule.scarce_bytes <= costs.budget
        assert found.uses_second_device
    planned = plan_partition(small_stack, Partition(objective=LATENCY), costs)
    assert planned.baselines[0] is None and planned.baselines[1] is not None
    assert all(costs.fits(point) for point in planned.curve)


def test_budget_shrinks_after_out_of_memory(
    recurrent_models: ModuleType, two_cores: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Predictions omit some session memory. The budget applies even if no smaller schedule meets the latency."""
    _, costs, variant = simulated_gpu_case(recurrent_models, two_cores, monkeypatch)
    sizes = []
    for _ in range(3):
        choice = replan([variant], Partition(objective=MEMORY, latency_ms=1e-3), costs)
        sizes.append(choice.schedule.scarce_bytes)
        costs.shrink_budget(choice)
    assert all(a > b > 0 for a, b in pairwise(sizes))


@pytest.fixture
def nothing_held(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the peak-memory measurement."""
    monkeypatch.setattr(report, "measure_peak_memory", lambda _: PeakMemory(0, 0))


def request_of(graph: Graph, folder: Path, two_cores: Devices, wanted: Partition) -> PartitionRequest:
    onnx.save(graph.model, str(folder / "model.onnx"))
    source = ModelSource(uri=(folder / "model.onnx").as_uri(), format=ModelFormat.ONNX)
    member = Member(name="m", model=source, partition=wanted)
    return PartitionRequest(member=member, devices=two_cores, chart=False)


@pytest.mark.usefixtures("nothing_held")
def test_multithreaded_session_can_meet_latency_that_partitions_miss(
    small_stack: Graph, tmp_path: Path, two_cores: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report, "time_partitioned", lambda *_: 0.011)
    monkeypatch.setattr(report, "time_multithreaded", lambda *_: 1e-6)
    request = request_of(small_stack, tmp_path, two_cores, Partition(objective=LATENCY, latency_ms=0.002))
    (record,) = report_partitions(request, tmp_path)
    assert record["seconds"] == 1e-6 and record["latencyMs"] == 0.002
    monkeypatch.setattr(report, "time_multithreaded", lambda *_: 0.008)
    with pytest.raises(NoScheduleError, match=r"when it is run, latencyMs permits 0\.002"):
        list(report_partitions(request, tmp_path))


@pytest.mark.usefixtures("nothing_held")
def test_partition_measured_over_limit_is_not_reported(
    small_stack: Graph, tmp_path: Path, two_cores: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The latency target is tightened until the executed plan meets the limit. Operators are measured only once."""
    targets: list[float] = []
    measured: list[Graph] = []
    real, real_measure, limit = report.choose_plan, report.measure_variants, 0.010

    def variants(graph: Graph, costs: CostModel, on_progress: Callable[[int, int], None]) -> list[GraphVariant]:
        measured.append(graph)
        return real_measure(graph, costs, on_progress)

    def full(
        variants: list[GraphVariant], wanted: Partition, costs: CostModel, *, chart: bool
    ) -> planning.PartitionPlan:
        """Return a plan that uses all of the permitted latency."""
        assert wanted.latency_ms is not None
        targets.append(wanted.latency_ms / 1000)
        found = real(variants, Partition(objective=LATENCY), costs, chart=chart)
        return replace(found, choice=scaled(found.choice, targets[-1] / found.choice.schedule.makespan))

    monkeypatch.setattr(report, "choose_plan", full)
    monkeypatch.setattr(report, "measure_variants", variants)
    monkeypatch.setattr(report, "time_partitioned", lambda *_: next(took))
    monkeypatch.setattr(Candidate, "uses_second_device", property(lambda _: True))
    monkeypatch.setattr(CostModel, "remeasure", lambda _, choice: choice)
    request = request_of(small_stack, tmp_path, two_cores, Partition(objective=MEMORY, latency_ms=1000 * limit))
    took = iter([1.2 * limit, 0.9 * limit])
    (record,) = report_partitions(request, tmp_path)
    assert record["seconds"] == 0.9 * limit and record["latencyMs"] == 1000 * limit
    assert targets == pytest.approx([limit, limit / 1.2]) and len(measured) == 1

    took = iter([1.2 * limit, 1.1 * limit, 1.05 * limit, 1.04 * limit])
    with pytest.raises(NoScheduleError, match=r"a batch takes 10\.4 ms when it is run, latencyMs permits 10"):
        list(report_partitions(request, tmp_path))


def failing(error: EnsembleError, times: int) -> Callable[..., float]:
    """Return a timing function that fails `times` times."""
    left = [error] * times

    def executed(*_: object) -> float:
        if left:
            raise left.pop()
        return 1e-9

    return executed


@pytest.mark.usefixtures("nothing_held")
@pytest.mark.parametrize("times", [1, 1 + planning.MAX_REPLANS])
@pytest.mark.extended
def test_out_of_memory_during_execution_replans_with_smaller_budget(
    small_stack: Graph, tmp_path: Path, two_cores: Devices, monkeypatch: pytest.MonkeyPatch, times: int
) -> None:
    budgets: list[float] = []
    real = report.choose_plan

    def chosen(
        variants: list[GraphVariant], wanted: Partition, costs: CostModel, *, chart: bool
    ) -> planning.PartitionPlan:
        budgets.append(costs.budget)
        return real(variants, wanted, costs, chart=chart)

    monkeypatch.setattr(report, "choose_plan", chosen)
    monkeypatch.setattr(report, "time_multithreaded", lambda *_: 1.0)
    monkeypatch.setattr(report, "time_partitioned", failing(OutOfMemoryError("there is no room"), times))
    monkeypatch.setattr(Candidate, "uses_second_device", property(lambda _: True))
    request = request_of(small_stack, tmp_path, two_cores, Partition(objective=LATENCY))
    if times == 1:
        (record,) = report_partitions(request, tmp_path)
        assert record["seconds"] == 1e-9 and record["memoryBytes"] <= budgets[1] < sum(small_stack.weights.values())
    else:
        with pytest.raises(OutOfMemoryError, match="there is no room"):
            list(report_partitions(request, tmp_path))
    assert len(budgets) == min(1 + times, 1 + planning.MAX_REPLANS)


@pytest.mark.usefixtures("nothing_held")
def test_failing_partition_is_not_reported(
    small_stack: Graph, tmp_path: Path, two_cores: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report, "time_multithreaded", lambda *_: 1.0)
    monkeypatch.setattr(report, "time_partitioned", failing(ModelInvalidError("it fails"), 1))
    monkeypatch.setattr(Candidate, "uses_second_device", property(lambda _: True))
    (record,) = report_partitions(request_of(small_stack, tmp_path, two_cores, Partition(objective=LATENCY)), tmp_path)
    assert set(record["placement"]["device"].values()) == {0} and "measuredMs" not in record


@pytest.mark.usefixtures("nothing_held")
def test_placement_on_second_device_includes_process_overhead(
    small_stack: Graph, tmp_path: Path, two_cores: Devices
) -> None:
    (record,) = report_partitions(
        request_of(small_stack, tmp_path, two_cores, Partition(objective=MEMORY, latency_ms=60_000)), tmp_path
    )
    assert set(record["placement"]["device"].values()) == {1} and record["memoryBytes"] == 0
    assert record["secondBytes"] == record["choice"]["otherBytes"] + PROCESS_BYTES
    assert record["seconds"] == record["measuredMs"] / 1000, "includes the signaling between devices"


@pytest.mark.extended
def test_member_over_latency_limit_serves_with_warning(
    small_stack: Graph, tmp_path: Path, two_cores: Devices, caplog: pytest.LogCaptureFixture
) -> None:
    wanted = Partition(objective=LATENCY, latency_ms=1e-3)
    member = request_of(small_stack, tmp_path, two_cores, wanted).member
    inputs = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(16, 64)),)
    outputs = (TensorSpec(name="y", datatype=Datatype.FP32, shape=(-1,)),)
    with caplog.at_level(logging.WARNING):
        served = load_partitioned(member, tmp_path / "model.onnx", inputs, outputs, two_cores, 2)
    if isinstance(served, PartitionedModel):
        served.close()
    assert "latencyMs permits 0.001" in caplog.text
