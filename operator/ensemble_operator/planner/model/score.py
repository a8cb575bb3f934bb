"""Scores matrices on a log scale, so that every penalty is a fraction of the rate."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Matrix
from ensemble_operator.planner.model.simplex import SteadyState
from ensemble_operator.planner.model.throughput import solve_steady_state

_SCORE_TOLERANCE = 1e-9
_SLACK_TOLERANCE = 1e-6


@dataclass(frozen=True, slots=True)
class ScoredMatrix:
    """A matrix with its steady state and its score; compare scores only within one problem."""

    matrix: Matrix
    steady: SteadyState
    score: float
    """The logarithm of the rate, minus the penalty."""
    slack: float
    """Negated total busy time. It breaks ties, since more idle time leaves more scope for improvement."""

    def beats(self, other: ScoredMatrix) -> bool:
        """Return whether the score is higher beyond rounding error, or equal with more slack."""
        if abs(self.score - other.score) > _SCORE_TOLERANCE:
            return self.score > other.score
        return self.slack > other.slack + _SLACK_TOLERANCE


def score_matrix(instance: Instance, matrix: Matrix) -> ScoredMatrix:
    """Score a matrix in which every member has a cell."""
    state = solve_steady_state(instance, matrix)
    score = -math.log(state.seconds) - compute_penalty(instance, matrix)
    return ScoredMatrix(matrix, state, score, slack=-float(state.busy.sum()))


def compute_penalty(instance: Instance, matrix: Matrix) -> float:
    """Return the cost of the nodes beyond the first, and of the changes to the running plan."""
    penalty = 0.0
    if instance.nodes > 1:
        is_device_used = (matrix != 0).any(axis=1)
        devices_by_node = np.bincount(instance.node_of[is_device_used], minlength=1)
        penalty = instance.problem.node_cost * (np.count_nonzero(devices_by_node) - 1)
    if instance.problem.running:
        penalty += instance.problem.move_cost * count_changed_cells(instance, matrix)
    return penalty


def count_changed_cells(instance: Instance, matrix: Matrix) -> int:
    """Count the cells that would have to be started or changed."""
    return int(((matrix != 0) & (matrix != instance.running)).sum())
