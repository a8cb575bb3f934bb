"""Layers whose weights each member of a fold has its own of: products, convolutions, pools and norms."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.members.fold.stacked_onnx.elementwise import _align, _broadcast
from ensemble_runtime.members.fold.stacked_onnx.layouts import (
    GraphBuilder,
    MemberTensor,
    MemberWeights,
    SharedTensor,
    Value,
    rank,
    reshape_sizes,
)
from ensemble_runtime.members.fold.stacked_onnx.shapes import Dims
from ensemble_runtime.members.fold.stacked_onnx.step import NodeContext, StackingRule, constant_value
from ensemble_runtime.members.fold.unstackable import UnstackableError


def _matmul(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    one, other, made = step.input(0), step.input(1), step.made
    if min(rank(one), rank(other)) < 2:
        raise UnstackableError("a product of a matrix and a vector")
    if isinstance(other, MemberWeights) and rank(other) == 2:
        return [_linear(whole, one, other, made)]
    return [MemberTensor((whole.add("MatMul", [_align(whole, value, len(made)) for value in (one, other)])[0],), made)]


def _linear(whole: GraphBuilder, x: Value, weights: MemberWeights, made: Dims) -> MemberTensor:
    """Rows times a matrix of each member."""
    if isinstance(x, SharedTensor):  # one product with all members' matrices beside each other
        return MemberTensor((whole.add("MatMul", [x.name, whole.side_by_side(weights, 1)])[0],), made, len(made) - 1)
    name, matrices = whole.front(x), whole.front(weights)
    if len(made) == 2 or made.count(None) > 1:
        return MemberTensor((whole.add("MatMul", [name, _align(whole, weights, len(made))])[0],), made)
    # All rows of a member in one product, instead of one for each row of the batch.
    rows = whole.reshaped(name, [whole.count, -1, weights.each[0].shape[0]])
    return MemberTensor(
        (whole.reshaped(whole.add("MatMul", [rows, matrices])[0], [whole.count, *reshape_sizes(made)]),), made
    )


def _gemm(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x, matrix, shift = step.input(0), step.input(1), step.option(2)
    if not isinstance(matrix, MemberWeights) or step.settings.get("transA", 0):
        raise UnstackableError("a Gemm of another kind")
    turned, factor = step.settings.get("transB", 0), step.settings.get("alpha", 1.0)
    matrix = whole.changed(matrix, ("matrix", turned, factor), lambda own: _multiply(own.T if turned else own, factor))
    if shift is None:
        return [_linear(whole, x, matrix, step.made)]
    width, factor = matrix.each[0].shape[1], step.settings.get("beta", 1.0)
    own = _as_weights(whole, shift)
    if own.each[0].size not in {1, width} or own.dims[:-1] not in {(), (1,)}:
        raise UnstackableError("a Gemm that adds other numbers to each row")
    own = whole.changed(
        own, ("shift", width, factor), lambda each: np.broadcast_to(_multiply(each.ravel(), factor), width)
    )
    if isinstance(x, SharedTensor):
        names = [x.name, whole.side_by_side(matrix, 1), whole.side_by_side(own, 0)]
        return [MemberTensor((whole.add("Gemm", names)[0],), step.made, 1)]
    product = _linear(whole, x, matrix, step.made)
    return [_broadcast(whole, [product, own], step.made, lambda names: whole.add("Add", names)[0])]


def _multiply(numbers: Array, factor: float) -> Array:
    return numbers if factor == 1 else (numbers * factor).astype(numbers.dtype)


def _as_weights(whole: GraphBuilder, value: Value) -> MemberWeights:
    """Constants of each member, also where they have them in common."""
    if isinstance(value, MemberWeights):
        return value
    content = constant_value(value)
    assert isinstance(value, SharedTensor)
    return whole.copies(value, content)


def _convolution(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Members' channels side by side; where they see the same image, one convolution has the kernels of all."""
    x, kernels, shift = step.input(0), step.input(1), step.option(2)
    if not isinstance(kernels, MemberWeights):
        raise UnstackableError("a convolution whose kernels are computed")
    groups, name = step.settings.get("group", 1), x.name if isinstance(x, SharedTensor) else ""
    if not name or groups > 1 or step.node.op_type == "ConvTranspose":
        name, groups = whole.side_by_side(x, 1), groups * whole.count
    names = [name, whole.side_by_side(kernels, 0)]
    if shift is not None:
        names.append(whole.side_by_side(_as_weights(whole, shift), 0))
    return [MemberTensor(tuple(whole.again(step.node, names, group=groups)), step.made, 1)]


def _pool(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Each image by itself, whosever channels it has."""
    x = step.input(0)
    beside = 1 if isinstance(x, MemberTensor) and x.beside == 1 else 0
    return [MemberTensor(tuple(whole.again(step.node, [whole.side_by_side(x, beside)])), step.made, beside)]


def _batch_concatenated(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """What mixes channels: members' images one behind the other."""
    return [MemberTensor(tuple(whole.again(step.node, [whole.side_by_side(step.input(0), 0)])), step.made, 0)]


def _resize(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Images made larger a whole number of times, which a size and a factor say alike."""
    x, made, roi = step.input(0), step.made, step.option(1)
    if rank(x) < 3 or x.dims is None or None in (*x.dims[2:], *made[2:]) or "axes" in step.settings:
        raise UnstackableError("images whose size varies")
    pairs = [(after or 0, before or 1) for after, before in zip(made[2:], x.dims[2:], strict=True)]
    cut = step.settings.get("coordinate_transformation_mode") == b"tf_crop_and_resize"
    if x.dims[1] != made[1] or cut or any(after % before for after, before in pairs):
        raise UnstackableError("images that are resized otherwise")
    beside = 1 if isinstance(x, MemberTensor) and x.beside == 1 else 0
    factors = whole.constant(np.array([1, 1, *(after // before for after, before in pairs)], np.float32))
    names = [whole.side_by_side(x, beside), roi.name if isinstance(roi, SharedTensor) else "", factors]
    return [MemberTensor(tuple(whole.again(step.node, names)), made, beside)]


def _batch_norm(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    if step.settings.get("training_mode", 0):
        raise UnstackableError("a batch norm that trains")
    x, own = step.input(0), [_as_weights(whole, step.input(place)) for place in range(1, 5)]
    if isinstance(x, MemberTensor) and x.beside == 1:  # ONNX Runtime makes it a part of the convolution before
        names = [x.names[0], *(whole.side_by_side(each, 0) for each in own)]
        return [MemberTensor(tuple(whole.again(step.node, names)), step.made, 1)]
    epsilon, kind = step.settings.get("epsilon", 1e-5), own[0].each[0].dtype
    factors, shifts = [], []
    for scale, shift, mean, variance in zip(*(each.each for each in own), strict=True):
        factor = scale.astype("f8") / np.sqrt(variance.astype("f8") + epsilon)
        factors.append(factor.astype(kind))
        shifts.append((shift - mean * factor).astype(kind))
    return [
        _scale_and_shift(whole, x, MemberWeights(tuple(factors)), MemberWeights(tuple(shifts)), step.made, rank(x) - 2)
    ]


def _scale_and_shift(
    whole: GraphBuilder, x: Value, scale: Value | None, shift: Value | None, made: Dims, behind: int = 0
) -> Value:
    """Scaled and shifted by numbers of each member, behind whose axes so many others follow."""
    for kind, own in (("Mul", scale), ("Add", shift)):
        if own is not None:
            if behind:
                dims = (*(own := _as_weights(whole, own)).dims, *[1] * behind)
                own = whole.changed(own, dims, lambda each, dims=dims: each.reshape(dims))  # type: ignore[misc]
            x = _broadcast(whole, [x, own], made, lambda names, kind=kind: whole.add(kind, names)[0])  # type: ignore[misc]
    return x


def _layer_norm(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Normalised once for all, then each member's scale and shift."""
    x, scale, shift = step.input(0), step.input(1), step.option(2)
    axis, made = step.settings.get("axis", -1) % rank(x), step.made
    if None in made[axis:]:
        raise UnstackableError("a norm over axes that vary")
    ones = whole.constant(np.ones(made[axis:], _as_weights(whole, scale).each[0].dtype))  # type: ignore[arg-type]
    if isinstance(x, SharedTensor):
        normal: Value = SharedTensor(whole.again(step.node, [x.name, ones])[0], made)
    elif isinstance(x, MemberTensor) and x.beside is not None and x.beside < axis:
        normal = MemberTensor(tuple(whole.again(step.node, [x.names[0], ones], axis=axis)), made, x.beside)
    else:
        normal = MemberTensor(tuple(whole.again(step.node, [whole.front(x), ones], axis=axis + 1)), made)
    return [_scale_and_shift(whole, normal, scale, shift, made)]


def _channel_norm(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Of each channel, or of groups of them."""
    own = [whole.side_by_side(_as_weights(whole, step.input(place)), 0) for place in (1, 2)]
    names = [whole.side_by_side(step.input(0), 1), *own]
    groups = {"num_groups": step.settings["num_groups"] * whole.count} if "num_groups" in step.settings else {}
    return [MemberTensor(tuple(whole.again(step.node, names, **groups)), step.made, 1)]


LAYER_RULES: Mapping[str, StackingRule] = {
    "AveragePool": _pool,
    "BatchNormalization": _batch_norm,
    "Conv": _convolution,
    "ConvTranspose": _convolution,
    "DepthToSpace": _batch_concatenated,
    "Gemm": _gemm,
    "GlobalAveragePool": _pool,
    "GlobalMaxPool": _pool,
    "GroupNormalization": _channel_norm,
    "InstanceNormalization": _channel_norm,
    "LayerNormalization": _layer_norm,
    "LRN": _batch_concatenated,
    "LpPool": _pool,
    "MatMul": _matmul,
    "MaxPool": _pool,
    "Resize": _resize,
    "SpaceToDepth": _batch_concatenated,
}
