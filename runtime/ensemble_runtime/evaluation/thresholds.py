"""Finds the stages of a cascade, and the thresholds by which rows stop, for an agreement that holds for new rows too.

A part of the rows chooses who is asked in which order, what thresholds are of and how those of the stages relate. What
is left open is one number, from where every class is certain down to where all rows stop. The other rows have not been
looked at: they are asked about one candidate after the other, in this order, until one might disagree more often than
it may. A test of candidates whose order is fixed beforehand needs no correction for their number (Angelopoulos et al.,
"Learn then Test", 2021).

Where it is known what is right, all rows are also asked whether answers that change class turn wrong more often than
right: near a tie the whole ensemble's class is the better guess, so that even a few changes may cost accuracy.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Certainty
from ensemble_runtime.evaluation.candidates import Candidate, SweepCounts, make_candidates
from ensemble_runtime.evaluation.costs import MemberCost
from ensemble_runtime.evaluation.subsets import MemberOutputs

_SIGNIFICANCE = 0.05
"""Of a promise that does not hold."""
_LOSS_SIGNIFICANCE = 0.25
"""Accuracy counts as lost where chance turns so many answers wrong more seldom than this. With 0.05 rows would often
overlook what as many new ones then show."""
_SELECTION_STRIDE = 4
"""Every fourth row chooses."""
_NON_MARGIN_PENALTY = 1.1
"""So many times cheaper has to be what does not go by the margin: smaller differences are mostly chance, and the votes
cost the gateway time."""


@dataclass(frozen=True)
class CalibratedCascade:
    """What keeps a promise."""

    stages: tuple[tuple[int, ...], ...]
    certainty: Certainty
    """What thresholds are of."""
    thresholds: tuple[float, ...]
    last: NDArray[np.intp]
    """The last stage that each row came to."""
    eased: tuple[float, ...] | None = None
    """For the lower agreement that is enough under load."""

    @property
    def reached(self) -> tuple[float, ...]:
        """The share of rows that comes to each stage."""
        return tuple(float((self.last >= stage).mean()) for stage in range(len(self.stages)))


def rows_needed(agreement: float) -> int:
    """With fewer rows nobody can know, even if all agree."""
    return math.ceil(math.log(_SIGNIFICANCE) / math.log(agreement) * _SELECTION_STRIDE / (_SELECTION_STRIDE - 1)) + 1


class CascadeSearch:
    """Looks for the cheapest cascade; what rows do in each that may be one is found out once for all agreements."""

    def __init__(
        self, members: MemberOutputs, costs: Sequence[MemberCost], truth: NDArray[np.int64] | None = None
    ) -> None:
        """`truth` has the right classes, (rows, *positions)."""
        rows = members.values.shape[1]
        # Held-out files are often sorted by class: each part takes rows from everywhere.
        self._choosing = np.random.default_rng(0).permutation(rows) % _SELECTION_STRIDE == 0
        self._costs = costs
        self._plans = [(plan, plan.course(self._choosing)) for plan in make_candidates(members, costs, truth)]

    def find(self, agreement: float, eased: float | None = None, *, as_right: bool = False) -> CalibratedCascade | None:
        """The cheapest cascade of which at least this share of answers has the whole ensemble's class.

        Args:
            agreement: The share, below 1.
            eased: A lower one, for the same stages.
            as_right: Whether no more answers may turn wrong than chance explains, but for the lower agreement.

        Returns:
            None where there are too few rows to know.
        """
        others, everywhere = ~self._choosing, np.ones_like(self._choosing)
        most = max_disagreements(int(others.sum()), 1 - agreement)
        if most is None:
            return None
        plan = self._choose(most / others.sum(), as_right=as_right)
        proving, whole = plan.course(others), plan.course(everywhere)
        kept = _last_step(proving, most, whole if as_right else None)
        if eased is not None:
            relaxed = _last_step(proving, max_disagreements(proving.rows, 1 - eased) or 0)
            return _calibrated(plan, kept, plan.thresholds(relaxed))
        # Where only rows of a certain class stop nothing has to be proven.
        certain = min(self._plans, key=lambda one: one[0].cost(self._costs, one[1], 0))[0]
        dearer = plan.cost(self._costs, whole, kept) > certain.cost(self._costs, certain.course(everywhere), 0)
        return _calibrated(certain, 0) if dearer else _calibrated(plan, kept)

    def _choose(self, share: float, *, as_right: bool) -> Candidate:
        """The plan that is cheapest where this share of the rows that choose disagrees, and somewhat less."""
        expected = share * int(self._choosing.sum())
        # Of the rows that prove it more may disagree by chance, and it stops earlier: a plan must not depend on that.
        counts = [max(0, int(expected - deviations * math.sqrt(expected))) for deviations in range(3)]

        def cost(plan: Candidate, course: SweepCounts) -> float:
            steps = (_last_step(course, most, course if as_right else None) for most in counts)
            seconds = sum(plan.cost(self._costs, course, step) for step in steps)
            return seconds if plan.certainty is Certainty.MARGIN else seconds * _NON_MARGIN_PENALTY

        return min(self._plans, key=lambda one: cost(*one))[0]


def _calibrated(plan: Candidate, step: int, eased: tuple[float, ...] | None = None) -> CalibratedCascade:
    return CalibratedCascade(plan.stages, plan.certainty, plan.thresholds(step), plan.last(step), eased)


def find_thresholds(
    members: MemberOutputs,
    costs: Sequence[MemberCost],
    agreement: float,
    eased: float | None = None,
    truth: NDArray[np.int64] | None = None,
) -> CalibratedCascade | None:
    """See `CascadeSearch`; with `truth` answers stay as right."""
    return CascadeSearch(members, costs, truth).find(agreement, eased, as_right=truth is not None)


def max_disagreements(rows: int, allowed: float) -> int | None:
    """So many of these rows may disagree for no more than the allowed share of all to do so (exact binomial test).

    None where even none would prove nothing.
    """
    chance = 0.0
    for disagreeing in range(rows + 1):
        chance += _binomial_pmf(disagreeing, rows, allowed)
        if chance > _SIGNIFICANCE:
            return disagreeing - 1 if disagreeing else None
    return rows


@cache
def loss_p_value(worse: int, better: int) -> float:
    """How likely so many answers turn wrong, or more, where as many turn right on the whole (exact sign test)."""
    return sum(_binomial_pmf(turned, worse + better, 0.5) for turned in range(better + 1))


def _last_step(course: SweepCounts, most: int, judged: SweepCounts | None = None) -> int:
    """The last step before more rows disagree than may, and well before accuracy is lost among those judged."""
    steps = range(1, len(course.disagreeing))
    last = next((step for step in steps if course.disagreeing[step] > most), len(steps) + 1) - 1
    if judged is None:
        return last
    for step in steps[:last]:
        if _loses_accuracy(int(judged.worse[step]), int(judged.better[step])):
            # These rows only just don't show the loss, which others may: with half of the changes they seldom do.
            safe = judged.disagreeing[:step] <= judged.disagreeing[step - 1] // 2
            return int(safe.nonzero()[0][-1])
    return last


def _loses_accuracy(worse: int, better: int) -> bool:
    """Whether more answers turn wrong than chance explains."""
    return worse > better and loss_p_value(worse, better) <= _LOSS_SIGNIFICANCE


def _binomial_pmf(count: int, rows: int, share: float) -> float:
    """Of exactly so many among these rows, if this is their share of all."""
    ways = math.lgamma(rows + 1) - math.lgamma(count + 1) - math.lgamma(rows - count + 1)
    return math.exp(ways + count * math.log(share) + (rows - count) * math.log1p(-share))
