"""The ONNX graph of all members of a fold while it is written, and how it lays out what each member has its own of.

Operators differ in where they can do the work of all: matrices want the members on an axis of their own in front,
convolutions want their channels side by side. A tensor goes from one layout to another only where an operator asks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from onnx import TypeProto, defs, helper, numpy_helper, shape_inference
from onnx.reference import ReferenceEvaluator

from ensemble_runtime.backends.base import Array
from ensemble_runtime.engines.fusion.group import UnstackableError

# What is known of an ONNX graph's tensors before it runs: their axes, and whole numbers that follow from these.
#
# Exporters have graphs compute the sizes that they reshape to. Worked out for two numbers of rows, what stays the same is
# known, and the rest depends on the rows.


Dims = tuple[int | None, ...]

_PROBE_BATCH_SIZES = (7, 64)
"""Two batches that nothing but rows would make alike."""
_MAX_FOLDED_ELEMENTS = 64
"""Numbers that a tensor may hold to be worked out."""


_BROADCAST_INPUT_COUNTS = {"GreaterOrEqual": 2, "GroupNormalization": 1, "LessOrEqual": 2}
"""Operators whose axes ONNX does not tell in each opset: those of so many inputs, broadcast."""


@dataclass(frozen=True, slots=True)
class StaticInfo:
    """Of a tensor, whatever the rows."""

    dims: Dims | None = None
    """None: not even how many axes it has. An axis of None varies."""
    content: Array | None = None


def infer_static_info(
    graph: Any, opsets: Mapping[str, int], inputs: Mapping[str, Sequence[int]], constants: Mapping[str, Array]
) -> dict[str, StaticInfo]:
    """What is known of each tensor, by its name.

    Args:
        graph: Whose nodes stand in the order that they compute in.
        opsets: Of each domain; of ONNX's own operators it is the empty one.
        inputs: Shapes of a row of each; -1 varies.
        constants: Initializers whose content is known.
    """
    one, other = (
        _propagate(graph, opsets, _input_types(graph, inputs, rows), constants) for rows in _PROBE_BATCH_SIZES
    )
    return {name: _intersect(found, other[name]) for name, found in one.items() if name in other}


def _intersect(one: StaticInfo, other: StaticInfo) -> StaticInfo:
    dims, content = None, one.content
    if one.dims is not None and other.dims is not None and len(one.dims) == len(other.dims):
        dims = tuple(x if x == y else None for x, y in zip(one.dims, other.dims, strict=True))
    if content is None or other.content is None or not np.array_equal(content, other.content):
        content = None
    return StaticInfo(dims, content)


def _input_types(graph: Any, inputs: Mapping[str, Sequence[int]], rows: int) -> dict[str, Any]:
    """The types of the graph's inputs, whose axes are its own where it has them fixed."""
    types = {}
    for value in graph.input:
        found = value.type.tensor_type
        own = [dim.dim_value for dim in found.shape.dim]
        told = [rows, *inputs.get(value.name, ())]
        if not found.HasField("shape"):
            own = told
        elif len(own) == len(told):
            own = [x if x > 0 else y for x, y in zip(own, told, strict=True)]
        types[value.name] = helper.make_tensor_type_proto(found.elem_type, [dim if dim > 0 else None for dim in own])
    return types


def _propagate(
    graph: Any, opsets: Mapping[str, int], types: dict[str, Any], constants: Mapping[str, Array]
) -> dict[str, StaticInfo]:
    """For one number of rows."""
    for tensor in graph.initializer:
        types[tensor.name] = helper.make_tensor_type_proto(tensor.data_type, tensor.dims)
    contents = {name: content for name, content in constants.items() if content.size <= _MAX_FOLDED_ELEMENTS}
    for node in graph.node:
        types |= _infer_output_types(node, opsets, types, contents)
        contents |= _fold_constants(node, opsets, types, contents)
    return {name: StaticInfo(_dims(found), contents.get(name)) for name, found in types.items()}


def _dims(found: Any) -> Dims | None:
    if not found.tensor_type.HasField("shape"):
        return None
    return tuple(dim.dim_value if dim.HasField("dim_value") else None for dim in found.tensor_type.shape.dim)


def _infer_output_types(
    node: Any, opsets: Mapping[str, int], types: Mapping[str, Any], contents: Mapping[str, Array]
) -> dict[str, Any]:
    """Of what a node makes; nothing where it cannot be told."""
    inner = any(attribute.HasField("g") or attribute.graphs for attribute in node.attribute)
    if inner or any(name and name not in types for name in node.input):
        return {}
    own = {name: types[name] for name in node.input if name}
    numbers = {name: numpy_helper.from_array(contents[name], name) for name in own if name in contents}
    try:
        schema = defs.get_schema(node.op_type, opsets[node.domain], node.domain)
        imports = [helper.make_opsetid(*each) for each in opsets.items()]
        found = dict(shape_inference.infer_node_outputs(schema, node, own, numbers, opset_imports=imports))
    except Exception:  # of the schema, or where the sizes do not fit: then ONNX Runtime reports it
        return {}
    given = [_dims(types[name]) for name in node.input[: _BROADCAST_INPUT_COUNTS.get(node.op_type, 0)]]
    if given and not any(dims is None or None in dims for dims in given):
        dims = np.broadcast_shapes(*given)  # type: ignore[arg-type]
        kind = found[node.output[0]].tensor_type.elem_type
        return {node.output[0]: helper.make_tensor_type_proto(kind, dims)}
    return found


def _fold_constants(
    node: Any, opsets: Mapping[str, int], types: Mapping[str, Any], contents: Mapping[str, Array]
) -> dict[str, Array]:
    """What a node makes of numbers that are known."""
    made = [name for name in node.output if name]
    dims = [_dims(types.get(name, TypeProto())) for name in made]
    if any(each is None or None in each or math.prod(filter(None, each)) > _MAX_FOLDED_ELEMENTS for each in dims):
        return {}
    if node.op_type == "Shape":
        given = _dims(types[node.input[0]])
        if given is None or None in given:
            return {}
        ends = {attribute.name: attribute.i for attribute in node.attribute}
        return {made[0]: np.array(given[ends.get("start", 0) : ends.get("end", len(given))], np.int64)}
    if node.domain or node.op_type in RANDOM_OPS or not all(name in contents for name in node.input if name):
        return {}
    numbers = {name: contents[name] for name in node.input if name}
    # A node by itself would be taken for one of the newest opset.
    one = helper.make_function("", "one", list(numbers), made, [node], [helper.make_opsetid("", opsets[""])])
    try:
        found = ReferenceEvaluator(one).run(None, numbers, {})
    except Exception:  # it lacks a few operators
        return {}
    values = dict(zip(made, map(np.asarray, found), strict=True))
    return {name: value for name, value in values.items() if _matches_type(value, types[name])}


def _matches_type(value: Array, found: Any) -> bool:
    return value.shape == _dims(found) and value.dtype == helper.tensor_dtype_to_np_dtype(found.tensor_type.elem_type)


RANDOM_OPS = {"Bernoulli", "Multinomial", "RandomNormal", "RandomNormalLike", "RandomUniform", "RandomUniformLike"}
"""Operators that answer otherwise each time."""


@dataclass(frozen=True, slots=True, eq=False)
class SharedTensor:
    """A tensor that is the same for all members."""

    name: str
    dims: Dims | None
    content: Array | None = None


@dataclass(frozen=True, slots=True, eq=False)
class MemberWeights:
    """Constants of which each member has its own."""

    each: tuple[Array, ...]

    @property
    def dims(self) -> Dims:
        """Of each member's."""
        return self.each[0].shape


@dataclass(frozen=True, slots=True, eq=False)
class MemberTensor:
    """What is computed for each member."""

    names: tuple[str, ...]
    """One tensor for all, or one for each."""
    dims: Dims | None
    """Of each member's."""
    beside: int | None = None
    """The axis along which members stand side by side in the one tensor; None: they have one in front of all others."""


Value = SharedTensor | MemberWeights | MemberTensor


def rank(value: Value) -> int:
    """How many axes each member's has.

    Raises:
        UnstackableError: nobody knows.
    """
    if value.dims is None:
        raise UnstackableError("a tensor whose axes are not known")
    return len(value.dims)


def reshape_sizes(dims: Sequence[int | None]) -> list[int]:
    """Sizes for Reshape, of which it works out one.

    Raises:
        UnstackableError: several vary.
    """
    if sum(dim is None for dim in dims) > 1 or 0 in dims:
        raise UnstackableError("several sizes that vary")
    return [-1 if dim is None else dim for dim in dims]


class GraphBuilder:
    """The graph of all members."""

    def __init__(self, count: int, opset: int) -> None:
        """Start an empty one for so many members."""
        self.count, self.opset = count, opset
        self.nodes: list[Any] = []
        self.initializers: dict[str, Callable[[], Array]] = {}
        """Weights by their names; they are put together when the graph is written, so that they are not held twice."""
        self._made: dict[Hashable, tuple[object, Any]] = {}
        self._reshaped: dict[str, str] = {}
        """What tensors in other axes have been made of."""
        self._named = 0

    def add(self, kind: str, names: Sequence[str], outputs: int = 1, **attributes: Any) -> list[str]:
        """An operator of ONNX; returns the names of what it makes."""
        made = [self._name() for _ in range(outputs)]
        self.nodes.append(helper.make_node(kind, names, made, **attributes))
        return made

    def again(self, node: Any, names: Sequence[str], **changes: Any) -> list[str]:
        """A node of the members' graphs on other tensors, with some attributes changed, or left out where None."""
        made = [self._name() if name else "" for name in node.output]
        found = type(node)()
        found.CopyFrom(node)
        found.name = ""
        found.input[:], found.output[:] = names, made
        kept = [attribute for attribute in node.attribute if attribute.name not in changes]
        del found.attribute[:]
        found.attribute.extend(kept)
        found.attribute.extend(helper.make_attribute(k, value) for k, value in changes.items() if value is not None)
        self.nodes.append(found)
        return made

    def constant(self, content: Array) -> str:
        """A tensor that is known."""
        key = content.dtype.str, content.shape, content.tobytes()
        return str(self._once(key, None, lambda: self._initializer(lambda: content)))

    def changed(self, weights: MemberWeights, key: Hashable, change: Callable[[Array], Array]) -> MemberWeights:
        """Weights that are made of others before the graph runs; the key tells what of."""
        made: MemberWeights = self._once(
            ("changed", key), weights, lambda: MemberWeights(tuple(map(change, weights.each)))
        )
        return made

    def copies(self, value: SharedTensor, content: Array) -> MemberWeights:
        """Constants that members have in common, as if each had its own."""
        made: MemberWeights = self._once("copies", value, lambda: MemberWeights((content,) * self.count))
        return made

    def integers(self, content: Sequence[int]) -> str:
        """Axes or sizes."""
        return self.constant(np.array(content, np.int64))

    def along(self, kind: str, name: str, axes: Sequence[int], **attributes: Any) -> str:
        """An operator that is told axes: by an attribute or, since some opset, by an input."""
        since = 18 if kind.startswith("Reduce") and kind != "ReduceSum" else 13
        if self.opset < since:
            return self.add(kind, [name], axes=list(axes), **attributes)[0]
        return self.add(kind, [name, self.integers(axes)], **attributes)[0]

    def parts(self, name: str, axis: int) -> list[str]:
        """Equal parts of a tensor, one for each member."""
        if self.opset < 18:
            return self.add("Split", [name], self.count, axis=axis)
        return self.add("Split", [name], self.count, axis=axis, num_outputs=self.count)

    def reshaped(self, name: str, dims: Sequence[int]) -> str:
        """A tensor in other axes: 0 takes over the size in its place, -1 is worked out."""
        whole = self._reshaped.get(name, name) if 0 not in dims else name  # what was in between is of no interest
        made = self.add("Reshape", [whole, self.integers(dims)])[0]
        self._reshaped[made] = whole
        return made

    def front(self, value: Value) -> str:
        """All members' in one tensor, with an axis of their own in front."""
        return str(self._once("front", value, lambda: self._front(value)))

    def _front(self, value: Value) -> str:
        if isinstance(value, MemberWeights):
            return self._initializer(lambda: np.stack(value.each))
        if isinstance(value, SharedTensor):
            return self.add("Expand", [value.name, self.integers([self.count] + [1] * rank(value))])[0]
        if len(value.names) > 1:
            rank(value)
            return self.add("Concat", [self.along("Unsqueeze", name, [0]) for name in value.names], axis=0)[0]
        if value.beside is None:
            return value.names[0]
        opened, axis = self.opened(value), value.beside
        others = [i for i in range(rank(value) + 1) if i != axis]
        return opened if not axis else self.add("Transpose", [opened], perm=[axis, *others])[0]

    def opened(self, value: MemberTensor) -> str:
        """Of members that stand side by side: with an axis of their own before the one that they stand along."""
        assert value.dims is not None and value.beside is not None
        sizes = [0] * value.beside + [self.count, *reshape_sizes(value.dims[value.beside :])]
        return self.reshaped(value.names[0], sizes)

    def closed(self, name: str, dims: Dims, axis: int) -> str:
        """Members side by side along an axis, before which they have had one of their own."""
        size = dims[axis]
        merged = None if size is None else self.count * size
        return self.reshaped(name, [0] * axis + reshape_sizes([merged, *dims[axis + 1 :]]))

    def side_by_side(self, value: Value, axis: int) -> str:
        """All members' in one tensor, along an axis that each has."""
        return str(self._once(("beside", axis), value, lambda: self._side_by_side(value, axis)))

    def _side_by_side(self, value: Value, axis: int) -> str:
        if isinstance(value, MemberWeights):
            return self._initializer(lambda: np.concatenate(value.each, axis))
        if isinstance(value, SharedTensor):
            return self.add("Concat", [value.name] * self.count, axis=axis)[0]
        if len(value.names) > 1:
            return self.add("Concat", value.names, axis=axis)[0]
        if value.beside == axis:
            return value.names[0]
        name, axes = self.front(value), rank(value)
        assert value.dims is not None
        if axis:
            name = self.add("Transpose", [name], perm=[*range(1, axis + 1), 0, *range(axis + 1, axes + 1)])[0]
        return self.closed(name, value.dims, axis)

    def apart(self, value: Value) -> list[str]:
        """A tensor for each member."""
        return list(self._once("apart", value, lambda: self._apart(value)))

    def _apart(self, value: Value) -> list[str]:
        if isinstance(value, MemberWeights):
            return [self._initializer(lambda content=content: content) for content in value.each]  # type: ignore[misc]
        if isinstance(value, SharedTensor):
            return [value.name] * self.count
        if len(value.names) > 1:
            return list(value.names)
        if value.beside is not None:
            return self.parts(value.names[0], value.beside)
        if value.dims and value.dims.count(None) <= 1:
            return self.parts(self.side_by_side(value, 0), 0)
        return [self.along("Squeeze", name, [0]) for name in self.parts(value.names[0], 0)]

    def _once(self, key: Hashable, value: object, make: Callable[[], Any]) -> Any:
        """What has been made before is not made again; the value is kept, so that no other gets its id."""
        if (key, id(value)) not in self._made:
            self._made[key, id(value)] = value, make()
        return self._made[key, id(value)][1]

    def _initializer(self, content: Callable[[], Array]) -> str:
        name = self._name()
        self.initializers[name] = content
        return name

    def _name(self) -> str:
        self._named += 1
        return f"all/{self._named}"


def node_attributes(node: Any) -> Mapping[str, Any]:
    """A node's attributes by their names."""
    return {attribute.name: helper.get_attribute_value(attribute) for attribute in node.attribute}


# A node that all members of a fold have, and what it reads.


@dataclass(frozen=True, slots=True)
class NodeContext:
    """A node that all members have."""

    node: Any
    settings: Mapping[str, Any]
    """Its attributes."""
    given: tuple[Value | None, ...]
    """What it reads; None where an input is left out."""
    dims: tuple[Dims | None, ...]
    """Of what it makes."""

    def input(self, place: int) -> Value:
        """An input that has to be there."""
        value = self.given[place] if place < len(self.given) else None
        if value is None:
            raise UnstackableError(f"{self.node.op_type} without its input {place}")
        return value

    def option(self, place: int) -> Value | None:
        """One that may be left out."""
        return self.given[place] if place < len(self.given) else None

    @property
    def made(self) -> Dims:
        """The axes of the first tensor that it makes, which has to be the only one."""
        if sum(map(bool, self.node.output)) > 1 or self.dims[0] is None:
            raise UnstackableError(f"{self.node.op_type} with several answers, or axes that are not known")
        return self.dims[0]


def constant_value(value: Value | None) -> Array:
    """The numbers of a tensor that all members have in common."""
    if isinstance(value, SharedTensor) and value.content is not None:
        return value.content
    raise UnstackableError("numbers that are worked out while it runs")


def constant_integers(value: Value | None) -> list[int]:
    """Axes or sizes that all members have in common."""
    return [int(number) for number in constant_value(value).ravel()]


StackingRule = Callable[[GraphBuilder, NodeContext], list[Value]]
"""Adds what computes a node for all members; raises where the node is not of the kind that it knows."""
