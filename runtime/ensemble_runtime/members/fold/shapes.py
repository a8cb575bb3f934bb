"""Operators of torch that move the numbers of all members of a fold, and compute none."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.nn import functional

from ensemble_runtime.members.fold.tensors import StackedTensor, _as_stacked, _expand_rank, _has_stacked, _shift_axis
from ensemble_runtime.members.fold.unstackable import UnstackableError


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
