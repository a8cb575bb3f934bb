"""Rewrites a model: nodes are added in order, tensors and the nodes that read them may be cut along an axis."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import Any

import numpy as np
import onnx
from numpy.typing import NDArray
from onnx import helper, numpy_helper

from ensemble_runtime.partition.graph.operator_graph import Graph, node_inputs, parse_graph

Array = NDArray[Any]


@dataclass(frozen=True)
class ChunkedTensor:
    """A tensor that exists as consecutive pieces along one axis."""

    axis: int
    names: tuple[str, ...]
    bounds: tuple[int, ...]
    """Where pieces begin and end: one more than there are pieces."""

    @property
    def sizes(self) -> tuple[int, ...]:
        """Length of each piece."""
        return tuple(end - start for start, end in pairwise(self.bounds))


def default_opset(model: onnx.ModelProto) -> int:
    """Of ONNX's own operators."""
    return next((x.version for x in model.opset_import if x.domain in ("", "ai.onnx")), 1)


class GraphRewriter:
    """The nodes and weights of the model that comes out."""

    def __init__(self, graph: Graph) -> None:
        """Start with the graph's weights and no node."""
        self.graph = graph
        self.opset = default_opset(graph.light)
        self.nodes: list[onnx.NodeProto] = []
        self.pieces: dict[str, ChunkedTensor] = {}
        self._joined: set[str] = set()
        self._cuts: dict[str, list[tuple[int, ...]]] = {}
        self._given = {x.name: x for x in (*graph.light.graph.initializer, *graph.large.values())}
        self._made: dict[str, onnx.TensorProto] = {}

    def add(
        self, op_type: str, inputs: Sequence[str], outputs: Sequence[str], name: str, **attributes: object
    ) -> tuple[str, ...]:
        """Add a node; returns its outputs."""
        self.nodes.append(helper.make_node(op_type, inputs, outputs, name=name, **attributes))
        return tuple(outputs)

    def copy(self, node: onnx.NodeProto) -> onnx.NodeProto:
        """Add a node that is like another, and return it for changes."""
        copied = onnx.NodeProto()
        copied.CopyFrom(node)
        self.nodes.append(copied)
        return copied

    def weight(self, name: str, value: Array) -> str:
        """Add a weight, unless one of that name was added before."""
        if name not in self._made:
            self._made[name] = numpy_helper.from_array(value, name)
        return name

    def part(self, name: str, of: str, rows: slice) -> str:
        """Add some rows of a weight, which are kept for all rewritings of the graph."""
        parts = self.graph.parts
        if name not in parts:
            value = self.value(of)
            assert value is not None, "a weight"
            parts[name] = numpy_helper.from_array(value[rows], name)
        self._made[name] = parts[name]
        return name

    def sizes(self, name: str) -> tuple[int, ...]:
        """The shape of a weight."""
        return tuple((self._given.get(name) or self._made[name]).dims)

    def value(self, name: str) -> Array | None:
        """A weight's elements; None for what is computed."""
        found = self._given.get(name) or self._made.get(name)
        return None if found is None else numpy_helper.to_array(found)

    def whole(self, name: str) -> str:
        """Make sure that a tensor exists in one piece."""
        pieces = self.pieces.get(name)
        if pieces is not None and name not in self._joined:
            self._joined.add(name)
            self.add("Concat", pieces.names, [name], f"{name}/join", axis=pieces.axis)
        return name

    def cut(self, name: str, axis: int, bounds: tuple[int, ...]) -> ChunkedTensor:
        """Make sure that a tensor exists in these pieces."""
        found = self.pieces.get(name)
        if found is not None and (found.axis, found.bounds) == (axis, bounds):
            return found
        prefix = f"{name}/cut{axis}x{len(bounds) - 1}"
        alike = self._cuts.setdefault(prefix, [])
        if bounds not in alike:
            alike.append(bounds)
        prefix += f"/{alike.index(bounds)}" if alike[0] != bounds else ""
        pieces = ChunkedTensor(axis, tuple(f"{prefix}/{k}" for k in range(len(bounds) - 1)), bounds)
        if pieces.names[0] in self._joined:
            return pieces
        self._joined.add(pieces.names[0])
        sizes = np.array(pieces.sizes, np.int64)
        if self.opset >= 13:
            self.add(
                "Split", [self.whole(name), self.weight(f"{prefix}/sizes", sizes)], pieces.names, prefix, axis=axis
            )
        else:
            self.add("Split", [self.whole(name)], pieces.names, prefix, axis=axis, split=sizes.tolist())
        return pieces

    def graph_of(self) -> Graph:
        """The rewritten graph, whose outputs are whole."""
        given = self.graph.light
        for output in given.graph.output:
            self.whole(output.name)
        read = {name for node in self.nodes for name in node_inputs(node)} | {x.name for x in given.graph.output}
        model = onnx.ModelProto(ir_version=given.ir_version)
        model.opset_import.extend(given.opset_import)
        model.graph.name = given.graph.name
        model.graph.input.extend(given.graph.input)
        model.graph.output.extend(given.graph.output)
        model.graph.node.extend(self.nodes)
        model.functions.extend(given.functions)
        weights = [x for x in chain(self._given.values(), self._made.values()) if x.name in read]
        return parse_graph(model, {name: self.graph.tensors[name].shape for name in self.graph.inputs}, weights)


_ELEMENTWISE = {
    *("Abs", "Cast", "Ceil", "Celu", "Clip", "Dropout", "Elu", "Erf", "Exp", "Floor", "Gelu", "HardSigmoid"),
    *("HardSwish", "Identity", "LeakyRelu", "Log", "Mish", "Neg", "Not", "Reciprocal", "Relu", "Round", "Selu"),
    *("Sigmoid", "Sign", "Softplus", "Softsign", "Sqrt", "Tanh", "ThresholdedRelu"),
}
_BROADCAST = {"Add", "And", "Div", "Max", "Min", "Mod", "Mul", "Or", "Pow", "PRelu", "Sub", "Where", "Xor"}
_AXIS_OPS = {"Softmax": -1, "LogSoftmax": -1, "LayerNormalization": -1, "Hardmax": -1}


def propagate_chunks(rewriting: GraphRewriter, node: onnx.NodeProto) -> bool:
    """Write a node once for each piece of its input, if it can compute them apart; returns whether it could."""
    pieces = next((found for name in node.input if (found := rewriting.pieces.get(name))), None)
    if pieces is None or node.domain not in ("", "ai.onnx") or any(node.output[1:]):
        return False
    if node.op_type == "Gather":
        return _gather_from_chunk(rewriting, node, pieces)
    axis = _output_axis(rewriting, node, pieces)
    if axis is None:
        return False
    parts = _chunk_inputs(rewriting, node, pieces)
    if parts is None:
        return False
    names = tuple(f"{node.output[0]}/{k}" for k in range(len(pieces.names)))
    for k, name in enumerate(names):
        copy = rewriting.copy(node)
        copy.name = f"{node.name}/{k}"
        copy.output[0] = name
        for i, part in enumerate(parts):
            copy.input[i] = part[k]
    rewriting.pieces[node.output[0]] = ChunkedTensor(axis, names, pieces.bounds)
    return True


def _chunk_inputs(
    rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor
) -> list[tuple[str, ...]] | None:
    """For each input its name in each of the copies; None if pieces of several kinds meet."""
    parts = []
    for i, name in enumerate(node.input):
        found = rewriting.pieces.get(name)
        if found is None:
            shape = _chunk_shape(rewriting, node, pieces) if (node.op_type, i) == ("Reshape", 1) else name
            parts.append((shape,) * len(pieces.names))
        elif found.bounds == pieces.bounds:
            parts.append(found.names)
        else:
            return None
    return parts


def _output_axis(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    """Where the axis of the pieces is after a node; None if the node needs all of it."""
    if node.op_type in _ELEMENTWISE:
        return pieces.axis
    if node.op_type in _BROADCAST:
        return _broadcast_axis(rewriting, node)
    if node.op_type in _AXIS_OPS:
        return pieces.axis if _preserves_chunk_axis(rewriting, node, pieces) else None
    rule = _AXIS_RULES.get(node.op_type)
    return rule(rewriting, node, pieces) if rule else None


def _broadcast_axis(rewriting: GraphRewriter, node: onnx.NodeProto) -> int | None:
    """All inputs in pieces must be cut where the output is, all others must not vary there."""
    rank = len(_shape(rewriting, node.output[0]))
    cut = {rank - len(_shape(rewriting, x)) + y.axis for x in node.input if (y := rewriting.pieces.get(x))}
    if len(cut) != 1:
        return None
    (axis,) = cut
    for name in node.input:
        shape = _shape(rewriting, name)
        own = axis - (rank - len(shape))
        if name not in rewriting.pieces and own >= 0 and shape[own] != 1:
            return None
    return axis


def _preserves_chunk_axis(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> bool:
    """Whether a node that works along its last axes leaves the axis of the pieces alone."""
    if node.input[0] not in rewriting.pieces:
        return False
    rank = len(_shape(rewriting, node.input[0]))
    default = 1 if rewriting.opset < 13 and node.op_type != "LayerNormalization" else -1
    first = int(_attribute(node, "axis", default)) % rank
    # Before opset 13, and in a normalisation, all axes from this one on belong together.
    return pieces.axis < first


def _squeeze_axis(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    axes = _axes(rewriting, node)
    rank = len(_shape(rewriting, node.input[0]))
    if axes is None:
        axes = [i for i, size in enumerate(_shape(rewriting, node.input[0])) if size == 1]
        if 1 in pieces.sizes:
            return None  # a piece of one step would lose its axis
    gone = {axis % rank for axis in axes}
    return None if pieces.axis in gone else pieces.axis - sum(axis < pieces.axis for axis in gone)


def _unsqueeze_axis(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    axes = _axes(rewriting, node)
    if axes is None:
        return None
    rank = len(_shape(rewriting, node.output[0]))
    new = {axis % rank for axis in axes}
    return [axis for axis in range(rank) if axis not in new][pieces.axis]


def _transpose_axis(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    rank = len(_shape(rewriting, node.input[0]))
    order = list(_attribute(node, "perm", list(range(rank))[::-1]))
    return order.index(pieces.axis)


def _matmul_axis(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    left, right = node.input
    rank = len(_shape(rewriting, left))
    apart = left in rewriting.pieces and right not in rewriting.pieces and len(_shape(rewriting, right)) == 2
    return pieces.axis if apart and rank >= 2 and pieces.axis < rank - 1 else None


def _concat_axis(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    rank = len(_shape(rewriting, node.output[0]))
    together = _attribute(node, "axis", 0) % rank
    alike = all(
        (found := rewriting.pieces.get(name)) and (found.axis, found.bounds) == (pieces.axis, pieces.bounds)
        for name in node.input
    )
    return pieces.axis if alike and together != pieces.axis else None


def _reshape_axis(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    """A reshape that leaves the axis, and all before it, as they are."""
    axis = pieces.axis
    before, after = _shape(rewriting, node.input[0]), _shape(rewriting, node.output[0])
    fixed = rewriting.value(node.input[1]) is not None and not _attribute(node, "allowzero", 0)
    return axis if fixed and before[: axis + 1] == after[: axis + 1] else None


def _chunk_shape(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> str:
    shape = rewriting.value(node.input[1])
    assert shape is not None
    changed = shape.copy()
    if changed[pieces.axis] > 0:
        changed[pieces.axis] = 0  # as long as the piece is
    return rewriting.weight(f"{node.name}/shape", changed)


def _gather_from_chunk(rewriting: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> bool:
    """One step out of all of them, most often the last, is in one of the pieces."""
    index = rewriting.value(node.input[1])
    rank = len(_shape(rewriting, node.input[0]))
    if index is None or index.ndim or node.input[0] not in rewriting.pieces:
        return False
    if _attribute(node, "axis", 0) % rank != pieces.axis:
        return False
    step = int(index) % pieces.bounds[-1]
    k = next(k for k in range(len(pieces.names)) if step < pieces.bounds[k + 1])
    copy = rewriting.copy(node)
    copy.input[0] = pieces.names[k]
    copy.input[1] = rewriting.weight(f"{node.name}/step", np.array(step - pieces.bounds[k], index.dtype))
    return True


def _shape(rewriting: GraphRewriter, name: str) -> tuple[int, ...]:
    if name in rewriting.graph.tensors:
        return rewriting.graph.tensors[name].shape
    value = rewriting.value(name)
    return () if value is None else value.shape


def _axes(rewriting: GraphRewriter, node: onnx.NodeProto) -> list[int] | None:
    """The axes of a squeeze: an attribute before opset 13, an input since."""
    found = _attribute(node, "axes", None)
    if found is not None:
        return list(found)
    value = rewriting.value(node.input[1]) if len(node.input) > 1 else None
    return None if value is None else [int(axis) for axis in value.reshape(-1)]


def _attribute(node: onnx.NodeProto, name: str, default: Any) -> Any:
    found = next((x for x in node.attribute if x.name == name), None)
    return default if found is None else helper.get_attribute_value(found)


_AXIS_RULES: dict[str, Callable[[GraphRewriter, onnx.NodeProto, ChunkedTensor], int | None]] = {
    "Concat": _concat_axis,
    "MatMul": _matmul_axis,
    "Reshape": _reshape_axis,
    "Squeeze": _squeeze_axis,
    "Transpose": _transpose_axis,
    "Unsqueeze": _unsqueeze_axis,
}
