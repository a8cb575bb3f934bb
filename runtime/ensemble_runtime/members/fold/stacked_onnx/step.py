"""A node that all members of a fold have, and what it reads."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.backends.base import Array
from ensemble_runtime.members.fold.stacked_onnx.layouts import GraphBuilder, SharedTensor, Value
from ensemble_runtime.members.fold.stacked_onnx.shapes import Dims
from ensemble_runtime.members.fold.unstackable import UnstackableError


@dataclass(frozen=True, slots=True)
class NodeContext:
    """A node that all members have."""

    node: Any
    settings: Mapping[str, Any]
    """Its attributes."""
    given: tuple[Value | None, ...]
    """What it reads; None where an input is left out."""
    dims: tuple[Dims | None, ...]
    """Of what it makes."""

    def input(self, place: int) -> Value:
        """An input that has to be there."""
        value = self.given[place] if place < len(self.given) else None
        if value is None:
            raise UnstackableError(f"{self.node.op_type} without its input {place}")
        return value

    def option(self, place: int) -> Value | None:
        """One that may be left out."""
        return self.given[place] if place < len(self.given) else None

    @property
    def made(self) -> Dims:
        """The axes of the first tensor that it makes, which has to be the only one."""
        if sum(map(bool, self.node.output)) > 1 or self.dims[0] is None:
            raise UnstackableError(f"{self.node.op_type} with several answers, or axes that are not known")
        return self.dims[0]


def constant_value(value: Value | None) -> Array:
    """The numbers of a tensor that all members have in common."""
    if isinstance(value, SharedTensor) and value.content is not None:
        return value.content
    raise UnstackableError("numbers that are worked out while it runs")


def constant_integers(value: Value | None) -> list[int]:
    """Axes or sizes that all members have in common."""
    return [int(number) for number in constant_value(value).ravel()]


StackingRule = Callable[[GraphBuilder, NodeContext], list[Value]]
"""Adds what computes a node for all members; raises where the node is not of the kind that it knows."""
