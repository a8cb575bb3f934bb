"""Layers whose weights each member of a fold has its own of."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn import functional

from ensemble_runtime.backends.torch.graph import freeze_module
from ensemble_runtime.engines.fusion.group import UnstackableError

# Tensors that each member of a fold has its own of, and how their axes meet those of what all share.


@dataclass(frozen=True, slots=True, eq=False)
class StackedTensor:
    """A tensor of each member, along a first axis of their own."""

    all: torch.Tensor

    @property
    def rank(self) -> int:
        """Axes of each member's."""
        return int(self.all.dim()) - 1


def _has_stacked(given: Any) -> bool:
    """Whether members have their own of it, or of a part."""
    return isinstance(given, StackedTensor) or (isinstance(given, list | tuple) and any(map(_has_stacked, given)))


def _shift_axis(axis: Any) -> Any:
    """An axis of each member's tensor as one of them all; from the end it is the same."""
    if axis is None:
        raise UnstackableError("an operator over all axes")
    if isinstance(axis, list):
        return list(map(_shift_axis, axis))
    return axis + 1 if axis >= 0 else axis


def _align(given: Sequence[Any]) -> list[Any]:
    """Tensors whose axes are matched from the end, with the members' in front of them all."""
    rank, kind = max(_rank(value) for value in given), _float_dtype(given)
    return [
        _expand_rank(_promote_scalar(value, kind), rank) if isinstance(value, StackedTensor) else value
        for value in given
    ]


def _float_dtype(given: Sequence[Any]) -> torch.dtype | None:
    """The floating-point type of what has axes."""
    tensors = (value.all if isinstance(value, StackedTensor) else value for value in given if _rank(value))
    return next((tensor.dtype for tensor in tensors if tensor.is_floating_point()), None)


def _promote_scalar(value: StackedTensor, kind: torch.dtype | None) -> StackedTensor:
    """A number of each member has the type of the tensor that it meets, as a number of all has."""
    return (
        value if value.rank or kind is None or not value.all.is_floating_point() else StackedTensor(value.all.to(kind))
    )


def _rank(value: Any) -> int:
    """Axes of a tensor, or of each member's."""
    if isinstance(value, StackedTensor):
        return value.rank
    return int(value.dim()) if isinstance(value, torch.Tensor) else 0


def _expand_rank(value: StackedTensor, rank: int) -> torch.Tensor:
    """With axes of length 1 between the members' and their own."""
    found = value.all
    for _ in range(rank - value.rank):
        found = found.unsqueeze(1)
    return found


def _as_stacked(value: Any, like: StackedTensor) -> torch.Tensor:
    """Each member's, also of what they share."""
    if isinstance(value, StackedTensor):
        return value.all
    found: torch.Tensor = value.unsqueeze(0).expand(like.all.shape[0], *[-1] * value.dim())
    return found


def _linear(x: Any, weight: Any, bias: Any = None) -> StackedTensor:
    if not isinstance(weight, StackedTensor):
        found = functional.linear(x.all if isinstance(x, StackedTensor) else x, weight)
        return StackedTensor(found) if bias is None else _add(StackedTensor(found), bias)
    matrices = weight.all
    if not isinstance(x, StackedTensor):  # one product of the rows and all members' weights
        shift = None if bias is None else _as_stacked(bias, weight).flatten()
        answers = functional.linear(x, matrices.flatten(0, 1), shift)
        return StackedTensor(answers.unflatten(-1, tuple(matrices.shape[:2])).movedim(-2, 0))
    rows = x.all if x.rank == 2 else x.all.flatten(1, -2) if x.rank > 2 else x.all.unsqueeze(1)
    turned = matrices.transpose(1, 2)
    found = torch.bmm(rows, turned) if bias is None else torch.baddbmm(_as_stacked(bias, weight)[:, None], rows, turned)
    if x.rank == 2:
        return StackedTensor(found)
    return StackedTensor(found.reshape([*(x.all.size(i) for i in range(x.rank)), matrices.size(1)]))


def _add(one: Any, other: Any) -> StackedTensor:
    return StackedTensor(torch.add(*_align([one, other])))


def _addmm(bias: Any, x: Any, weight: Any, beta: float = 1, alpha: float = 1) -> StackedTensor:
    if beta != 1 or alpha != 1:
        raise UnstackableError("addmm with factors")
    turned = StackedTensor(weight.all.transpose(1, 2)) if isinstance(weight, StackedTensor) else weight.t()
    return _linear(x, turned, bias)


def _matmul(one: Any, other: Any) -> StackedTensor:
    if min(_rank(one), _rank(other)) < 2:
        raise UnstackableError("a product of a matrix and a vector")
    if isinstance(other, StackedTensor) and other.rank == 2:
        return _linear(one, StackedTensor(other.all.transpose(1, 2)))
    return StackedTensor(torch.matmul(*_align([one, other])))


def _scale_and_shift(x: torch.Tensor, scale: Any, shift: Any, axes: int) -> StackedTensor:
    """Scaled and shifted by the members' own numbers, behind which so many axes follow."""

    def own(value: Any) -> torch.Tensor:
        found: torch.Tensor = value.all if isinstance(value, StackedTensor) else value.unsqueeze(0)
        for _ in range(axes):
            found = found.unsqueeze(-1)
        while found.dim() < x.dim():
            found = found.unsqueeze(1)
        return found

    if scale is None:
        return StackedTensor(x)
    return StackedTensor(x * own(scale) if shift is None else torch.addcmul(own(shift), x, own(scale)))


def _layer_norm(x: Any, shape: Any, scale: Any, shift: Any, eps: float, _: Any = None) -> StackedTensor:
    rows = x.all if isinstance(x, StackedTensor) else x.unsqueeze(0)
    return _scale_and_shift(functional.layer_norm(rows, shape, None, None, eps), scale, shift, 0)


def _group_norm(x: Any, groups: int, scale: Any, shift: Any, eps: float, _: Any = None) -> StackedTensor:
    rows = x.all if isinstance(x, StackedTensor) else x.unsqueeze(0)
    normal = functional.group_norm(rows.flatten(0, 1), groups, None, None, eps).reshape(rows.shape)
    return _scale_and_shift(normal, scale, shift, rows.dim() - 3)


def _batch_norm(
    x: Any, scale: Any, shift: Any, mean: Any, variance: Any, train: bool, _: float, eps: float, __: Any = None
) -> StackedTensor:
    if train:
        raise UnstackableError("a batch norm that trains")
    like = next(value for value in (x, scale, shift, mean, variance) if isinstance(value, StackedTensor))
    factor = torch.rsqrt(_as_stacked(variance, like) + eps)
    if scale is not None:
        factor = factor * _as_stacked(scale, like)
    offset = -_as_stacked(mean, like) * factor
    if shift is not None:
        offset = offset + _as_stacked(shift, like)
    rows = x.all if isinstance(x, StackedTensor) else x.unsqueeze(0)
    return _scale_and_shift(rows, StackedTensor(factor), StackedTensor(offset), rows.dim() - 3)


def _merge_channels(x: StackedTensor) -> torch.Tensor:
    """Images whose channels are those of all members: without a copy where a convolution has made them."""
    return x.all.movedim(0, 1).flatten(1, 2)


def _split_channels(images: torch.Tensor, like: StackedTensor) -> StackedTensor:
    """The same as each member's own."""
    return StackedTensor(images.unflatten(1, (like.all.shape[0], -1)).movedim(1, 0))


def _convolution(
    x: Any, weight: Any, bias: Any, stride: Any, padding: Any, dilation: Any, transposed: bool, _: Any, groups: int,
    *__: Any,
) -> StackedTensor:  # fmt: skip
    if transposed or not isinstance(weight, StackedTensor):
        raise UnstackableError("a convolution of another kind")
    kernels, own = weight.all.flatten(0, 1), None if bias is None else _as_stacked(bias, weight).flatten()
    if not isinstance(x, StackedTensor) and groups == 1:
        images = x
    else:
        images, groups = _merge_channels(StackedTensor(_as_stacked(x, weight))), groups * weight.all.shape[0]
    convolve = (functional.conv1d, functional.conv2d, functional.conv3d)[weight.rank - 3]
    return _split_channels(convolve(images, kernels, own, stride, padding, dilation, groups), weight)


def _convolve(x: Any, weight: Any, bias: Any, stride: Any, padding: Any, dilation: Any, groups: int) -> StackedTensor:
    return _convolution(x, weight, bias, stride, padding, dilation, False, None, groups)


def _attention(
    query: Any, key: Any, value: Any, mask: Any = None, dropout: float = 0, causal: bool = False, scale: Any = None,
    grouped: bool = False,
) -> StackedTensor:  # fmt: skip
    like = next(given for given in (query, key, value) if isinstance(given, StackedTensor))
    if like.rank != 4 or dropout:
        raise UnstackableError("attention of another kind")
    if mask is not None and _rank(mask) > 2:
        mask = _as_stacked(mask, like).flatten(0, 1)
    own = [_as_stacked(given, like).flatten(0, 1) for given in (query, key, value)]
    found = functional.scaled_dot_product_attention(
        own[0], own[1], own[2], mask, is_causal=causal, scale=scale, enable_gqa=grouped
    )
    return StackedTensor(found.unflatten(0, (like.all.shape[0], -1)))


def _embedding(table: Any, places: Any, *_: Any) -> StackedTensor:
    if isinstance(places, StackedTensor):
        raise UnstackableError("places that members look up for themselves")
    side_by_side = table.all.movedim(0, 1).flatten(1, 2)
    found = functional.embedding(places, side_by_side).unflatten(-1, (table.all.shape[0], -1))
    return StackedTensor(found.movedim(-2, 0))


def _lstm(
    x: Any, states: Any, weights: Any, biases: bool, layers: int, _: float, train: bool, both_ways: bool,
    rows_first: bool,
) -> list[Any]:  # fmt: skip
    """Step by step, the rows and states of all members at once."""
    if train or both_ways or not biases or len(weights) != 4 * layers or _rank(x) != 3:
        raise UnstackableError("an LSTM of another kind")
    last: list[list[torch.Tensor]] = [[], []]
    for layer in range(layers):
        of_rows, of_states, *shifts = weights[4 * layer : 4 * layer + 4]
        like = next(value for value in (of_rows, of_states, *shifts, x) if isinstance(value, StackedTensor))
        matrices = _as_stacked(of_states, like).transpose(1, 2)
        given = _linear(
            x,
            StackedTensor(_as_stacked(of_rows, like)),
            _add(*(StackedTensor(_as_stacked(shift, like)) for shift in shifts)),
        )
        steps = given.all.unbind(2 if rows_first else 1)
        hidden, cell = (_as_stacked(state, like).select(1, layer) for state in states)
        made = []
        for step in steps:
            gates = torch.baddbmm(step, hidden, matrices)
            entry, keep, new, out = gates.chunk(4, -1)
            cell = torch.addcmul(torch.sigmoid(keep) * cell, torch.sigmoid(entry), torch.tanh(new))
            hidden = torch.sigmoid(out) * torch.tanh(cell)
            made.append(hidden)
        x = StackedTensor(torch.stack(made, 2 if rows_first else 1))
        last[0].append(hidden)
        last[1].append(cell)
    return [x, *(StackedTensor(torch.stack(states, 1)) for states in last)]


_LAYER_RULES: Mapping[str, Callable[..., Any]] = {
    "linear": _linear,
    "addmm": _addmm,
    "matmul": _matmul,
    "mm": _matmul,
    "bmm": _matmul,
    "layer_norm": _layer_norm,
    "group_norm": _group_norm,
    "batch_norm": _batch_norm,
    "_convolution": _convolution,
    "conv1d": _convolve,
    "conv2d": _convolve,
    "conv3d": _convolve,
    "scaled_dot_product_attention": _attention,
    "embedding": _embedding,
    "lstm": _lstm,
}
"""By the names that torch has for them."""


# Operators of torch that move the numbers of all members of a fold, and compute none.


def _permute(x: StackedTensor, axes: Sequence[int]) -> StackedTensor:
    return StackedTensor(x.all.permute([0, *map(_shift_axis, axes)]))


def _reshape(x: StackedTensor, sizes: Sequence[Any]) -> StackedTensor:
    return StackedTensor(x.all.reshape([x.all.shape[0], *sizes]))


def _expand(x: StackedTensor, sizes: Sequence[Any], _: bool = False) -> StackedTensor:
    return StackedTensor(_expand_rank(x, len(sizes)).expand([x.all.shape[0], *sizes]))


def _repeat(x: StackedTensor, sizes: Sequence[Any]) -> StackedTensor:
    return StackedTensor(_expand_rank(x, len(sizes)).repeat([1, *sizes]))


def _pad(x: StackedTensor, sizes: Sequence[int], mode: str = "constant", value: float | None = None) -> StackedTensor:
    if mode != "constant":  # others count a tensor's axes
        raise UnstackableError("a border of another kind")
    return StackedTensor(functional.pad(x.all, sizes, mode, value))


def _roll(x: StackedTensor, by: Sequence[int], axes: Sequence[int]) -> StackedTensor:
    if not axes:
        raise UnstackableError("an operator over all axes")
    return StackedTensor(x.all.roll(by, _shift_axis(axes)))


def _gather(x: Any, axis: int, places: Any, _: bool = False) -> StackedTensor:
    like = next(value for value in (x, places) if isinstance(value, StackedTensor))
    return StackedTensor(torch.gather(_as_stacked(x, like), _shift_axis(axis), _as_stacked(places, like)))


def _index(x: Any, places: Sequence[Any]) -> StackedTensor:
    told = [place is not None for place in places]
    if _has_stacked(places) or told != sorted(told, reverse=told[0]):  # else what is found stands before the members
        raise UnstackableError("an index of another kind")
    found: torch.Tensor = torch.ops.aten.index(x.all, [None, *places])
    return StackedTensor(found)


def _cat(parts: Sequence[Any], axis: int = 0) -> StackedTensor:
    like = next(part for part in parts if isinstance(part, StackedTensor))
    return StackedTensor(torch.cat([_as_stacked(part, like) for part in parts], _shift_axis(axis)))


def _stack(parts: Sequence[Any], axis: int = 0) -> StackedTensor:
    like = next(part for part in parts if isinstance(part, StackedTensor))
    return StackedTensor(torch.stack([_as_stacked(part, like) for part in parts], _shift_axis(axis)))


_SHAPE_RULES: Mapping[str, Callable[..., Any]] = {
    "gather": _gather,
    "index": _index,
    "pad": _pad,
    "permute": _permute,
    "repeat": _repeat,
    "roll": _roll,
    "view": _reshape,
    "reshape": _reshape,
    "_unsafe_view": _reshape,
    "expand": _expand,
    "cat": _cat,
    "stack": _stack,
}
"""By the names that torch has for them."""


# Operators of torch on tensors that each member of a fold has its own of: one call for all of them.
#
# What is not known here is refused; members that need it are computed one by one.


_AXIS_OPS = {
    "amax", "amin", "argmax", "argmin", "chunk", "cumsum", "flatten", "glu", "log_softmax", "logsumexp", "mean",
    "narrow", "select", "slice", "softmax", "split", "split_with_sizes", "squeeze", "sum", "transpose", "unbind",
    "unflatten", "unsqueeze",
}  # fmt: skip
"""Operators along axes that they are told."""
_AXIS_ARGUMENTS = {"dim", "dim0", "dim1", "start_dim", "end_dim"}
"""What their schemas call these."""
_ELEMENTWISE_OPS = {
    "__and__", "__or__", "abs", "add", "clamp", "clamp_min", "clone", "cos", "div", "elu", "eq", "erf", "exp", "ge",
    "gelu", "gt", "hardsigmoid", "hardswish", "hardtanh", "le", "leaky_relu", "log", "lt", "masked_fill", "maximum",
    "minimum", "mish", "mul", "ne", "neg", "pow", "reciprocal", "relu", "relu6", "rsqrt", "rsub", "sigmoid", "silu",
    "sin", "softplus", "sqrt", "square", "sub", "tanh", "to", "where",
}  # fmt: skip
_IDENTITY_OPS = {"contiguous", "detach", "dropout", "alias", "feature_dropout"}
"""Of use where memory or training is concerned."""
_POOLING_OPS = {"adaptive_avg_pool1d", "adaptive_avg_pool2d", "avg_pool1d", "avg_pool2d", "max_pool1d", "max_pool2d"}


def _unstack(answer: Any, count: int) -> Sequence[torch.Tensor]:
    """Each member's tensor."""
    return answer.all.unbind(0) if isinstance(answer, StackedTensor) else [answer] * count


def _stacked_operator(name: str, arguments: Sequence[str], schema: Any) -> Callable[[list[Any]], Any]:
    """An operator that computes what all members share, or for each what it has its own of.

    Raises:
        UnstackableError: it does not exist outside of TorchScript.
    """
    # One that writes into its input would do so for others that read it.
    plain = name if name.endswith("__") else name.removesuffix("_")
    packet: Any = getattr(torch.ops.aten, plain, None)
    overload = getattr(packet, schema.overload_name or "default", None)
    if name == "size":
        return _size
    if overload is None:
        raise UnstackableError(name)
    named = [argument.name for argument in schema.arguments if argument.kwarg_only]
    count = len(arguments) - len(named)
    numbers = ["Tensor" not in str(argument.type) for argument in schema.arguments]

    def call(given: Sequence[Any]) -> Any:
        given = [_to_scalar(value) if fixed else value for value, fixed in zip(given, numbers, strict=True)]
        return overload(*given[:count], **dict(zip(named, given[count:], strict=True)))

    def compute(given: list[Any]) -> Any:
        if not any(map(_has_stacked, given)):
            return _SIZE_TRACING_OPS[plain](*given) if plain in _SIZE_TRACING_OPS else call(given)
        if plain in _RULES:
            return _RULES[plain](*given)
        if plain in _IDENTITY_OPS:
            return given[0]
        if plain in _ELEMENTWISE_OPS:
            if any(fixed and isinstance(value, StackedTensor) for value, fixed in zip(given, numbers, strict=True)):
                first, *others = _align(given)  # what takes a number has a sibling that takes a tensor of them
                return StackedTensor(packet(first, **dict(zip(arguments[1:], others, strict=True))))
            return StackedTensor(call(_align(given)))
        if plain in _AXIS_OPS and isinstance(given[0], StackedTensor):
            return _call_along_axes(call, arguments, given)
        if plain in _POOLING_OPS:
            return _split_channels(call([_merge_channels(given[0]), *given[1:]]), given[0])
        raise UnstackableError(plain)

    return compute


def _to_scalar(value: Any) -> Any:
    """A size as a trace has it; whoever traces sees to it that it is the same whatever the rows."""
    if isinstance(value, list):
        return list(map(_to_scalar, value))
    return value.item() if isinstance(value, torch.Tensor) else value


def _size(given: Sequence[Any]) -> Any:
    tensor, axis = given
    return tensor.all.size(_shift_axis(axis)) if isinstance(tensor, StackedTensor) else tensor.size(axis)


def _call_along_axes(call: Callable[[Sequence[Any]], Any], arguments: Sequence[str], given: Sequence[Any]) -> Any:
    if not _AXIS_ARGUMENTS & set(arguments):
        raise UnstackableError("an operator over all axes")
    moved = (
        _shift_axis(value) if name in _AXIS_ARGUMENTS else value for name, value in zip(arguments, given, strict=True)
    )
    found = call([value.all if isinstance(value, StackedTensor) else value for value in moved])
    return list(map(StackedTensor, found)) if isinstance(found, list | tuple) else StackedTensor(found)


_DTYPES: Mapping[int, torch.dtype] = {
    3: torch.int32, 4: torch.int64, 5: torch.float16, 6: torch.float32, 7: torch.float64, 11: torch.bool,
    15: torch.bfloat16,
}  # fmt: skip


def _dtype(kind: int | None) -> torch.dtype | None:
    """A datatype by TorchScript's number."""
    return None if kind is None else _DTYPES[kind]


_RULES: Mapping[str, Callable[..., Any]] = {**_LAYER_RULES, **_SHAPE_RULES}
_SIZE_TRACING_OPS: Mapping[str, Callable[..., Any]] = {
    "arange": lambda *given: torch.arange(*given[:-4], dtype=_dtype(given[-4]), device=given[-2]),
    "view": lambda x, sizes: x.view(sizes),
    "reshape": lambda x, sizes: x.reshape(sizes),
    "expand": lambda x, sizes, *_: x.expand(sizes),
    "zeros": lambda sizes, kind=None, _=None, device=None, *__: torch.zeros(sizes, dtype=_dtype(kind), device=device),
}
"""Given sizes that a trace has to follow, which is only done by these ways to call them."""


# The torch members of a fold as one graph whose weights have one more axis: an operator computes for all of them.
#
# A small operator costs its call, not its numbers: what a library does for one small member, it does as soon for five.


_SIZE_ARITHMETIC: Mapping[str, Callable[..., Any]] = {
    "add": operator.add,
    "sub": operator.sub,
    "mul": operator.mul,
    "neg": operator.neg,
    "floordiv": operator.floordiv,
}
"""What sizes are computed with: while a graph is traced they are no numbers, but tensors that stand for one."""
_CONTAINERS = {"prim::ListConstruct": list, "prim::TupleConstruct": tuple}
_UNPACK_OPS = {"prim::ListUnpack", "prim::TupleUnpack"}


@dataclass(frozen=True, slots=True)
class _Value:
    """What a step before has computed."""

    name: str


@dataclass(frozen=True, slots=True)
class _Step:
    """An operator of all members' graphs."""

    compute: Callable[[list[Any]], Any]
    given: tuple[Any, ...]
    """Values and constants."""
    made: tuple[str, ...]
    """Names of what it computes."""


class StackedModule(torch.nn.Module):  # type: ignore[misc]  # torch has no types here
    """Computes members of one architecture at once: the tensors of the first one, then those of the next."""

    def __init__(self, scripts: Sequence[torch.jit.ScriptModule], places: Sequence[int], device: torch.device) -> None:
        """Read the members' graphs.

        Args:
            scripts: On cores.
            places: Of the tensors that each of them answers those that are wanted.
            device: Where they are to be computed.

        Raises:
            UnstackableError: they are not alike, or hold what is not known here.
        """
        super().__init__()
        graphs = [freeze_module(script).graph for script in scripts]
        self._count = len(graphs)
        self._given = [value.debugName() for value in graphs[0].inputs()][1:]
        self._steps, self._answers = _build_steps(graphs, device)
        self._places = places

    def forward(self, *inputs: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Compute them."""
        values: dict[str, Any] = dict(zip(self._given, inputs, strict=True))
        for step in self._steps:
            found = step.compute([_resolve(values, given) for given in step.given])
            values |= zip(step.made, found if len(step.made) > 1 else [found], strict=True)
        answers = [answer for given in self._answers for answer in _flatten(_resolve(values, given))]
        wanted = [_unstack(answers[place], self._count) for place in self._places]
        return tuple(answer[i] for i in range(self._count) for answer in wanted)


def _resolve(values: Mapping[str, Any], given: Any) -> Any:
    return values[given.name] if isinstance(given, _Value) else given


def _flatten(answer: Any) -> Iterator[Any]:
    if isinstance(answer, list | tuple):
        for part in answer:
            yield from _flatten(part)
    else:
        yield answer


def _build_steps(graphs: Sequence[Any], device: torch.device) -> tuple[list[_Step], list[Any]]:
    """What the graphs have in common, step by step, and what they answer."""
    names: list[dict[str, str]] = [{} for _ in graphs]
    """Of each graph: what its values are called in the first one."""
    constants: list[dict[str, Any]] = [{} for _ in graphs]
    nodes: list[list[Any]] = [[] for _ in graphs]
    for own, known, found, graph in zip(names, constants, nodes, graphs, strict=True):
        own |= zip(_names(graph.inputs()), _names(graphs[0].inputs()), strict=True)
        for node in graph.nodes():
            if node.kind() == "prim::Constant":
                known[node.output().debugName()] = node.output().toIValue()
            else:
                found.append(node)
    if len(set(map(len, nodes))) > 1:
        raise UnstackableError("graphs of several lengths")

    stacks: dict[tuple[int, ...], Any] = {}

    def given(values: Sequence[Any]) -> Any:
        """What the graphs read in one place."""
        called = [value.debugName() for value in values]
        if all(name in known for name, known in zip(called, constants, strict=True)):
            each = [known[name] for name, known in zip(called, constants, strict=True)]
            key = tuple(map(id, each))
            if key not in stacks:  # a weight may be read in several places
                stacks[key] = _stack_constants(each, device)
            return stacks[key]
        places = {own.get(name) for name, own in zip(called, names, strict=True)}
        if len(places) > 1 or None in places:
            raise UnstackableError("graphs that are not alike")
        return _Value(places.pop() or "")

    steps = []
    for alike in zip(*nodes, strict=True):
        first = alike[0]
        if len({node.kind() for node in alike}) > 1:
            raise UnstackableError("graphs of several operators")
        made = _names(first.outputs())
        for node, own in zip(alike, names, strict=True):
            own |= zip(_names(node.outputs()), made, strict=True)
        inputs = zip(*(node.inputs() for node in alike), strict=True)
        steps.append(_Step(_node_function(first), tuple(map(given, inputs)), tuple(made)))
    return steps, [given(answers) for answers in zip(*(graph.outputs() for graph in graphs), strict=True)]


def _names(values: Any) -> list[str]:
    return [value.debugName() for value in values]


def _stack_constants(each: Sequence[Any], device: torch.device) -> Any:
    """The constants of all members as one: weights side by side, and what they have in common as it is.

    Weights are each member's own even if they are equal: what copies of a member cost is to hold for others.
    """
    first = each[0]
    if len(each) == 1:  # a graph that is only to be traced again
        return device if isinstance(first, torch.device) else first
    if isinstance(first, torch.Tensor):
        if any(tensor.shape != first.shape for tensor in each):
            raise UnstackableError("weights of several shapes")
        alike = all(torch.equal(first, tensor) for tensor in each)
        if first.is_floating_point() and (first.dim() or not alike):
            return StackedTensor(torch.stack(list(each)).to(device))
        if not alike:
            raise UnstackableError("constants that differ")
        return first.to(device) if first.dim() else first  # what is computed with sizes stays on the host
    if isinstance(first, list) and any(isinstance(part, torch.Tensor) for part in first):
        return [_stack_constants(parts, device) for parts in zip(*each, strict=True)]
    if isinstance(first, float) and any(constant != first for constant in each):
        return StackedTensor(torch.tensor(each, device=device))
    if any(constant != first for constant in each):
        raise UnstackableError("constants that differ")
    return device if isinstance(first, torch.device) else first


def _node_function(node: Any) -> Callable[[list[Any]], Any]:
    """What computes a node of values that all members share, and of those that each has its own of."""
    kind = node.kind()
    if kind in _CONTAINERS:
        return _CONTAINERS[kind]
    if kind in _UNPACK_OPS:
        return lambda given: given[0]
    if kind == "aten::__getitem__":
        return lambda given: given[0][given[1]]
    if kind == "prim::NumToTensor":
        return lambda given: given[0] if isinstance(given[0], torch.Tensor) else torch.tensor(given[0])
    if kind in {"aten::Int", "aten::ScalarImplicit"}:
        return lambda given: given[0] if torch.jit.is_tracing() else given[0].item()
    if not kind.startswith("aten::"):
        raise UnstackableError(kind)
    schema = torch._C.parse_schema(node.schema())
    name = kind.removeprefix("aten::")
    if schema.overload_name == "int" and name in _SIZE_ARITHMETIC:
        return lambda given: _SIZE_ARITHMETIC[name](*given)
    return _stacked_operator(name, [argument.name for argument in schema.arguments], schema)
