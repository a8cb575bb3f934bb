"""A model larger than its GPU is measured, planned and served without exceeding the memory budget.

The GPU is fake (`fake_gpu`). It counts the sessions' weights in addition to explicit allocations.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import onnx
import pytest

from ensemble_runtime.commands import partition as report
from ensemble_runtime.commands.messages.profiling import PartitionRequest
from ensemble_runtime.commands.partition import report_partitions
from ensemble_runtime.commands.profiling import processes
from ensemble_runtime.config import (
    Datatype,
    Device,
    Member,
    ModelFormat,
    ModelSource,
    Partition,
    PartitionObjective,
    TensorSpec,
)
from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.partition import partitioned_model as partitioned
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.graph import parse_graph
from ensemble_runtime.models.partition.measure import measure_operators
from ensemble_runtime.models.partition.partitioned_model import PartitionedModel, load_partitioned
from ensemble_runtime.models.partition.planning import MAX_REPLANS, Candidate, GraphVariant
from ensemble_runtime.models.partition.schedule import Schedule
from support.gpu.fake_gpu import DEVICE, AbsentGpu

pytestmark = pytest.mark.slow

LATENCY, MEMORY = PartitionObjective.LATENCY, PartitionObjective.MEMORY
HIDDEN, LAYERS, STEPS, ROWS = 64, 3, 8, 2
LAYER_BYTES = 2 * 4 * (8 * HIDDEN * HIDDEN + 8 * HIDDEN)
"""Weights and biases of an LSTM layer, which a GPU stores twice."""
WHOLE_BYTES = LAYERS * LAYER_BYTES + LAYER_BYTES // 4
"""Enough for the whole model and its tensors, but not for an additional layer."""


@pytest.fixture
def devices(two_devices: tuple[Device, Device]) -> tuple[Device, Device]:
    return DEVICE, two_devices[1]


Loadable = tuple[Member, Path, tuple[TensorSpec, ...], tuple[TensorSpec, ...]]


def member_of(models: ModuleType, folder: Path, wanted: Partition) -> Loadable:
    path = folder / "model.onnx"
    onnx.save(models.stacked("LSTM", HIDDEN, LAYERS, STEPS), str(path))
    source = ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX)
    x = TensorSpec(name="x", datatype=Datatype.FP32, shape=(STEPS, HIDDEN))
    y = TensorSpec(name="y", datatype=Datatype.FP32, shape=(models.CLASSES,))
    return Member(name="m", model=source, partition=wanted), path, (x,), (y,)


def check(model: Any, loadable: Loadable, core: Device) -> None:
    """Assert that the model's outputs match those of the unpartitioned model."""
    whole = OnnxModel(*loadable, core)
    for rows in (ROWS, 1):
        x = np.random.default_rng(rows).normal(size=(rows, STEPS, HIDDEN)).astype(np.float32)
        np.testing.assert_allclose(model.predict([x])[0], whole.predict([x])[0], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    "wanted",
    [
        Partition(objective=LATENCY),
        pytest.param(Partition(objective=MEMORY, latency_ms=60_000), marks=pytest.mark.slow),
    ],
)
def test_model_larger_than_gpu_is_measured_planned_and_served(
    recurrent_models: ModuleType,
    devices: tuple[Device, Device],
    gpu: AbsentGpu,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    wanted: Partition,
) -> None:
    size = 5 * LAYER_BYTES // 4
    gpu.limit(size)
    small, core = devices[0].model_copy(update={"memory_bytes": size}), devices[1]
    monkeypatch.setattr(report, "bind", lambda _: "")
    for module in (report, processes):
        monkeypatch.setattr(module, "read_free_bytes", lambda _: size)
    loadable = member_of(recurrent_models, tmp_path, wanted)
    request = PartitionRequest(member=loadable[0], batch_sizes=(ROWS,), inputs=loadable[2], devices=(small, core))
    (record,) = report_partitions(request, tmp_path)
    assert record["memoryBytes"] <= size and record["baselines"][0] is None
    assert all(point["scarceBytes"] <= size for point in record["curve"])
    model = load_partitioned(*loadable, (small, core), ROWS, record["memoryBytes"])
    assert isinstance(model, PartitionedModel) and model.held_bytes[0] <= record["memoryBytes"]
    with closing(model):
        check(model, loadable, core)


@pytest.mark.parametrize("wanted", [Partition(objective=LATENCY), Partition(objective=MEMORY, latency_ms=60_000)])
@pytest.mark.parametrize("layers", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_cell_stays_within_gpu_reservation(
    recurrent_models: ModuleType,
    devices: tuple[Device, Device],
    gpu: AbsentGpu,
    tmp_path: Path,
    wanted: Partition,
    layers: int,
) -> None:
    """This also holds during measurement, because other cells need the rest."""
    loadable, reserved_bytes = member_of(recurrent_models, tmp_path, wanted), layers * LAYER_BYTES * 5 // 4
    model = load_partitioned(*loadable, devices, ROWS, reserved_bytes)
    assert isinstance(model, PartitionedModel)
    with closing(model):
        assert model.held_bytes[0] <= reserved_bytes
        check(model, loadable, devices[1])
    assert gpu.most_held <= reserved_bytes


def test_mismatching_partition_falls_back_to_cpu(
    recurrent_models: ModuleType,
    devices: tuple[Device, Device],
    gpu: AbsentGpu,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(partitioned, "mismatch", lambda *_: "it is wrong")
    loadable = member_of(recurrent_models, tmp_path, Partition(objective=MEMORY, latency_ms=60_000))
    model = load_partitioned(*loadable, devices, ROWS, 2 * LAYER_BYTES)
    assert isinstance(model, OnnxModel)
    check(model, loadable, devices[1])
    gc.collect()
    assert gpu.held == 0 and gpu.most_held <= 2 * LAYER_BYTES


def test_reference_runs_on_gpu_if_cpu_cannot_load_model(
    recurrent_models: ModuleType,
    devices: tuple[Device, Device],
    gpu: AbsentGpu,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This is the case for FP16 LSTMs."""
    asked: list[str] = []

    def opened(*arguments: Any) -> OnnxModel:
        asked.append(arguments[-1].name)
        if arguments[-1] == devices[1]:
            raise ModelInvalidError("cannot be loaded by ONNX Runtime: NOT_IMPLEMENTED")
        return OnnxModel(*arguments)

    monkeypatch.setattr(partitioned, "OnnxModel", opened)
    loadable = member_of(recurrent_models, tmp_path, Partition(objective=MEMORY, latency_ms=60_000))
    model = load_partitioned(*loadable, devices, ROWS)
    assert isinstance(model, PartitionedModel)
    with closing(model):
        check(model, loadable, devices[1])
    assert asked == [devices[1].name, devices[0].name] and gpu.most_held >= LAYERS * LAYER_BYTES


def test_partition_serves_if_whole_model_runs_out_of_memory(
    recurrent_models: ModuleType,
    devices: tuple[Device, Device],
    gpu: AbsentGpu,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """ONNX Runtime's memory beyond weights and tensors cannot be predicted."""

    def full(*_: Any) -> Any:
        raise RuntimeError("Failed to allocate memory for requested buffer of size 1048576")

    def opened(*arguments: Any) -> OnnxModel:
        found = OnnxModel(*arguments)
        if arguments[-1] == devices[0]:
            monkeypatch.setattr(found, "predict", full)
        return found

    monkeypatch.setattr(partitioned, "OnnxModel", opened)
    loadable = member_of(recurrent_models, tmp_path, Partition(objective=LATENCY))
    monkeypatch.setattr(partitioned, "replan", lambda ways, *_: _in_parts(ways[0]))
    model = load_partitioned(*loadable, devices, ROWS)
    assert isinstance(model, PartitionedModel)
    with closing(model):
        check(model, loadable, devices[1])


def _in_parts(way: GraphVariant) -> Candidate:
    """Return an arbitrary candidate that uses both devices."""
    split = [*range(len(way.groups))]
    return Candidate(way, Schedule(way.busy, tuple(i % 2 for i in split), tuple(split)))


def test_operator_too_large_for_gpu_is_measured_on_cpu_only(
    recurrent_models: ModuleType, devices: tuple[Device, Device], gpu: AbsentGpu
) -> None:
    gpu.limit(3 * LAYER_BYTES // 4)
    graph = parse_graph(recurrent_models.stacked("LSTM", HIDDEN, 2, STEPS), {"x": (ROWS, STEPS, HIDDEN)})
    there, here = measure_operators(graph, devices)
    recurrent = {x.name for x in graph.operators if x.op_type == "LSTM"}
    assert set(here.alone) == {x.name for x in graph.operators}
    assert set(there.alone) == set(here.alone) - recurrent


def test_whole_model_and_partition_are_never_on_gpu_together(
    recurrent_models: ModuleType, devices: tuple[Device, Device], gpu: AbsentGpu, tmp_path: Path
) -> None:
    loadable = member_of(recurrent_models, tmp_path, Partition(objective=LATENCY))
    model = load_partitioned(*loadable, devices, ROWS, WHOLE_BYTES)
    check(model, loadable, devices[1])
    if isinstance(model, PartitionedModel):
        model.close()
    assert LAYERS * LAYER_BYTES <= gpu.most_held <= WHOLE_BYTES


def lost(models: Sequence[Any], rows: Any) -> list[float]:
    """Return timings in which the partition loses."""
    return [1.0 + isinstance(model, PartitionedModel) for model in models]


def out_of_memory(models: Sequence[Any], rows: Any) -> list[float]:
    """Run out of memory when timing a partition."""
    if any(isinstance(model, PartitionedModel) for model in models):
        raise OutOfMemoryError("there is no room for a batch")
    return [1.0 for _ in models]


@pytest.mark.parametrize(
    ("asked", "replacement", "message"),
    [
        ("mismatch", lambda *_: "it is wrong", "outputs differ"),
        ("time_models", lost, ""),
        ("time_models", out_of_memory, "skipping a partition: there is no room for a batch"),
    ],
)
def test_rejected_partition_is_freed_before_whole_model_loads(
    recurrent_models: ModuleType,
    devices: tuple[Device, Device],
    gpu: AbsentGpu,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    asked: str,
    replacement: Callable[..., Any],
    message: str,
) -> None:
    monkeypatch.setattr(partitioned, asked, replacement)
    executors: list[weakref.ref[PartitionExecutor]] = []

    def executor(*arguments: Any) -> PartitionExecutor:
        made = PartitionExecutor(*arguments)
        executors.append(weakref.ref(made))
        return made

    def opened(*arguments: Any) -> OnnxModel:
        assert all(made() is None for made in executors), "memory is freed without the garbage collector"
        return OnnxModel(*arguments)

    monkeypatch.setattr(partitioned, "PartitionExecutor", executor)
    monkeypatch.setattr(partitioned, "OnnxModel", opened)
    loadable = member_of(recurrent_models, tmp_path, Partition(objective=LATENCY))
    gc.disable()
    try:
        model = load_partitioned(*loadable, devices, ROWS, WHOLE_BYTES)
    finally:
        gc.enable()
    assert executors and isinstance(model, OnnxModel)
    assert message in caplog.text
    check(model, loadable, devices[1])
    assert LAYERS * LAYER_BYTES <= gpu.most_held <= WHOLE_BYTES


@pytest.mark.parametrize(("failures", "loads"), [(2, True), (100, False)])
def test_out_of_memory_replans_with_smaller_budget(
    recurrent_models: ModuleType,
    devices: tuple[Device, Device],
    gpu: AbsentGpu,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    failures: int,
    loads: bool,
) -> None:
    tries: list[int] = []

    class OutOfMemoryModel(PartitionedModel):
        def __init__(self, *arguments: Any) -> None:
            tries.append(len(tries))
            if len(tries) <= failures:
                raise OutOfMemoryError("there is no room")
            super().__init__(*arguments)

    monkeypatch.setattr(partitioned, "PartitionedModel", OutOfMemoryModel)
    loadable = member_of(recurrent_models, tmp_path, Partition(objective=MEMORY, latency_ms=60_000))
    if loads:
        model = load_partitioned(*loadable, devices, ROWS, WHOLE_BYTES)
        assert isinstance(model, PartitionedModel)
        with closing(model):
            check(model, loadable, devices[1])
    else:
        with pytest.raises(OutOfMemoryError, match="member 'm': there is no room"):
            load_partitioned(*loadable, devices, ROWS, WHOLE_BYTES)
    assert len(tries) == (3 if loads else 1 + MAX_REPLANS)
    assert "smaller memory budget: there is no room" in caplog.text
