"""Which members a cascade would have asked for each row, and what it would have answered."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.accumulators import Array
from ensemble_runtime.combine.undecided import StagedSum
from ensemble_runtime.evaluation.subsets import MemberOutputs


def simulate_exact_cascade(members: MemberOutputs, stages: Sequence[Sequence[int]]) -> tuple[NDArray[np.bool_], Array]:
    """Who was asked, (members, rows), and the answers; a row leaves when nobody who is left can change its class."""
    summed, values = StagedSum(members.combination, members.weights), members.values
    total, shares = np.zeros(values[0].shape), np.zeros(len(values[0]))
    asked, rows = np.zeros((len(values), len(shares)), np.bool_), np.arange(len(shares))
    share = 0.0
    for stage in stages:
        asked[np.array(stage)[:, None], rows] = True
        summed.add(total, rows, stage, [values[member] for member in stage])
        share += summed.share(stage)
        shares[rows] = share
        rows = rows[summed.undecided(total[rows], summed.bar(share))]
    return asked, summed.answers(total, shares)


def cascade_outputs(members: MemberOutputs, stages: Sequence[Sequence[int]], last: NDArray[np.intp]) -> Array:
    """The answers of a cascade in which each row came to this last stage."""
    summed, values = StagedSum(members.combination, members.weights), members.values
    total, shares = np.zeros(values[0].shape), np.zeros(len(values[0]))
    for stage, asked in enumerate(stages):
        rows = np.flatnonzero(last >= stage)
        summed.add(total, rows, asked, [values[member] for member in asked])
        shares[rows] += summed.share(asked)
    return summed.answers(total, shares)
