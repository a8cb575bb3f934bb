"""Operators without weights on tensors that each member of a fold has its own of: elementwise ones, and along axes."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from ensemble_runtime.members.fold.stacked_onnx.elementwise import _broadcast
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
from ensemble_runtime.members.fold.stacked_onnx.step import NodeContext, StackingRule, constant_integers, constant_value
from ensemble_runtime.members.fold.unstackable import UnstackableError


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
