"""The ONNX graph of all members of a fold while it is written, and how it lays out what each member has its own of.

Operators differ in where they can do the work of all: matrices want the members on an axis of their own in front,
convolutions want their channels side by side. A tensor goes from one layout to another only where an operator asks.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from onnx import helper

from ensemble_runtime.backends.base import Array
from ensemble_runtime.members.fold.stacked_onnx.shapes import Dims
from ensemble_runtime.members.fold.unstackable import UnstackableError


@dataclass(frozen=True, slots=True, eq=False)
class SharedTensor:
    """A tensor that is the same for all members."""

    name: str
    dims: Dims | None
    content: Array | None = None


@dataclass(frozen=True, slots=True, eq=False)
class MemberWeights:
    """Constants of which each member has its own."""

    each: tuple[Array, ...]

    @property
    def dims(self) -> Dims:
        """Of each member's."""
        return self.each[0].shape


@dataclass(frozen=True, slots=True, eq=False)
class MemberTensor:
    """What is computed for each member."""

    names: tuple[str, ...]
    """One tensor for all, or one for each."""
    dims: Dims | None
    """Of each member's."""
    beside: int | None = None
    """The axis along which members stand side by side in the one tensor; None: they have one in front of all others."""


Value = SharedTensor | MemberWeights | MemberTensor


def rank(value: Value) -> int:
    """How many axes each member's has.

    Raises:
        UnstackableError: nobody knows.
    """
    if value.dims is None:
        raise UnstackableError("a tensor whose axes are not known")
    return len(value.dims)


def reshape_sizes(dims: Sequence[int | None]) -> list[int]:
    """Sizes for Reshape, of which it works out one.

    Raises:
        UnstackableError: several vary.
    """
    if sum(dim is None for dim in dims) > 1 or 0 in dims:
        raise UnstackableError("several sizes that vary")
    return [-1 if dim is None else dim for dim in dims]


class GraphBuilder:
    """The graph of all members."""

    def __init__(self, count: int, opset: int) -> None:
        """Start an empty one for so many members."""
        self.count, self.opset = count, opset
        self.nodes: list[Any] = []
        self.initializers: dict[str, Callable[[], Array]] = {}
        """Weights by their names; they are put together when the graph is written, so that they are not held twice."""
        self._made: dict[Hashable, tuple[object, Any]] = {}
        self._reshaped: dict[str, str] = {}
        """What tensors in other axes have been made of."""
        self._named = 0

    def add(self, kind: str, names: Sequence[str], outputs: int = 1, **attributes: Any) -> list[str]:
        """An operator of ONNX; returns the names of what it makes."""
        made = [self._name() for _ in range(outputs)]
        self.nodes.append(helper.make_node(kind, names, made, **attributes))
        return made

    def again(self, node: Any, names: Sequence[str], **changes: Any) -> list[str]:
        """A node of the members' graphs on other tensors, with some attributes changed, or left out where None."""
        made = [self._name() if name else "" for name in node.output]
        found = type(node)()
        found.CopyFrom(node)
        found.name = ""
        found.input[:], found.output[:] = names, made
        kept = [attribute for attribute in node.attribute if attribute.name not in changes]
        del found.attribute[:]
        found.attribute.extend(kept)
        found.attribute.extend(helper.make_attribute(k, value) for k, value in changes.items() if value is not None)
        self.nodes.append(found)
        return made

    def constant(self, content: Array) -> str:
        """A tensor that is known."""
        key = content.dtype.str, content.shape, content.tobytes()
        return str(self._once(key, None, lambda: self._initializer(lambda: content)))

    def changed(self, weights: MemberWeights, key: Hashable, change: Callable[[Array], Array]) -> MemberWeights:
        """Weights that are made of others before the graph runs; the key tells what of."""
        made: MemberWeights = self._once(
            ("changed", key), weights, lambda: MemberWeights(tuple(map(change, weights.each)))
        )
        return made

    def copies(self, value: SharedTensor, content: Array) -> MemberWeights:
        """Constants that members have in common, as if each had its own."""
        made: MemberWeights = self._once("copies", value, lambda: MemberWeights((content,) * self.count))
        return made

    def integers(self, content: Sequence[int]) -> str:
        """Axes or sizes."""
        return self.constant(np.array(content, np.int64))

    def along(self, kind: str, name: str, axes: Sequence[int], **attributes: Any) -> str:
        """An operator that is told axes: by an attribute or, since some opset, by an input."""
        since = 18 if kind.startswith("Reduce") and kind != "ReduceSum" else 13
        if self.opset < since:
            return self.add(kind, [name], axes=list(axes), **attributes)[0]
        return self.add(kind, [name, self.integers(axes)], **attributes)[0]

    def parts(self, name: str, axis: int) -> list[str]:
        """Equal parts of a tensor, one for each member."""
        if self.opset < 18:
            return self.add("Split", [name], self.count, axis=axis)
        return self.add("Split", [name], self.count, axis=axis, num_outputs=self.count)

    def reshaped(self, name: str, dims: Sequence[int]) -> str:
        """A tensor in other axes: 0 takes over the size in its place, -1 is worked out."""
        whole = self._reshaped.get(name, name) if 0 not in dims else name  # what was in between is of no interest
        made = self.add("Reshape", [whole, self.integers(dims)])[0]
        self._reshaped[made] = whole
        return made

    def front(self, value: Value) -> str:
        """All members' in one tensor, with an axis of their own in front."""
        return str(self._once("front", value, lambda: self._front(value)))

    def _front(self, value: Value) -> str:
        if isinstance(value, MemberWeights):
            return self._initializer(lambda: np.stack(value.each))
        if isinstance(value, SharedTensor):
            return self.add("Expand", [value.name, self.integers([self.count] + [1] * rank(value))])[0]
        if len(value.names) > 1:
            rank(value)
            return self.add("Concat", [self.along("Unsqueeze", name, [0]) for name in value.names], axis=0)[0]
        if value.beside is None:
            return value.names[0]
        opened, axis = self.opened(value), value.beside
        others = [i for i in range(rank(value) + 1) if i != axis]
        return opened if not axis else self.add("Transpose", [opened], perm=[axis, *others])[0]

    def opened(self, value: MemberTensor) -> str:
        """Of members that stand side by side: with an axis of their own before the one that they stand along."""
        assert value.dims is not None and value.beside is not None
        sizes = [0] * value.beside + [self.count, *reshape_sizes(value.dims[value.beside :])]
        return self.reshaped(value.names[0], sizes)

    def closed(self, name: str, dims: Dims, axis: int) -> str:
        """Members side by side along an axis, before which they have had one of their own."""
        size = dims[axis]
        merged = None if size is None else self.count * size
        return self.reshaped(name, [0] * axis + reshape_sizes([merged, *dims[axis + 1 :]]))

    def side_by_side(self, value: Value, axis: int) -> str:
        """All members' in one tensor, along an axis that each has."""
        return str(self._once(("beside", axis), value, lambda: self._side_by_side(value, axis)))

    def _side_by_side(self, value: Value, axis: int) -> str:
        if isinstance(value, MemberWeights):
            return self._initializer(lambda: np.concatenate(value.each, axis))
        if isinstance(value, SharedTensor):
            return self.add("Concat", [value.name] * self.count, axis=axis)[0]
        if len(value.names) > 1:
            return self.add("Concat", value.names, axis=axis)[0]
        if value.beside == axis:
            return value.names[0]
        name, axes = self.front(value), rank(value)
        assert value.dims is not None
        if axis:
            name = self.add("Transpose", [name], perm=[*range(1, axis + 1), 0, *range(axis + 1, axes + 1)])[0]
        return self.closed(name, value.dims, axis)

    def apart(self, value: Value) -> list[str]:
        """A tensor for each member."""
        return list(self._once("apart", value, lambda: self._apart(value)))

    def _apart(self, value: Value) -> list[str]:
        if isinstance(value, MemberWeights):
            return [self._initializer(lambda content=content: content) for content in value.each]  # type: ignore[misc]
        if isinstance(value, SharedTensor):
            return [value.name] * self.count
        if len(value.names) > 1:
            return list(value.names)
        if value.beside is not None:
            return self.parts(value.names[0], value.beside)
        if value.dims and value.dims.count(None) <= 1:
            return self.parts(self.side_by_side(value, 0), 0)
        return [self.along("Squeeze", name, [0]) for name in self.parts(value.names[0], 0)]

    def _once(self, key: Hashable, value: object, make: Callable[[], Any]) -> Any:
        """What has been made before is not made again; the value is kept, so that no other gets its id."""
        if (key, id(value)) not in self._made:
            self._made[key, id(value)] = value, make()
        return self._made[key, id(value)][1]

    def _initializer(self, content: Callable[[], Array]) -> str:
        name = self._name()
        self.initializers[name] = content
        return name

    def _name(self) -> str:
        self._named += 1
        return f"all/{self._named}"


def node_attributes(node: Any) -> Mapping[str, Any]:
    """A node's attributes by their names."""
    return {attribute.name: helper.get_attribute_value(attribute) for attribute in node.attribute}
