"""Models and operators that cannot be partitioned: they are served whole where possible, or rejected with a reason."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper, numpy_helper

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
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.partition import measure as costs
from ensemble_runtime.models.partition import partitioned_model as partitioned
from ensemble_runtime.models.partition import planning
from ensemble_runtime.models.partition.graph import Graph, parse_graph
from ensemble_runtime.models.partition.partitioned_model import PartitionedModel, load_split
from ensemble_runtime.models.partition.planning import CostModel
from ensemble_runtime.models.partition.rewrite import GraphRewriter, select_splits, split_recurrent
from support.partitions import plan_partition

pytestmark = pytest.mark.lengthy

LATENCY, MEMORY = PartitionObjective.LATENCY, PartitionObjective.MEMORY
Devices = tuple[Device, Device]
HIDDEN, STEPS = 16, 12


def model_of(nodes: list[onnx.NodeProto], weights: dict[str, np.ndarray[Any, Any]], opset: int = 17) -> onnx.ModelProto:
    """Return a model from x (rows, STEPS, HIDDEN) to y."""
    graph = helper.make_graph(
        nodes,
        "made",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", STEPS, HIDDEN])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, None)],
        [numpy_helper.from_array(value, name) for name, value in weights.items()],
    )
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", opset)], ir_version=8)


def layers(count: int, squeeze: Callable[[str, str], onnx.NodeProto]) -> tuple[list[onnx.NodeProto], dict[str, Any]]:
    """Return the nodes and weights of `count` LSTM layers, whose output is `s<count>`."""
    random = np.random.default_rng(0)
    nodes, weights = [helper.make_node("Transpose", ["x"], ["s0"], perm=[1, 0, 2])], {}
    for i in range(count):
        for name in (f"W{i}", f"R{i}"):
            weights[name] = random.normal(size=(1, 4 * HIDDEN, HIDDEN), scale=0.3).astype(np.float32)
        nodes.append(helper.make_node("LSTM", [f"s{i}", f"W{i}", f"R{i}"], [f"y{i}"], hidden_size=HIDDEN))
        nodes.append(squeeze(f"y{i}", f"s{i + 1}"))
    return nodes, weights


def old_stack() -> onnx.ModelProto:
    """Return two LSTM layers in opset 8."""
    nodes, weights = layers(2, lambda x, y: helper.make_node("Squeeze", [x], [y], axes=[1]))
    nodes.append(helper.make_node("Transpose", ["s2"], ["y"], perm=[1, 0, 2]))
    return model_of(nodes, weights, opset=8)


def with_a_sequence() -> onnx.ModelProto:
    nodes = [
        helper.make_node("SplitToSequence", ["x"], ["parts"], axis=1, keepdims=1),
        helper.make_node("ConcatFromSequence", ["parts"], ["joined"], axis=1),
        helper.make_node("Tanh", ["joined"], ["y"]),
    ]
    return model_of(nodes, {})


def with_nonzero() -> onnx.ModelProto:
    """Return a model that sums the positive elements, selected with NonZero."""
    weights = {"zero": np.array(0, np.float32), "row": np.array([-1]), "axes": np.array([1, 2])}
    nodes = [
        helper.make_node("Greater", ["x", "zero"], ["positive"]),
        helper.make_node("NonZero", ["positive"], ["places"]),
        helper.make_node("Transpose", ["places"], ["turned"], perm=[1, 0]),
        helper.make_node("GatherND", ["x", "turned"], ["found"]),
        helper.make_node("ReduceSum", ["found"], ["sum"], keepdims=1),
        helper.make_node("ReduceMean", ["x"], ["means"], axes=[1, 2], keepdims=0),
        helper.make_node("Add", ["means", "sum"], ["y"]),
    ]
    return model_of(nodes, weights)


def member_of(model: onnx.ModelProto, folder: Path, wanted: Partition) -> tuple[Member, Path]:
    path = folder / "model.onnx"
    onnx.save(model, str(path))
    source = ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX)
    return Member(name="m", model=source, partition=wanted), path


INPUTS = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(STEPS, HIDDEN)),)


def tensor_of(model: onnx.ModelProto) -> tuple[TensorSpec, ...]:
    x = np.zeros((1, STEPS, HIDDEN), np.float32)
    session = onnxruntime.InferenceSession(model.SerializeToString(), providers=["CPUExecutionProvider"])
    return (TensorSpec(name="y", datatype=Datatype.FP32, shape=session.run(None, {"x": x})[0].shape[1:]),)


@pytest.mark.parametrize("build", [with_a_sequence, with_nonzero])
def test_unpartitionable_model_is_served_whole_for_latency_and_rejected_for_memory(
    build: Callable[[], onnx.ModelProto],
    two_cores: Devices,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    model, outputs = build(), tensor_of(build())
    for_latency, path = member_of(model, tmp_path, Partition(objective=LATENCY))
    with caplog.at_level(logging.WARNING):
        served = load_split(for_latency, path, INPUTS, outputs, two_cores, 2)
    assert isinstance(served, OnnxModel)
    (message,) = (record.getMessage() for record in caplog.records)
    assert message.startswith("serving without partitioning: cannot be partitioned: "), message
    for rows in (2, 1):
        x = np.random.default_rng(rows).normal(size=(rows, STEPS, HIDDEN)).astype(np.float32)
        assert served.predict([x])[0].shape[0] == rows
    for_memory, path = member_of(model, tmp_path, Partition(objective=MEMORY, latency_ms=60_000))
    with pytest.raises(ModelInvalidError, match="member 'm': cannot be partitioned"):
        load_split(for_memory, path, INPUTS, outputs, two_cores, 2)


def test_data_dependent_shape_is_named_in_error(two_cores: Devices) -> None:
    graph = parse_graph(with_nonzero(), {"x": (2, STEPS, HIDDEN)})
    with pytest.raises(ModelInvalidError, match="NonZero output 'places' depends on the data"):
        plan_partition(graph, Partition(objective=LATENCY), CostModel(two_cores), chart=False)


def test_range_is_rejected_only_if_bound_depends_on_data(two_cores: Devices) -> None:
    weights = {"zero": np.array(0, np.int64), "one": np.array(1, np.int64), "first": np.array(1)}

    def ranging(nodes: list[onnx.NodeProto]) -> Graph:
        after = [
            helper.make_node("Range", ["zero", "end", "one"], ["steps"]),
            helper.make_node("ReduceSum", ["steps"], ["sum"], keepdims=0),
            helper.make_node("Cast", ["sum"], ["real"], to=TensorProto.FLOAT),
            helper.make_node("Add", ["x", "real"], ["y"]),
        ]
        return parse_graph(model_of([*nodes, *after], weights), {"x": (2, STEPS, HIDDEN)})

    shaped = ranging(
        [helper.make_node("Shape", ["x"], ["shape"]), helper.make_node("Gather", ["shape", "first"], ["end"])]
    )
    plan_partition(shaped, Partition(objective=LATENCY), CostModel(two_cores), chart=False)
    read = ranging(
        [
            helper.make_node("ReduceMax", ["x"], ["most"], keepdims=0),
            helper.make_node("Cast", ["most"], ["end"], to=TensorProto.INT64),
        ]
    )
    with pytest.raises(ModelInvalidError, match="Range output 'steps'"):
        plan_partition(read, Partition(objective=LATENCY), CostModel(two_cores), chart=False)


def test_opset_8_stack_is_partitioned_without_chunks(two_cores: Devices, tmp_path: Path) -> None:
    """Chunking needs ConstantOfShape from opset 9, but the layers can still alternate between devices."""
    model = old_stack()
    planned = plan_partition(
        parse_graph(model, {"x": (2, STEPS, HIDDEN)}), Partition(objective=LATENCY), CostModel(two_cores), chart=False
    )
    assert planned.choice.variant.steps is None
    member, path = member_of(model, tmp_path, Partition(objective=MEMORY, latency_ms=60_000))
    served = load_split(member, path, INPUTS, tensor_of(model), two_cores, 2)
    assert isinstance(served, PartitionedModel)
    try:
        x = np.random.default_rng(0).normal(size=(2, STEPS, HIDDEN)).astype(np.float32)
        alone = OnnxModel(member, path, INPUTS, tensor_of(model), two_cores[0])
        np.testing.assert_allclose(served.predict([x])[0], alone.predict([x])[0], rtol=1e-5, atol=1e-6)
    finally:
        served.close()


@pytest.fixture
def unsupported(monkeypatch: pytest.MonkeyPatch) -> Callable[[str, str], None]:
    """A function that makes a device reject an operator type, as the CPU does for FP16 LSTMs."""

    def reject(op_type: str, name: str) -> None:
        real = costs.open_session

        def variant(model: str, device: Device, stream: int | None = None) -> Any:
            if device.name == name and any(x.op_type == op_type for x in onnx.load(model).graph.node):
                raise ModelInvalidError("cannot be computed in parts: NOT_IMPLEMENTED")
            return real(model, device, stream)

        monkeypatch.setattr(costs, "open_session", variant)

    return reject


def test_unsupported_operator_is_placed_on_other_device(
    recurrent_models: ModuleType, two_cores: Devices, unsupported: Callable[[str, str], None]
) -> None:
    graph = parse_graph(recurrent_models.stacked("LSTM", HIDDEN, 2, STEPS), {"x": (1, STEPS, HIDDEN)})
    unsupported("LSTM", two_cores[1].name)
    for wanted in (Partition(objective=LATENCY), Partition(objective=MEMORY, latency_ms=60_000)):
        planned = plan_partition(graph, wanted, CostModel(two_cores), chart=False)
        placed = planned.choice.placement.device
        recurrent = [x.name for x in planned.choice.variant.graph.operators if x.op_type == "LSTM"]
        assert recurrent and {placed[name] for name in recurrent} == {0}
        assert planned.baselines[0] is not None and planned.baselines[1] is None
    unsupported("LSTM", two_cores[0].name)
    with pytest.raises(ModelInvalidError, match="no finite time on either device"):
        plan_partition(graph, wanted, CostModel(two_cores), chart=False)


def test_failing_variant_is_skipped(
    recurrent_models: ModuleType,
    two_cores: Devices,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    graph = parse_graph(recurrent_models.stacked("LSTM", HIDDEN, 2, 24), {"x": (1, 24, HIDDEN)})
    real = CostModel.of

    def of(self: CostModel, graph: Graph, steps: int | None) -> planning.GraphVariant:
        if steps == 12:
            raise ModelInvalidError("shapes cannot be inferred")
        return real(self, graph, steps)

    monkeypatch.setattr(CostModel, "of", of)
    with caplog.at_level(logging.WARNING):
        planned = plan_partition(graph, Partition(objective=LATENCY), CostModel(two_cores), chart=False)
    assert planned.choice.variant.steps in (None, 6)
    assert ["12 time steps: shapes cannot be inferred" in x.getMessage() for x in caplog.records] == [True]


def test_failing_partition_falls_back_to_whole_model(
    two_cores: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """ONNX Runtime may reject a subgraph whose operators it accepts individually."""

    def failing(*_: object) -> None:
        raise ModelInvalidError("cannot be computed in parts: NOT_IMPLEMENTED")

    monkeypatch.setattr(partitioned, "PartitionExecutor", failing)
    model = old_stack()
    member, path = member_of(model, tmp_path, Partition(objective=LATENCY))
    with caplog.at_level(logging.WARNING):
        served = load_split(member, path, INPUTS, tensor_of(model), two_cores, 2)
    assert isinstance(served, OnnxModel)
    assert "skipping a partition: cannot be computed in parts" in caplog.text


def test_different_splits_of_one_tensor_have_distinct_names(small_stack: Graph) -> None:
    rewriter = GraphRewriter(small_stack)
    halves, thirds = rewriter.split_tensor("x", 1, (0, 8, 16)), rewriter.split_tensor("x", 1, (0, 6, 16))
    assert not set(halves.names) & set(thirds.names)
    assert rewriter.split_tensor("x", 1, (0, 6, 16)) == thirds and rewriter.split_tensor("x", 1, (0, 8, 16)) == halves
    assert len(rewriter.nodes) == 2


def test_constant_output_is_rejected() -> None:
    model = model_of([helper.make_node("Tanh", ["x"], ["z"])], {"y": np.ones((1, 2), np.float32)})
    with pytest.raises(ModelInvalidError, match="output 'y' is a constant"):
        parse_graph(model, {"x": (2, STEPS, HIDDEN)})


@pytest.mark.parametrize("places", [np.array([1, 30]), np.array([[0, 1], [1, 14]])])
def test_sparse_initializer_becomes_dense_weight(two_cores: Devices, places: np.ndarray[Any, Any]) -> None:
    model = model_of([helper.make_node("MatMul", ["x", "w"], ["y"])], {})
    values = numpy_helper.from_array(np.array([2, 3], np.float32), "w")
    sparse = helper.make_sparse_tensor(values, numpy_helper.from_array(places.astype(np.int64), ""), [HIDDEN, HIDDEN])
    model.graph.sparse_initializer.append(sparse)
    graph = parse_graph(model, {"x": (2, STEPS, HIDDEN)})
    assert graph.weights == {"w": 4 * HIDDEN * HIDDEN}
    (weight,) = (numpy_helper.to_array(x) for x in graph.model.graph.initializer)
    assert (weight[0, 1], weight[1, 14], np.count_nonzero(weight)) == (2, 3, 2)
    assert (
        plan_partition(graph, Partition(objective=LATENCY), CostModel(two_cores), chart=False).choice.schedule.makespan
        > 0
    )


@pytest.mark.parametrize("opset", [9, 11, 12])
def test_chunking_is_correct_before_opset_13(opset: int) -> None:
    """In these opsets, axes and sizes are attributes, and Softmax spans all axes from `axis` on."""
    nodes, weights = layers(2, lambda x, y: helper.make_node("Squeeze", [x], [y], axes=[1]))
    between = [
        helper.make_node("Softmax", ["s1"], ["soft"], axis=2),
        helper.make_node("Unsqueeze", ["soft"], ["wide"], axes=[0]),
        helper.make_node("Squeeze", ["wide"], ["narrow"], axes=[0]),
    ]
    nodes[3].input[0] = "narrow"
    after = [helper.make_node("Transpose", ["s2"], ["y"], perm=[1, 0, 2])]
    model = model_of([*nodes[:3], *between, *nodes[3:], *after], weights, opset)
    graph = parse_graph(model, {"x": (3, STEPS, HIDDEN)})
    changed = split_recurrent(graph, select_splits(graph, 5))
    assert sum(x.op_type == "LSTM" for x in changed.operators) == 6
    assert sum(x.op_type == "Softmax" for x in changed.operators) == 3
    x = np.random.default_rng(0).normal(size=(3, STEPS, HIDDEN)).astype(np.float32)
    expected, found = (
        onnxruntime.InferenceSession(m.SerializeToString(), providers=["CPUExecutionProvider"]).run(["y"], {"x": x})[0]
        for m in (model, changed.model)
    )
    np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)
