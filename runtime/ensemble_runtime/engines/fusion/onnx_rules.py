"""Operators without weights on tensors that each member of a fold has its own of: elementwise ones, and along axes."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.engines.fusion.group import UnstackableError
from ensemble_runtime.engines.fusion.onnx_builder import (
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

# Operators that broadcast, on tensors that each member of a fold has its own of: axes are matched from the end.


def _broadcast(
    whole: GraphBuilder, given: Sequence[Value], made: Dims, compute: Callable[[list[str]], str]
) -> MemberTensor:
    """What an operator makes of tensors, all members at once.

    Args:
        whole: The graph.
        given: What it reads, at least one of them not the same for all members.
        made: The axes of what it makes for each member.
        compute: Adds the operator on tensors of these names.
    """
    place = _common_concat_axis(given, made)
    if place is None:
        return MemberTensor((compute([_align(whole, value, len(made)) for value in given]),), made)
    size = made[-place]
    assert size is not None
    return MemberTensor(
        (compute([_concatenate_for_broadcast(whole, value, place, size) for value in given]),), made, len(made) - place
    )


def _align(whole: GraphBuilder, value: Value, axes: int) -> str:
    """A tensor with the members' axis in front of so many others; what they share is left as it is."""
    if isinstance(value, SharedTensor):
        return value.name
    missing = range(1, axes - rank(value) + 1)
    if isinstance(value, MemberWeights):
        dims = (1,) * len(missing) + value.each[0].shape
        return whole.front(whole.changed(value, dims, lambda content: content.reshape(dims)))
    return whole.along("Unsqueeze", whole.front(value), missing) if missing else whole.front(value)


def _common_concat_axis(given: Sequence[Value], made: Dims) -> int | None:
    """The axis, counted from the end, along which members stand beside each other in all tensors, if there is one."""
    own = [value for value in given if isinstance(value, MemberTensor)]
    places = {None if value.beside is None else rank(value) - value.beside for value in own}
    place = places.pop() if len(places) == 1 else None
    if place is None or made[-place] is None:
        return None
    reach = [value.dims[-place] for value in given if value.dims is not None and rank(value) >= place]
    whole_size = all(value.dims is not None and value.dims[-place] == made[-place] for value in own)
    return place if whole_size and all(size in (1, made[-place]) for size in reach) else None


def _concatenate_for_broadcast(whole: GraphBuilder, value: Value, place: int, size: int) -> str:
    """A tensor in which members stand beside each other, as far as it reaches to their axis."""
    if isinstance(value, MemberTensor):
        return value.names[0]
    if isinstance(value, MemberWeights):
        dims = (1,) * (place - rank(value)) + value.each[0].shape
        spread = (*dims[: len(dims) - place], size, *dims[len(dims) - place + 1 :])
        own = whole.changed(value, (dims, spread), lambda content: np.broadcast_to(content.reshape(dims), spread))
        return whole.side_by_side(own, len(dims) - place)
    if rank(value) < place or value.dims is None or value.dims[-place] == 1:
        return value.name
    return whole.side_by_side(value, rank(value) - place)


def _layout_avoiding_axes(whole: GraphBuilder, value: Value, axes: Sequence[int]) -> tuple[str, int | None, list[int]]:
    """All members' tensor for an operator along some axes: members stand along another one.

    Returns:
        Its name, where members stand beside each other, and the axes in it.
    """
    own = [axis % rank(value) for axis in axes]
    if isinstance(value, MemberTensor) and value.beside is not None and value.beside not in own:
        return value.names[0], value.beside, own
    return whole.front(value), None, [axis + 1 for axis in own]


def _softmax(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Before opset 13 it was over all axes from the one that is named."""
    x, late = step.input(0), whole.opset >= 13
    axis = step.settings.get("axis", -1 if late else 1) % rank(x)
    over = [axis] if late else list(range(axis, rank(x)))
    name, beside, moved = _layout_avoiding_axes(whole, x, over)
    return [MemberTensor(tuple(whole.again(step.node, [name], axis=moved[0])), step.made, beside)]


def _single_axis_rule(default: int) -> Callable[[GraphBuilder, NodeContext], list[Value]]:
    """Of operators that change the size of one axis, or take it away."""

    def compute(whole: GraphBuilder, step: NodeContext) -> list[Value]:
        x = step.input(0)
        rest = [value.name for value in step.given[1:] if isinstance(value, SharedTensor)]
        if len(rest) < len(step.given) - 1:
            raise UnstackableError(f"{step.node.op_type} with settings of which each member has its own")
        name, beside, (axis,) = _layout_avoiding_axes(whole, x, [step.settings.get("axis", default)])
        if beside is not None and beside > axis and not step.settings.get("keepdims", 1):
            beside -= 1
        made = whole.again(step.node, [name, *rest], axis=axis)
        return [MemberTensor((found,), dims, beside) for found, dims in zip(made, step.dims, strict=True)]

    return compute


def _reduce(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x, keep = step.input(0), step.settings.get("keepdims", 1)
    told = step.settings.get("axes") or (constant_integers(step.option(1)) if step.option(1) is not None else [])
    if not told and step.settings.get("noop_with_empty_axes", 0):
        raise UnstackableError("a sum of each number by itself")
    name, beside, axes = _layout_avoiding_axes(whole, x, told or range(rank(x)))
    if beside is not None and not keep:
        beside -= sum(axis < beside for axis in axes)
    return [MemberTensor((whole.along(step.node.op_type, name, axes, keepdims=keep),), step.made, beside)]


def _transpose(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x = step.input(0)
    order = step.settings.get("perm") or list(reversed(range(rank(x))))
    if isinstance(x, MemberTensor) and x.beside is not None:
        return [MemberTensor(tuple(whole.again(step.node, [x.names[0]])), step.made, order.index(x.beside))]
    moved = [0, *(axis + 1 for axis in order)]
    return [MemberTensor(tuple(whole.again(step.node, [whole.front(x)], perm=moved)), step.made)]


def _reshape(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Also Flatten, Squeeze and Unsqueeze: what is made is known, whatever they are told."""
    x, made = step.input(0), step.made
    if isinstance(x, MemberTensor) and x.beside is not None and x.dims is not None:
        rest = x.dims[x.beside :]
        for axis in reversed(range(len(made))):
            # Members stay beside each other where the axes from theirs on are cut up anew among themselves.
            if None not in (*rest, *made[axis:]) and math.prod(rest) == math.prod(made[axis:]):  # type: ignore[arg-type]
                return [MemberTensor((_reshape_concatenated(whole, x.names[0], made, axis),), made, axis)]
    if made.count(None) > 1:
        return [MemberTensor((_reshape_dynamic(whole, step),), made)]
    return [MemberTensor((whole.reshaped(whole.front(x), [whole.count, *reshape_sizes(made)]),), made)]


def _reshape_dynamic(whole: GraphBuilder, step: NodeContext) -> str:
    """In the axes that the node is told, since several sizes vary."""
    kind, name, told = step.node.op_type, whole.front(step.input(0)), step.option(1)
    if kind == "Reshape" and isinstance(told, SharedTensor):
        sizes = whole.add("Concat", [whole.integers([whole.count]), told.name], axis=0)
        return whole.again(step.node, [name, *sizes])[0]
    axes = step.settings.get("axes") or (constant_integers(told) if told is not None else [])
    if not axes or kind == "Flatten":
        raise UnstackableError(f"{kind} of sizes that vary")
    axes_of = len(step.made) if kind == "Unsqueeze" else rank(step.input(0))
    return whole.along(kind, name, [axis % axes_of + 1 for axis in axes])


def _reshape_concatenated(whole: GraphBuilder, name: str, made: Dims, axis: int) -> str:
    size = made[axis]
    assert size is not None
    return whole.reshaped(name, reshape_sizes([*made[:axis], whole.count * size, *made[axis + 1 :]]))


def _shape(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x = step.input(0)
    ends = slice(step.settings.get("start", 0), step.settings.get("end", rank(x)))
    if isinstance(x, MemberTensor) and (len(x.names) > 1 or x.beside is not None):
        found = whole.add("Shape", [x.names[0]])[0]
        if x.beside is not None and len(x.names) == 1:
            times = [whole.count if axis == x.beside else 1 for axis in range(rank(x))]
            found = whole.add("Div", [found, whole.integers(times)])[0]
        wanted = list(range(rank(x)))[ends]
    else:
        found = whole.add("Shape", [whole.front(x)])[0]
        wanted = [axis + 1 for axis in range(rank(x))][ends]
    return [SharedTensor(whole.add("Gather", [found, whole.integers(wanted)])[0], step.made)]


def _expand(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x, sizes = step.input(0), step.input(1)
    if not isinstance(sizes, SharedTensor):
        raise UnstackableError("sizes of which each member has its own")
    name = whole.front(x)
    if missing := len(step.made) - rank(x):
        name = whole.along("Unsqueeze", name, range(1, missing + 1))
    return [MemberTensor((whole.add("Expand", [name, sizes.name])[0],), step.made)]


def _concat(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    made, parts = step.made, [value for value in step.given if value is not None]
    axis = step.settings["axis"] % len(made)
    places = {value.beside for value in parts if isinstance(value, MemberTensor)}
    beside = places.pop() if len(places) == 1 else None
    if beside is None:
        return [MemberTensor(tuple(whole.again(step.node, list(map(whole.front, parts)), axis=axis + 1)), made)]
    if beside != axis:
        names = [whole.side_by_side(value, beside) for value in parts]
        return [MemberTensor(tuple(whole.again(step.node, names)), made, beside)]
    opened = [whole.opened(MemberTensor((whole.side_by_side(value, axis),), value.dims, axis)) for value in parts]
    return [MemberTensor((whole.closed(whole.again(step.node, opened, axis=axis + 1)[0], made, axis),), made, axis)]


def _split(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x, rest = step.input(0), [value.name for value in step.given[1:] if isinstance(value, SharedTensor)]
    axis = step.settings.get("axis", 0) % rank(x)
    if isinstance(x, MemberTensor) and x.beside == axis and None not in step.dims:
        made = whole.again(step.node, [whole.opened(x), *rest], axis=axis + 1)
        return [
            MemberTensor((whole.closed(name, dims, axis),), dims, axis)
            for name, dims in zip(made, step.dims, strict=True)
            if dims is not None
        ]
    name, beside, (moved,) = _layout_avoiding_axes(whole, x, [axis])
    made = whole.again(step.node, [name, *rest], axis=moved)
    return [MemberTensor((found,), dims, beside) for found, dims in zip(made, step.dims, strict=True)]


def _slice(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x, starts, ends, steps = step.input(0), step.input(1), step.input(2), step.option(4)
    if (
        not isinstance(starts, SharedTensor)
        or not isinstance(ends, SharedTensor)
        or isinstance(steps, MemberTensor | MemberWeights)
    ):
        raise UnstackableError("places of which each member has its own")
    told = step.option(3)
    axes = constant_integers(told) if told is not None else list(range((starts.dims or (0,))[0] or 0))
    if not axes:
        raise UnstackableError("a slice along axes that are not known")
    name, beside, moved = _layout_avoiding_axes(whole, x, axes)
    given = [name, starts.name, ends.name, whole.integers(moved), *([steps.name] if steps else [])]
    return [MemberTensor((whole.add("Slice", given)[0],), step.made, beside)]


def _pad(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x, told = step.input(0), constant_integers(step.input(1))
    axes = constant_integers(step.option(3)) if step.option(3) is not None else range(rank(x))
    before, after = dict(zip(axes, told, strict=False)), dict(zip(axes, told[len(told) // 2 :], strict=False))
    padded = [axis for axis in axes if before[axis] or after[axis]]
    name, beside, moved = _layout_avoiding_axes(whole, x, padded or [0])
    sizes = [0] * (2 * (rank(x) + (beside is None)))
    for axis, place in zip(padded, moved, strict=False):
        sizes[place], sizes[place + len(sizes) // 2] = before[axis], after[axis]
    fill = step.option(2)
    if isinstance(fill, MemberTensor | MemberWeights):
        raise UnstackableError("padding of which each member has its own")
    names = [name, whole.integers(sizes), *([fill.name] if fill else [])]
    return [MemberTensor(tuple(whole.again(step.node, names)), step.made, beside)]


def _gather(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    x, places = step.input(0), step.input(1)
    axis = step.settings.get("axis", 0) % rank(x)
    if not isinstance(places, SharedTensor):
        raise UnstackableError("places that members look up for themselves")
    name, beside, (moved,) = _layout_avoiding_axes(whole, x, [axis])
    if beside is not None and beside > axis:
        beside += rank(places) - 1
    return [MemberTensor(tuple(whole.again(step.node, [name, places.name], axis=moved)), step.made, beside)]


def _identity(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Dropout too, where it does not train."""
    if sum(map(bool, step.node.output)) > 1 or (step.option(2) is not None and constant_value(step.option(2)).any()):
        raise UnstackableError("what is for training")
    return [step.input(0)]


def _einsum(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    equation = step.settings["equation"].decode().replace(" ", "")
    sides, arrow, made = equation.partition("->")
    letter = next(x for x in "ABCDEFGHIJKLMNOPQRSTUVWXYZ" if x not in equation)
    if not arrow:
        raise UnstackableError("an Einsum that does not say what it makes")
    given = list(map(step.input, range(len(step.given))))
    names = [value.name if isinstance(value, SharedTensor) else whole.front(value) for value in given]
    terms = [
        term if isinstance(value, SharedTensor) else letter + term
        for term, value in zip(sides.split(","), given, strict=True)
    ]
    return [
        MemberTensor(tuple(whole.again(step.node, names, equation=f"{','.join(terms)}->{letter}{made}")), step.made)
    ]


def _elementwise(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    if None in step.given:
        raise UnstackableError(f"{step.node.op_type} without an input")
    given = [value for value in step.given if value is not None]
    return [_broadcast(whole, given, step.made, lambda names: whole.again(step.node, names)[0])]


def _prelu(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Its slopes may not have more axes than what they are for."""
    if isinstance(step.input(0), SharedTensor):
        raise UnstackableError("slopes of each member for what they share")
    return _elementwise(whole, step)


def _clip(whole: GraphBuilder, step: NodeContext) -> list[Value]:
    """Its limits are numbers, not tensors."""
    if not all(value is None or isinstance(value, SharedTensor) for value in step.given[1:]):
        raise UnstackableError("limits of which each member has its own")
    limits = [value.name if isinstance(value, SharedTensor) else "" for value in step.given[1:]]
    return [_broadcast(whole, [step.input(0)], step.made, lambda names: whole.again(step.node, [*names, *limits])[0])]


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

AXIS_RULES: Mapping[str, StackingRule] = {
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
}


# Layers whose weights each member of a fold has its own of: products, convolutions, pools and norms.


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
