"""Graphs that are merged by the digests of their nodes compute what they did, and equal layers once."""

from __future__ import annotations

import io
from collections import Counter

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.commands.profiling.layers import describe_layers
from ensemble_runtime.config.fusion import MAX_LAYERS
from ensemble_runtime.models.engines.fusion import shared_graph
from ensemble_runtime.models.engines.fusion.shared_graph import MergedGraph, UnshareableError, name_by_digest

WIDTH = 16
MATRICES = (np.random.default_rng(0).normal(size=(200, WIDTH, WIDTH)) / 4).astype(np.float32)
INPUTS = {"x": "x", "z": "z"}


def make_model(nodes, weights=None, opset=17):
    x, z, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["n", WIDTH]) for name in "xzy")
    tensors = [numpy_helper.from_array(values, name) for name, values in (weights or {}).items()]
    graph = helper.make_graph(nodes, "net", [x, z], [y], tensors)
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", opset)], ir_version=9)


def make_chain(matrices, prefix=""):
    names = ["x", *(f"{prefix}t{index}" for index in range(len(matrices) - 1)), "y"]
    nodes = [helper.make_node("MatMul", [names[i], f"{prefix}w{i}"], [names[i + 1]]) for i in range(len(matrices))]
    return make_model(nodes, {f"{prefix}w{i}": MATRICES[matrix] for i, matrix in enumerate(matrices)})


def run(model, feed):
    return onnxruntime.InferenceSession(model.SerializeToString()).run(None, feed)


def merge_and_compare(models, wirings=None):
    """Merge models, check that each keeps its output, and return the count of each operator."""
    rows = dict(zip("xz", np.random.default_rng(1).normal(size=(2, 3, WIDTH)).astype(np.float32), strict=True))
    file = io.BytesIO()
    merged, expected = MergedGraph(file), []
    for index, (model, wiring) in enumerate(zip(models, wirings or [INPUTS] * len(models), strict=True)):
        expected += run(model, {name: rows[source] for name, source in wiring.items()})
        merged.add(name_by_digest(model, wiring, ["y"]), [f"y{index}"])
    model = onnx.load_from_string(file.getvalue())
    np.testing.assert_allclose(run(model, rows), expected, rtol=1e-5, atol=1e-6)
    return Counter(node.op_type for node in model.graph.node)


@pytest.mark.parametrize("seed", range(10))
def test_each_distinct_prefix_is_computed_once(seed):
    random = np.random.default_rng(seed)
    chains = [tuple(random.integers(2, size=random.integers(1, 6))) for _ in range(5)]

    counts = merge_and_compare([make_chain(chain, prefix=str(index)) for index, chain in enumerate(chains)])

    assert counts["MatMul"] == len({chain[:length] for chain in chains for length in range(1, len(chain) + 1)})


def test_equal_layers_on_different_inputs_stay_apart():
    assert merge_and_compare([make_chain([0]), make_chain([0])], [INPUTS, {"x": "z", "z": "x"}])["MatMul"] == 2


def test_layers_with_different_attributes_stay_apart():
    models = [make_model([helper.make_node("LeakyRelu", ["x"], ["y"], alpha=alpha)]) for alpha in (0.1, 0.2, 0.1)]
    assert merge_and_compare(models)["LeakyRelu"] == 2


def test_equal_bytes_of_another_type_stay_apart():
    nodes = [helper.make_node("Cast", ["w"], ["c"], to=TensorProto.FLOAT), helper.make_node("Add", ["x", "c"], ["y"])]
    ones = np.ones(WIDTH, np.float16)
    assert merge_and_compare([make_model(nodes, {"w": values}) for values in (ones, ones.view(np.int16))])["Add"] == 2


def test_branches_that_capture_different_tensors_stay_apart():
    result = helper.make_tensor_value_info("result", TensorProto.FLOAT, None)
    branch = helper.make_graph([helper.make_node("Sub", ["t", "z"], ["result"])], "branch", [], [result])
    nodes = [
        helper.make_node("MatMul", ["x", "w"], ["t"]),
        helper.make_node("If", ["condition"], ["y"], then_branch=branch, else_branch=branch),
    ]
    models = [make_model(nodes, {"w": MATRICES[matrix], "condition": np.array(True)}) for matrix in (0, 1, 0, 0)]
    assert merge_and_compare(models, [INPUTS] * 3 + [{"x": "z", "z": "x"}])["If"] == 3


@pytest.mark.parametrize(
    "node",
    [
        helper.make_node("RandomNormalLike", ["x"], ["y"]),
        helper.make_node("Dropout", ["x", "", "is_training"], ["y"]),
        helper.make_node("Noise", ["x"], ["y"], domain="com.example"),
    ],
    ids=lambda node: node.op_type,
)
def test_operator_that_may_be_random_is_rejected(node):
    with pytest.raises(UnshareableError, match=node.op_type):
        name_by_digest(make_model([node], {"is_training": np.array(True)}), INPUTS, ["y"])


def test_other_opset_is_rejected():
    merged = MergedGraph(io.BytesIO())
    graphs = [make_model([helper.make_node("Softmax", ["x"], ["y"])], opset=opset) for opset in (11, 13)]
    merged.add(name_by_digest(graphs[0], INPUTS, ["y"]), ["a"])
    with pytest.raises(UnshareableError, match="opset"):
        merged.add(name_by_digest(graphs[1], INPUTS, ["y"]), ["b"])


def test_graph_beyond_the_limit_of_protobuf_is_rejected(monkeypatch):
    monkeypatch.setattr(shared_graph, "_MAX_GRAPH_BYTES", 2 * MATRICES[0].nbytes)
    merged = MergedGraph(io.BytesIO())
    merged.add(name_by_digest(make_chain([0]), INPUTS, ["y"]), ["a"])
    with pytest.raises(UnshareableError, match="2 GB"):
        merged.add(name_by_digest(make_chain([1]), INPUTS, ["y"]), ["b"])


def test_layer_has_the_time_and_weights_of_all_that_it_depends_on():
    graph = name_by_digest(make_chain([0, 1, 2, 3]), INPUTS, ["y"])
    seconds = {node.name: time for node, time in zip(graph.nodes, (5, 3, 1, 1), strict=True)}

    fractions = [(layer["time"], layer["weights"]) for layer in describe_layers(graph, seconds)]

    assert fractions == [(0.5, 0.25), (0.8, 0.5), (0.9, 0.75), (1, 1)]


def test_samples_of_deep_models_overlap_up_to_their_last_common_layers():
    chains = [*range(150)], [*range(120), *range(160, 200)]
    first, second = (describe_layers(name_by_digest(make_chain(chain), INPUTS, ["y"]), None) for chain in chains)

    digests = {layer["digest"] for layer in second}

    assert len(first) == MAX_LAYERS
    assert 0.7 <= max(layer["time"] for layer in first if layer["digest"] in digests) <= 120 / 150
