"""The torch members of a fold as one graph whose weights have one more axis: an operator computes for all of them.

A small operator costs its call, not its numbers: what a library does for one small member, it does as soon for five.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ensemble_runtime.members.fold.operators import _stacked_operator, _unstack
from ensemble_runtime.members.fold.tensors import StackedTensor
from ensemble_runtime.members.fold.unstackable import UnstackableError
from ensemble_runtime.members.torch_graph import freeze_module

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
