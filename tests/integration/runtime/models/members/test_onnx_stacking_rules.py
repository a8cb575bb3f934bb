"""The ONNX stacking rules preserve the members' outputs, for every operator and opset."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper

from ensemble_runtime.models.engines.base import UnstackableError
from ensemble_runtime.models.engines.fusion.onnx_engines import stack_graphs
from support.random_nets import OPERATORS, Dims, Net, activation, broadcast, convolution, graphs_of, looked_up, matmul

OPSETS = (11, 22, *(pytest.param(opset, marks=pytest.mark.slow) for opset in (12, 13, 15, 17, 18, 20, 21)))


def run_model(model: Any, name: str, x: Any) -> list[Any]:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    return onnxruntime.InferenceSession(model.SerializeToString(), options).run(None, {name: x})


def assert_stacking_matches(net: Net, row: Dims, answer: str, varies: bool = False) -> None:
    graphs = graphs_of(net, row, answer)
    copies = [onnx.ModelProto.FromString(graph.SerializeToString()) for graph in graphs]
    if varies:
        for copy in copies:
            copy.graph.input[0].type.CopyFrom(helper.make_tensor_type_proto(TensorProto.FLOAT, [None] * (len(row) + 1)))
    stacked = stack_graphs(copies, {"x": [-1] * len(row) if varies else row}, [answer])
    for rows in (1, 4):
        x = net.random.normal(size=(rows, *row)).astype("f4")
        expected = [run_model(graph, "x", x)[0] for graph in graphs]
        for found, own in zip(run_model(stacked, "0/x", x), expected, strict=True):
            np.testing.assert_allclose(found, own, rtol=1e-4, atol=1e-5 * max(1, np.abs(own).max()))


@pytest.mark.parametrize("opset", (11, 22, *(pytest.param(opset, marks=pytest.mark.slow) for opset in (13, 18))))
@pytest.mark.parametrize("operator", OPERATORS, ids=lambda operator: operator.__name__)
def test_operator_is_stacked_without_replication(
    operator: Callable[[Net, str], str], opset: int, caplog: pytest.LogCaptureFixture
) -> None:
    """The input is shared, or per-member in each of the layouts."""
    caplog.set_level(logging.INFO)
    for before in (activation, broadcast, matmul, convolution):
        net, row = Net(np.random.default_rng(opset), opset, dims={"x": (4, 6)}), (4, 6)
        assert_stacking_matches(net, row, broadcast(net, operator(net, operator(net, before(net, "x")))))
    assert "separate nodes" not in caplog.text


@pytest.mark.parametrize("varies", [False, True], ids=["", "of sizes that vary"])
@pytest.mark.parametrize("opset", OPSETS)
def test_random_network_matches_its_members(opset: int, varies: bool) -> None:
    """The networks include operators that must be replicated."""
    rejected = 0
    for seed in range(20):
        random = np.random.default_rng([opset, seed])
        row = tuple(int(size) for size in random.integers(1, 7, random.integers(1, 4)))
        net, last = Net(random, opset, dims={"x": row}), "x"
        for place in random.integers(len(OPERATORS) + 1, size=7):
            last = (*OPERATORS, looked_up)[place](net, last)
        try:
            assert_stacking_matches(net, row, matmul(net, last), varies)
        except UnstackableError:
            rejected += 1
    assert rejected <= 2 * varies


def test_local_functions_are_inlined(caplog: pytest.LogCaptureFixture) -> None:
    """Exporters write layers as local functions."""
    net = Net(np.random.default_rng(0), 17, dims={"x": (4,)})
    last = net.add("Layer", ["x", net.member_weights(4, 4)], (4,), domain="net")
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("net", 1)]
    product, bend = helper.make_node("MatMul", ["a", "b"], ["c"]), helper.make_node("Relu", ["c"], ["d"])
    layer = helper.make_function("net", "Layer", ["a", "b"], ["d"], [product, bend], opsets[:1])
    graphs = graphs_of(net, (4,), last)
    for graph in graphs:
        graph.functions.append(layer)
        graph.opset_import.append(opsets[1])
    caplog.set_level(logging.INFO)
    x = net.random.normal(size=(2, 4)).astype("f4")
    expected = [run_model(graph, "x", x)[0] for graph in graphs]
    np.testing.assert_allclose(run_model(stack_graphs(graphs, {"x": (4,)}, [last]), "0/x", x), expected, rtol=1e-5)
    assert "separate nodes" not in caplog.text


def test_unstackable_graphs_are_rejected() -> None:
    """The cases are graphs that differ, an unsupported opset, and a graph without any stackable node."""
    for opset, change, reason in (
        (17, lambda graph: graph.graph.node[0].attribute[0].CopyFrom(helper.make_attribute("axis", -1)), "more than"),
        (10, lambda graph: None, "opset 10"),
        (17, lambda graph: graph.graph.node[0].CopyFrom(helper.make_node("Det", ["w0"], ["t0.0"])), "none of"),
    ):
        net = Net(np.random.default_rng(0), opset, dims={"x": (4,)})
        graphs = graphs_of(net, (4,), net.add("Concat", ["x", net.member_weights(4, 4)], (4,), axis=0))
        for graph in graphs if reason == "none of" else graphs[:1]:
            change(graph)
        with pytest.raises(UnstackableError, match=reason):
            stack_graphs(graphs, {"x": (4,)}, ["t0.0"])
