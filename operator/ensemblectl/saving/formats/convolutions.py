"""Rewrites the 1D convolutions of an exported graph as 2D ones with a height of 1.

Only those get ONNX Runtime's kernels for blocked channels, which also fuse the activations and the skip connections.
The operators between two convolutions keep the further axis, because the layout would otherwise change twice at each.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnx
from onnx import helper, numpy_helper

from ensemble_runtime.data.storage.external_data import has_bytes
from ensemble_runtime.models.backends.onnx.graph import find_required_nodes, get_attribute, read_graph

_HEIGHT_AXIS = "ensembles:height_axis"
_SUFFIX = ":2d"
_FIRST_OPSET = 13
"""Since then, the axes of Squeeze and Unsqueeze are an input."""
_FOLLOWERS = {
    **dict.fromkeys(("Add", "Mul"), 2),
    **dict.fromkeys(("AveragePool", "BatchNormalization", "LeakyRelu", "MaxPool", "Relu", "Sigmoid", "Tanh"), 1),
}
"""The operators that accept the further axis, each with the number of its first inputs that must have it."""


def convert_1d_convolutions(path: Path) -> None:
    """Replace a file's graph, if it has such convolutions. Its inputs and outputs stay as they are."""
    if not has_bytes(path, b"Conv"):
        return
    model = read_graph(path)
    graph = model.graph
    opset = max(entry.version for entry in model.opset_import if not entry.domain)
    if opset < _FIRST_OPSET or not any(map(_is_1d_convolution, graph.node)):
        return

    nodes = []
    converted: set[str] = set()  # the tensors that also exist with the further axis
    for node in graph.node:
        nodes += _convert_node(node, converted)
    required = find_required_nodes([output.name for output in graph.output], nodes)
    del graph.node[:]
    graph.node.extend(required)
    graph.initializer.append(numpy_helper.from_array(np.array([2], np.int64), _HEIGHT_AXIS))
    onnx.save(model, path)


def _is_1d_convolution(node: Any) -> bool:
    return node.op_type == "Conv" and len(get_attribute(node, "strides", ())) == 1


def _convert_node(original: Any, converted: set[str]) -> list[Any]:
    """Return the nodes that take the place of one. They also compute its output without the further axis."""
    node = onnx.NodeProto()
    node.CopyFrom(original)
    is_convolution = _is_1d_convolution(node)
    operands = node.input[: 2 if is_convolution else _FOLLOWERS.get(node.op_type, 0)]
    is_follower = operands and converted.issuperset(operands) and len(node.output) == 1
    if not is_convolution and not is_follower:
        return [node]

    nodes = []
    for position, name in enumerate(operands):
        if name not in converted:
            nodes.append(helper.make_node("Unsqueeze", [name, _HEIGHT_AXIS], [name + _SUFFIX]))
            converted.add(name)
        node.input[position] = name + _SUFFIX
    for attribute in node.attribute:
        if attribute.name in ("dilations", "kernel_shape", "strides"):
            attribute.ints.insert(0, 1)
        elif attribute.name == "pads":
            attribute.ints[:] = [0, attribute.ints[0], 0, attribute.ints[1]]
    (output,) = node.output
    node.output[0] = output + _SUFFIX
    converted.add(output)
    return [*nodes, node, helper.make_node("Squeeze", [output + _SUFFIX, _HEIGHT_AXIS], [output])]
