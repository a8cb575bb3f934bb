"""Finds the sizes for which a graph from torch.export may be wrong.

The exporter follows one branch of each condition on a size, and records that condition as a guard. An ONNX file drops
its guards. Many are harmless, such as a kernel's least length or a choice between two layouts in memory, so a guard
does not reject an export. Instead, the export must reproduce the model at sizes that violate it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations, islice
from typing import Any

import sympy  # torch depends on it
import torch

from ensemble_runtime.transforms.base import Tensors
from ensemblectl.saving.writers.sizes import (
    Axis,
    Dimension,
    list_batch_dimensions,
    list_length_dimensions,
    run_examples,
)
from ensemblectl.saving.writers.stored import Task, UnsuitableError

_NEIGHBOURS = 32
_VIOLATIONS = 2
"""The number of sizes that are tried for each guard, below and above the example's."""
_MAX_INPUT_BYTES = 2**26


def add_guard_examples(task: Task, program: Any) -> Task:
    """Return the task with further examples, whose sizes violate the guards of an `ExportedProgram`.

    Raises:
        UnsuitableError: Such an example is too large or too slow to run.
    """
    sizes = _read_symbolic_sizes(task, program)
    if not sizes:
        return task
    guards = _read_guards(sizes, program)
    symbols = {axis: size.node._expr for axis, size in sizes.items()}  # `expr` may be in terms of other symbols
    row = {name: values[:1] for name, values in task.examples[0].inputs.items()}
    # The exporter has seen a batch of two rows.
    traced = {symbols[axis]: sympy.Integer(size.node.hint) for axis, size in sizes.items()}

    inputs = []
    for dimension in list_length_dimensions(task):
        for size in _find_violations(guards, symbols, traced, dimension, includes_extremes=True):
            inputs.append(dimension.resize(row, size))
    for dimension in list_batch_dimensions(task):
        for size in _find_violations(guards, symbols, traced, dimension, includes_extremes=False):
            _check_batch_bytes(row, size)
            inputs.append(dimension.resize(row, size))

    timeouts = task.prober.timeouts
    examples = run_examples(task, inputs)
    if task.prober.timeouts > timeouts:
        raise UnsuitableError("it has a branch on a size, which takes too long to check")
    return replace(task, examples=[*task.examples, *examples])


def _check_batch_bytes(row: Tensors, rows: int) -> None:
    if rows * sum(values.nbytes for values in row.values()) > _MAX_INPUT_BYTES:
        raise UnsuitableError(f"it has a branch for batches of {rows} rows, which are too large to check")


def _read_symbolic_sizes(task: Task, program: Any) -> dict[Axis, Any]:
    """Return the `SymInt` of each dynamic axis."""
    nodes = {node.name: node for node in program.graph.nodes}
    sizes = {}
    for spec, name in zip(task.inputs, program.graph_signature.user_inputs, strict=True):
        for position, size in enumerate(nodes[name].meta["val"].shape):
            if isinstance(size, torch.SymInt):
                sizes[Axis(spec.name, position)] = size
    return sizes


def _read_guards(sizes: Mapping[Axis, Any], program: Any) -> list[Any]:
    """Return the conditions as SymPy expressions. Torch keeps them in three places, depending on the exporter."""
    environment = next(iter(sizes.values())).node.shape_env
    guards = [guard.expr for guard in environment.guards]
    for assertions in environment.deferred_runtime_asserts.values():
        guards += [assertion.expr for assertion in assertions]
    for symbol, bounds in program.range_constraints.items():
        if isinstance(bounds.lower, sympy.Integer):
            guards.append(sympy.Ge(symbol, bounds.lower, evaluate=False))
        if isinstance(bounds.upper, sympy.Integer):
            guards.append(sympy.Le(symbol, bounds.upper, evaluate=False))
    return list(dict.fromkeys(guards))


def _find_violations(
    guards: Sequence[Any],
    symbols: Mapping[Axis, Any],
    traced: Mapping[Any, Any],
    dimension: Dimension,
    *,
    includes_extremes: bool,
) -> list[int]:
    """Return some sizes of one dimension that violate each guard, while the others keep their traced sizes."""
    varied = {symbols[axis] for axis in dimension.axes if axis in symbols}
    violations: set[int] = set()
    for guard in guards:
        # Other symbols stand for sizes that depend on values, on which the exporter does not branch.
        if not guard.free_symbols & varied or not guard.free_symbols <= traced.keys():
            continue
        start = int(traced[next(iter(varied))])
        candidates = _list_candidates(guard, start, dimension.limit)
        below = [size for size in reversed(candidates) if size < start]
        above = [size for size in candidates if size > start]
        for side in (below, above):
            violations.update(islice(_filter_violations(guard, traced, varied, side), _VIOLATIONS))
            if includes_extremes:  # near its threshold, a branch such as a truncation may change little
                violations.update(_filter_violations(guard, traced, varied, side[-1:]))
    return sorted(violations)


def _list_candidates(guard: Any, start: int, limit: int) -> list[int]:
    """Return the sizes at which a guard is likely to flip. SymPy is too slow to try all of a long sound's."""
    constants = {abs(int(number)) for number in guard.atoms(sympy.Integer)}
    centers = {1, limit, *constants}
    centers.update(one * other for one, other in combinations(constants, 2))  # as in `length // 16 == 100`
    centers.update(2**power for power in range(limit.bit_length()))
    sizes = set(range(start - _NEIGHBOURS, start + _NEIGHBOURS + 1))
    for center in centers:
        sizes.update((center - 1, center, center + 1))
    return sorted(size for size in sizes if 1 <= size <= limit)


def _filter_violations(guard: Any, traced: Mapping[Any, Any], varied: set[Any], sizes: Sequence[int]) -> Iterator[int]:
    for size in sizes:
        values = {**traced, **dict.fromkeys(varied, sympy.Integer(size))}
        try:
            is_satisfied = bool(guard.xreplace(values))
        except (ArithmeticError, AssertionError, TypeError):  # such as a division by a size that has become 0
            is_satisfied = False
        if not is_satisfied:
            yield size
