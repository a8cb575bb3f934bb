"""A recurrent member partitioned over a real GPU and a CPU core."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from types import ModuleType
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Device, PartitionObjective
from ensemble_runtime.errors import OutOfMemoryError
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.graph import OperatorPlacement, parse_graph
from ensemble_runtime.models.partition.measure import measure_links, measure_operators
from ensemble_runtime.models.partition.partitioned_model import PartitionedModel, load_partitioned, load_split
from ensemble_runtime.models.partition.rewrite import alternate_layers, split_recurrent, splittable_operators
from ensemble_runtime.models.partition.trial import Proposal, mismatch, output_tolerance, reference_batches
from support.partitions import BUILDS, backend_cases, batches, spread, with_weights

MEMORY = PartitionObjective.MEMORY
Whole = Callable[[onnx.ModelProto], onnxruntime.InferenceSession]


@pytest.fixture
def devices(gpu: Device, core: Device) -> tuple[Device, Device]:
    return gpu, core


@pytest.mark.parametrize("kind", ["LSTM", "GRU"])
@pytest.mark.parametrize("build", BUILDS)
@pytest.mark.parametrize("steps", [0, 5])
def test_random_placement_matches_reference_on_every_batch(
    recurrent_models: ModuleType, whole: Whole, devices: tuple[Device, Device], kind: str, build: str, steps: int
) -> None:
    model = BUILDS[build](recurrent_models, kind)
    features = 9 if build == "odd" else 24
    graph = parse_graph(model, {"x": (3, 12, features)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), steps))
    alone = whole(model)
    for seed in range(2):
        with closing(PartitionExecutor(changed, spread(changed, seed), devices)) as both:
            for x in batches(8, (3, 3, 1), 12, features):
                (found,) = both.compute([x])
                np.testing.assert_allclose(found, alone.run(None, {"x": x})[0], rtol=1e-5, atol=1e-5)


def test_sequence_lengths_are_read_in_host_memory(devices: tuple[Device, Device], whole: Whole) -> None:
    """Either device produces the lengths, and both an LSTM on the GPU and the CPU read them."""
    rng = np.random.default_rng(0)
    weights = {name: rng.normal(size=(1, 16, 4)).astype(np.float32) for name in "WR"}
    for lengths_from in (0, 1):
        nodes = [
            helper.make_node("Abs", ["given"], ["lengths"], name="lengths"),
            helper.make_node("LSTM", ["x", "W", "R", "", "lengths"], ["all"], name="lstm", hidden_size=4),
            helper.make_node("Abs", ["lengths"], ["again"], name="again"),
        ]
        integers = helper.make_tensor_value_info("given", TensorProto.INT32, ["rows"])
        model = helper.make_model(
            helper.make_graph(
                nodes,
                "lengths",
                [helper.make_tensor_value_info("x", TensorProto.FLOAT, [5, "rows", 4]), integers],
                [
                    helper.make_tensor_value_info("all", TensorProto.FLOAT, None),
                    helper.make_tensor_value_info("again", TensorProto.INT32, None),
                ],
                [numpy_helper.from_array(value, name) for name, value in weights.items()],
            ),
            opset_imports=[helper.make_opsetid("", 17)],
            ir_version=8,
        )
        graph = parse_graph(model, {"x": (5, 3, 4), "given": (3,)})
        placement = OperatorPlacement({"lengths": lengths_from, "lstm": 0, "again": 1})
        with closing(PartitionExecutor(graph, placement, devices)) as both:
            for i, x in enumerate(batches(4, (3,), 5, 4)):
                feeds = {"x": x.transpose(1, 0, 2), "given": np.array([5, 1 + i, -2], np.int32)}
                found = both.compute([feeds[name] for name in graph.inputs])
                for actual, expected in zip(found, whole(model).run(list(graph.outputs), feeds), strict=True):
                    np.testing.assert_allclose(actual, expected, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("steps", [0, 1])
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("case", backend_cases(), ids=lambda case: case.name)
def test_backend_case(devices: tuple[Device, Device], case: Any, first: int, steps: int) -> None:
    for inputs, outputs in case.data_sets:
        model, feeds = with_weights(case.model, inputs)
        graph = parse_graph(model, {name: value.shape for name, value in feeds.items()})
        changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), steps))
        device = {x.name: (first + i) % 2 for i, x in enumerate(changed.operators)}
        with closing(PartitionExecutor(changed, OperatorPlacement(device), devices)) as both:
            found = both.compute([feeds[name] for name in changed.inputs])
        for expected, actual in zip(outputs, found, strict=True):
            np.testing.assert_allclose(actual, expected, rtol=max(case.rtol, 1e-4), atol=max(case.atol, 1e-5))


def test_both_devices_are_measured(recurrent_models: ModuleType, devices: tuple[Device, Device]) -> None:
    graph = parse_graph(recurrent_models.stacked("LSTM", 24, 2, 12), {"x": (2, 12, 24)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 6))
    there, here = measure_operators(changed, devices)
    assert set(there.alone) == set(here.alone) == {x.name for x in changed.operators}
    assert 1e-6 < sum(there.alone.values()) < 1
    to_cores, to_gpu = measure_links(devices)
    assert 0 < to_cores.latency < 0.01 and 0 < to_gpu.latency < 0.01


@pytest.mark.parametrize("objective", list(PartitionObjective))
def test_member_is_measured_planned_and_partitioned(
    case: Callable[..., Any], devices: tuple[Device, Device], objective: PartitionObjective
) -> None:
    member, path, inputs, outputs = case(objective=objective, latency_ms=60_000 if objective is MEMORY else None)
    model = load_split(member, path, inputs, outputs, devices, 4)
    if objective is MEMORY:
        assert isinstance(model, PartitionedModel)
        assert model.held_bytes[0] == 0, "within a minute everything can be left to the core"
    alone = OnnxModel(member, path, inputs, outputs, devices[1])
    for x in batches(4, (4, 1), *inputs[0].shape):
        np.testing.assert_allclose(model.predict([x])[0], alone.predict([x])[0], rtol=1e-4, atol=1e-4)
    if isinstance(model, PartitionedModel):
        model.close()


def test_alternating_layers_match_reference(
    case: Callable[..., Any], recurrent_models: ModuleType, devices: tuple[Device, Device]
) -> None:
    member, path, inputs, outputs = case(hidden=256, layers=4, steps=32)
    graph = parse_graph(onnx.load(path), {"x": (4, *inputs[0].shape)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 8))
    alone = OnnxModel(member, path, inputs, outputs, devices[0])
    with closing(PartitionedModel(alone, Proposal(changed, alternate_layers(changed), 8), outputs, devices)) as model:
        why = mismatch(model, reference_batches(alone, inputs, 4), output_tolerance(member.precision, devices))
        assert why is None
        assert all(model.held_bytes)


def test_model_over_gpu_budget_is_partitioned(case: Callable[..., Any], devices: tuple[Device, Device]) -> None:
    """Four layers of 64 MiB. The GPU stores each layer twice, once in cuDNN's layout."""
    member, path, inputs, outputs = case(hidden=1448, layers=4, steps=4, objective=PartitionObjective.LATENCY)
    booked = 3 * 64 * 2**20
    model = load_partitioned(member, path, inputs, outputs, devices, 2, booked)
    assert isinstance(model, PartitionedModel)
    with closing(model):
        assert 2 * model.held_bytes[0] <= booked
        alone = OnnxModel(member, path, inputs, outputs, devices[1])
        for x in batches(2, (2,), *inputs[0].shape):
            np.testing.assert_allclose(model.predict([x])[0], alone.predict([x])[0], rtol=1e-4, atol=1e-4)


def test_gpu_out_of_memory_raises_out_of_memory_error(
    case: Callable[..., Any], recurrent_models: ModuleType, devices: tuple[Device, Device]
) -> None:
    gpu, core = devices
    small = gpu.model_copy(update={"memory_bytes": 2**20})
    graph = parse_graph(recurrent_models.stacked("LSTM", 256, 2, 8), {"x": (2, 8, 256)})
    with pytest.raises(OutOfMemoryError, match="memory"):
        PartitionExecutor(graph, OperatorPlacement({x.name: 0 for x in graph.operators}), (small, core))
