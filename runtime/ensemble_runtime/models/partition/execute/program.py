"""Splits a placed graph into runs: maximal operator sequences on one device, each executed by one ONNX Runtime call.

Three kinds of operator belong to no run. Those that only reinterpret bytes (squeeze, or split and concat along the
first axis) become views of one buffer. Transposes of an input are applied when the input is copied to its buffer.
Operators that depend only on shapes are evaluated once per batch size.

The remaining operators are split at every cross-device dependency, so that tensors are handed over as early as
possible, and around operators that share weights, such as the chunks of a layer, so that one session serves them all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

import onnx

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.partition.graph import Graph, Operator, OperatorPlacement, shape_only_operators

_VIEW_OPS = {"Flatten", "Identity", "Reshape", "Squeeze", "Unsqueeze"}
_MIN_SHARED_WEIGHT_BYTES = 4096
"""Smaller shared weights do not justify a shared session."""


@dataclass(frozen=True)
class View:
    """A tensor that aliases part or all of another tensor's bytes."""

    of: str
    before: tuple[str, ...] = ()
    """The tensors that precede it in that buffer."""


@dataclass(frozen=True)
class Transposed:
    """A transposed graph input."""

    name: str
    axes: tuple[int, ...]
    """The permutation of the input's axes."""


@dataclass(frozen=True)
class OperatorRun:
    """Operators on one device that are executed by one call."""

    device: int
    operators: tuple[str, ...]
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    """Tensors that are read outside the run or are graph outputs."""
    waits: int | None = None
    """Index in the program of the other device's run that must finish first."""
    feeds: bool = False
    """Whether a run of the other device waits for this one."""


@dataclass(frozen=True)
class Program:
    """The runs and views that compute one batch."""

    runs: tuple[OperatorRun, ...]
    """The runs in topological order."""
    prelude: tuple[str, ...]
    """Operators that depend on shapes only."""
    views: Mapping[str, View]
    transposed: Mapping[str, Transposed] = field(default_factory=dict)
    """Inputs that are read only through a transpose."""


def build_program(graph: Graph, placement: OperatorPlacement) -> Program:
    """Split a placed graph into runs.

    Raises:
        ModelInvalidError: The placement omits an operator, or its order is not topological.
    """
    order = _order_operators(graph, placement)
    prelude = shape_only_operators(graph)
    views, view_operators = _find_views(graph, prelude)
    transposed = _find_transposed_inputs(graph)
    view_operators |= {graph.producers[x.name] for x in transposed.values()}
    needs = _find_dependencies(graph, prelude, view_operators)
    working = [x for x in order if x.name not in prelude and x.name not in view_operators]
    groups = _group_operators(graph, placement, working, needs)
    runs = tuple(_build_run(graph, placement, group, view_operators, needs) for group in groups)
    return Program(
        _add_synchronization(runs, needs), tuple(x.name for x in order if x.name in prelude), views, transposed
    )


def root_tensor(views: Mapping[str, View], name: str) -> str:
    """Return the tensor whose buffer holds a tensor's bytes."""
    while name in views:
        name = views[name].of
    return name


def _order_operators(graph: Graph, placement: OperatorPlacement) -> list[Operator]:
    if missing := [x.name for x in graph.operators if placement.device.get(x.name) not in (0, 1)]:
        raise ModelInvalidError(f"the partition has no device for operator {missing[0]}")
    order = [graph.by_name[name] for name in placement.order] if placement.order else list(graph.operators)
    done: set[str] = set()
    for operator in order:
        if any(other not in done for other in graph.predecessors[operator.name]):
            raise ModelInvalidError(f"the partition's order has operator {operator.name} before its inputs")
        done.add(operator.name)
    if not len(done) == len(order) == len(graph.operators):
        raise ModelInvalidError("the partition's order does not name every operator once")
    return order


def _find_views(graph: Graph, prelude: set[str]) -> tuple[dict[str, View], set[str]]:
    """Return the views and the operators that they replace. The result holds for any batch size."""
    views: dict[str, View] = {}
    view_operators: set[str] = set()
    for operator in graph.operators:
        found = {} if operator.name in prelude else _operator_views(graph, graph.nodes[operator.name], operator, views)
        needs_no_copy = operator.op_type != "Concat" or all(
            graph.producers.get(part) not in {None, *prelude} for part in found
        )
        if found and needs_no_copy:
            views |= found
            view_operators.add(operator.name)
    return views, view_operators


def _find_transposed_inputs(graph: Graph) -> dict[str, Transposed]:
    found = {}
    for name in graph.inputs:
        readers = graph.readers.get(name, ())
        if len(readers) != 1 or name in graph.outputs or graph.by_name[readers[0]].op_type != "Transpose":
            continue
        node = graph.nodes[readers[0]]
        axes = next((tuple(x.ints) for x in node.attribute if x.name == "perm"), None)
        rank = len(graph.tensors[name].shape)
        found[name] = Transposed(node.output[0], axes or tuple(range(rank))[::-1])
    return found


def _operator_views(
    graph: Graph, node: onnx.NodeProto, operator: Operator, views: Mapping[str, View]
) -> dict[str, View]:
    """Return the views that replace an operator: its outputs or, for a concat, the roots of its inputs."""
    data = node.input[0] if node.input else ""
    along_first = next((x.i for x in node.attribute if x.name == "axis"), 0) == 0
    if data not in graph.tensors:
        return {}
    if operator.op_type in _VIEW_OPS and operator.inputs == (data,) and len(operator.outputs) == 1:
        return {operator.outputs[0]: View(data)}
    if operator.op_type == "Split" and along_first and operator.inputs == (data,):
        return {output: View(data, operator.outputs[:i]) for i, output in enumerate(operator.outputs)}
    if operator.op_type == "Concat" and along_first and not operator.weights:
        parts = tuple(node.input)
        roots = {part: root_tensor(views, part) for part in parts}
        # A tensor that is already part of a larger buffer cannot be placed in a second one.
        whole = all(graph.tensors[part].bytes == graph.tensors[own].bytes for part, own in roots.items())
        if whole and len(set(roots.values())) == len(parts):
            return {roots[part]: View(operator.outputs[0], parts[:i]) for i, part in enumerate(parts)}
    return {}


def _find_dependencies(graph: Graph, prelude: set[str], view_operators: set[str]) -> dict[str, frozenset[str]]:
    """Return the computing operators that each operator depends on, resolving views."""
    needs: dict[str, frozenset[str]] = {}
    for operator in graph.operators:
        near = [x for x in graph.predecessors[operator.name] if x not in prelude]
        found = {x for x in near if x not in view_operators}
        needs[operator.name] = frozenset(found.union(*(needs[x] for x in near if x in view_operators)))
    return needs


def _group_operators(
    graph: Graph, placement: OperatorPlacement, working: Sequence[Operator], needs: Mapping[str, frozenset[str]]
) -> list[list[str]]:
    """Group the operators into runs, in topological order."""
    position = {operator.name: i for i, operator in enumerate(working)}
    device = placement.device
    feeding = {other for x in working for other in needs[x.name] if device[other] != device[x.name]}
    isolated = _weight_sharing_operators(graph, working)
    transposed = _transposed_matmuls(device, working, needs, isolated)
    groups: list[list[str]] = []
    open_groups: dict[int, list[str] | None] = {0: None, 1: None}
    known = {0: -1, 1: -1}  # the other device's latest position that each device has waited for
    for operator in working:
        own = device[operator.name]
        latest = max((position[x] for x in needs[operator.name] if device[x] != own), default=-1)
        group = open_groups[own]
        if group is None or latest > known[own] or operator.name in isolated:
            group = []
            groups.append(group)
        group.append(operator.name)
        known[own] = max(known[own], latest)
        ends = operator.name in isolated or operator.name in transposed.values()
        open_groups[own] = None if operator.name in feeding or (ends and operator.name not in transposed) else group
    return groups


def _weight_sharing_operators(graph: Graph, working: Sequence[Operator]) -> set[str]:
    readers: dict[str, list[str]] = {}
    for operator in working:
        for weight in operator.weights:
            readers.setdefault(weight, []).append(operator.name)
    shared = (
        names
        for weight, names in readers.items()
        if len(names) > 1 and graph.weights[weight] >= _MIN_SHARED_WEIGHT_BYTES
    )
    return {name for names in shared for name in names}


def _transposed_matmuls(
    device: Mapping[str, int], working: Sequence[Operator], needs: Mapping[str, frozenset[str]], isolated: set[str]
) -> dict[str, str]:
    """Map each weight-sharing MatMul whose only consumer is a Transpose to that Transpose."""
    readers = Counter(other for x in working for other in needs[x.name])
    found = {}
    for own in (0, 1):
        for product, transpose in pairwise(x for x in working if device[x.name] == own):
            kinds = product.op_type, transpose.op_type
            only = needs[transpose.name] == {product.name} and readers[product.name] == 1
            if only and kinds == ("MatMul", "Transpose") and product.name in isolated:
                found[product.name] = transpose.name
    return found


def _build_run(
    graph: Graph,
    placement: OperatorPlacement,
    group: Sequence[str],
    view_operators: set[str],
    needs: Mapping[str, frozenset[str]],
) -> OperatorRun:
    own = set(group)
    inside = sorted(own | _internal_views(graph, own, view_operators, needs), key=graph.positions.__getitem__)
    operators = [graph.by_name[name] for name in inside]
    made = {output for operator in operators for output in operator.outputs}
    read = [name for operator in operators for name in operator.inputs]
    inputs = dict.fromkeys(name for name in read if name not in made)

    outputs = []
    for operator in operators:
        if operator.name not in own:
            continue
        for name in operator.outputs:
            is_read_elsewhere = not own.issuperset(graph.readers.get(name, ()))
            if name in graph.outputs or is_read_elsewhere:
                outputs.append(name)
    return OperatorRun(
        device=placement.device[group[0]],
        operators=tuple(inside),
        inputs=tuple(inputs),
        outputs=tuple(outputs),
    )


def _internal_views(
    graph: Graph, group: set[str], view_operators: set[str], needs: Mapping[str, frozenset[str]]
) -> set[str]:
    """Return view operators between a group's own operators. They must execute, since their data has no buffer yet."""
    found: set[str] = set()
    ahead = list(group)
    while ahead:
        for before in graph.predecessors[ahead.pop()]:
            if before in view_operators and before not in found and needs[before] & group:
                found.add(before)
                ahead.append(before)
    return found


def _add_synchronization(runs: Sequence[OperatorRun], needs: Mapping[str, frozenset[str]]) -> tuple[OperatorRun, ...]:
    """Add each run's cross-device wait, unless an earlier wait implies it."""
    run_of = {name: i for i, run in enumerate(runs) for name in run.operators if name in needs}
    known = {0: -1, 1: -1}
    waits: list[int | None] = []
    for run in runs:
        needed = {run_of[x] for name in run.operators for x in needs[name]}
        latest = max((i for i in needed if runs[i].device != run.device), default=-1)
        waits.append(latest if latest > known[run.device] else None)
        known[run.device] = max(known[run.device], latest)
    return tuple(
        replace(run, waits=wait, feeds=i in waits) for i, (run, wait) in enumerate(zip(runs, waits, strict=True))
    )
