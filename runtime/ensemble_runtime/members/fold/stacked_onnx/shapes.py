"""What is known of an ONNX graph's tensors before it runs: their axes, and whole numbers that follow from these.

Exporters have graphs compute the sizes that they reshape to. Worked out for two numbers of rows, what stays the same is
known, and the rest depends on the rows.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from onnx import TypeProto, defs, helper, numpy_helper, shape_inference
from onnx.reference import ReferenceEvaluator

from ensemble_runtime.backends.base import Array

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
