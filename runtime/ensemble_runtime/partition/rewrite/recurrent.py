"""Splits fused recurrent nodes by direction and into chunks of time steps, so that two devices can share them.

A layer's chunks run sequentially, but each chunk of the next layer needs only the chunks up to it, so layers overlap as
a wavefront. Operators between two layers are split with them (see `rewriter`). All chunks of a node share its weights.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import onnx
from onnx import helper

from ensemble_runtime.partition.graph.operator_graph import Graph, Placement
from ensemble_runtime.partition.rewrite.rewriter import ChunkedTensor, GraphRewriter, default_opset, propagate_chunks

RECURRENT = ("LSTM", "GRU", "RNN")


def splittable_operators(graph: Graph) -> dict[str, int]:
    """Return the sequence length of each recurrent operator that can be split."""
    opset = default_opset(graph.stripped)
    return {
        node.name: graph.tensors[node.input[0]].shape[1 if RecurrentNode(node).batch_first else 0]
        for node in graph.stripped.graph.node
        if node.op_type in RECURRENT
        and node.domain in ("", "ai.onnx")
        and node.input[0] in graph.tensors
        and _can_split(RecurrentNode(node), set(graph.weights), opset)
    }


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
    stacked = {name for name in possible if before[name]} | {x for name in possible for x in before[name]}
    nodes = {node.name: RecurrentNode(node) for node in graph.stripped.graph.node if node.name in possible}
    return {
        name: 0 if len(node.directions) > 1 else steps
        for name, node in nodes.items()
        if len(node.directions) > 1 or name in stacked
    }


def split_recurrent(graph: Graph, steps: Mapping[str, int]) -> Graph:
    """Return an equivalent graph with some recurrent operators split.

    Args:
        graph: The graph.
        steps: Time steps per chunk, by operator; 0 splits by direction only. Operators that are not listed, or not in
            `splittable_operators`, stay unchanged.
    """
    possible = splittable_operators(graph)
    rewriter = GraphRewriter(graph)
    for node in graph.stripped.graph.node:
        chunk = steps.get(node.name, 0)
        if (
            node.name in possible
            and node.name in steps
            and _needs_split(RecurrentNode(node), chunk, possible[node.name])
        ):
            _split_node(rewriter, node, chunk)
        elif not propagate_chunks(rewriter, node):
            for name in graph.by_name[node.name].inputs:
                rewriter.whole(name)
            rewriter.copy(node)
    return rewriter.graph_of()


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
        for key, takers in (("activation_alpha", _WITH_ALPHA), ("activation_beta", _WITH_BETA)):
            values = found.get(key)
            if values is None:
                continue
            counts = [sum(x.lower() in takers for x in names[half * i : half * (i + 1)]) for i in (0, 1)]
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
    apart = every and not recurrence.input(4) if some else len(recurrence.directions) > 1 or recurrence.batch_first
    if opset < _STATES_OPSET and not apart:
        return False
    fixed = [recurrence.input(i) for i in (1, 2, 3, *([7] if recurrence.kind == "LSTM" else []))]
    return all(not name or name in weights for name in fixed) and recurrence.activations(0) is not None


def _needs_split(recurrence: RecurrentNode, steps: int, length: int) -> bool:
    """Return whether splitting changes a node: it is bidirectional, batch-first, or longer than a chunk."""
    return len(recurrence.directions) > 1 or recurrence.batch_first or 0 < steps < length


def _split_node(rewriter: GraphRewriter, node: onnx.NodeProto, steps: int) -> None:
    """Emit a node's directions and chunks, and register its outputs.

    Args:
        rewriter: The graph being built.
        node: A node from `splittable_operators`.
        steps: Time steps per chunk. With 0 or the full length, the time axis is not split.
    """
    recurrence = RecurrentNode(node)
    x = _time_major_input(rewriter, recurrence)
    length = rewriter.graph.tensors[recurrence.input(0)].shape[1 if recurrence.batch_first else 0]
    cuts = 0 < steps < length and rewriter.opset >= _min_chunking_opset(recurrence)
    bounds = (*range(0, length, steps), length) if cuts else (0, length)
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
        self._hidden = rewriter.sizes(recurrence.input(2))[2]
        keep = {k: v for k, v in recurrence.attributes.items() if not k.startswith("activation")}
        keep |= recurrence.activations(side) or {}
        keep |= {"direction": self._direction, "hidden_size": self._hidden}
        keep.pop("layout", None)
        self._attributes = keep

    def write(self, x: str, bounds: tuple[int, ...]) -> _DirectionOutputs:
        """Emit the chunks in the order in which the state passes through them."""
        node, count = self._node, len(bounds) - 1
        pieces = self._rewriter.cut(x, 0, bounds) if count > 1 else ChunkedTensor(0, (self._rewriter.whole(x),), bounds)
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
        """Return this direction's slice of a weight."""
        if not name or len(self._node.directions) == 1:
            return name
        return self._rewriter.part(f"{name}/{self._direction}", name, slice(self._side, self._side + 1))

    def _initial_states(self, x: str) -> list[str]:
        # Explicit zero states make the first chunk identical to the others, so that one session serves all.
        shape = "" if all(self._node.states) else self._state_shape(x)
        return [self._initial_state(x) if x else self._zeros(shape, i) for i, x in enumerate(self._node.states)]

    def _initial_state(self, state: str) -> str:
        """Return this direction's initial state, with shape (1, rows, hidden)."""
        name = f"{self._name}/from/{state}"
        if self._node.batch_first:
            (state,) = self._rewriter.add(
                "Transpose", [self._rewriter.whole(state)], [f"{name}/t"], f"{name}/t", perm=[1, 0, 2]
            )
        if len(self._node.directions) > 1:
            state = self._rewriter.cut(state, 0, (0, 1, 2)).names[self._side]
        if not self._node.input(4):
            return self._rewriter.whole(state)
        # A sequence of length 0 ends with a zero state, regardless of its initial state.
        some = self._nonempty_mask(self._node.input(4), f"{name}/some")
        (share,) = self._rewriter.add("Cast", [some], [f"{name}/share"], f"{name}/share", to=self._element_type())
        return self._rewriter.add("Mul", [self._rewriter.whole(state), share], [name], name)[0]

    def _state_shape(self, x: str) -> str:
        name = f"{self._name}/shape"
        one = self._rewriter.weight("partition/one", np.array([1], np.int64))
        hidden = self._rewriter.weight(f"partition/{self._hidden}", np.array([self._hidden], np.int64))
        (shape,) = self._rewriter.add("Shape", [x], [f"{name}/x"], f"{name}/x")
        (rows,) = self._rewriter.add("Gather", [shape, one], [f"{name}/rows"], f"{name}/rows")
        return self._rewriter.add("Concat", [one, rows, hidden], [name], name, axis=0)[0]

    def _zeros(self, shape: str, state: int) -> str:
        name = f"{self._name}/zeros{state}"
        zero = helper.make_tensor("zero", self._element_type(), [1], [0.0])
        return self._rewriter.add("ConstantOfShape", [shape], [name], name, value=zero)[0]

    def _element_type(self) -> int:
        datatype = self._rewriter.graph.tensors[self._node.input(0)].datatype
        return int(helper.np_dtype_to_tensor_dtype(np.dtype(datatype)))

    def _lengths(self, k: int, bounds: tuple[int, ...], name: str) -> str:
        """Return each row's sequence length within chunk `k`."""
        lengths = self._node.input(4)
        if not lengths or len(bounds) == 2:
            return lengths
        start, size = bounds[k], bounds[k + 1] - bounds[k]
        before = self._rewriter.weight(f"partition/int32/{start}", np.array(start, np.int32))
        zero = self._rewriter.weight("partition/int32/0", np.array(0, np.int32))
        most = self._rewriter.weight(f"partition/int32/{size}", np.array(size, np.int32))
        (left,) = self._rewriter.add("Sub", [lengths, before], [f"{name}/left"], f"{name}/left")
        (some,) = self._rewriter.add("Max", [left, zero], [f"{name}/some"], f"{name}/some")
        return self._rewriter.add("Min", [some, most], [f"{name}/lengths"], f"{name}/lengths")[0]

    def _carry_states(self, lengths: str, before: list[str], after: list[str], name: str, count: int) -> list[str]:
        """Return the states after a chunk. Rows without steps in it keep theirs (ONNX Runtime would return zeros)."""
        if not lengths or count == 1:
            return after
        some = self._nonempty_mask(lengths, f"{name}/any")
        return [
            self._rewriter.add("Where", [some, new, old], [f"{new}/kept"], f"{new}/kept")[0]
            for old, new in zip(before, after, strict=True)
        ]

    def _nonempty_mask(self, lengths: str, name: str) -> str:
        """Return a mask of the rows with nonzero length, with shape (1, rows, 1)."""
        zero = self._rewriter.weight("partition/int32/0", np.array(0, np.int32))
        shape = self._rewriter.weight("partition/rows", np.array([1, -1, 1], np.int64))
        (flat,) = self._rewriter.add("Greater", [lengths, zero], [f"{name}/flat"], f"{name}/flat")
        return self._rewriter.add("Reshape", [flat, shape], [name], name)[0]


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
            rewriter.add("Transpose", [piece], [result], result, perm=[1, 0, 2])
        rewriter.pieces[name] = ChunkedTensor(0, transposed, pieces.bounds)
        return name
    return rewriter.add("Transpose", [rewriter.whole(x)], [name], name, perm=[1, 0, 2])[0]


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
        rewriter.add("Concat", parts, [joined], joined, axis=axis)
    elif permutation:
        joined = parts[0]
    else:
        rewriter.add("Identity", parts, [name], f"{name}/name")
    if permutation:
        rewriter.add("Transpose", [joined], [name], f"{name}/turn", perm=permutation)


def alternate_layers(graph: Graph) -> Placement:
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
    return Placement(device)
