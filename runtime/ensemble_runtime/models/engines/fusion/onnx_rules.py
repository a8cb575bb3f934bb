"""Stacking rules: for each ONNX operator, the nodes that compute it for all members of a fused group at once."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.base import UnstackableError
from ensemble_runtime.models.engines.fusion.onnx_builder import (
    Dims,
    GraphBuilder,
    MemberTensor,
    MemberWeights,
    NodeContext,
    SharedTensor,
    StackingRule,
    Value,
    constant_integers,
    constant_value,
    rank,
    reshape_sizes,
)


def _copy(
    builder: GraphBuilder, context: NodeContext, names: Sequence[str], concat_axis: int | None = None, **changes: Any
) -> MemberTensor:
    """Add a copy of a node that has one output; see `GraphBuilder.copy_node`."""
    return MemberTensor(tuple(builder.copy_node(context.node, names, **changes)), context.output_dims, concat_axis)


def _broadcast(
    builder: GraphBuilder, operands: Sequence[Value], output_dims: Dims, compute: Callable[[list[str]], str]
) -> MemberTensor:
    """Apply a broadcasting operator for all members.

    Args:
        operands: The operator's inputs. At least one differs between members.
        output_dims: The shape of one member's output.
        compute: Adds the operator for the given input names, and returns its output name.
    """
    position = _common_concat_axis(operands, output_dims)
    if position is None:
        return MemberTensor((compute([_align(builder, value, len(output_dims)) for value in operands]),), output_dims)
    size = output_dims[-position]
    assert size is not None
    return MemberTensor(
        (compute([_concatenate_for_broadcast(builder, value, position, size) for value in operands]),),
        output_dims,
        len(output_dims) - position,
    )


def _align(builder: GraphBuilder, value: Value, axes: int) -> str:
    """Return a tensor with a leading member axis followed by `axes` axes. Shared tensors are unchanged."""
    if isinstance(value, SharedTensor):
        return value.name
    missing = range(1, axes - rank(value) + 1)
    if isinstance(value, MemberWeights):
        dims = (1,) * len(missing) + value.arrays[0].shape
        return builder.stack(builder.transform(value, dims, lambda content: content.reshape(dims)))
    return builder.add_with_axes("Unsqueeze", builder.stack(value), missing) if missing else builder.stack(value)


def _common_concat_axis(operands: Sequence[Value], output_dims: Dims) -> int | None:
    """Return the axis, counted from the end, along which all operands concatenate the members, or None."""
    per_member = [value for value in operands if isinstance(value, MemberTensor)]
    positions = {None if value.concat_axis is None else rank(value) - value.concat_axis for value in per_member}
    position = positions.pop() if len(positions) == 1 else None
    if position is None or output_dims[-position] is None:
        return None
    sizes_at_axis = [value.dims[-position] for value in operands if value.dims is not None and rank(value) >= position]
    is_full_size = all(
        value.dims is not None and value.dims[-position] == output_dims[-position] for value in per_member
    )
    return position if is_full_size and all(size in (1, output_dims[-position]) for size in sizes_at_axis) else None


def _concatenate_for_broadcast(builder: GraphBuilder, value: Value, position: int, size: int) -> str:
    """Return an operand with the members concatenated, unless it already broadcasts along that axis."""
    if isinstance(value, MemberTensor):
        return value.names[0]
    if isinstance(value, MemberWeights):
        dims = (1,) * (position - rank(value)) + value.arrays[0].shape
        spread = (*dims[: len(dims) - position], size, *dims[len(dims) - position + 1 :])
        per_member = builder.transform(
            value, (dims, spread), lambda content: np.broadcast_to(content.reshape(dims), spread)
        )
        return builder.concatenate(per_member, len(dims) - position)
    if rank(value) < position or value.dims is None or value.dims[-position] == 1:
        return value.name
    return builder.concatenate(value, rank(value) - position)


def _layout_avoiding_axes(
    builder: GraphBuilder, value: Value, axes: Sequence[int]
) -> tuple[str, int | None, list[int]]:
    """Lay out a tensor so that the members are not concatenated along any of the axes that an operator works on.

    Returns:
        The tensor's name, its concatenation axis (None if stacked), and the positions of `axes` in it.
    """
    per_member = [axis % rank(value) for axis in axes]
    if isinstance(value, MemberTensor) and value.concat_axis is not None and value.concat_axis not in per_member:
        return value.names[0], value.concat_axis, per_member
    return builder.stack(value), None, [axis + 1 for axis in per_member]


def _softmax(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack a softmax. Before opset 13, it covers all axes from the named one onwards."""
    x, is_single_axis = context.input(0), builder.opset >= 13
    axis = context.attributes.get("axis", -1 if is_single_axis else 1) % rank(x)
    softmax_axes = [axis] if is_single_axis else list(range(axis, rank(x)))
    name, concat_axis, shifted = _layout_avoiding_axes(builder, x, softmax_axes)
    return [_copy(builder, context, [name], concat_axis, axis=shifted[0])]


def _single_axis_rule(default: int) -> Callable[[GraphBuilder, NodeContext], list[Value]]:
    """Return the rule for operators that resize or remove one axis."""

    def compute(builder: GraphBuilder, context: NodeContext) -> list[Value]:
        x = context.input(0)
        rest = [value.name for value in context.operands[1:] if isinstance(value, SharedTensor)]
        if len(rest) < len(context.operands) - 1:
            raise UnstackableError(f"{context.node.op_type} with parameters that differ between members")
        name, concat_axis, (axis,) = _layout_avoiding_axes(builder, x, [context.attributes.get("axis", default)])
        if concat_axis is not None and concat_axis > axis and not context.attributes.get("keepdims", 1):
            concat_axis -= 1
        names = builder.copy_node(context.node, [name, *rest], axis=axis)
        return [MemberTensor((result,), dims, concat_axis) for result, dims in zip(names, context.dims, strict=True)]

    return compute


def _reduce(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x, keep = context.input(0), context.attributes.get("keepdims", 1)
    declared = context.attributes.get("axes") or (
        constant_integers(context.optional_input(1)) if context.optional_input(1) is not None else []
    )
    if not declared and context.attributes.get("noop_with_empty_axes", 0):
        raise UnstackableError("cannot fuse a reduction over no axes")
    name, concat_axis, axes = _layout_avoiding_axes(builder, x, declared or range(rank(x)))
    if concat_axis is not None and not keep:
        concat_axis -= sum(axis < concat_axis for axis in axes)
    reduced = builder.add_with_axes(context.node.op_type, name, axes, keepdims=keep)
    return [MemberTensor((reduced,), context.output_dims, concat_axis)]


def _transpose(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x = context.input(0)
    order = context.attributes.get("perm") or list(reversed(range(rank(x))))
    if isinstance(x, MemberTensor) and x.concat_axis is not None:
        return [_copy(builder, context, [x.names[0]], order.index(x.concat_axis))]
    shifted = [0, *(axis + 1 for axis in order)]
    return [_copy(builder, context, [builder.stack(x)], perm=shifted)]


def _reshape(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack a Reshape, Flatten, Squeeze or Unsqueeze by its inferred output shape."""
    x, output_dims = context.input(0), context.output_dims
    if isinstance(x, MemberTensor) and x.concat_axis is not None and x.dims is not None:
        rest = x.dims[x.concat_axis :]
        for axis in reversed(range(len(output_dims))):
            # The members stay concatenated if the axes from the concatenation axis on are only regrouped.
            if None not in (*rest, *output_dims[axis:]) and math.prod(rest) == math.prod(output_dims[axis:]):  # type: ignore[arg-type]
                sizes = [*output_dims[:axis], builder.count * (output_dims[axis] or 0), *output_dims[axis + 1 :]]
                return [MemberTensor((builder.reshape(x.names[0], reshape_sizes(sizes)),), output_dims, axis)]
    if output_dims.count(None) > 1:
        return [MemberTensor((_reshape_dynamic(builder, context),), output_dims)]
    reshaped = builder.reshape(builder.stack(x), [builder.count, *reshape_sizes(output_dims)])
    return [MemberTensor((reshaped,), output_dims)]


def _reshape_dynamic(builder: GraphBuilder, context: NodeContext) -> str:
    """Stack a reshape by the node's own shape or axes, since several dimensions are dynamic."""
    kind, name, declared = context.node.op_type, builder.stack(context.input(0)), context.optional_input(1)
    if kind == "Reshape" and isinstance(declared, SharedTensor):
        sizes = builder.add("Concat", [builder.integers([builder.count]), declared.name], axis=0)
        return builder.copy_node(context.node, [name, *sizes])[0]
    axes = context.attributes.get("axes") or (constant_integers(declared) if declared is not None else [])
    if not axes or kind == "Flatten":
        raise UnstackableError(f"{kind} over dynamic dimensions")
    target_rank = len(context.output_dims) if kind == "Unsqueeze" else rank(context.input(0))
    return builder.add_with_axes(kind, name, [axis % target_rank + 1 for axis in axes])


def _shape(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x = context.input(0)
    ends = slice(context.attributes.get("start", 0), context.attributes.get("end", rank(x)))
    if isinstance(x, MemberTensor) and (len(x.names) > 1 or x.concat_axis is not None):
        result = builder.add("Shape", [x.names[0]])[0]
        if x.concat_axis is not None and len(x.names) == 1:
            times = [builder.count if axis == x.concat_axis else 1 for axis in range(rank(x))]
            result = builder.add("Div", [result, builder.integers(times)])[0]
        wanted = list(range(rank(x)))[ends]
    else:
        result = builder.add("Shape", [builder.stack(x)])[0]
        wanted = [axis + 1 for axis in range(rank(x))][ends]
    return [SharedTensor(builder.add("Gather", [result, builder.integers(wanted)])[0], context.output_dims)]


def _expand(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x, sizes = context.input(0), context.input(1)
    if not isinstance(sizes, SharedTensor):
        raise UnstackableError("cannot fuse shapes that differ between members")
    name = builder.stack(x)
    if missing := len(context.output_dims) - rank(x):
        name = builder.add_with_axes("Unsqueeze", name, range(1, missing + 1))
    return [MemberTensor((builder.add("Expand", [name, sizes.name])[0],), context.output_dims)]


def _concat(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    output_dims, parts = context.output_dims, [value for value in context.operands if value is not None]
    axis = context.attributes["axis"] % len(output_dims)
    positions = {value.concat_axis for value in parts if isinstance(value, MemberTensor)}
    concat_axis = positions.pop() if len(positions) == 1 else None
    if concat_axis is None:
        return [_copy(builder, context, list(map(builder.stack, parts)), axis=axis + 1)]
    if concat_axis != axis:
        names = [builder.concatenate(value, concat_axis) for value in parts]
        return [_copy(builder, context, names, concat_axis)]
    names = [builder.unflatten_members(MemberTensor((builder.concatenate(x, axis),), x.dims, axis)) for x in parts]
    joined = builder.copy_node(context.node, names, axis=axis + 1)[0]
    return [MemberTensor((builder.flatten_members(joined, output_dims, axis),), output_dims, axis)]


def _split(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x, rest = context.input(0), [value.name for value in context.operands[1:] if isinstance(value, SharedTensor)]
    axis = context.attributes.get("axis", 0) % rank(x)
    if isinstance(x, MemberTensor) and x.concat_axis == axis and None not in context.dims:
        names = builder.copy_node(context.node, [builder.unflatten_members(x), *rest], axis=axis + 1)
        return [
            MemberTensor((builder.flatten_members(name, dims, axis),), dims, axis)
            for name, dims in zip(names, context.dims, strict=True)
            if dims is not None
        ]
    name, concat_axis, (shifted,) = _layout_avoiding_axes(builder, x, [axis])
    names = builder.copy_node(context.node, [name, *rest], axis=shifted)
    return [MemberTensor((result,), dims, concat_axis) for result, dims in zip(names, context.dims, strict=True)]


def _slice(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x, starts, ends, steps = context.input(0), context.input(1), context.input(2), context.optional_input(4)
    if (
        not isinstance(starts, SharedTensor)
        or not isinstance(ends, SharedTensor)
        or isinstance(steps, MemberTensor | MemberWeights)
    ):
        raise UnstackableError("cannot fuse indices that differ between members")
    declared = context.optional_input(3)
    axes = constant_integers(declared) if declared is not None else list(range((starts.dims or (0,))[0] or 0))
    if not axes:
        raise UnstackableError("cannot fuse a Slice along unknown axes")
    name, concat_axis, shifted = _layout_avoiding_axes(builder, x, axes)
    operands = [name, starts.name, ends.name, builder.integers(shifted), *([steps.name] if steps else [])]
    return [MemberTensor((builder.add("Slice", operands)[0],), context.output_dims, concat_axis)]


def _pad(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x, declared = context.input(0), constant_integers(context.input(1))
    axes = constant_integers(context.optional_input(3)) if context.optional_input(3) is not None else range(rank(x))
    before = dict(zip(axes, declared, strict=False))
    after = dict(zip(axes, declared[len(declared) // 2 :], strict=False))
    padded = [axis for axis in axes if before[axis] or after[axis]]
    name, concat_axis, shifted = _layout_avoiding_axes(builder, x, padded or [0])
    sizes = [0] * (2 * (rank(x) + (concat_axis is None)))
    for axis, position in zip(padded, shifted, strict=False):
        sizes[position], sizes[position + len(sizes) // 2] = before[axis], after[axis]
    fill = context.optional_input(2)
    if isinstance(fill, MemberTensor | MemberWeights):
        raise UnstackableError("cannot fuse padding that differs between members")
    names = [name, builder.integers(sizes), *([fill.name] if fill else [])]
    return [_copy(builder, context, names, concat_axis)]


def _gather(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x, positions = context.input(0), context.input(1)
    axis = context.attributes.get("axis", 0) % rank(x)
    if not isinstance(positions, SharedTensor):
        raise UnstackableError("cannot fuse a lookup whose indices differ between members")
    name, concat_axis, (shifted,) = _layout_avoiding_axes(builder, x, [axis])
    if concat_axis is not None and concat_axis > axis:
        concat_axis += rank(positions) - 1
    return [_copy(builder, context, [name, positions.name], concat_axis, axis=shifted)]


def _identity(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Pass the input through an Identity, or through a Dropout in inference mode."""
    if sum(map(bool, context.node.output)) > 1 or (
        context.optional_input(2) is not None and constant_value(context.optional_input(2)).any()
    ):
        raise UnstackableError("cannot fuse an operator in training mode")
    return [context.input(0)]


def _einsum(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    equation = context.attributes["equation"].decode().replace(" ", "")
    sides, arrow, result_term = equation.partition("->")
    letter = next(x for x in "ABCDEFGHIJKLMNOPQRSTUVWXYZ" if x not in equation)
    if not arrow:
        raise UnstackableError("cannot fuse Einsum with an implicit output")
    operands = list(map(context.input, range(len(context.operands))))
    names = [value.name if isinstance(value, SharedTensor) else builder.stack(value) for value in operands]
    terms = [
        term if isinstance(value, SharedTensor) else letter + term
        for term, value in zip(sides.split(","), operands, strict=True)
    ]
    return [_copy(builder, context, names, equation=f"{','.join(terms)}->{letter}{result_term}")]


def _elementwise(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    if None in context.operands:
        raise UnstackableError(f"{context.node.op_type} without an input")
    operands = [value for value in context.operands if value is not None]
    return [_broadcast(builder, operands, context.output_dims, lambda names: builder.copy_node(context.node, names)[0])]


def _prelu(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack a PRelu, whose slopes may not have a higher rank than its input."""
    if isinstance(context.input(0), SharedTensor):
        raise UnstackableError("cannot fuse per-member slopes on a shared input")
    return _elementwise(builder, context)


def _clip(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack a Clip, whose bounds must be scalars."""
    if not all(value is None or isinstance(value, SharedTensor) for value in context.operands[1:]):
        raise UnstackableError("cannot fuse limits that differ between members")
    limits = [value.name if isinstance(value, SharedTensor) else "" for value in context.operands[1:]]
    x, dims = context.input(0), context.output_dims
    return [_broadcast(builder, [x], dims, lambda names: builder.copy_node(context.node, [*names, *limits])[0])]


_ELEMENTWISE_OPS = {
    "Abs", "Add", "And", "Cast", "Ceil", "Celu", "Cos", "Div", "Elu", "Equal", "Erf", "Exp", "Floor", "Gelu", "Greater",
    "GreaterOrEqual", "HardSigmoid", "HardSwish", "IsInf", "IsNaN", "LeakyRelu", "Less", "LessOrEqual", "Log", "Max",
    "Mean", "Min", "Mish", "Mod", "Mul", "Neg", "Not", "Or", "Pow", "Reciprocal", "Relu", "Round", "Selu", "Shrink",
    "Sigmoid", "Sign", "Sin", "Softplus", "Softsign", "Sqrt", "Sub", "Sum", "Tan", "Tanh", "ThresholdedRelu", "Where",
    "Xor",
}  # fmt: skip
_REDUCE_OPS = {
    "ReduceL1", "ReduceL2", "ReduceLogSum", "ReduceLogSumExp", "ReduceMax", "ReduceMean", "ReduceMin", "ReduceProd",
    "ReduceSum", "ReduceSumSquare",
}  # fmt: skip


def _matmul(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    one, other, output_dims = context.input(0), context.input(1), context.output_dims
    if min(rank(one), rank(other)) < 2:
        raise UnstackableError("cannot fuse a matrix-vector product")
    if isinstance(other, MemberWeights) and rank(other) == 2:
        return [_linear(builder, one, other, output_dims)]
    names = [_align(builder, value, len(output_dims)) for value in (one, other)]
    return [MemberTensor((builder.add("MatMul", names)[0],), output_dims)]


def _linear(builder: GraphBuilder, x: Value, weights: MemberWeights, output_dims: Dims) -> MemberTensor:
    """Multiply the input by each member's matrix."""
    if isinstance(x, SharedTensor):  # one product with the concatenated matrices
        (product,) = builder.add("MatMul", [x.name, builder.concatenate(weights, 1)])
        return MemberTensor((product,), output_dims, len(output_dims) - 1)
    name, matrices = builder.stack(x), builder.stack(weights)
    if len(output_dims) == 2 or output_dims.count(None) > 1:
        (product,) = builder.add("MatMul", [name, _align(builder, weights, len(output_dims))])
        return MemberTensor((product,), output_dims)
    # Compute one product for each member, instead of one for each row of the batch.
    rows = builder.reshape(name, [builder.count, -1, weights.arrays[0].shape[0]])
    (product,) = builder.add("MatMul", [rows, matrices])
    return MemberTensor((builder.reshape(product, [builder.count, *reshape_sizes(output_dims)]),), output_dims)


def _gemm(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    x, matrix, shift = context.input(0), context.input(1), context.optional_input(2)
    if not isinstance(matrix, MemberWeights) or context.attributes.get("transA", 0):
        raise UnstackableError("cannot fuse Gemm with these attributes")
    is_transposed, factor = context.attributes.get("transB", 0), context.attributes.get("alpha", 1.0)
    matrix = builder.transform(
        matrix,
        ("matrix", is_transposed, factor),
        lambda per_member: _multiply(per_member.T if is_transposed else per_member, factor),
    )
    if shift is None:
        return [_linear(builder, x, matrix, context.output_dims)]
    width, factor = matrix.arrays[0].shape[1], context.attributes.get("beta", 1.0)
    per_member = _as_weights(builder, shift)
    if per_member.arrays[0].size not in {1, width} or per_member.dims[:-1] not in {(), (1,)}:
        raise UnstackableError("cannot fuse Gemm with a bias per row")
    per_member = builder.transform(
        per_member, ("shift", width, factor), lambda each: np.broadcast_to(_multiply(each.ravel(), factor), width)
    )
    if isinstance(x, SharedTensor):
        names = [x.name, builder.concatenate(matrix, 1), builder.concatenate(per_member, 0)]
        return [MemberTensor((builder.add("Gemm", names)[0],), context.output_dims, 1)]
    product = _linear(builder, x, matrix, context.output_dims)
    return [_broadcast(builder, [product, per_member], context.output_dims, lambda names: builder.add("Add", names)[0])]


def _multiply(values: Array, factor: float) -> Array:
    return values if factor == 1 else (values * factor).astype(values.dtype)


def _as_weights(builder: GraphBuilder, value: Value) -> MemberWeights:
    """Return a constant as per-member weights, even if the members share it."""
    if isinstance(value, MemberWeights):
        return value
    content = constant_value(value)
    assert isinstance(value, SharedTensor)
    return builder.replicate(value, content)


def _convolution(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack a convolution as a grouped one, or as one with all members' kernels if they share the input."""
    x, kernels, shift = context.input(0), context.input(1), context.optional_input(2)
    if not isinstance(kernels, MemberWeights):
        raise UnstackableError("cannot fuse a convolution with computed weights")
    groups, name = context.attributes.get("group", 1), x.name if isinstance(x, SharedTensor) else ""
    if not name or groups > 1 or context.node.op_type == "ConvTranspose":
        name, groups = builder.concatenate(x, 1), groups * builder.count
    names = [name, builder.concatenate(kernels, 0)]
    if shift is not None:
        names.append(builder.concatenate(_as_weights(builder, shift), 0))
    return [_copy(builder, context, names, 1, group=groups)]


def _pool(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack a pooling operator, which treats images and channels independently."""
    x = context.input(0)
    concat_axis = 1 if isinstance(x, MemberTensor) and x.concat_axis == 1 else 0
    return [_copy(builder, context, [builder.concatenate(x, concat_axis)], concat_axis)]


def _batch_concatenated(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack an operator that mixes channels by concatenating the members along the batch axis."""
    return [_copy(builder, context, [builder.concatenate(context.input(0), 0)], 0)]


def _resize(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack an upsampling by an integer factor, for which sizes and scales are equivalent."""
    x, output_dims, roi = context.input(0), context.output_dims, context.optional_input(1)
    if rank(x) < 3 or x.dims is None or None in (*x.dims[2:], *output_dims[2:]) or "axes" in context.attributes:
        raise UnstackableError("cannot fuse images of dynamic size")
    pairs = [(after or 0, before or 1) for after, before in zip(output_dims[2:], x.dims[2:], strict=True)]
    crops = context.attributes.get("coordinate_transformation_mode") == b"tf_crop_and_resize"
    if x.dims[1] != output_dims[1] or crops or any(after % before for after, before in pairs):
        raise UnstackableError("cannot fuse this kind of Resize")
    concat_axis = 1 if isinstance(x, MemberTensor) and x.concat_axis == 1 else 0
    factors = builder.constant(np.array([1, 1, *(after // before for after, before in pairs)], np.float32))
    names = [builder.concatenate(x, concat_axis), roi.name if isinstance(roi, SharedTensor) else "", factors]
    return [_copy(builder, context, names, concat_axis)]


def _batch_norm(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    if context.attributes.get("training_mode", 0):
        raise UnstackableError("cannot fuse batch normalization in training mode")
    x, per_member = context.input(0), [_as_weights(builder, context.input(position)) for position in range(1, 5)]
    if isinstance(x, MemberTensor) and x.concat_axis == 1:  # ONNX Runtime folds it into the preceding convolution
        names = [x.names[0], *(builder.concatenate(each, 0) for each in per_member)]
        return [_copy(builder, context, names, 1)]
    epsilon, kind = context.attributes.get("epsilon", 1e-5), per_member[0].arrays[0].dtype
    factors, shifts = [], []
    for scale, shift, mean, variance in zip(*(each.arrays for each in per_member), strict=True):
        factor = scale.astype("f8") / np.sqrt(variance.astype("f8") + epsilon)
        factors.append(factor.astype(kind))
        shifts.append((shift - mean * factor).astype(kind))
    scales, offsets = MemberWeights(tuple(factors)), MemberWeights(tuple(shifts))
    return [_scale_and_shift(builder, x, scales, offsets, context.output_dims, rank(x) - 2)]


def _scale_and_shift(
    builder: GraphBuilder, x: Value, scale: Value | None, shift: Value | None, output_dims: Dims, trailing: int = 0
) -> Value:
    """Apply each member's scale and shift, whose axes are followed by `trailing` more axes in the input."""
    for kind, per_member in (("Mul", scale), ("Add", shift)):
        if per_member is not None:
            if trailing:
                dims = (*(per_member := _as_weights(builder, per_member)).dims, *[1] * trailing)
                per_member = builder.transform(per_member, dims, lambda each, dims=dims: each.reshape(dims))  # type: ignore[misc]
            x = _broadcast(builder, [x, per_member], output_dims, lambda names, kind=kind: builder.add(kind, names)[0])  # type: ignore[misc]
    return x


def _layer_norm(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Normalize once for all members, then apply each member's scale and shift."""
    x, scale, shift = context.input(0), context.input(1), context.optional_input(2)
    axis, output_dims = context.attributes.get("axis", -1) % rank(x), context.output_dims
    if None in output_dims[axis:]:
        raise UnstackableError("cannot fuse normalization over dynamic dimensions")
    ones = builder.constant(np.ones(output_dims[axis:], _as_weights(builder, scale).arrays[0].dtype))  # type: ignore[type-var]
    if isinstance(x, SharedTensor):
        normalized: Value = SharedTensor(builder.copy_node(context.node, [x.name, ones])[0], output_dims)
    elif isinstance(x, MemberTensor) and x.concat_axis is not None and x.concat_axis < axis:
        normalized = _copy(builder, context, [x.names[0], ones], x.concat_axis, axis=axis)
    else:
        normalized = _copy(builder, context, [builder.stack(x), ones], axis=axis + 1)
    return [_scale_and_shift(builder, normalized, scale, shift, output_dims)]


def _channel_norm(builder: GraphBuilder, context: NodeContext) -> list[Value]:
    """Stack an instance norm or a group norm."""
    per_member = [builder.concatenate(_as_weights(builder, context.input(position)), 0) for position in (1, 2)]
    names = [builder.concatenate(context.input(0), 1), *per_member]
    groups = (
        {"num_groups": context.attributes["num_groups"] * builder.count} if "num_groups" in context.attributes else {}
    )
    return [_copy(builder, context, names, 1, **groups)]


RULES: Mapping[str, StackingRule] = {
    **dict.fromkeys(_ELEMENTWISE_OPS, _elementwise),
    **dict.fromkeys(_REDUCE_OPS, _reduce),
    **dict.fromkeys(("Flatten", "Reshape", "Squeeze", "Unsqueeze"), _reshape),
    **dict.fromkeys(("Softmax", "LogSoftmax", "Hardmax"), _softmax),
    **dict.fromkeys(("ArgMax", "ArgMin"), _single_axis_rule(0)),
    **dict.fromkeys(("LpNormalization", "TopK"), _single_axis_rule(-1)),
    **dict.fromkeys(("Dropout", "Identity"), _identity),
    "Clip": _clip,
    "Concat": _concat,
    "Einsum": _einsum,
    "Expand": _expand,
    "Gather": _gather,
    "PRelu": _prelu,
    "Pad": _pad,
    "Shape": _shape,
    "Slice": _slice,
    "Split": _split,
    "Transpose": _transpose,
    **dict.fromkeys(("AveragePool", "GlobalAveragePool", "GlobalMaxPool", "LpPool", "MaxPool"), _pool),
    **dict.fromkeys(("Conv", "ConvTranspose"), _convolution),
    **dict.fromkeys(("DepthToSpace", "LRN", "SpaceToDepth"), _batch_concatenated),
    **dict.fromkeys(("GroupNormalization", "InstanceNormalization"), _channel_norm),
    "BatchNormalization": _batch_norm,
    "Gemm": _gemm,
    "LayerNormalization": _layer_norm,
    "MatMul": _matmul,
    "Resize": _resize,
}
