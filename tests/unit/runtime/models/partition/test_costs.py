from __future__ import annotations

from pathlib import Path
from types import ModuleType

import pytest

from ensemble_runtime.commands.messages.profiling import PartitionRequest
from ensemble_runtime.commands.partition import report_partitions
from ensemble_runtime.config import Device, DeviceKind, Member, ModelFormat, ModelSource, Partition, PartitionObjective
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.models.partition import planning
from ensemble_runtime.models.partition.graph import Graph, parse_graph
from ensemble_runtime.models.partition.measure import OperatorTimes, measure_links, measure_operators
from ensemble_runtime.models.partition.planning import CostModel, chunk_lengths
from ensemble_runtime.models.partition.rewrite import select_splits, split_recurrent
from ensemble_runtime.models.partition.schedule import Link, SimulatedGpu, build_problem, workspace_bytes
from ensemble_runtime.models.partition.search import NoScheduleError
from support.partitions import plan_partition

pytestmark = pytest.mark.lengthy

LATENCY, MEMORY = PartitionObjective.LATENCY, PartitionObjective.MEMORY


@pytest.fixture
def fixed_operator_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each LSTM take time in proportion to its rows and steps, and any other operator 1 us.

    Two real measurements can differ by a factor of two, so a latency limit from one does not hold for the next.
    """

    def compute_times(graph: Graph, devices: tuple[Device, ...]) -> tuple[OperatorTimes, ...]:
        seconds = {}
        for operator in graph.operators:
            if operator.op_type == "LSTM":
                sequence = graph.nodes[operator.name].input[0]
                steps, rows, _ = graph.tensors[sequence].shape
                seconds[operator.name] = steps * rows * 1e-5
            else:
                seconds[operator.name] = 1e-6
        return (OperatorTimes(seconds, seconds),) * len(devices)

    monkeypatch.setattr(planning, "measure_operators", compute_times)


def test_all_operators_are_timed_and_recurrent_ones_dominate(
    small_stack: Graph, two_cores: tuple[Device, Device]
) -> None:
    graph = split_recurrent(small_stack, select_splits(small_stack, 4))
    for device in measure_operators(graph, two_cores):
        for seconds in (device.alone, device.busy):
            assert set(seconds) == {operator.name for operator in graph.operators}
            recurrent = sum(seconds[x.name] for x in graph.operators if x.op_type == "LSTM")
            assert 0.5 * sum(seconds.values()) < recurrent < 10
            assert min(seconds.values()) >= 0


def test_weights_shared_by_chunks_count_once(small_stack: Graph) -> None:
    graph = split_recurrent(small_stack, select_splits(small_stack, 4))
    seconds = dict.fromkeys((x.name for x in graph.operators), 0.001)
    problem = build_problem(graph, (seconds, seconds), (Link(0, 0), Link(0, 0)), None)
    weights = sum(small_stack.weights.values())
    everything = problem.scarce_bytes((0,) * len(graph.operators))
    assert weights <= everything < 1.5 * weights
    there = build_problem(graph, (seconds, seconds), (Link(0, 0), Link(0, 0)), None, on_gpu=True)
    recurrent = {x for o in graph.operators if o.op_type == "LSTM" for x in graph.nodes[o.name].input[1:4]}
    again = sum(graph.weights[x] for x in recurrent)
    assert weights / 2 < again
    assert there.scarce_bytes((0,) * len(graph.operators)) == everything + again, "a GPU has them in a second order"
    assert there.device_bytes((1,) * len(graph.operators), 1) == problem.device_bytes((1,) * len(graph.operators), 1)


def test_recurrent_workspace_holds_gates_of_all_steps(small_stack: Graph) -> None:
    lstm = next(x.name for x in small_stack.operators if x.op_type == "LSTM")
    assert workspace_bytes(small_stack, lstm) == 16 * 1 * 64 * 4 * 4
    assert workspace_bytes(small_stack, next(x.name for x in small_stack.operators if x.op_type == "MatMul")) == 0


def test_cpu_link_is_symmetric_with_small_latency(two_cores: tuple[Device, Device]) -> None:
    there, back = measure_links(two_cores)
    assert there == back
    assert 0 < there.latency < 0.1


def test_chunk_lengths_apply_only_to_stacked_layers(recurrent_models: ModuleType) -> None:
    stack = parse_graph(recurrent_models.stacked("GRU", 8, 2, 24), {"x": (1, 24, 8)})
    assert chunk_lengths(stack) == [None, 12, 6]
    single = parse_graph(recurrent_models.stacked("GRU", 8, 1, 24), {"x": (1, 24, 8)})
    assert chunk_lengths(single) == [None]


def test_plan_is_predicted_no_slower_than_one_device(small_stack: Graph, two_cores: tuple[Device, Device]) -> None:
    planned = plan_partition(small_stack, Partition(objective=LATENCY), CostModel(two_cores))
    alone = [base.schedule.makespan for base in planned.baselines if base is not None]
    assert planned.choice.schedule.makespan <= min(alone)
    assert {x.name for x in planned.choice.variant.graph.operators} == set(planned.choice.placement.device)
    assert planned.curve[0].schedule.makespan <= planned.choice.schedule.makespan
    assert planned.curve[-1].schedule.scarce_bytes == 0


@pytest.mark.usefixtures("fixed_operator_times")
def test_memory_objective_offloads_simulated_gpu_within_latency(
    small_stack: Graph, two_cores: tuple[Device, Device]
) -> None:
    gpu = Device(name="gpu0", kind=DeviceKind.SIMULATED, type="gpu", memory_bytes=2**30)
    costs = CostModel((gpu, two_cores[1]), SimulatedGpu(speedup=4, launch_us=0, latency_us=1))
    fastest = plan_partition(small_stack, Partition(objective=LATENCY), costs, chart=False)
    fast = fastest.choice.schedule.makespan * 1000
    (gpu_alone, cpu_alone) = fastest.baselines
    assert gpu_alone is not None and cpu_alone is not None
    assert gpu_alone.schedule.makespan < cpu_alone.schedule.makespan / 2
    tight = plan_partition(small_stack, Partition(objective=MEMORY, latency_ms=fast * 2), costs, chart=False)
    assert 0 < tight.choice.schedule.scarce_bytes < gpu_alone.schedule.scarce_bytes
    with pytest.raises(NoScheduleError, match="latencyMs permits"):
        plan_partition(small_stack, Partition(objective=MEMORY, latency_ms=fast / 100), costs, chart=False)


def test_simulated_gpu_applies_speedup_and_launch_time(small_stack: Graph) -> None:
    seconds = {x.name: 0.008 if x.op_type == "LSTM" else 0.0 for x in small_stack.operators}
    there = SimulatedGpu(speedups={"LSTM": 2.0}, launch_us=100).seconds(small_stack, seconds)
    assert sorted(set(there.values())) == pytest.approx([0.0, 0.0041])


def test_report_has_consistent_record_per_batch_size(
    tmp_path: Path, two_cores: tuple[Device, Device], recurrent_models: ModuleType
) -> None:
    import onnx

    onnx.save(recurrent_models.stacked("LSTM", 16, 2, 16), tmp_path / "model.onnx")
    source = ModelSource(uri=(tmp_path / "model.onnx").as_uri(), format=ModelFormat.ONNX)
    request = PartitionRequest(member=Member(name="m", model=source), devices=two_cores, batch_sizes=(1, 4))
    records = list(report_partitions(request, tmp_path / "cache"))
    assert [record["batchSize"] for record in records] == [1, 4]
    for record in records:
        names = record["placement"]["order"]
        assert sorted(names) == sorted(record["placement"]["device"])
        assert len(record["bars"]) == record["choice"]["groups"]
        assert record["choice"]["makespanMs"] <= min(base["makespanMs"] for base in record["baselines"])
        one_process = (record["baselines"][0]["makespanMs"], record["threadsMs"])
        chosen = record.get("measuredMs", record["choice"]["makespanMs"])
        assert record["seconds"] * 1000 == pytest.approx(min(chosen, *one_process)), "as it was measured, if it was"
        assert max(bar["endMs"] for bar in record["bars"]) <= record["choice"]["makespanMs"] + 1e-6
    with pytest.raises(ManifestError, match="no input is named z; there are x"):
        next(report_partitions(request.model_copy(update={"shapes": {"z": (1,)}}), tmp_path / "cache"))


@pytest.mark.usefixtures("fixed_operator_times")
def test_batch_sizes_over_latency_limit_are_omitted(
    tmp_path: Path, two_cores: tuple[Device, Device], recurrent_models: ModuleType
) -> None:
    """As in a profile, it is an error only if the first batch size misses the limit."""
    import onnx

    onnx.save(recurrent_models.stacked("LSTM", 16, 2, 16), tmp_path / "model.onnx")
    source = ModelSource(uri=(tmp_path / "model.onnx").as_uri(), format=ModelFormat.ONNX)
    gpu = Device(name="gpu0", kind=DeviceKind.SIMULATED, type="gpu", memory_bytes=2**30)

    def make_request(milliseconds: float) -> PartitionRequest:
        wanted = Partition(objective=MEMORY, latency_ms=milliseconds)
        member = Member(name="m", model=source, partition=wanted)
        costs = SimulatedGpu(speedup=1, launch_us=0)
        both = (gpu, two_cores[1])
        return PartitionRequest(member=member, devices=both, batch_sizes=(1, 2048), simulated=costs, chart=False)

    (unconstrained,) = report_partitions(make_request(1e5).model_copy(update={"batch_sizes": (1,)}), tmp_path)
    found = list(report_partitions(make_request(10 * unconstrained["baselines"][1]["makespanMs"]), tmp_path))
    assert [record["batchSize"] for record in found] == [1]
    assert {"deviceType": "gpu:cpu-1", "precision": "FP32"}.items() <= found[0].items()
    with pytest.raises(NoScheduleError):
        list(report_partitions(make_request(0.001), tmp_path))


def test_second_device_must_be_cpu(
    tmp_path: Path, two_cores: tuple[Device, Device], recurrent_models: ModuleType
) -> None:
    import onnx

    onnx.save(recurrent_models.stacked("LSTM", 16, 1, 4), tmp_path / "model.onnx")
    source = ModelSource(uri=(tmp_path / "model.onnx").as_uri(), format=ModelFormat.ONNX)
    gpu = Device(name="gpu0", kind=DeviceKind.SIMULATED, type="gpu", memory_bytes=2**30)
    request = PartitionRequest(member=Member(name="m", model=source), devices=(two_cores[0], gpu))
    with pytest.raises(ManifestError, match="must be a CPU set"):
        next(report_partitions(request, tmp_path))
