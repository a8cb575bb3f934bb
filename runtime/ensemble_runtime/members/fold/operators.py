"""Operators of torch on tensors that each member of a fold has its own of: one call for all of them.

What is not known here is refused; members that need it are computed one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from ensemble_runtime.members.fold.layers import _LAYER_RULES, _merge_channels, _split_channels
from ensemble_runtime.members.fold.shapes import _SHAPE_RULES
from ensemble_runtime.members.fold.tensors import StackedTensor, _align, _has_stacked, _shift_axis
from ensemble_runtime.members.fold.unstackable import UnstackableError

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
