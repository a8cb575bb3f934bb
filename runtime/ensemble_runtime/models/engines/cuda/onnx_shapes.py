"""Replaces arithmetic on static dimensions with its result, so that ONNX Runtime accepts a graph for capture.

A traced export computes values such as an attention scale or a padding from the shape of an activation. ONNX Runtime
does that on the CPU, and captures no graph that needs a copy from there. It folds such values itself only if the whole
shape is static, and the batch size is not.

The values come from the model itself: one that is equal for batches of different shapes counts as a constant.
Autotuning then verifies the rewritten graph with every shape that it is compiled for.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

import numpy as np
from onnx import numpy_helper

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import make_batch, make_longest_batch
from ensemble_runtime.models.backends.onnx.graph import RANDOM_OPS, find_required_nodes, node_subgraphs
from ensemble_runtime.models.backends.onnx.model import OnnxModel

_SHAPE_OPERATORS = ("Shape", "Size")
_SHORT_LENGTH = 21
"""An odd length, so that arithmetic with remainders differs from that of the maximum length."""
_MAX_ELEMENTS = 64
"""ONNX Runtime folds larger tensors itself, once their shapes are constants."""


def fold_static_shapes(model: OnnxModel) -> Any | None:
    """Return the model's graph with constants for the values of static shapes, or None if it computes none.

    This closes the model's session.
    """
    graph = model.copy_graph()
    names = list_shape_values(graph)
    if not names:
        return None

    random = np.random.default_rng(0)
    one_long_row = make_longest_batch(model.input_specs, 1, random)
    two_short_rows = make_batch(model.input_specs, 2, _SHORT_LENGTH, random)
    first, second = model.run_graph(_add_outputs(graph, names), names, [one_long_row, two_short_rows])

    constants = {}
    for name, values, others in zip(names, first, second, strict=True):
        is_small_tensor = isinstance(values, np.ndarray) and values.size <= _MAX_ELEMENTS
        if is_small_tensor and np.array_equal(values, others):
            constants[name] = values
    if not constants:
        return None
    replace_with_constants(graph, constants)
    return graph


def list_shape_values(model: Any) -> list[str]:
    """Return the intermediate tensors that depend on shapes, and on no value of an input."""
    graph = model.graph
    constants = {"", *(tensor.name for tensor in graph.initializer)}  # an omitted input has an empty name
    derived: dict[str, None] = {}
    for node in graph.node:
        if node.op_type in RANDOM_OPS or node_subgraphs(node):
            continue
        variables = [name for name in node.input if name not in constants]
        if not variables:
            constants.update(node.output)
        elif node.op_type in _SHAPE_OPERATORS or all(name in derived for name in variables):
            derived.update(dict.fromkeys(filter(None, node.output)))
    outputs = {value.name for value in graph.output}
    return [name for name in derived if name not in outputs]


def replace_with_constants(model: Any, constants: Mapping[str, Array]) -> None:
    """Turn the nodes whose outputs all have a value here into initializers, and remove the nodes that only fed them."""
    graph = model.graph
    remaining = []
    for node in graph.node:
        if all(name in constants for name in node.output):
            graph.initializer.extend(numpy_helper.from_array(constants[name], name) for name in node.output)
        else:
            remaining.append(node)
    required = find_required_nodes([value.name for value in graph.output], remaining)
    del graph.node[:]
    graph.node.extend(required)


def _add_outputs(model: Any, names: list[str]) -> Any:
    """Return a copy of a graph with further outputs. ONNX Runtime infers their types."""
    extended = deepcopy(model)
    for name in names:
        extended.graph.output.add().name = name
    return extended
