"""Scores matrices on a log scale, so that every penalty is a fraction of the rate."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Matrix
from ensemble_operator.planner.model.throughput import Steady, steady

CELL_WORTH = 1e-3
"""Total fraction of the rate that pruning may give up."""
MOST_TO_PRUNE = 32
"""Device count above which only idle cells are pruned."""


@dataclass(frozen=True, slots=True)
class Scored:
    """A matrix with its steady state and its score; compare scores only within one problem."""

    matrix: Matrix
    steady: Steady
    score: float
    slack: float
    """Negated total busy time. It breaks ties, since more idle time leaves more scope for improvement."""

    def beats(self, other: Scored) -> bool:
        """Return whether the score is higher beyond rounding error, or equal with more slack."""
        if abs(self.score - other.score) > 1e-9:
            return self.score > other.score
        return self.slack > other.slack + 1e-6


def costs(instance: Instance, matrix: Matrix) -> float:
    """Return the penalty for nodes and moves, which is subtracted from the log rate."""
    cost = 0.0
    if instance.nodes > 1:
        used = np.bincount(instance.node_of[(matrix != 0).any(axis=1)], minlength=1)
        cost = instance.problem.node_cost * (np.count_nonzero(used) - 1)
    if instance.problem.running:
        cost += instance.problem.move_cost * moves(instance, matrix)
    return cost


def moves(instance: Instance, matrix: Matrix) -> int:
    """Count the cells that would have to be started or changed."""
    return int(((matrix != 0) & (matrix != instance.running)).sum())


def prune(instance: Instance, found: Scored) -> Scored:
    """Remove idle cells, then cells that contribute almost nothing to the rate.

    An idle cell is harmful: workers pull their own work, so it would take device time from the other cells.
    """
    matrix, idle = found.matrix.copy(), found.steady.busy < 1e-6
    matrix[found.steady.cell_device[idle], found.steady.cell_member[idle]] = 0
    at = score(instance, matrix)
    floor = found.score - CELL_WORTH
    dropped = len(matrix) <= MOST_TO_PRUNE
    while dropped:
        dropped, state = False, at.steady
        several = np.flatnonzero(np.count_nonzero(at.matrix, axis=0)[state.cell_member] > 1)
        for cell in several[np.argsort(state.busy[several], kind="stable")]:
            matrix = at.matrix.copy()
            matrix[state.cell_device[cell], state.cell_member[cell]] = 0
            less = score(instance, matrix)
            if less.score >= floor:
                at, dropped = less, True
                break
    return at


def score(instance: Instance, matrix: Matrix) -> Scored:
    """Score a matrix in which every member has a cell."""
    state = steady(instance, matrix)
    return Scored(matrix, state, -math.log(state.seconds) - costs(instance, matrix), -float(state.busy.sum()))
