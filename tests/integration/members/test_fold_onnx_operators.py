"""ONNX nodes that compute for all members of a fold: the answers of the members, whatever the operators and opset."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper

from ensemble_runtime.engines.fusion.group import UnstackableError
from ensemble_runtime.engines.fusion.onnx_stacking import stack_graphs
from support.random_nets import OPERATORS, Dims, Net, activation, broadcast, convolution, graphs_of, looked_up, matmul

OPSETS = (11, 12, 13, 15, 17, 18, 20, 21, 22)


def answers(model: Any, name: str, x: Any) -> list[Any]:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    return onnxruntime.InferenceSession(model.SerializeToString(), options).run(None, {name: x})


def assert_alike(net: Net, row: Dims, answer: str, varies: bool = False) -> None:
    graphs = graphs_of(net, row, answer)
    copies = [onnx.ModelProto.FromString(graph.SerializeToString()) for graph in graphs]
    if varies:
        for copy in copies:
            copy.graph.input[0].type.CopyFrom(helper.make_tensor_type_proto(TensorProto.FLOAT, [None] * (len(row) + 1)))
    whole = stack_graphs(copies, {"x": [-1] * len(row) if varies else row}, [answer])
    for rows in (1, 4):
        x = net.random.normal(size=(rows, *row)).astype("f4")
        expected = [answers(graph, "x", x)[0] for graph in graphs]
        for found, own in zip(answers(whole, "0/x", x), expected, strict=True):
            np.testing.assert_allclose(found, own, rtol=1e-4, atol=1e-5 * max(1, np.abs(own).max()))


@pytest.mark.parametrize("opset", (11, 13, 18, 22))
@pytest.mark.parametrize("operator", OPERATORS, ids=lambda operator: operator.__name__)
def test_an_operator_is_computed_for_all_by_one_node(
    operator: Callable[[Net, str], str], opset: int, caplog: pytest.LogCaptureFixture
) -> None:
    """On what members share, and on what each has of its own, in whichever way that is laid out."""
    caplog.set_level(logging.INFO)
    for before in (activation, broadcast, matmul, convolution):
        net, row = Net(np.random.default_rng(opset), opset, dims={"x": (4, 6)}), (4, 6)
        assert_alike(net, row, broadcast(net, operator(net, operator(net, before(net, "x")))))
    assert "nodes of their own" not in caplog.text


@pytest.mark.parametrize("varies", [False, True], ids=["", "of sizes that vary"])
@pytest.mark.parametrize("opset", OPSETS)
def test_any_net_answers_as_its_members_do(opset: int, varies: bool) -> None:
    """Also with operators that each member has a node of its own for."""
    refused = 0
    for seed in range(20):
        random = np.random.default_rng([opset, seed])
        row = tuple(int(size) for size in random.integers(1, 7, random.integers(1, 4)))
        net, last = Net(random, opset, dims={"x": row}), "x"
        for place in random.integers(len(OPERATORS) + 1, size=7):
            last = (*OPERATORS, looked_up)[place](net, last)
        try:
            assert_alike(net, row, matmul(net, last), varies)
        except UnstackableError:
            refused += 1
    assert refused <= 2 * varies


def test_parts_of_a_net_that_have_names_are_looked_into(caplog: pytest.LogCaptureFixture) -> None:
    """Exporters write layers as functions of the file."""
    net = Net(np.random.default_rng(0), 17, dims={"x": (4,)})
    last = net.add("Layer", ["x", net.own(4, 4)], (4,), domain="net")
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("net", 1)]
    product, bend = helper.make_node("MatMul", ["a", "b"], ["c"]), helper.make_node("Relu", ["c"], ["d"])
    layer = helper.make_function("net", "Layer", ["a", "b"], ["d"], [product, bend], opsets[:1])
    graphs = graphs_of(net, (4,), last)
    for graph in graphs:
        graph.functions.append(layer)
        graph.opset_import.append(opsets[1])
    caplog.set_level(logging.INFO)
    x = net.random.normal(size=(2, 4)).astype("f4")
    expected = [answers(graph, "x", x)[0] for graph in graphs]
    np.testing.assert_allclose(answers(stack_graphs(graphs, {"x": (4,)}, [last]), "0/x", x), expected, rtol=1e-5)
    assert "nodes of their own" not in caplog.text


def test_what_cannot_be_common_is_refused() -> None:
    """Graphs that are no folds, operators older than what is known of them, and those that all have for themselves."""
    for opset, change, reason in (
        (17, lambda graph: graph.graph.node[0].attribute[0].CopyFrom(helper.make_attribute("axis", -1)), "more than"),
        (10, lambda graph: None, "opset 10"),
        (17, lambda graph: graph.graph.node[0].CopyFrom(helper.make_node("Det", ["w0"], ["t0.0"])), "none of"),
    ):
        net = Net(np.random.default_rng(0), opset, dims={"x": (4,)})
        graphs = graphs_of(net, (4,), net.add("Concat", ["x", net.own(4, 4)], (4,), axis=0))
        for graph in graphs if reason == "none of" else graphs[:1]:
            change(graph)
        with pytest.raises(UnstackableError, match=reason):
            stack_graphs(graphs, {"x": (4,)}, ["t0.0"])
