"""The callback through which a variant solves its simpler problems."""

from __future__ import annotations

from collections.abc import Callable

from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Problem
from ensemble_runtime.errors import EnsembleError

Solver = Callable[[Problem], list[Plan]]
"""Returns plans, best first, or raises `EnsembleError` if there is none."""


def try_solve(problem: Problem, solve: Solver) -> tuple[list[Plan], EnsembleError | None]:
    """Return the plans, or no plans and the error, since another variant of the problem may have a plan."""
    try:
        return solve(problem), None
    except EnsembleError as error:
        return [], error
