"""Builds a rewritten graph node by node, splitting tensors and their consumers into chunks along an axis."""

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
    """A tensor stored as consecutive chunks along one axis."""

    axis: int
    names: tuple[str, ...]
    bounds: tuple[int, ...]
    """Chunk boundaries; one more than there are chunks."""

    @property
    def sizes(self) -> tuple[int, ...]:
        """The length of each chunk."""
        return tuple(end - start for start, end in pairwise(self.bounds))


def default_opset(model: onnx.ModelProto) -> int:
    """Return the model's opset version for the default ONNX domain."""
    return next((x.version for x in model.opset_import if x.domain in ("", "ai.onnx")), 1)


class GraphRewriter:
    """Accumulates the nodes and weights of a rewritten graph."""

    def __init__(self, graph: Graph) -> None:
        """Start with the graph's weights and no nodes."""
        self.graph = graph
        self.opset = default_opset(graph.stripped)
        self.nodes: list[onnx.NodeProto] = []
        self.pieces: dict[str, ChunkedTensor] = {}
        self._joined: set[str] = set()
        self._cuts: dict[str, list[tuple[int, ...]]] = {}
        self._given = {x.name: x for x in (*graph.stripped.graph.initializer, *graph.large.values())}
        self._made: dict[str, onnx.TensorProto] = {}

    def add(
        self, op_type: str, inputs: Sequence[str], outputs: Sequence[str], name: str, **attributes: object
    ) -> tuple[str, ...]:
        """Add a node and return its outputs."""
        self.nodes.append(helper.make_node(op_type, inputs, outputs, name=name, **attributes))
        return tuple(outputs)

    def copy(self, node: onnx.NodeProto) -> onnx.NodeProto:
        """Add a copy of a node, and return it for modification."""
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
        """Add a slice of a weight, cached across all rewrites of the graph."""
        parts = self.graph.parts
        if name not in parts:
            value = self.value(of)
            assert value is not None, "a weight"
            parts[name] = numpy_helper.from_array(value[rows], name)
        self._made[name] = parts[name]
        return name

    def sizes(self, name: str) -> tuple[int, ...]:
        """Return the shape of a weight."""
        return tuple((self._given.get(name) or self._made[name]).dims)

    def value(self, name: str) -> Array | None:
        """Return a weight's value, or None for a computed tensor."""
        found = self._given.get(name) or self._made.get(name)
        return None if found is None else numpy_helper.to_array(found)

    def whole(self, name: str) -> str:
        """Ensure that a tensor exists unsplit, by concatenating its chunks if necessary."""
        pieces = self.pieces.get(name)
        if pieces is not None and name not in self._joined:
            self._joined.add(name)
            self.add("Concat", pieces.names, [name], f"{name}/join", axis=pieces.axis)
        return name

    def cut(self, name: str, axis: int, bounds: tuple[int, ...]) -> ChunkedTensor:
        """Ensure that a tensor exists with the given chunks, by splitting it if necessary."""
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
        """Return the rewritten graph, with unsplit outputs."""
        given = self.graph.stripped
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


def propagate_chunks(rewriter: GraphRewriter, node: onnx.NodeProto) -> bool:
    """Emit a node once per chunk of its input if the chunks are independent, and return whether they were."""
    pieces = next((found for name in node.input if (found := rewriter.pieces.get(name))), None)
    if pieces is None or node.domain not in ("", "ai.onnx") or any(node.output[1:]):
        return False
    if node.op_type == "Gather":
        return _gather_from_chunk(rewriter, node, pieces)
    axis = _output_axis(rewriter, node, pieces)
    if axis is None:
        return False
    parts = _chunk_inputs(rewriter, node, pieces)
    if parts is None:
        return False
    names = tuple(f"{node.output[0]}/{k}" for k in range(len(pieces.names)))
    for k, name in enumerate(names):
        copy = rewriter.copy(node)
        copy.name = f"{node.name}/{k}"
        copy.output[0] = name
        for i, part in enumerate(parts):
            copy.input[i] = part[k]
    rewriter.pieces[node.output[0]] = ChunkedTensor(axis, names, pieces.bounds)
    return True


def _chunk_inputs(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> list[tuple[str, ...]] | None:
    """Return each input's name for each chunk, or None if the inputs are chunked differently."""
    parts = []
    for i, name in enumerate(node.input):
        found = rewriter.pieces.get(name)
        if found is None:
            shape = _chunk_shape(rewriter, node, pieces) if (node.op_type, i) == ("Reshape", 1) else name
            parts.append((shape,) * len(pieces.names))
        elif found.bounds == pieces.bounds:
            parts.append(found.names)
        else:
            return None
    return parts


def _output_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    """Return the chunk axis in a node's output, or None if the node needs the whole axis."""
    if node.op_type in _ELEMENTWISE:
        return pieces.axis
    if node.op_type in _BROADCAST:
        return _broadcast_axis(rewriter, node)
    if node.op_type in _AXIS_OPS:
        return pieces.axis if _preserves_chunk_axis(rewriter, node, pieces) else None
    rule = _AXIS_RULES.get(node.op_type)
    return rule(rewriter, node, pieces) if rule else None


def _broadcast_axis(rewriter: GraphRewriter, node: onnx.NodeProto) -> int | None:
    """Return the chunk axis if all chunked inputs agree on it and the other inputs broadcast along it."""
    rank = len(_shape(rewriter, node.output[0]))
    cut = {rank - len(_shape(rewriter, x)) + y.axis for x in node.input if (y := rewriter.pieces.get(x))}
    if len(cut) != 1:
        return None
    (axis,) = cut
    for name in node.input:
        shape = _shape(rewriter, name)
        own = axis - (rank - len(shape))
        if name not in rewriter.pieces and own >= 0 and shape[own] != 1:
            return None
    return axis


def _preserves_chunk_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> bool:
    """Return whether a node that operates on trailing axes leaves the chunk axis untouched."""
    if node.input[0] not in rewriter.pieces:
        return False
    rank = len(_shape(rewriter, node.input[0]))
    default = 1 if rewriter.opset < 13 and node.op_type != "LayerNormalization" else -1
    first = int(_attribute(node, "axis", default)) % rank
    # Before opset 13, and in LayerNormalization, the operator spans all axes from this one on.
    return pieces.axis < first


def _squeeze_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    axes = _axes(rewriter, node)
    rank = len(_shape(rewriter, node.input[0]))
    if axes is None:
        axes = [i for i, size in enumerate(_shape(rewriter, node.input[0])) if size == 1]
        if 1 in pieces.sizes:
            return None  # a chunk of length 1 would lose its axis
    removed = {axis % rank for axis in axes}
    return None if pieces.axis in removed else pieces.axis - sum(axis < pieces.axis for axis in removed)


def _unsqueeze_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    axes = _axes(rewriter, node)
    if axes is None:
        return None
    rank = len(_shape(rewriter, node.output[0]))
    new = {axis % rank for axis in axes}
    return [axis for axis in range(rank) if axis not in new][pieces.axis]


def _transpose_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    rank = len(_shape(rewriter, node.input[0]))
    order = list(_attribute(node, "perm", list(range(rank))[::-1]))
    return order.index(pieces.axis)


def _matmul_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    left, right = node.input
    rank = len(_shape(rewriter, left))
    separable = left in rewriter.pieces and right not in rewriter.pieces and len(_shape(rewriter, right)) == 2
    return pieces.axis if separable and rank >= 2 and pieces.axis < rank - 1 else None


def _concat_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    rank = len(_shape(rewriter, node.output[0]))
    concat_axis = _attribute(node, "axis", 0) % rank
    alike = all(
        (found := rewriter.pieces.get(name)) and (found.axis, found.bounds) == (pieces.axis, pieces.bounds)
        for name in node.input
    )
    return pieces.axis if alike and concat_axis != pieces.axis else None


def _reshape_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    """Return the chunk axis if the reshape preserves it and all axes before it."""
    axis = pieces.axis
    before, after = _shape(rewriter, node.input[0]), _shape(rewriter, node.output[0])
    fixed = rewriter.value(node.input[1]) is not None and not _attribute(node, "allowzero", 0)
    return axis if fixed and before[: axis + 1] == after[: axis + 1] else None


def _chunk_shape(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> str:
    shape = rewriter.value(node.input[1])
    assert shape is not None
    changed = shape.copy()
    if changed[pieces.axis] > 0:
        changed[pieces.axis] = 0  # 0 copies the chunk's own length
    return rewriter.weight(f"{node.name}/shape", changed)


def _gather_from_chunk(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> bool:
    """Rewrite a Gather of one time step, usually the last, to read from the chunk that contains it."""
    index = rewriter.value(node.input[1])
    rank = len(_shape(rewriter, node.input[0]))
    if index is None or index.ndim or node.input[0] not in rewriter.pieces:
        return False
    if _attribute(node, "axis", 0) % rank != pieces.axis:
        return False
    step = int(index) % pieces.bounds[-1]
    k = next(k for k in range(len(pieces.names)) if step < pieces.bounds[k + 1])
    copy = rewriter.copy(node)
    copy.input[0] = pieces.names[k]
    copy.input[1] = rewriter.weight(f"{node.name}/step", np.array(step - pieces.bounds[k], index.dtype))
    return True


def _shape(rewriter: GraphRewriter, name: str) -> tuple[int, ...]:
    if name in rewriter.graph.tensors:
        return rewriter.graph.tensors[name].shape
    value = rewriter.value(name)
    return () if value is None else value.shape


def _axes(rewriter: GraphRewriter, node: onnx.NodeProto) -> list[int] | None:
    """Return the axes of a Squeeze or Unsqueeze: an attribute before opset 13, and an input since."""
    found = _attribute(node, "axes", None)
    if found is not None:
        return list(found)
    value = rewriter.value(node.input[1]) if len(node.input) > 1 else None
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
