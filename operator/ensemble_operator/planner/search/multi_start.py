"""Multi-start search: initial solutions, the choice of method by problem size, and the stopping rule."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Ints, Matrix
from ensemble_operator.planner.model.score import Scored, moves, score
from ensemble_operator.planner.search.baseline import baseline
from ensemble_operator.planner.search.bound import relaxed
from ensemble_operator.planner.search.local import Budget, bounded_greedy, local_search, shake
from ensemble_operator.planner.search.nodes import restrict, worthwhile
from ensemble_operator.planner.search.postprocess import settle
from ensemble_operator.planner.search.price_guided import mend
from ensemble_operator.planner.search.rounding import rounded
from ensemble_operator.planner.search.worst_fit import pack, place_unserved_members, worst_fit
from ensemble_runtime.errors import OutOfMemoryError

LARGE = 32
"""Device count above which only `mend` runs, because the other searches' neighborhoods are too large."""
GOOD_ENOUGH = 1e-3
"""The search ends when the rate is within this fraction of the bound."""


@dataclass(frozen=True, slots=True)
class Progress:
    """Search progress: matrices evaluated, the evaluation budget, and the best rate and its bound in rows/s."""

    evaluated: int
    of: int
    rate: float
    bound: float


def initialize_search(whole: Instance) -> tuple[Ints, list[Matrix]]:
    """Return the devices to search on, and the initial matrices for them.

    These are the devices of the nodes that justify their cost, or all devices if the members do not fit on those.
    """
    devices = worthwhile(whole)
    instance = restrict(whole, devices)
    try:
        return devices, _initial_matrices(instance)
    except OutOfMemoryError:
        return np.arange(len(whole.type_of)), _initial_matrices(whole)


def _initial_matrices(instance: Instance) -> list[Matrix]:
    """Return the initial matrices: the running plan, the rounded relaxation, and a packing per batch size."""
    starts = [baseline(instance, pack(instance))]
    if (ideal := rounded(instance, relaxed(instance))) is not None:
        starts.insert(0, ideal)
    if instance.problem.running and (kept := _repair_running(instance)) is not None:
        starts.insert(0, kept)
    levels = range(1, int(instance.options.max()))
    return starts + [packed for level in levels if (packed := worst_fit(instance, level=level)) is not None]


def _repair_running(instance: Instance) -> Matrix | None:
    """Return the running matrix with overcommitted devices cleared and their members placed again, if they fit."""
    matrix = np.maximum(instance.running, 0)
    matrix[instance.bytes_used(matrix) > instance.capacity[instance.type_of]] = 0
    return matrix if place_unserved_members(instance, matrix) else None


def campaign(
    instance: Instance,
    starts: list[Matrix],
    bound: float,
    budget: Budget,
    random: np.random.Generator,
    progress: Callable[[Progress], None],
) -> list[Scored]:
    """Run a descent from each start, then from perturbations of the best result, and return all local optima."""
    ends: list[Scored] = []
    large = len(instance.type_of) > LARGE

    def best() -> Scored:
        return max(ends, key=lambda end: (end.score, end.slack))

    def is_good_enough(end: Scored) -> bool:
        unchanged = not instance.problem.running or moves(instance, end.matrix) == 0
        return unchanged and end.steady.rate >= bound * (1 - GOOD_ENOUGH)

    def record(end: Scored) -> None:
        ends.append(end)
        progress(Progress(budget.spent, budget.evaluations, best().steady.rate, bound))

    for start in starts:
        at = mend(instance, score(instance, start), budget, is_good_enough)
        if not large and not is_good_enough(at):
            ends.append(bounded_greedy(instance, at.matrix, budget))
            at = local_search(instance, ends[-1], budget, random)
        record(at)
        if is_good_enough(best()) or not budget.left():
            return ends
    while not large and budget.left() and not is_good_enough(best()):
        budget.spend()
        record(local_search(instance, shake(instance, best(), random, 1 + int(random.integers(4))), budget, random))
    return ends


def settle_if_no_worse(instance: Instance, found: Scored) -> Scored:
    """Permute rows among identical devices to minimize the nodes used and the cells moved."""
    settled = score(instance, settle(instance, found.matrix))
    return settled if settled.score >= found.score - 1e-12 else found


# Released aliases.
begin = initialize_search
settled = settle_if_no_worse
