"""Splits fused recurrent nodes by direction and into chunks of time steps, so that two devices can share them.

A layer's chunks run sequentially, but each chunk of the next layer needs only the chunks up to it, so layers overlap as
a wavefront. Operators between two layers are split with them. All chunks of a node share its weights.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, pairwise

import numpy as np
import onnx
from onnx import helper, numpy_helper

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.onnx.graph import get_attribute, node_inputs
from ensemble_runtime.models.partition.graph import Graph, OperatorPlacement, parse_graph


@dataclass(frozen=True)
class ChunkedTensor:
    """A tensor stored as consecutive chunks along one axis."""

    axis: int
    names: tuple[str, ...]
    bounds: tuple[int, ...]
    """Chunk boundaries; one more than there are chunks."""

    @property
    def sizes(self) -> tuple[int, ...]:
        return tuple(end - start for start, end in pairwise(self.bounds))


def _default_opset(model: onnx.ModelProto) -> int:
    """Return the model's opset version for the default ONNX domain."""
    return next((x.version for x in model.opset_import if x.domain in ("", "ai.onnx")), 1)


class GraphRewriter:
    """Accumulates the nodes and weights of a rewritten graph."""

    def __init__(self, graph: Graph) -> None:
        """Start with the graph's weights and no nodes."""
        self.graph = graph
        self.opset = _default_opset(graph.stripped)
        self.nodes: list[onnx.NodeProto] = []
        self.pieces: dict[str, ChunkedTensor] = {}
        self._joined: set[str] = set()
        self._split_bounds: dict[str, list[tuple[int, ...]]] = {}
        self._original_weights = {x.name: x for x in (*graph.stripped.graph.initializer, *graph.large.values())}
        self._added_weights: dict[str, onnx.TensorProto] = {}

    def add(
        self, op_type: str, inputs: Sequence[str], outputs: Sequence[str], name: str, **attributes: object
    ) -> tuple[str, ...]:
        self.nodes.append(helper.make_node(op_type, inputs, outputs, name=name, **attributes))
        return tuple(outputs)

    def emit(self, op_type: str, inputs: Sequence[str], name: str, **attributes: object) -> str:
        """Add a node whose only output has the node's name, and return that name."""
        return self.add(op_type, inputs, [name], name, **attributes)[0]

    def copy(self, node: onnx.NodeProto) -> onnx.NodeProto:
        """Add a copy of a node, and return it for modification."""
        copied = onnx.NodeProto()
        copied.CopyFrom(node)
        self.nodes.append(copied)
        return copied

    def add_weight(self, name: str, value: Array) -> str:
        """Add a weight, unless one of that name was added before."""
        if name not in self._added_weights:
            self._added_weights[name] = numpy_helper.from_array(value, name)
        return name

    def add_weight_slice(self, name: str, of: str, rows: slice) -> str:
        """Add a slice of a weight, cached across all rewrites of the graph."""
        parts = self.graph.parts
        if name not in parts:
            value = self.read_weight(of)
            assert value is not None, "a weight"
            parts[name] = numpy_helper.from_array(value[rows], name)
        self._added_weights[name] = parts[name]
        return name

    def get_weight_shape(self, name: str) -> tuple[int, ...]:
        """Return the shape of a weight."""
        return tuple((self._original_weights.get(name) or self._added_weights[name]).dims)

    def read_weight(self, name: str) -> Array | None:
        """Return a weight's value, or None for a computed tensor."""
        found = self._original_weights.get(name) or self._added_weights.get(name)
        return None if found is None else numpy_helper.to_array(found)

    def join_chunks(self, name: str) -> str:
        """Ensure that a tensor exists unsplit, by concatenating its chunks if necessary."""
        pieces = self.pieces.get(name)
        if pieces is not None and name not in self._joined:
            self._joined.add(name)
            self.add("Concat", pieces.names, [name], f"{name}/join", axis=pieces.axis)
        return name

    def split_tensor(self, name: str, axis: int, bounds: tuple[int, ...]) -> ChunkedTensor:
        """Ensure that a tensor exists with the given chunks, by splitting it if necessary."""
        found = self.pieces.get(name)
        if found is not None and (found.axis, found.bounds) == (axis, bounds):
            return found
        prefix = f"{name}/cut{axis}x{len(bounds) - 1}"
        known_bounds = self._split_bounds.setdefault(prefix, [])
        if bounds not in known_bounds:
            known_bounds.append(bounds)
        prefix += f"/{known_bounds.index(bounds)}" if known_bounds[0] != bounds else ""
        pieces = ChunkedTensor(axis, tuple(f"{prefix}/{k}" for k in range(len(bounds) - 1)), bounds)
        if pieces.names[0] in self._joined:
            return pieces
        self._joined.add(pieces.names[0])
        sizes = np.array(pieces.sizes, np.int64)
        if self.opset >= 13:
            self.add(
                "Split",
                [self.join_chunks(name), self.add_weight(f"{prefix}/sizes", sizes)],
                pieces.names,
                prefix,
                axis=axis,
            )
        else:
            self.add("Split", [self.join_chunks(name)], pieces.names, prefix, axis=axis, split=sizes.tolist())
        return pieces

    def build_graph(self) -> Graph:
        """Return the rewritten graph, with unsplit outputs."""
        given = self.graph.stripped
        for output in given.graph.output:
            self.join_chunks(output.name)
        read = {name for node in self.nodes for name in node_inputs(node)} | {x.name for x in given.graph.output}
        model = onnx.ModelProto(ir_version=given.ir_version)
        model.opset_import.extend(given.opset_import)
        model.graph.name = given.graph.name
        model.graph.input.extend(given.graph.input)
        model.graph.output.extend(given.graph.output)
        model.graph.node.extend(self.nodes)
        model.functions.extend(given.functions)
        weights = [x for x in chain(self._original_weights.values(), self._added_weights.values()) if x.name in read]
        return parse_graph(model, self.graph.input_shapes, weights)


_ELEMENTWISE = {
    *("Abs", "Cast", "Ceil", "Celu", "Clip", "Dropout", "Elu", "Erf", "Exp", "Floor", "Gelu", "HardSigmoid"),
    *("HardSwish", "Identity", "LeakyRelu", "Log", "Mish", "Neg", "Not", "Reciprocal", "Relu", "Round", "Selu"),
    *("Sigmoid", "Sign", "Softplus", "Softsign", "Sqrt", "Tanh", "ThresholdedRelu"),
}
_BROADCAST = {"Add", "And", "Div", "Max", "Min", "Mod", "Mul", "Or", "Pow", "PRelu", "Sub", "Where", "Xor"}
_AXIS_OPS = {"Softmax", "LogSoftmax", "LayerNormalization", "Hardmax"}


def _propagate_chunks(rewriter: GraphRewriter, node: onnx.NodeProto) -> bool:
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
    chunk_axes = {rank - len(_shape(rewriter, x)) + y.axis for x in node.input if (y := rewriter.pieces.get(x))}
    if len(chunk_axes) != 1:
        return None
    (axis,) = chunk_axes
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
    first = int(get_attribute(node, "axis", default)) % rank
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
    order = list(get_attribute(node, "perm", list(range(rank))[::-1]))
    return order.index(pieces.axis)


def _matmul_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    left, right = node.input
    rank = len(_shape(rewriter, left))
    separable = left in rewriter.pieces and right not in rewriter.pieces and len(_shape(rewriter, right)) == 2
    return pieces.axis if separable and rank >= 2 and pieces.axis < rank - 1 else None


def _concat_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    rank = len(_shape(rewriter, node.output[0]))
    concat_axis = get_attribute(node, "axis", 0) % rank
    has_equal_chunks = all(
        (found := rewriter.pieces.get(name)) and (found.axis, found.bounds) == (pieces.axis, pieces.bounds)
        for name in node.input
    )
    return pieces.axis if has_equal_chunks and concat_axis != pieces.axis else None


def _reshape_axis(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> int | None:
    """Return the chunk axis if the reshape preserves it and all axes before it."""
    axis = pieces.axis
    before, after = _shape(rewriter, node.input[0]), _shape(rewriter, node.output[0])
    fixed = rewriter.read_weight(node.input[1]) is not None and not get_attribute(node, "allowzero", 0)
    return axis if fixed and before[: axis + 1] == after[: axis + 1] else None


def _chunk_shape(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> str:
    shape = rewriter.read_weight(node.input[1])
    assert shape is not None
    changed = shape.copy()
    if changed[pieces.axis] > 0:
        changed[pieces.axis] = 0  # 0 copies the chunk's own length
    return rewriter.add_weight(f"{node.name}/shape", changed)


def _gather_from_chunk(rewriter: GraphRewriter, node: onnx.NodeProto, pieces: ChunkedTensor) -> bool:
    """Rewrite a Gather of one time step, usually the last, to read from the chunk that contains it."""
    index = rewriter.read_weight(node.input[1])
    rank = len(_shape(rewriter, node.input[0]))
    if index is None or index.ndim or node.input[0] not in rewriter.pieces:
        return False
    if get_attribute(node, "axis", 0) % rank != pieces.axis:
        return False
    step = int(index) % pieces.bounds[-1]
    k = next(k for k in range(len(pieces.names)) if step < pieces.bounds[k + 1])
    copy = rewriter.copy(node)
    copy.input[0] = pieces.names[k]
    copy.input[1] = rewriter.add_weight(f"{node.name}/step", np.array(step - pieces.bounds[k], index.dtype))
    return True


def _shape(rewriter: GraphRewriter, name: str) -> tuple[int, ...]:
    if name in rewriter.graph.tensors:
        return rewriter.graph.tensors[name].shape
    value = rewriter.read_weight(name)
    return () if value is None else value.shape


def _axes(rewriter: GraphRewriter, node: onnx.NodeProto) -> list[int] | None:
    """Return the axes of a Squeeze or Unsqueeze: an attribute before opset 13, and an input since."""
    found = get_attribute(node, "axes")
    if found is not None:
        return list(found)
    value = rewriter.read_weight(node.input[1]) if len(node.input) > 1 else None
    return None if value is None else [int(axis) for axis in value.reshape(-1)]


_AXIS_RULES: dict[str, Callable[[GraphRewriter, onnx.NodeProto, ChunkedTensor], int | None]] = {
    "Concat": _concat_axis,
    "MatMul": _matmul_axis,
    "Reshape": _reshape_axis,
    "Squeeze": _squeeze_axis,
    "Transpose": _transpose_axis,
    "Unsqueeze": _unsqueeze_axis,
}


RECURRENT = ("LSTM", "GRU", "RNN")


def splittable_operators(graph: Graph) -> dict[str, int]:
    """Return the sequence length of each recurrent operator that can be split."""
    opset = _default_opset(graph.stripped)
    lengths = {}
    for node in graph.stripped.graph.node:
        is_recurrent = node.op_type in RECURRENT and node.domain in ("", "ai.onnx")
        if not is_recurrent or node.input[0] not in graph.tensors:
            continue
        layer = RecurrentNode(node)
        if _can_split(layer, set(graph.weights), opset):
            time_axis = 1 if layer.batch_first else 0
            lengths[node.name] = graph.tensors[node.input[0]].shape[time_axis]
    return lengths


def select_splits(graph: Graph, steps: int) -> dict[str, int]:
    """Select the splits that give both devices concurrent work, as input for `split_recurrent`.

    Bidirectional layers are split by direction, because the next layer needs both ends at once. Other layers are split
    into chunks of `steps` if they are stacked with another recurrent layer.
    """
    possible = splittable_operators(graph)
    before: dict[str, set[str]] = {}
    for operator in graph.operators:
        near = graph.predecessors[operator.name]
        before[operator.name] = {x for other in near for x in (other, *before[other]) if x in possible}
    stacked: set[str] = set()
    for name in possible:
        if before[name]:
            stacked |= {name, *before[name]}
    nodes = {node.name: RecurrentNode(node) for node in graph.stripped.graph.node if node.name in possible}
    splits = {}
    for name, node in nodes.items():
        if len(node.directions) > 1:
            splits[name] = 0
        elif name in stacked:
            splits[name] = steps
    return splits


def split_recurrent(graph: Graph, steps: Mapping[str, int]) -> Graph:
    """Return an equivalent graph with some recurrent operators split.

    Args:
        steps: Time steps per chunk, by operator; 0 splits by direction only. Operators that are not listed, or not in
            `splittable_operators`, stay unchanged.
    """
    possible = splittable_operators(graph)
    rewriter = GraphRewriter(graph)
    for node in graph.stripped.graph.node:
        chunk = steps.get(node.name, 0)
        is_selected = node.name in possible and node.name in steps
        if is_selected and _needs_split(RecurrentNode(node), chunk, possible[node.name]):
            _split_node(rewriter, node, chunk)
        elif not _propagate_chunks(rewriter, node):
            for name in graph.by_name[node.name].inputs:
                rewriter.join_chunks(name)
            rewriter.copy(node)
    return rewriter.build_graph()


_ACTIVATIONS = {"LSTM": 3, "GRU": 2, "RNN": 1}
_WITH_ALPHA = {"affine", "leakyrelu", "thresholdedrelu", "scaledtanh", "hardsigmoid", "elu"}
_WITH_BETA = {"affine", "scaledtanh", "hardsigmoid"}
_LENGTHS_OPSET = 12
"""The first opset in which Min and Max accept integers."""
_STATES_OPSET = 9
"""The first opset with ConstantOfShape and integer comparisons."""


@dataclass(frozen=True)
class RecurrentNode:
    """Accessors for an LSTM, GRU or RNN node, with inputs and outputs indexed as in the ONNX specification."""

    node: onnx.NodeProto

    def input(self, index: int) -> str:
        """Return an input's name, or an empty string if it is absent."""
        return self.node.input[index] if index < len(self.node.input) else ""

    def output(self, index: int) -> str:
        """Return an output's name, or an empty string if it is unused."""
        return self.node.output[index] if index < len(self.node.output) else ""

    @cached_property
    def attributes(self) -> dict[str, object]:
        """The node's attributes by name, strings decoded."""
        found = {x.name: helper.get_attribute_value(x) for x in self.node.attribute}
        if "activations" in found:
            found["activations"] = [x.decode() for x in found["activations"]]
        return found

    @property
    def kind(self) -> str:
        """LSTM, GRU or RNN."""
        return str(self.node.op_type)

    @property
    def directions(self) -> tuple[str, ...]:
        """One or two of ``forward`` and ``reverse``."""
        direction = self.attributes.get("direction", b"forward")
        assert isinstance(direction, bytes)
        return ("forward", "reverse") if direction == b"bidirectional" else (direction.decode(),)

    @property
    def batch_first(self) -> bool:
        """Whether the batch axis precedes the time axis (`layout=1`)."""
        return self.attributes.get("layout", 0) == 1

    @property
    def states(self) -> tuple[str, ...]:
        """Initial states, empty where absent: h, and c of an LSTM."""
        return (self.input(5), self.input(6)) if self.kind == "LSTM" else (self.input(5),)

    def activations(self, side: int) -> dict[str, object] | None:
        """Return one direction's activation attributes, or None if they cannot be separated by direction."""
        found = {x: y for x in ("activations", "activation_alpha", "activation_beta") if (y := self.attributes.get(x))}
        if len(self.directions) == 1 or not found:
            return found
        names = found.get("activations")
        if not isinstance(names, list) or len(names) != 2 * _ACTIVATIONS[self.kind]:
            return None
        half = len(names) // 2
        share: dict[str, object] = {"activations": names[half * side : half * (side + 1)]}
        for key, kinds_with_parameter in (("activation_alpha", _WITH_ALPHA), ("activation_beta", _WITH_BETA)):
            values = found.get(key)
            if values is None:
                continue
            counts = [sum(x.lower() in kinds_with_parameter for x in names[half * i : half * (i + 1)]) for i in (0, 1)]
            if not isinstance(values, list) or len(values) != sum(counts):
                return None
            share[key] = values[: counts[0]] if side == 0 else values[counts[0] :]
        return share


def _can_split(recurrence: RecurrentNode, weights: set[str], opset: int) -> bool:
    """Return whether a node can be split.

    Its weights must be constant, its activations separable by direction, and the required operators in the model's
    opset.
    """
    some, every = any(recurrence.states), all(recurrence.states)
    needs_no_new_operator = (
        every and not recurrence.input(4) if some else len(recurrence.directions) > 1 or recurrence.batch_first
    )
    if opset < _STATES_OPSET and not needs_no_new_operator:
        return False
    fixed = [recurrence.input(i) for i in (1, 2, 3, *([7] if recurrence.kind == "LSTM" else []))]
    return all(not name or name in weights for name in fixed) and recurrence.activations(0) is not None


def _needs_split(recurrence: RecurrentNode, steps: int, length: int) -> bool:
    """Return whether splitting changes a node: it is bidirectional, batch-first, or longer than a chunk."""
    return len(recurrence.directions) > 1 or recurrence.batch_first or 0 < steps < length


def _split_node(rewriter: GraphRewriter, node: onnx.NodeProto, steps: int) -> None:
    """Emit a node's directions and chunks, and register its outputs.

    Args:
        node: A node from `splittable_operators`.
        steps: Time steps per chunk. With 0 or the full length, the time axis is not split.
    """
    recurrence = RecurrentNode(node)
    x = _time_major_input(rewriter, recurrence)
    length = rewriter.graph.tensors[recurrence.input(0)].shape[1 if recurrence.batch_first else 0]
    splits_time = 0 < steps < length and rewriter.opset >= _min_chunking_opset(recurrence)
    bounds = (*range(0, length, steps), length) if splits_time else (0, length)
    sides = [
        _DirectionWriter(rewriter, recurrence, side).write(x, bounds) for side in range(len(recurrence.directions))
    ]
    _join_directions(rewriter, recurrence, sides, bounds)


def _min_chunking_opset(recurrence: RecurrentNode) -> int:
    """Return the first opset in which a node can be split along time."""
    if recurrence.input(4):
        return _LENGTHS_OPSET
    return 1 if all(recurrence.states) else _STATES_OPSET


@dataclass(frozen=True)
class _DirectionOutputs:
    """The outputs of one direction."""

    chunks: tuple[str, ...]
    """Y of each chunk, in the order of time."""
    states: tuple[str, ...]


class _DirectionWriter:
    """Emits the nodes for one direction of a recurrent node."""

    def __init__(self, rewriter: GraphRewriter, recurrence: RecurrentNode, side: int) -> None:
        self._rewriter = rewriter
        self._node = recurrence
        self._side = side
        self._direction = recurrence.directions[side]
        self._name = recurrence.node.name + (f"/{self._direction}" if len(recurrence.directions) > 1 else "")
        self._hidden = rewriter.get_weight_shape(recurrence.input(2))[2]
        keep = {k: v for k, v in recurrence.attributes.items() if not k.startswith("activation")}
        keep |= recurrence.activations(side) or {}
        keep |= {"direction": self._direction, "hidden_size": self._hidden}
        keep.pop("layout", None)
        self._attributes = keep

    def write(self, x: str, bounds: tuple[int, ...]) -> _DirectionOutputs:
        """Emit the chunks in the order in which the state passes through them."""
        node, count = self._node, len(bounds) - 1
        pieces = (
            self._rewriter.split_tensor(x, 0, bounds)
            if count > 1
            else ChunkedTensor(0, (self._rewriter.join_chunks(x),), bounds)
        )
        weights = [self._weight_slice(node.input(i)) for i in (1, 2, 3)]
        peepholes = [self._weight_slice(node.input(7))] if node.kind == "LSTM" else []
        states = self._initial_states(pieces.names[0]) if count > 1 or any(node.states) else []
        order = range(count) if self._direction == "forward" else range(count - 1, -1, -1)
        chunks = [""] * count
        for k in order:
            name = f"{self._name}/{k}" if count > 1 else self._name
            lengths = self._lengths(k, bounds, name)
            found = [f"{name}/Y", *(f"{name}/{state}" for state in ("h", "c")[: len(node.states)])]
            given = states or ["" for _ in node.states]
            read = [pieces.names[k], *weights, lengths, *given, *peepholes]
            self._rewriter.add(node.kind, read, found, name, **self._attributes)
            chunks[k], states = found[0], self._carry_states(lengths, states, found[1:], name, count)
        return _DirectionOutputs(tuple(chunks), tuple(states))

    def _weight_slice(self, name: str) -> str:
        if not name or len(self._node.directions) == 1:
            return name
        return self._rewriter.add_weight_slice(f"{name}/{self._direction}", name, slice(self._side, self._side + 1))

    def _initial_states(self, x: str) -> list[str]:
        # Explicit zero states make the first chunk identical to the others, so that one session serves all.
        shape = "" if all(self._node.states) else self._state_shape(x)
        return [self._initial_state(x) if x else self._zeros(shape, i) for i, x in enumerate(self._node.states)]

    def _initial_state(self, state: str) -> str:
        """Return this direction's initial state, with shape (1, rows, hidden)."""
        name = f"{self._name}/from/{state}"
        if self._node.batch_first:
            state = self._rewriter.emit("Transpose", [self._rewriter.join_chunks(state)], f"{name}/t", perm=[1, 0, 2])
        if len(self._node.directions) > 1:
            state = self._rewriter.split_tensor(state, 0, (0, 1, 2)).names[self._side]
        if not self._node.input(4):
            return self._rewriter.join_chunks(state)
        # A sequence of length 0 ends with a zero state, regardless of its initial state.
        some = self._nonempty_mask(self._node.input(4), f"{name}/some")
        share = self._rewriter.emit("Cast", [some], f"{name}/share", to=self._element_type())
        return self._rewriter.emit("Mul", [self._rewriter.join_chunks(state), share], name)

    def _state_shape(self, x: str) -> str:
        name = f"{self._name}/shape"
        one = self._rewriter.add_weight("partition/one", np.array([1], np.int64))
        hidden = self._rewriter.add_weight(f"partition/{self._hidden}", np.array([self._hidden], np.int64))
        shape = self._rewriter.emit("Shape", [x], f"{name}/x")
        rows = self._rewriter.emit("Gather", [shape, one], f"{name}/rows")
        return self._rewriter.emit("Concat", [one, rows, hidden], name, axis=0)

    def _zeros(self, shape: str, state: int) -> str:
        name = f"{self._name}/zeros{state}"
        zero = helper.make_tensor("zero", self._element_type(), [1], [0.0])
        return self._rewriter.emit("ConstantOfShape", [shape], name, value=zero)

    def _element_type(self) -> int:
        datatype = self._rewriter.graph.tensors[self._node.input(0)].datatype
        return int(helper.np_dtype_to_tensor_dtype(np.dtype(datatype)))

    def _lengths(self, k: int, bounds: tuple[int, ...], name: str) -> str:
        """Return each row's sequence length within chunk `k`."""
        lengths = self._node.input(4)
        if not lengths or len(bounds) == 2:
            return lengths
        start, size = bounds[k], bounds[k + 1] - bounds[k]
        before = self._rewriter.add_weight(f"partition/int32/{start}", np.array(start, np.int32))
        zero = self._rewriter.add_weight("partition/int32/0", np.array(0, np.int32))
        chunk_size = self._rewriter.add_weight(f"partition/int32/{size}", np.array(size, np.int32))
        left = self._rewriter.emit("Sub", [lengths, before], f"{name}/left")
        some = self._rewriter.emit("Max", [left, zero], f"{name}/some")
        return self._rewriter.emit("Min", [some, chunk_size], f"{name}/lengths")

    def _carry_states(self, lengths: str, before: list[str], after: list[str], name: str, count: int) -> list[str]:
        """Return the states after a chunk. Rows without steps in it keep theirs (ONNX Runtime would return zeros)."""
        if not lengths or count == 1:
            return after
        some = self._nonempty_mask(lengths, f"{name}/any")
        return [
            self._rewriter.emit("Where", [some, new, old], f"{new}/kept")
            for old, new in zip(before, after, strict=True)
        ]

    def _nonempty_mask(self, lengths: str, name: str) -> str:
        """Return a mask of the rows with nonzero length, with shape (1, rows, 1)."""
        zero = self._rewriter.add_weight("partition/int32/0", np.array(0, np.int32))
        shape = self._rewriter.add_weight("partition/rows", np.array([1, -1, 1], np.int64))
        flat = self._rewriter.emit("Greater", [lengths, zero], f"{name}/flat")
        return self._rewriter.emit("Reshape", [flat, shape], name)


def _time_major_input(rewriter: GraphRewriter, recurrence: RecurrentNode) -> str:
    """Return the input with shape (steps, rows, features)."""
    x = recurrence.input(0)
    if not recurrence.batch_first:
        return x
    name = f"{recurrence.node.name}/x"
    pieces = rewriter.pieces.get(x)
    if pieces is not None and pieces.axis == 1:
        transposed = tuple(f"{name}/{k}" for k in range(len(pieces.names)))
        for piece, result in zip(pieces.names, transposed, strict=True):
            rewriter.emit("Transpose", [piece], result, perm=[1, 0, 2])
        rewriter.pieces[name] = ChunkedTensor(0, transposed, pieces.bounds)
        return name
    return rewriter.emit("Transpose", [rewriter.join_chunks(x)], name, perm=[1, 0, 2])


def _join_directions(
    rewriter: GraphRewriter, recurrence: RecurrentNode, sides: list[_DirectionOutputs], bounds: tuple[int, ...]
) -> None:
    """Produce the node's outputs: Y stays chunked along time, and the directions' states are concatenated."""
    y, count, transposed = recurrence.output(0), len(bounds) - 1, recurrence.batch_first
    if y:
        names = tuple(y if count == 1 else f"{y}/{k}" for k in range(count))
        for k, name in enumerate(names):
            _concat_directions(
                rewriter, [side.chunks[k] for side in sides], name, 1, (2, 0, 1, 3) if transposed else ()
            )
        if count > 1:
            rewriter.pieces[y] = ChunkedTensor(1 if transposed else 0, names, bounds)
    for i in range(len(recurrence.states)):
        if wanted := recurrence.output(1 + i):
            _concat_directions(rewriter, [side.states[i] for side in sides], wanted, 0, (1, 0, 2) if transposed else ())


def _concat_directions(
    rewriter: GraphRewriter, parts: list[str], name: str, axis: int, permutation: tuple[int, ...]
) -> None:
    """Concatenate the directions' outputs, in the node's own axis order."""
    joined = f"{name}/sides" if permutation else name
    if len(parts) > 1:
        rewriter.emit("Concat", parts, joined, axis=axis)
    elif permutation:
        joined = parts[0]
    else:
        rewriter.add("Identity", parts, [name], f"{name}/name")
    if permutation:
        rewriter.add("Transpose", [joined], [name], f"{name}/turn", perm=permutation)


def alternate_layers(graph: Graph) -> OperatorPlacement:
    """Place recurrent layers on alternating devices, and other operators with their first predecessor.

    Chunks that share recurrent weights stay on one device. Directions and branches count as separate layers.
    """
    layers: dict[tuple[str, ...], int] = {}
    device: dict[str, int] = {}
    for operator in graph.operators:
        if operator.op_type in RECURRENT:
            device[operator.name] = layers.setdefault(tuple(graph.nodes[operator.name].input[2:3]), len(layers)) % 2
        else:
            device[operator.name] = next((device[x] for x in graph.predecessors[operator.name]), 0)
    return OperatorPlacement(device)
