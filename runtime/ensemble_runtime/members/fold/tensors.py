"""Tensors that each member of a fold has its own of, and how their axes meet those of what all share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ensemble_runtime.members.fold.unstackable import UnstackableError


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
