"""Layers whose weights each member of a fold has its own of."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.nn import functional

from ensemble_runtime.members.fold.tensors import StackedTensor, _align, _as_stacked, _rank
from ensemble_runtime.members.fold.unstackable import UnstackableError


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
