"""Builds the stacked ONNX graph of a fused group: static shape inference, tensor layouts, and node construction.

Operators need different layouts to compute for all members at once. Matrix products need the members stacked on a new
leading axis, and convolutions need their channels concatenated. A tensor changes layout only when an operator needs it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from onnx import TypeProto, defs, helper, numpy_helper, shape_inference
from onnx.reference import ReferenceEvaluator

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.onnx.graph import RANDOM_OPS, node_subgraphs
from ensemble_runtime.models.engines.base import UnstackableError

Dims = tuple[int | None, ...]

_PROBE_BATCH_SIZES = (7, 64)
"""Shapes are inferred for two batch sizes. Whatever is equal for both is independent of the batch size."""
_MAX_FOLDED_ELEMENTS = 64
"""Larger tensors are not constant-folded."""


_BROADCAST_INPUT_COUNTS = {"GreaterOrEqual": 2, "GroupNormalization": 1, "LessOrEqual": 2}
"""Operators that lack shape inference in some opsets, with the number of inputs whose broadcast gives the shape."""


@dataclass(frozen=True, slots=True)
class StaticInfo:
    """The static shape and value of a tensor, independent of the batch size."""

    dims: Dims | None = None
    """None if the rank is unknown. A dimension of None is dynamic."""
    content: Array | None = None


def infer_static_info(
    graph: Any, opsets: Mapping[str, int], inputs: Mapping[str, Sequence[int]], constants: Mapping[str, Array]
) -> dict[str, StaticInfo]:
    """Return the static information about each tensor, by name.

    Exported graphs compute their reshape targets at run time, so small integer tensors are constant-folded.

    Args:
        graph: A topologically sorted graph.
        opsets: The version of each domain. The default domain is the empty string.
        inputs: The row shape of each input, with -1 for dynamic dimensions.
        constants: The initializers whose values are known.
    """
    one, other = (
        _propagate(graph, opsets, _input_types(graph, inputs, rows), constants) for rows in _PROBE_BATCH_SIZES
    )
    return {name: _intersect(result, other[name]) for name, result in one.items() if name in other}


def _intersect(one: StaticInfo, other: StaticInfo) -> StaticInfo:
    dims, content = None, one.content
    if one.dims is not None and other.dims is not None and len(one.dims) == len(other.dims):
        dims = tuple(x if x == y else None for x, y in zip(one.dims, other.dims, strict=True))
    if content is None or other.content is None or not np.array_equal(content, other.content):
        content = None
    return StaticInfo(dims, content)


def _input_types(graph: Any, inputs: Mapping[str, Sequence[int]], rows: int) -> dict[str, Any]:
    """Return the types of the graph's inputs for a batch size. Static dimensions of the graph take precedence."""
    types = {}
    for value in graph.input:
        result = value.type.tensor_type
        actual = [dim.dim_value for dim in result.shape.dim]
        declared = [rows, *inputs.get(value.name, ())]
        if not result.HasField("shape"):
            actual = declared
        elif len(actual) == len(declared):
            actual = [x if x > 0 else y for x, y in zip(actual, declared, strict=True)]
        types[value.name] = helper.make_tensor_type_proto(
            result.elem_type, [dim if dim > 0 else None for dim in actual]
        )
    return types


def _propagate(
    graph: Any, opsets: Mapping[str, int], types: dict[str, Any], constants: Mapping[str, Array]
) -> dict[str, StaticInfo]:
    """Propagate shapes and constants through the graph for one batch size."""
    for tensor in graph.initializer:
        types[tensor.name] = helper.make_tensor_type_proto(tensor.data_type, tensor.dims)
    contents = {name: content for name, content in constants.items() if content.size <= _MAX_FOLDED_ELEMENTS}
    for node in graph.node:
        types |= _infer_output_types(node, opsets, types, contents)
        contents |= _fold_constants(node, opsets, types, contents)
    return {name: StaticInfo(_dims(result), contents.get(name)) for name, result in types.items()}


def _dims(result: Any) -> Dims | None:
    if not result.tensor_type.HasField("shape"):
        return None
    return tuple(dim.dim_value if dim.HasField("dim_value") else None for dim in result.tensor_type.shape.dim)


def _infer_output_types(
    node: Any, opsets: Mapping[str, int], types: Mapping[str, Any], contents: Mapping[str, Array]
) -> dict[str, Any]:
    """Return the types of a node's outputs, or nothing if they cannot be inferred."""
    if node_subgraphs(node) or any(name and name not in types for name in node.input):
        return {}
    actual = {name: types[name] for name in node.input if name}
    known_inputs = {name: numpy_helper.from_array(contents[name], name) for name in actual if name in contents}
    try:
        schema = defs.get_schema(node.op_type, opsets[node.domain], node.domain)
        imports = [helper.make_opsetid(*each) for each in opsets.items()]
        result = dict(shape_inference.infer_node_outputs(schema, node, actual, known_inputs, opset_imports=imports))
    except Exception:  # an unknown schema or a shape mismatch, which ONNX Runtime reports later
        return {}
    operands = [_dims(types[name]) for name in node.input[: _BROADCAST_INPUT_COUNTS.get(node.op_type, 0)]]
    if operands and not any(dims is None or None in dims for dims in operands):
        dims = np.broadcast_shapes(*operands)  # type: ignore[arg-type]
        kind = result[node.output[0]].tensor_type.elem_type
        return {node.output[0]: helper.make_tensor_type_proto(kind, dims)}
    return result


def _fold_constants(
    node: Any, opsets: Mapping[str, int], types: Mapping[str, Any], contents: Mapping[str, Array]
) -> dict[str, Array]:
    """Return the values of a node's outputs, if they are small and follow from known values."""
    created = [name for name in node.output if name]
    dims = [_dims(types.get(name, TypeProto())) for name in created]
    if any(each is None or None in each or math.prod(filter(None, each)) > _MAX_FOLDED_ELEMENTS for each in dims):
        return {}
    if node.op_type == "Shape":
        operands = _dims(types[node.input[0]])
        if operands is None or None in operands:
            return {}
        bounds = {attribute.name: attribute.i for attribute in node.attribute}
        return {created[0]: np.array(operands[bounds.get("start", 0) : bounds.get("end", len(operands))], np.int64)}
    if node.domain or node.op_type in RANDOM_OPS or not all(name in contents for name in node.input if name):
        return {}
    known_inputs = {name: contents[name] for name in node.input if name}
    # A bare node would be evaluated with the newest opset.
    one = helper.make_function("", "one", list(known_inputs), created, [node], [helper.make_opsetid("", opsets[""])])
    try:
        result = ReferenceEvaluator(one).run(None, known_inputs, {})
    except Exception:  # the reference evaluator lacks a few operators
        return {}
    values = dict(zip(created, map(np.asarray, result), strict=True))
    return {name: value for name, value in values.items() if _matches_type(value, types[name])}


def _matches_type(value: Array, result: Any) -> bool:
    return value.shape == _dims(result) and value.dtype == helper.tensor_dtype_to_np_dtype(result.tensor_type.elem_type)


@dataclass(frozen=True, slots=True, eq=False)
class SharedTensor:
    """A tensor that is the same for all members."""

    name: str
    dims: Dims | None
    content: Array | None = None


@dataclass(frozen=True, slots=True, eq=False)
class MemberWeights:
    """A constant with a different value for each member."""

    arrays: tuple[Array, ...]

    @property
    def dims(self) -> Dims:
        """The shape of one member's value."""
        return self.arrays[0].shape


@dataclass(frozen=True, slots=True, eq=False)
class MemberTensor:
    """A computed tensor with a different value for each member."""

    names: tuple[str, ...]
    """The name of one tensor for all members, or one name for each member."""
    dims: Dims | None
    """The shape of one member's value."""
    concat_axis: int | None = None
    """The axis along which the members are concatenated, or None if they are stacked on a new leading axis."""


Value = SharedTensor | MemberWeights | MemberTensor


def rank(value: Value) -> int:
    """Return the rank of one member's value.

    Raises:
        UnstackableError: The rank is unknown.
    """
    if value.dims is None:
        raise UnstackableError("cannot fuse a tensor of unknown rank")
    return len(value.dims)


def reshape_sizes(dims: Sequence[int | None]) -> list[int]:
    """Return the target shape for a Reshape, with -1 for the dynamic dimension.

    Raises:
        UnstackableError: More than one dimension is dynamic.
    """
    if sum(dim is None for dim in dims) > 1 or 0 in dims:
        raise UnstackableError("cannot fuse a reshape with several dynamic dimensions")
    return [-1 if dim is None else dim for dim in dims]


class GraphBuilder:
    """Accumulates the nodes and initializers of the stacked graph."""

    def __init__(self, count: int, opset: int) -> None:
        """Start an empty graph for `count` members."""
        self.count, self.opset = count, opset
        self.nodes: list[Any] = []
        self.initializers: dict[str, Callable[[], Array]] = {}
        """Functions that produce the weights, by name. They run when the graph is written, to avoid a second copy."""
        self._cache: dict[Hashable, tuple[object, Any]] = {}
        self._reshaped: dict[str, str] = {}
        """The source of each reshaped tensor."""
        self._name_count = 0

    def add(self, kind: str, names: Sequence[str], outputs: int = 1, **attributes: Any) -> list[str]:
        """Add a standard operator, and return the names of its outputs."""
        created = [self._new_name() for _ in range(outputs)]
        self.nodes.append(helper.make_node(kind, names, created, **attributes))
        return created

    def copy_node(self, node: Any, names: Sequence[str], **changes: Any) -> list[str]:
        """Add a copy of a member's node with other inputs. `changes` replaces attributes, or removes them if None."""
        created = [self._new_name() if name else "" for name in node.output]
        result = type(node)()
        result.CopyFrom(node)
        result.name = ""
        result.input[:], result.output[:] = names, created
        kept = [attribute for attribute in node.attribute if attribute.name not in changes]
        del result.attribute[:]
        result.attribute.extend(kept)
        result.attribute.extend(helper.make_attribute(k, value) for k, value in changes.items() if value is not None)
        self.nodes.append(result)
        return created

    def constant(self, content: Array) -> str:
        """Return the name of a constant, and add it unless it exists."""
        key = content.dtype.str, content.shape, content.tobytes()
        return str(self._memoize(key, None, lambda: self._initializer(lambda: content)))

    def transform(self, weights: MemberWeights, key: Hashable, change: Callable[[Array], Array]) -> MemberWeights:
        """Return weights that are transformed at build time. `key` identifies the transformation for caching."""
        created: MemberWeights = self._memoize(
            ("changed", key), weights, lambda: MemberWeights(tuple(map(change, weights.arrays)))
        )
        return created

    def replicate(self, value: SharedTensor, content: Array) -> MemberWeights:
        """Return a shared constant as per-member weights."""
        created: MemberWeights = self._memoize("copies", value, lambda: MemberWeights((content,) * self.count))
        return created

    def integers(self, content: Sequence[int]) -> str:
        """Return the name of an INT64 constant, such as axes or sizes."""
        return self.constant(np.array(content, np.int64))

    def add_with_axes(self, kind: str, name: str, axes: Sequence[int], **attributes: Any) -> str:
        """Add an operator whose axes are an attribute in older opsets and an input in newer ones."""
        since = 18 if kind.startswith("Reduce") and kind != "ReduceSum" else 13
        if self.opset < since:
            return self.add(kind, [name], axes=list(axes), **attributes)[0]
        return self.add(kind, [name, self.integers(axes)], **attributes)[0]

    def split(self, name: str, axis: int) -> list[str]:
        """Split a tensor into equal parts, one for each member."""
        if self.opset < 18:
            return self.add("Split", [name], self.count, axis=axis)
        return self.add("Split", [name], self.count, axis=axis, num_outputs=self.count)

    def reshape(self, name: str, dims: Sequence[int]) -> str:
        """Add a Reshape. A size of 0 copies the input's size, and -1 is inferred."""
        source = self._reshaped.get(name, name) if 0 not in dims else name  # skips intermediate reshapes
        created = self.add("Reshape", [source, self.integers(dims)])[0]
        self._reshaped[created] = source
        return created

    def stack(self, value: Value) -> str:
        """Return one tensor with the members stacked on a new leading axis."""
        return str(self._memoize("front", value, lambda: self._stack(value)))

    def _stack(self, value: Value) -> str:
        if isinstance(value, MemberWeights):
            return self._initializer(lambda: np.stack(value.arrays))
        if isinstance(value, SharedTensor):
            return self.add("Expand", [value.name, self.integers([self.count] + [1] * rank(value))])[0]
        if len(value.names) > 1:
            rank(value)
            return self.add("Concat", [self.add_with_axes("Unsqueeze", name, [0]) for name in value.names], axis=0)[0]
        if value.concat_axis is None:
            return value.names[0]
        unflatten_members, axis = self.unflatten_members(value), value.concat_axis
        others = [i for i in range(rank(value) + 1) if i != axis]
        return unflatten_members if not axis else self.add("Transpose", [unflatten_members], perm=[axis, *others])[0]

    def unflatten_members(self, value: MemberTensor) -> str:
        """Split the concatenation axis of a tensor into a member axis and the original axis."""
        assert value.dims is not None and value.concat_axis is not None
        sizes = [0] * value.concat_axis + [self.count, *reshape_sizes(value.dims[value.concat_axis :])]
        return self.reshape(value.names[0], sizes)

    def flatten_members(self, name: str, dims: Dims, axis: int) -> str:
        """Merge the member axis into the axis that follows it. This is the inverse of `unflatten_members`."""
        size = dims[axis]
        merged = None if size is None else self.count * size
        return self.reshape(name, [0] * axis + reshape_sizes([merged, *dims[axis + 1 :]]))

    def concatenate(self, value: Value, axis: int) -> str:
        """Return one tensor with the members concatenated along an existing axis."""
        return str(self._memoize(("beside", axis), value, lambda: self._concatenate(value, axis)))

    def _concatenate(self, value: Value, axis: int) -> str:
        if isinstance(value, MemberWeights):
            return self._initializer(lambda: np.concatenate(value.arrays, axis))
        if isinstance(value, SharedTensor):
            return self.add("Concat", [value.name] * self.count, axis=axis)[0]
        if len(value.names) > 1:
            return self.add("Concat", value.names, axis=axis)[0]
        if value.concat_axis == axis:
            return value.names[0]
        name, axes = self.stack(value), rank(value)
        assert value.dims is not None
        if axis:
            name = self.add("Transpose", [name], perm=[*range(1, axis + 1), 0, *range(axis + 1, axes + 1)])[0]
        return self.flatten_members(name, value.dims, axis)

    def unstack(self, value: Value) -> list[str]:
        """Return one tensor for each member."""
        return list(self._memoize("apart", value, lambda: self._unstack(value)))

    def _unstack(self, value: Value) -> list[str]:
        if isinstance(value, MemberWeights):
            return [self._initializer(lambda content=content: content) for content in value.arrays]  # type: ignore[misc]
        if isinstance(value, SharedTensor):
            return [value.name] * self.count
        if len(value.names) > 1:
            return list(value.names)
        if value.concat_axis is not None:
            return self.split(value.names[0], value.concat_axis)
        if value.dims and value.dims.count(None) <= 1:
            return self.split(self.concatenate(value, 0), 0)
        return [self.add_with_axes("Squeeze", name, [0]) for name in self.split(value.names[0], 0)]

    def _memoize(self, key: Hashable, value: object, make: Callable[[], Any]) -> Any:
        """Cache a result by key and value identity. The value is retained, so that its `id` is not reused."""
        if (key, id(value)) not in self._cache:
            self._cache[key, id(value)] = value, make()
        return self._cache[key, id(value)][1]

    def _initializer(self, content: Callable[[], Array]) -> str:
        name = self._new_name()
        self.initializers[name] = content
        return name

    def _new_name(self) -> str:
        self._name_count += 1
        return f"all/{self._name_count}"


@dataclass(frozen=True, slots=True)
class NodeContext:
    """A node that all members have, with its resolved inputs."""

    node: Any
    attributes: Mapping[str, Any]
    operands: tuple[Value | None, ...]
    """The node's inputs, with None for omitted ones."""
    dims: tuple[Dims | None, ...]
    """The shapes of the node's outputs."""

    def input(self, index: int) -> Value:
        if (value := self.optional_input(index)) is None:
            raise UnstackableError(f"{self.node.op_type} without its input {index}")
        return value

    def optional_input(self, index: int) -> Value | None:
        return self.operands[index] if index < len(self.operands) else None

    @property
    def output_dims(self) -> Dims:
        """The shape of the node's only output."""
        if sum(map(bool, self.node.output)) > 1 or self.dims[0] is None:
            raise UnstackableError(f"{self.node.op_type} with several outputs or an unknown rank")
        return self.dims[0]


def constant_value(value: Value | None) -> Array:
    """Return the value of a constant that all members share."""
    if isinstance(value, SharedTensor) and value.content is not None:
        return value.content
    raise UnstackableError("cannot fuse an operator whose parameters are computed at run time")


def constant_integers(value: Value | None) -> list[int]:
    """Return the axes or sizes in a constant that all members share."""
    return [int(number) for number in constant_value(value).ravel()]


StackingRule = Callable[[GraphBuilder, NodeContext], list[Value]]
"""Adds the nodes that compute one node for all members. It raises UnstackableError for unsupported variants."""
