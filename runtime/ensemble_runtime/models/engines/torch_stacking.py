"""Stacks TorchScript graphs of one architecture into one module, in which each operator computes for all members.

The cost of a small operator is mostly call overhead, so one call for five members takes about as long as one call for
one. Weights get a leading member axis. Graphs with unsupported operators are rejected.

Given a single graph, the module only replays it, which `torch_onnx` uses to retrace a model for export.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.nn import functional

from ensemble_runtime.models.backends.torch.graph import freeze_module
from ensemble_runtime.models.engines.base import UnstackableError


@dataclass(frozen=True, slots=True, eq=False)
class StackedTensor:
    """One tensor for each member, stacked on a leading axis."""

    all: torch.Tensor

    @property
    def rank(self) -> int:
        return int(self.all.dim()) - 1


def _has_stacked(args: Any) -> bool:
    """Return whether a value is a stacked tensor or contains one."""
    return isinstance(args, StackedTensor) or (isinstance(args, list | tuple) and any(map(_has_stacked, args)))


def _shift_axis(axis: Any) -> Any:
    """Map an axis of a member's tensor to the stacked tensor. Negative axes are unchanged."""
    if axis is None:
        raise UnstackableError("cannot fuse an operator over all axes")
    if isinstance(axis, list):
        return list(map(_shift_axis, axis))
    return axis + 1 if axis >= 0 else axis


def _align(args: Sequence[Any]) -> list[Any]:
    """Return the operands ready for broadcasting, with the member axis ahead of all other axes."""
    rank, kind = max(_rank(value) for value in args), _float_dtype(args)
    return [
        _expand_rank(_promote_scalar(value, kind), rank) if isinstance(value, StackedTensor) else value
        for value in args
    ]


def _float_dtype(args: Sequence[Any]) -> torch.dtype | None:
    """Return the floating-point dtype of the non-scalar operands."""
    tensors = (value.all if isinstance(value, StackedTensor) else value for value in args if _rank(value))
    return next((tensor.dtype for tensor in tensors if tensor.is_floating_point()), None)


def _promote_scalar(value: StackedTensor, kind: torch.dtype | None) -> StackedTensor:
    """Cast a per-member scalar to the other operand's dtype, as torch does for ordinary scalars."""
    return (
        value if value.rank or kind is None or not value.all.is_floating_point() else StackedTensor(value.all.to(kind))
    )


def _rank(value: Any) -> int:
    """Return the rank of a tensor, or of one member's tensor."""
    if isinstance(value, StackedTensor):
        return value.rank
    return int(value.dim()) if isinstance(value, torch.Tensor) else 0


def _expand_rank(value: StackedTensor, rank: int) -> torch.Tensor:
    """Insert axes of length 1 after the member axis, up to a rank."""
    result = value.all
    for _ in range(rank - value.rank):
        result = result.unsqueeze(1)
    return result


def _as_stacked(value: Any, like: StackedTensor) -> torch.Tensor:
    """Return a value with a member axis. A shared tensor is expanded."""
    if isinstance(value, StackedTensor):
        return value.all
    result: torch.Tensor = value.unsqueeze(0).expand(like.all.shape[0], *[-1] * value.dim())
    return result


def _linear(x: Any, weight: Any, bias: Any = None) -> StackedTensor:
    if not isinstance(weight, StackedTensor):
        result = functional.linear(x.all if isinstance(x, StackedTensor) else x, weight)
        return StackedTensor(result) if bias is None else _add(StackedTensor(result), bias)
    matrices = weight.all
    if not isinstance(x, StackedTensor):  # one product with the concatenated weights
        shift = None if bias is None else _as_stacked(bias, weight).flatten()
        outputs = functional.linear(x, matrices.flatten(0, 1), shift)
        return StackedTensor(outputs.unflatten(-1, tuple(matrices.shape[:2])).movedim(-2, 0))
    rows = x.all if x.rank == 2 else x.all.flatten(1, -2) if x.rank > 2 else x.all.unsqueeze(1)
    transposed_weights = matrices.transpose(1, 2)
    result = (
        torch.bmm(rows, transposed_weights)
        if bias is None
        else torch.baddbmm(_as_stacked(bias, weight)[:, None], rows, transposed_weights)
    )
    if x.rank == 2:
        return StackedTensor(result)
    return StackedTensor(result.reshape([*(x.all.size(i) for i in range(x.rank)), matrices.size(1)]))


def _add(one: Any, other: Any) -> StackedTensor:
    return StackedTensor(torch.add(*_align([one, other])))


def _addmm(bias: Any, x: Any, weight: Any, beta: float = 1, alpha: float = 1) -> StackedTensor:
    if beta != 1 or alpha != 1:
        raise UnstackableError("cannot fuse addmm with scale factors")
    transposed_weights = StackedTensor(weight.all.transpose(1, 2)) if isinstance(weight, StackedTensor) else weight.t()
    return _linear(x, transposed_weights, bias)


def _matmul(one: Any, other: Any) -> StackedTensor:
    if min(_rank(one), _rank(other)) < 2:
        raise UnstackableError("cannot fuse a matrix-vector product")
    if isinstance(other, StackedTensor) and other.rank == 2:
        return _linear(one, StackedTensor(other.all.transpose(1, 2)))
    return StackedTensor(torch.matmul(*_align([one, other])))


def _scale_and_shift(x: torch.Tensor, scale: Any, shift: Any, axes: int) -> StackedTensor:
    """Apply each member's scale and shift, whose axes are followed by `axes` more axes in the input."""

    def per_member(value: Any) -> torch.Tensor:
        result: torch.Tensor = value.all if isinstance(value, StackedTensor) else value.unsqueeze(0)
        for _ in range(axes):
            result = result.unsqueeze(-1)
        while result.dim() < x.dim():
            result = result.unsqueeze(1)
        return result

    if scale is None:
        return StackedTensor(x)
    return StackedTensor(
        x * per_member(scale) if shift is None else torch.addcmul(per_member(shift), x, per_member(scale))
    )


def _layer_norm(x: Any, shape: Any, scale: Any, shift: Any, eps: float, _: Any = None) -> StackedTensor:
    rows = x.all if isinstance(x, StackedTensor) else x.unsqueeze(0)
    return _scale_and_shift(functional.layer_norm(rows, shape, None, None, eps), scale, shift, 0)


def _group_norm(x: Any, groups: int, scale: Any, shift: Any, eps: float, _: Any = None) -> StackedTensor:
    rows = x.all if isinstance(x, StackedTensor) else x.unsqueeze(0)
    normalized = functional.group_norm(rows.flatten(0, 1), groups, None, None, eps).reshape(rows.shape)
    return _scale_and_shift(normalized, scale, shift, rows.dim() - 3)


def _batch_norm(
    x: Any, scale: Any, shift: Any, mean: Any, variance: Any, train: bool, _: float, eps: float, __: Any = None
) -> StackedTensor:
    if train:
        raise UnstackableError("cannot fuse batch normalization in training mode")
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
    """Concatenate the members' channels. The output of a convolution needs no copy."""
    return x.all.movedim(0, 1).flatten(1, 2)


def _split_channels(images: torch.Tensor, like: StackedTensor) -> StackedTensor:
    """Split concatenated channels into a stacked tensor."""
    return StackedTensor(images.unflatten(1, (like.all.shape[0], -1)).movedim(1, 0))


def _convolution(
    x: Any, weight: Any, bias: Any, stride: Any, padding: Any, dilation: Any, transposed: bool, _: Any, groups: int,
    *__: Any,
) -> StackedTensor:  # fmt: skip
    if transposed or not isinstance(weight, StackedTensor):
        raise UnstackableError("cannot fuse this kind of convolution")
    kernels, per_member = weight.all.flatten(0, 1), None if bias is None else _as_stacked(bias, weight).flatten()
    if not isinstance(x, StackedTensor) and groups == 1:
        images = x
    else:
        images, groups = _merge_channels(StackedTensor(_as_stacked(x, weight))), groups * weight.all.shape[0]
    convolve = (functional.conv1d, functional.conv2d, functional.conv3d)[weight.rank - 3]
    return _split_channels(convolve(images, kernels, per_member, stride, padding, dilation, groups), weight)


def _convolve(x: Any, weight: Any, bias: Any, stride: Any, padding: Any, dilation: Any, groups: int) -> StackedTensor:
    return _convolution(x, weight, bias, stride, padding, dilation, False, None, groups)


def _attention(
    query: Any, key: Any, value: Any, mask: Any = None, dropout: float = 0, causal: bool = False, scale: Any = None,
    grouped: bool = False,
) -> StackedTensor:  # fmt: skip
    like = next(args for args in (query, key, value) if isinstance(args, StackedTensor))
    if like.rank != 4 or dropout:
        raise UnstackableError("cannot fuse this kind of attention")
    if mask is not None and _rank(mask) > 2:
        mask = _as_stacked(mask, like).flatten(0, 1)
    per_member = [_as_stacked(args, like).flatten(0, 1) for args in (query, key, value)]
    result = functional.scaled_dot_product_attention(
        per_member[0], per_member[1], per_member[2], mask, is_causal=causal, scale=scale, enable_gqa=grouped
    )
    return StackedTensor(result.unflatten(0, (like.all.shape[0], -1)))


def _embedding(table: Any, indices: Any, *_: Any) -> StackedTensor:
    if isinstance(indices, StackedTensor):
        raise UnstackableError("cannot fuse a lookup whose indices differ between members")
    concatenated = table.all.movedim(0, 1).flatten(1, 2)
    result = functional.embedding(indices, concatenated).unflatten(-1, (table.all.shape[0], -1))
    return StackedTensor(result.movedim(-2, 0))


def _lstm(
    x: Any, states: Any, weights: Any, biases: bool, layers: int, _: float, train: bool, bidirectional: bool,
    batch_first: bool,
) -> list[Any]:  # fmt: skip
    """Run an LSTM step by step, for all members at once."""
    if train or bidirectional or not biases or len(weights) != 4 * layers or _rank(x) != 3:
        raise UnstackableError("cannot fuse this kind of LSTM")
    last: list[list[torch.Tensor]] = [[], []]
    for layer in range(layers):
        input_weights, hidden_weights, *shifts = weights[4 * layer : 4 * layer + 4]
        like = next(value for value in (input_weights, hidden_weights, *shifts, x) if isinstance(value, StackedTensor))
        matrices = _as_stacked(hidden_weights, like).transpose(1, 2)
        args = _linear(
            x,
            StackedTensor(_as_stacked(input_weights, like)),
            _add(*(StackedTensor(_as_stacked(shift, like)) for shift in shifts)),
        )
        steps = args.all.unbind(2 if batch_first else 1)
        hidden, cell = (_as_stacked(state, like).select(1, layer) for state in states)
        produced = []
        for step in steps:
            gates = torch.baddbmm(step, hidden, matrices)
            input_gate, forget_gate, cell_gate, output_gate = gates.chunk(4, -1)
            cell = torch.addcmul(torch.sigmoid(forget_gate) * cell, torch.sigmoid(input_gate), torch.tanh(cell_gate))
            hidden = torch.sigmoid(output_gate) * torch.tanh(cell)
            produced.append(hidden)
        x = StackedTensor(torch.stack(produced, 2 if batch_first else 1))
        last[0].append(hidden)
        last[1].append(cell)
    return [x, *(StackedTensor(torch.stack(states, 1)) for states in last)]


def _permute(x: StackedTensor, axes: Sequence[int]) -> StackedTensor:
    return StackedTensor(x.all.permute([0, *map(_shift_axis, axes)]))


def _reshape(x: StackedTensor, sizes: Sequence[Any]) -> StackedTensor:
    return StackedTensor(x.all.reshape([x.all.shape[0], *sizes]))


def _expand(x: StackedTensor, sizes: Sequence[Any], _: bool = False) -> StackedTensor:
    return StackedTensor(_expand_rank(x, len(sizes)).expand([x.all.shape[0], *sizes]))


def _repeat(x: StackedTensor, sizes: Sequence[Any]) -> StackedTensor:
    return StackedTensor(_expand_rank(x, len(sizes)).repeat([1, *sizes]))


def _pad(x: StackedTensor, sizes: Sequence[int], mode: str = "constant", value: float | None = None) -> StackedTensor:
    if mode != "constant":  # other modes depend on the tensor's rank
        raise UnstackableError("cannot fuse this kind of padding")
    return StackedTensor(functional.pad(x.all, sizes, mode, value))


def _roll(x: StackedTensor, by: Sequence[int], axes: Sequence[int]) -> StackedTensor:
    if not axes:
        raise UnstackableError("cannot fuse an operator over all axes")
    return StackedTensor(x.all.roll(by, _shift_axis(axes)))


def _gather(x: Any, axis: int, indices: Any, _: bool = False) -> StackedTensor:
    like = next(value for value in (x, indices) if isinstance(value, StackedTensor))
    return StackedTensor(torch.gather(_as_stacked(x, like), _shift_axis(axis), _as_stacked(indices, like)))


def _index(x: Any, indices: Sequence[Any]) -> StackedTensor:
    is_indexed = [index is not None for index in indices]
    # After other indexing, the result axes would precede the member axis.
    if _has_stacked(indices) or is_indexed != sorted(is_indexed, reverse=is_indexed[0]):
        raise UnstackableError("cannot fuse this kind of indexing")
    result: torch.Tensor = torch.ops.aten.index(x.all, [None, *indices])
    return StackedTensor(result)


def _join(join: Callable[..., torch.Tensor], parts: Sequence[Any], axis: int = 0) -> StackedTensor:
    like = next(part for part in parts if isinstance(part, StackedTensor))
    return StackedTensor(join([_as_stacked(part, like) for part in parts], _shift_axis(axis)))


_RULES: Mapping[str, Callable[..., Any]] = {
    **dict.fromkeys(("matmul", "mm", "bmm"), _matmul),
    **dict.fromkeys(("conv1d", "conv2d", "conv3d"), _convolve),
    **dict.fromkeys(("view", "reshape", "_unsafe_view"), _reshape),
    "_convolution": _convolution,
    "addmm": _addmm,
    "batch_norm": _batch_norm,
    "cat": partial(_join, torch.cat),
    "embedding": _embedding,
    "expand": _expand,
    "gather": _gather,
    "group_norm": _group_norm,
    "index": _index,
    "layer_norm": _layer_norm,
    "linear": _linear,
    "lstm": _lstm,
    "pad": _pad,
    "permute": _permute,
    "repeat": _repeat,
    "roll": _roll,
    "scaled_dot_product_attention": _attention,
    "stack": partial(_join, torch.stack),
}
"""The rules for layers with weights and for shape and indexing operators, by ATen operator name."""


_AXIS_OPS = {
    "amax", "amin", "argmax", "argmin", "chunk", "cumsum", "flatten", "glu", "log_softmax", "logsumexp", "mean",
    "narrow", "select", "slice", "softmax", "split", "split_with_sizes", "squeeze", "sum", "transpose", "unbind",
    "unflatten", "unsqueeze",
}  # fmt: skip
"""Operators that take axes as arguments."""
_AXIS_ARGUMENTS = {"dim", "dim0", "dim1", "start_dim", "end_dim"}
"""The names of those arguments in the schemas."""
_ELEMENTWISE_OPS = {
    "__and__", "__or__", "abs", "add", "clamp", "clamp_min", "clone", "cos", "div", "elu", "eq", "erf", "exp", "ge",
    "gelu", "gt", "hardsigmoid", "hardswish", "hardtanh", "le", "leaky_relu", "log", "lt", "masked_fill", "maximum",
    "minimum", "mish", "mul", "ne", "neg", "pow", "reciprocal", "relu", "relu6", "rsqrt", "rsub", "sigmoid", "silu",
    "sin", "softplus", "sqrt", "square", "sub", "tanh", "to", "where",
}  # fmt: skip
_IDENTITY_OPS = {"contiguous", "detach", "dropout", "alias", "feature_dropout"}
"""Operators that affect only memory layout or training."""
_POOLING_OPS = {"adaptive_avg_pool1d", "adaptive_avg_pool2d", "avg_pool1d", "avg_pool2d", "max_pool1d", "max_pool2d"}


def _unstack(output: Any, count: int) -> Sequence[torch.Tensor]:
    return output.all.unbind(0) if isinstance(output, StackedTensor) else [output] * count


def _stacked_operator(name: str, arguments: Sequence[str], schema: Any) -> Callable[[list[Any]], Any]:
    """Return a function that applies an operator to shared or stacked values.

    Raises:
        UnstackableError: The operator exists only in TorchScript.
    """
    # An in-place operator would modify an input that other nodes read.
    base_name = name if name.endswith("__") else name.removesuffix("_")
    packet: Any = getattr(torch.ops.aten, base_name, None)
    overload = getattr(packet, schema.overload_name or "default", None)
    if name == "size":
        return _size
    if overload is None:
        raise UnstackableError(name)
    named = [argument.name for argument in schema.arguments if argument.kwarg_only]
    count = len(arguments) - len(named)
    is_scalar = ["Tensor" not in str(argument.type) for argument in schema.arguments]

    def call(args: Sequence[Any]) -> Any:
        args = [
            _to_scalar(value) if takes_scalar else value for value, takes_scalar in zip(args, is_scalar, strict=True)
        ]
        return overload(*args[:count], **dict(zip(named, args[count:], strict=True)))

    def compute(args: list[Any]) -> Any:
        if not any(map(_has_stacked, args)):
            return _SIZE_TRACING_OPS[base_name](*args) if base_name in _SIZE_TRACING_OPS else call(args)
        if base_name in _RULES:
            return _RULES[base_name](*args)
        if base_name in _IDENTITY_OPS:
            return args[0]
        if base_name in _ELEMENTWISE_OPS:
            if any(
                takes_scalar and isinstance(value, StackedTensor)
                for value, takes_scalar in zip(args, is_scalar, strict=True)
            ):
                first, *others = _align(args)  # the scalar overload has a tensor counterpart
                return StackedTensor(packet(first, **dict(zip(arguments[1:], others, strict=True))))
            return StackedTensor(call(_align(args)))
        if base_name in _AXIS_OPS and isinstance(args[0], StackedTensor):
            return _call_along_axes(call, arguments, args)
        if base_name in _POOLING_OPS:
            return _split_channels(call([_merge_channels(args[0]), *args[1:]]), args[0])
        raise UnstackableError(base_name)

    return compute


def _to_scalar(value: Any) -> Any:
    """Convert a traced size to a number. The caller ensures that it does not depend on the batch size."""
    if isinstance(value, list):
        return list(map(_to_scalar, value))
    return value.item() if isinstance(value, torch.Tensor) else value


def _size(args: Sequence[Any]) -> Any:
    tensor, axis = args
    return tensor.all.size(_shift_axis(axis)) if isinstance(tensor, StackedTensor) else tensor.size(axis)


def _call_along_axes(call: Callable[[Sequence[Any]], Any], arguments: Sequence[str], args: Sequence[Any]) -> Any:
    if not _AXIS_ARGUMENTS & set(arguments):
        raise UnstackableError("cannot fuse an operator over all axes")
    moved = (
        _shift_axis(value) if name in _AXIS_ARGUMENTS else value for name, value in zip(arguments, args, strict=True)
    )
    result = call([value.all if isinstance(value, StackedTensor) else value for value in moved])
    return list(map(StackedTensor, result)) if isinstance(result, list | tuple) else StackedTensor(result)


_DTYPES: Mapping[int, torch.dtype] = {
    3: torch.int32, 4: torch.int64, 5: torch.float16, 6: torch.float32, 7: torch.float64, 11: torch.bool,
    15: torch.bfloat16,
}  # fmt: skip


def _dtype(kind: int | None) -> torch.dtype | None:
    return None if kind is None else _DTYPES[kind]


_SIZE_TRACING_OPS: Mapping[str, Callable[..., Any]] = {
    "arange": lambda *args: torch.arange(*args[:-4], dtype=_dtype(args[-4]), device=args[-2]),
    "view": torch.Tensor.view,
    "reshape": torch.Tensor.reshape,
    "expand": lambda x, sizes, *_: x.expand(sizes),
    "zeros": lambda sizes, kind=None, _=None, device=None, *__: torch.zeros(sizes, dtype=_dtype(kind), device=device),
}
"""Operators with size arguments. A trace keeps the sizes dynamic only if they are called like this."""


_SIZE_ARITHMETIC: Mapping[str, Callable[..., Any]] = {
    "add": operator.add,
    "sub": operator.sub,
    "mul": operator.mul,
    "neg": operator.neg,
    "floordiv": operator.floordiv,
}
"""Integer arithmetic on sizes, which are tensors during tracing."""
_CONTAINERS = {"prim::ListConstruct": list, "prim::TupleConstruct": tuple}
_UNPACK_OPS = {"prim::ListUnpack", "prim::TupleUnpack"}


@dataclass(frozen=True, slots=True)
class _Value:
    """A reference to the output of an earlier step."""

    name: str


@dataclass(frozen=True, slots=True)
class _Step:
    """An operator that all members' graphs have."""

    compute: Callable[[list[Any]], Any]
    args: tuple[Any, ...]
    """The inputs: references and constants."""
    produced: tuple[str, ...]
    """The names of the outputs."""


class StackedModule(torch.nn.Module):  # type: ignore[misc]  # torch has no types here
    """Computes all members at once, and returns the outputs of the first, then those of the next."""

    def __init__(self, scripts: Sequence[torch.jit.ScriptModule], indices: Sequence[int], device: torch.device) -> None:
        """Convert the members' graphs.

        Args:
            scripts: The members' modules, on CPU.
            indices: The indices of the required outputs among each member's.

        Raises:
            UnstackableError: The graphs differ, or contain an unsupported operator.
        """
        super().__init__()
        graphs = [freeze_module(script).graph for script in scripts]
        self._count = len(graphs)
        self._input_names = [value.debugName() for value in graphs[0].inputs()][1:]
        self._steps, self._outputs = _build_steps(graphs, device)
        self._output_indices = indices

    def forward(self, *inputs: torch.Tensor) -> tuple[torch.Tensor, ...]:
        values: dict[str, Any] = dict(zip(self._input_names, inputs, strict=True))
        for step in self._steps:
            result = step.compute([_resolve(values, args) for args in step.args])
            values |= zip(step.produced, result if len(step.produced) > 1 else [result], strict=True)
        outputs = [output for args in self._outputs for output in _flatten(_resolve(values, args))]
        wanted = [_unstack(outputs[index], self._count) for index in self._output_indices]
        return tuple(output[i] for i in range(self._count) for output in wanted)


def _resolve(values: Mapping[str, Any], args: Any) -> Any:
    return values[args.name] if isinstance(args, _Value) else args


def _flatten(output: Any) -> Iterator[Any]:
    if isinstance(output, list | tuple):
        for part in output:
            yield from _flatten(part)
    else:
        yield output


def _build_steps(graphs: Sequence[Any], device: torch.device) -> tuple[list[_Step], list[Any]]:
    """Return the steps that the graphs have in common, and their outputs."""
    names: list[dict[str, str]] = [{} for _ in graphs]
    """For each graph, the first graph's name for each of its values."""
    constants: list[dict[str, Any]] = [{} for _ in graphs]
    nodes: list[list[Any]] = [[] for _ in graphs]
    for per_member, known, result, graph in zip(names, constants, nodes, graphs, strict=True):
        per_member |= zip(_names(graph.inputs()), _names(graphs[0].inputs()), strict=True)
        for node in graph.nodes():
            if node.kind() == "prim::Constant":
                known[node.output().debugName()] = node.output().toIValue()
            else:
                result.append(node)
    if len(set(map(len, nodes))) > 1:
        raise UnstackableError("the graphs differ in length")

    stacks: dict[tuple[int, ...], Any] = {}

    def args(values: Sequence[Any]) -> Any:
        """Return the reference or stacked constant for one operand of all graphs."""
        value_names = [value.debugName() for value in values]
        if all(name in known for name, known in zip(value_names, constants, strict=True)):
            each = [known[name] for name, known in zip(value_names, constants, strict=True)]
            key = tuple(map(id, each))
            if key not in stacks:  # several nodes may read the same weight
                stacks[key] = _stack_constants(each, device)
            return stacks[key]
        indices = {per_member.get(name) for name, per_member in zip(value_names, names, strict=True)}
        if len(indices) > 1 or None in indices:
            raise UnstackableError("the graphs differ in structure")
        return _Value(indices.pop() or "")

    steps = []
    for matching in zip(*nodes, strict=True):
        first = matching[0]
        if len({node.kind() for node in matching}) > 1:
            raise UnstackableError("the graphs use different operators")
        produced = _names(first.outputs())
        for node, per_member in zip(matching, names, strict=True):
            per_member |= zip(_names(node.outputs()), produced, strict=True)
        inputs = zip(*(node.inputs() for node in matching), strict=True)
        steps.append(_Step(_node_function(first), tuple(map(args, inputs)), tuple(produced)))
    return steps, [args(outputs) for outputs in zip(*(graph.outputs() for graph in graphs), strict=True)]


def _names(values: Any) -> list[str]:
    return [value.debugName() for value in values]


def _stack_constants(each: Sequence[Any], device: torch.device) -> Any:
    """Combine the members' values of a constant: weights are stacked, and common settings are kept.

    Weights are stacked even if they are equal, because profiling uses copies of a member to predict real groups.
    """
    first = each[0]
    if len(each) == 1:  # a single graph, which is only being retraced
        return device if isinstance(first, torch.device) else first
    if isinstance(first, torch.Tensor):
        if any(tensor.shape != first.shape for tensor in each):
            raise UnstackableError("the weights differ in shape")
        matching = all(torch.equal(first, tensor) for tensor in each)
        if first.is_floating_point() and (first.dim() or not matching):
            return StackedTensor(torch.stack(list(each)).to(device))
        if not matching:
            raise UnstackableError("the constants differ")
        return first.to(device) if first.dim() else first  # shape arithmetic stays on the host
    if isinstance(first, list) and any(isinstance(part, torch.Tensor) for part in first):
        return [_stack_constants(parts, device) for parts in zip(*each, strict=True)]
    if isinstance(first, float) and any(constant != first for constant in each):
        return StackedTensor(torch.tensor(each, device=device))
    if any(constant != first for constant in each):
        raise UnstackableError("the constants differ")
    return device if isinstance(first, torch.device) else first


def _node_function(node: Any) -> Callable[[list[Any]], Any]:
    """Return the function that computes a node on shared or stacked values."""
    kind = node.kind()
    if kind in _CONTAINERS:
        return _CONTAINERS[kind]
    if kind in _UNPACK_OPS:
        return lambda args: args[0]
    if kind == "aten::__getitem__":
        return lambda args: args[0][args[1]]
    if kind == "prim::NumToTensor":
        return lambda args: args[0] if isinstance(args[0], torch.Tensor) else torch.tensor(args[0])
    if kind in {"aten::Int", "aten::ScalarImplicit"}:
        return lambda args: args[0] if torch.jit.is_tracing() else args[0].item()
    if not kind.startswith("aten::"):
        raise UnstackableError(kind)
    schema = torch._C.parse_schema(node.schema())
    name = kind.removeprefix("aten::")
    if schema.overload_name == "int" and name in _SIZE_ARITHMETIC:
        return lambda args: _SIZE_ARITHMETIC[name](*args)
    return _stacked_operator(name, [argument.name for argument in schema.arguments], schema)
