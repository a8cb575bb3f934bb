"""Makes an ONNX export fail on the inputs for which it would silently differ from torch.

ONNX counts a negative index from the end, where an embedding raises an error. ONNX Runtime's pooling and activations
drop NaN, which the first steps of a network may compute from finite values, such as the 0/0 of a flat signal's z-score.
The checks are lookups beyond a table. They are elementwise, so the graph still stacks with those of other folds, and no
row changes the outputs of another.

On CUDA such a lookup returns zeros, and does not fail.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.models.backends.onnx.graph import get_attribute, node_inputs

_LAYERS = frozenset(("Attention", "Conv", "ConvTranspose", "Einsum", "GRU", "Gemm", "LSTM", "MatMul", "RNN"))
_DROPS_NAN = frozenset(("Clip", "GlobalMaxPool", "Max", "MaxPool", "Min", "ReduceMax", "ReduceMin", "Relu"))
_RISKY_OPERANDS = {"Acos": 0, "Asin": 0, "Div": 1, "Log": 0, "Pow": 0, "Reciprocal": 0, "Sqrt": 0}
"""The operators that map finite values to NaN or infinity, with the position of the operand that causes it."""
_SHAPE_READERS = ("Shape", "Size")
_BEYOND_ANY_TABLE = 2**31 - 1


@dataclass(frozen=True)
class Operand:
    """An input of a node that needs a check."""

    node: Any
    position: int
    table_rows: int = 0
    """For indices: the rows of their table, if its size is constant."""

    @property
    def name(self) -> str:
        return str(self.node.input[self.position])


def add_nan_checks(content: bytes) -> bytes:
    """Return a serialized FP32 model that fails if its first steps compute NaN."""
    model = onnx.load_from_string(content)
    _, floats = list_operands(model.graph)
    checks = Checks(model.graph)
    for operand in floats:
        checks.reject_nan(operand, np.dtype(np.float32))
    return bytes(model.SerializeToString()) if floats else content


def list_operands(graph: Any) -> tuple[list[Operand], list[Operand]]:
    """Return the indices, and the floats that may be NaN, among the values that precede all layers with weights."""
    constants = _list_constants(graph)
    from_values, risky = _trace_first_steps(graph)
    drops_nan = any(node.op_type in _DROPS_NAN for node in graph.node)
    indices, floats = [], []
    for node in graph.node:
        lookup = _describe_lookup(node, constants)
        if lookup is not None and lookup.name in from_values:
            indices.append(lookup)
        if drops_nan and node.op_type in _LAYERS | _DROPS_NAN:
            floats += [Operand(node, position) for position, name in enumerate(node.input) if name in risky]
    return indices, floats


def _list_constants(graph: Any) -> dict[str, Any]:
    constants = {tensor.name: tensor for tensor in graph.initializer}
    for node in graph.node:
        if node.op_type == "Constant" and node.attribute[0].name == "value":
            constants[node.output[0]] = node.attribute[0].t
        elif node.op_type == "Identity" and node.input[0] in constants:  # the tracer merges equal weights
            constants[node.output[0]] = constants[node.input[0]]
    return constants


def _trace_first_steps(graph: Any) -> tuple[set[str], set[str]]:
    """Return the tensors that depend on the inputs' values and on no layer, and those among them that may be NaN."""
    from_values = {value.name for value in graph.input} - {tensor.name for tensor in graph.initializer}
    behind_layers: set[str] = set()
    risky: set[str] = set()
    for node in graph.node:
        if node.op_type in _SHAPE_READERS:
            continue
        sources = set(node_inputs(node))
        if node.op_type in _LAYERS or sources & behind_layers:
            behind_layers.update(node.output)
        elif sources & from_values:
            from_values.update(node.output)
            position = _RISKY_OPERANDS.get(node.op_type)
            if sources & risky or (position is not None and node.input[position] in from_values):
                risky.update(node.output)
    return from_values, risky


def _describe_lookup(node: Any, constants: Mapping[str, Any]) -> Operand | None:
    """Return the indices of an `embedding`, a `gather` or a `one_hot`, all of which reject negative ones in torch."""
    if node.op_type == "Gather" and node.input[0] in constants:
        table = constants[node.input[0]]
        is_embedding = len(table.dims) == 2 and get_attribute(node, "axis", 0) == 0
        return Operand(node, 1, table.dims[0]) if is_embedding else None
    if node.op_type == "OneHot" and node.input[1] in constants:
        return Operand(node, 0, int(numpy_helper.to_array(constants[node.input[1]]).item()))
    return Operand(node, 1) if node.op_type == "GatherElements" else None


class Checks:
    """Inserts checks before the nodes of a graph."""

    def __init__(self, graph: Any) -> None:
        self._graph = graph
        self._count = 0

    def reject_negative(self, operand: Operand) -> None:
        """Move a negative index beyond the table."""
        indices = self._add_node(operand, "Cast", operand.name, to=TensorProto.INT64)
        is_negative = self._add_node(operand, "Less", indices, self._add_constant(0, np.int64))
        checked = self._add_node(
            operand, "Where", is_negative, self._add_constant(_BEYOND_ANY_TABLE, np.int64), indices
        )
        if operand.node.op_type == "OneHot":  # it returns zeros for any index beyond its classes
            checked = self._add_node(
                operand, "Gather", self._add_constant(range(operand.table_rows), np.int64), checked
            )
        operand.node.input[operand.position] = checked

    def reject_nan(self, operand: Operand, dtype: np.dtype[Any]) -> None:
        """Add a zero from a table of one row, which NaN misses. Before a layer, so does infinity."""
        tested = operand.name
        if operand.node.op_type in _LAYERS:
            tested = self._add_node(operand, "Sub", tested, tested)
        rows = self._add_node(operand, "Cast", self._add_node(operand, "IsNaN", tested), to=TensorProto.INT64)
        zeros = self._add_node(operand, "Gather", self._add_constant([0], dtype), rows)
        operand.node.input[operand.position] = self._add_node(operand, "Add", operand.name, zeros)

    def _add_node(self, before: Operand, kind: str, *inputs: str, **attributes: Any) -> str:
        name = self._make_name()
        outputs = [node.output[0] for node in self._graph.node]
        node = helper.make_node(kind, inputs, [name], name, **attributes)
        self._graph.node.insert(outputs.index(before.node.output[0]), node)
        return name

    def _add_constant(self, values: Any, dtype: Any) -> str:
        name = self._make_name()
        value = numpy_helper.from_array(np.array(values, dtype))
        self._graph.node.insert(0, helper.make_node("Constant", [], [name], name, value=value))
        return name

    def _make_name(self) -> str:
        self._count += 1
        return f"input_check/{self._count}"
