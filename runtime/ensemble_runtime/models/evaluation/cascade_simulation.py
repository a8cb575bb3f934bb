"""Computes what a cascade would serve, from the stored outputs of all members. Pure."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Certainty
from ensemble_runtime.models.combine.class_scores import ClassScores
from ensemble_runtime.models.combine.early_exit import StagedSum
from ensemble_runtime.models.combine.rules.base import Array
from ensemble_runtime.models.evaluation.selection import MemberPredictions


def encode_members(scores: ClassScores, values: Array, weights: Sequence[float]) -> MemberPredictions:
    """Return the members' values, (members, rows, *shape), as the scores that a cascade sums."""
    encoded = np.stack([scores.encode(own) for own in values]) if scores.is_converted else values
    return MemberPredictions(encoded, tuple(weights), scores.combination)


def simulate_cascade(
    members: MemberPredictions,
    stages: Sequence[Sequence[int]],
    thresholds: Sequence[float] | None = None,
    certainty: Certainty = Certainty.MARGIN,
) -> tuple[NDArray[np.bool_], NDArray[np.intp]]:
    """Return which members run, (members, rows), and the last stage of each row.

    Without thresholds, rows exit only when their class is certain.
    """
    summed, values = StagedSum(members.combination, members.weights, certainty), members.values
    total, last = summed.empty(values[0].shape), np.zeros(len(values[0]), np.intp)
    ran, rows, share = np.zeros(values.shape[:2], np.bool_), np.arange(len(last)), 0.0
    for i, stage in enumerate(stages):
        ran[np.array(stage)[:, None], rows], last[rows] = True, i
        if len(rows) and i < len(stages) - 1:
            summed.add(total, rows, stage, [values[member] for member in stage])
            share += summed.share(stage)
            rows = rows[summed.undecided(total[rows], summed.bar(share, thresholds[i] if thresholds else None))]
    return ran, last


def cascade_outputs(members: MemberPredictions, stages: Sequence[Sequence[int]], last: NDArray[np.intp]) -> Array:
    """Return the predictions of a cascade, given the last stage of each row."""
    summed, values = StagedSum(members.combination, members.weights), members.values
    total, shares = np.zeros(values[0].shape), np.zeros(len(values[0]))
    for stage, ran in enumerate(stages[: int(last.max()) + 1]):
        rows = np.flatnonzero(last >= stage)
        summed.add(total, rows, ran, [values[member] for member in ran])
        shares[rows] += summed.share(ran)
    return summed.answers(total, shares)
