"""Splitting of a placed graph into runs, views and cross-device waits."""

from __future__ import annotations

import numpy as np
import onnx
import onnxruntime
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.partition.execute.program import build_program, root_tensor
from ensemble_runtime.models.partition.execute.sessions import extract_subgraph, open_session
from ensemble_runtime.models.partition.graph import Graph, OperatorPlacement, parse_graph
from ensemble_runtime.models.partition.rewrite import alternate_layers, split_recurrent


def layers(count: int, steps: int, chunk: int) -> Graph:
    """Return a chunked stack of LSTM layers with a batch-first input."""
    random = np.random.default_rng(0)
    weights = {"one": np.array([1])}
    nodes = [helper.make_node("Transpose", ["x"], ["s0"], name="turn", perm=[1, 0, 2])]
    for i in range(count):
        weights[f"W{i}"] = random.normal(size=(1, 64, 16)).astype(np.float32)
        weights[f"R{i}"] = random.normal(size=(1, 64, 16)).astype(np.float32)
        nodes.append(helper.make_node("LSTM", [f"s{i}", f"W{i}", f"R{i}"], [f"y{i}"], name=f"layer{i}", hidden_size=16))
        nodes.append(helper.make_node("Squeeze", [f"y{i}", "one"], [f"s{i + 1}"], name=f"squeeze{i}"))
    nodes.append(helper.make_node("Relu", [f"s{count}"], ["y"], name="end"))
    graph = helper.make_graph(
        nodes,
        "stack",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", steps, 16])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, None)],
        [numpy_helper.from_array(value, name) for name, value in weights.items()],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    return split_recurrent(parse_graph(model, {"x": (2, steps, 16)}), {f"layer{i}": chunk for i in range(count)})


def by_layer(graph: Graph) -> OperatorPlacement:
    return OperatorPlacement({x.name: int("layer1" in x.name or "squeeze1" in x.name) for x in graph.operators})


def needed_before(graph: Graph) -> dict[str, set[str]]:
    before: dict[str, set[str]] = {}
    for operator in graph.operators:
        near = graph.predecessors[operator.name]
        before[operator.name] = set(near).union(*(before[x] for x in near))
    return before


def test_view_and_shape_operators_need_no_run() -> None:
    """Only the LSTM chunks and the final operator have runs; transpose, split, squeeze and zeros do not."""
    graph = layers(2, 12, 4)
    found = build_program(graph, by_layer(graph))
    computed = [run.operators for run in found.runs]
    chunks = [names for names in computed if graph.by_name[names[0]].op_type == "LSTM"]
    assert chunks == [(f"layer{i}/{k}",) for i in range(2) for k in range(3)]
    assert {graph.by_name[x].op_type for names in computed if names not in chunks for x in names} == {"Relu"}
    assert {graph.by_name[name].op_type for name in found.prelude} == {"Shape", "Gather", "Concat", "ConstantOfShape"}
    assert root_tensor(found.views, "s0/cut0x3/1") == "s0"
    assert found.transposed["x"].name == "s0"


def test_chunk_waits_only_for_its_predecessor_on_other_device() -> None:
    graph = layers(2, 12, 4)
    runs = build_program(graph, by_layer(graph)).runs
    index = {name: i for i, run in enumerate(runs) for name in run.operators}
    for k in range(3):
        assert runs[index[f"layer1/{k}"]].waits == index[f"layer0/{k}"]
        assert runs[index[f"layer0/{k}"]].feeds
        assert runs[index[f"layer0/{k}"]].waits is None


@settings(max_examples=60, deadline=None)
@given(st.integers(1, 3), st.integers(1, 6), st.integers(0, 2**32))
def test_any_placement_respects_dependencies(count: int, chunk: int, bits: int) -> None:
    """When each device runs as far ahead as its waits allow, no operator starts before its predecessors finish."""
    graph = layers(count, 6, chunk)
    placement = OperatorPlacement({x.name: bits >> (i % 33) & 1 for i, x in enumerate(graph.operators)})
    found = build_program(graph, placement)
    before = needed_before(graph)
    computed = {name for run in found.runs for name in run.operators}
    lanes = [[i for i, run in enumerate(found.runs) if run.device == device] for device in (0, 1)]
    ended: set[int] = set()
    done: set[str] = set()
    while any(lanes):
        free = [lane for lane in lanes if lane and found.runs[lane[0]].waits in {None, *ended}]
        assert free, "both devices wait"
        i = free[-1].pop(0)
        for name in found.runs[i].operators:
            assert before[name] & computed <= done | {name} | set(found.runs[i].operators)
            done.add(name)
        ended.add(i)
    waited = [run.waits for run in found.runs if run.waits is not None]
    assert len(waited) == len(set(waited)), "a gate lets one thread through"
    assert {i for i, run in enumerate(found.runs) if run.feeds} == set(waited)


def test_chunks_of_a_layer_have_equal_subgraphs() -> None:
    graph = layers(2, 12, 4)
    runs = build_program(graph, by_layer(graph)).runs
    subgraphs = {extract_subgraph(graph, run.operators).subgraph for run in runs if "layer0" in run.operators[0]}
    assert len(subgraphs) == 1


@pytest.mark.skipif("CUDAExecutionProvider" in onnxruntime.get_available_providers(), reason="has CUDA")
def test_gpu_session_without_cuda_names_device() -> None:
    graph = layers(1, 6, 2)
    model: onnx.ModelProto = extract_subgraph(graph, ["layer0/0"]).subgraph.model(graph, ["tensor/3"])
    gpu = Device(name="gpu0", kind=DeviceKind.GPU, type="some-gpu", memory_bytes=2**30, uuid="GPU-0")
    with pytest.raises(DeviceUnavailableError, match="gpu0"):
        open_session(model, gpu)


def test_alternation_keeps_chunks_of_a_layer_together() -> None:
    device = alternate_layers(layers(3, 12, 4)).device
    assert [{device[f"layer{i}/{k}"] for k in range(3)} for i in range(3)] == [{0}, {1}, {0}]
    assert set(alternate_layers(layers(1, 12, 4)).device.values()) == {0}
