"""Finds the sizes for which a graph from torch.export may be wrong.

The exporter follows one branch of each condition on a size, and records that condition as a guard. An ONNX file drops
its guards. Many are harmless, such as a kernel's least length or a choice between two layouts in memory, so a guard
does not reject an export. Instead, the export must reproduce the model at sizes that violate it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, islice
from typing import Any

import sympy  # torch depends on it
import torch

from ensemblectl.importing.authoring.dimensions import Axis, Dimension

_NEIGHBOURS = 32
_VIOLATIONS = 2
"""The number of sizes that are tried for each guard, below and above the example's."""


class Guards:
    """The conditions on sizes that an `ExportedProgram` assumes."""

    def __init__(self, program: Any, inputs: Sequence[str]) -> None:
        """`inputs` names the program's arguments, in their order."""
        sizes = _read_symbolic_sizes(program, inputs)
        self._guards = _read_guards(sizes, program) if sizes else []
        # Unlike `_expr`, `expr` may be in terms of other symbols.
        self._symbols = {axis: size.node._expr for axis, size in sizes.items()}
        self._traced = {self._symbols[axis]: sympy.Integer(size.node.hint) for axis, size in sizes.items()}

    def find_violations(self, dimension: Dimension, *, includes_extremes: bool) -> list[int]:
        """Return some sizes of one dimension that violate each guard, while the others keep their traced sizes."""
        traced = self._traced
        varied = {self._symbols[axis] for axis in dimension.axes if axis in self._symbols}
        violations: set[int] = set()
        for guard in self._guards:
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


def _read_symbolic_sizes(program: Any, inputs: Sequence[str]) -> dict[Axis, Any]:
    """Return the `SymInt` of each dynamic axis."""
    nodes = {node.name: node for node in program.graph.nodes}
    sizes = {}
    for tensor, name in zip(inputs, program.graph_signature.user_inputs, strict=True):
        for position, size in enumerate(nodes[name].meta["val"].shape):
            if isinstance(size, torch.SymInt):
                sizes[Axis(tensor, position)] = size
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
