"""Searches for the cheapest cascade whose agreement with the full ensemble also holds on new data.

A quarter of the rows selects a candidate: the order of the members, the confidence measure, and how the stages'
thresholds relate. That leaves one parameter, the step of a sweep from exiting only certain rows to exiting all. The
other rows test the steps in order, until one may disagree too often. Such fixed-sequence testing needs no correction
for multiple comparisons (Angelopoulos et al., "Learn then Test", 2021).

With labels, all rows also test whether changed predictions become wrong more often than correct. Near a tie the full
ensemble's class is the better guess, so even a few changes may cost accuracy.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import combinations, product

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.class_scores import ClassScores
from ensemble_runtime.combine.early_exit import ExitThreshold, StagedSum
from ensemble_runtime.combine.rules.base import ALL_ROWS, Array
from ensemble_runtime.config import Certainty
from ensemble_runtime.evaluation.selection import MemberOutputs

_STEPS = 100
"""The length of a threshold sweep, from exiting only certain rows to exiting all rows."""
_NEVER = _STEPS + 1
_MAX_CUTS = 8
_SAME = np.iinfo(np.intp).min
_CHUNK_VALUES = 2**22
"""The number of values per member that are processed at once, to bound memory."""
_SHAPES = (0.0, 1.0)
"""The relation between the stages' thresholds: equal, or proportional to the margins at which a class is certain."""
Steps = NDArray[np.int16]
"""One sweep step for each row."""
Counts = NDArray[np.int64]
"""One row count for each sweep step."""
_SIGNIFICANCE = 0.05
"""The probability that a reported agreement does not hold."""
_LOSS_SIGNIFICANCE = 0.25
"""The p-value below which accuracy counts as lost. At 0.05 the test often misses losses that new data then shows."""
_SELECTION_STRIDE = 4
"""Every fourth row is used to select the candidate."""
_NON_MARGIN_PENALTY = 1.1
"""Measures other than the margin must be cheaper by this factor: smaller gains are mostly noise, and counting votes
takes time in the gateway.
"""


@dataclass(frozen=True)
class MemberCost:
    """The device time of a member, in seconds."""

    row: float
    batch: float = 0.0
    """The fixed cost of a batch of any size."""
    size: int = 1
    """The number of rows in a full batch."""

    def of(self, share: float) -> float:
        """Return the cost per incoming row if `share` of the rows reach the member, in smaller batches."""
        return share * self.row + self.batch * (share / max(1.0, share * self.size)) if share else 0.0


def encode_members(scores: ClassScores, values: Array, weights: Sequence[float]) -> MemberOutputs:
    """Return the members' values, (members, rows, *shape), as the scores that a cascade sums."""
    encoded = np.stack([scores.encode(own) for own in values]) if scores.is_converted else values
    return MemberOutputs(encoded, tuple(weights), scores.combination)


def simulate_cascade(
    members: MemberOutputs,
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


def cascade_outputs(members: MemberOutputs, stages: Sequence[Sequence[int]], last: NDArray[np.intp]) -> Array:
    """Return the predictions of a cascade, given the last stage of each row."""
    summed, values = StagedSum(members.combination, members.weights), members.values
    total, shares = np.zeros(values[0].shape), np.zeros(len(values[0]))
    for stage, ran in enumerate(stages[: last.max() + 1]):
        rows = np.flatnonzero(last >= stage)
        summed.add(total, rows, ran, [values[member] for member in ran])
        shares[rows] += summed.share(ran)
    return summed.answers(total, shares)


@dataclass(frozen=True)
class SweepCounts:
    """Row counts at each step of a sweep."""

    rows: int
    disagreeing: Counts
    """Rows whose class differs from the full ensemble's."""
    worse: Counts
    """Disagreeing rows that become less accurate; 0 without labels."""
    better: Counts
    reached: tuple[Counts, ...]
    """Rows that reach each stage."""


@dataclass(frozen=True)
class StageExit:
    """The exit point after a stage."""

    ran: int
    """The number of members that have run."""
    thresholds: tuple[float, ...]
    """One threshold for each sweep step."""
    stops: Steps
    """For each row, the first step at which it exits here, if it gets this far."""
    changed: NDArray[np.intp]
    """The rows whose class here differs from the full ensemble's."""
    harm: NDArray[np.intp]
    """For each changed row, the number of additional wrong positions."""


@dataclass(frozen=True)
class Candidate:
    """A candidate cascade with a threshold sweep. At step 0 only certain rows exit, and at the last step all do."""

    order: tuple[int, ...]
    certainty: Certainty
    """The confidence measure of the thresholds."""
    exits: tuple[StageExit, ...]

    @property
    def stages(self) -> tuple[tuple[int, ...], ...]:
        """The members of each stage."""
        cuts = [stage_exit.ran for stage_exit in self.exits]
        return tuple(self.order[begin:end] for begin, end in zip((0, *cuts), (*cuts, None), strict=True))

    def thresholds(self, step: int) -> tuple[float, ...]:
        """Return the thresholds at a step, for each stage but the last."""
        return tuple(stage_exit.thresholds[step] for stage_exit in self.exits)

    def last(self, step: int) -> NDArray[np.intp]:
        """Return the last stage that each row reaches at a step."""
        stops = np.stack([stage_exit.stops <= step for stage_exit in self.exits])
        found: NDArray[np.intp] = np.where(stops.any(axis=0), stops.argmax(axis=0), len(self.exits))
        return found

    def sweep(self, selected: NDArray[np.bool_]) -> SweepCounts:
        """Count the outcomes of the selected rows at each step."""
        rows = int(selected.sum())
        exited = np.full(len(selected), _NEVER, np.int16)  # the first step at which each row has exited earlier
        disagreeing, worse, better = np.zeros((3, _NEVER), np.int64)
        reached = [np.full(_NEVER, rows)]
        for stage_exit in self.exits:
            here = selected[stage_exit.changed] & (stage_exit.stops[stage_exit.changed] < exited[stage_exit.changed])
            changed, harm = stage_exit.changed[here], stage_exit.harm[here]
            for counts, chosen in ((disagreeing, changed), (worse, changed[harm > 0]), (better, changed[harm < 0])):
                counts += _cumulative_counts(stage_exit.stops[chosen]) - _cumulative_counts(exited[chosen])
            exited = np.minimum(exited, stage_exit.stops)
            reached.append(rows - _cumulative_counts(exited[selected]))
        return SweepCounts(rows, disagreeing, worse, better, tuple(reached))

    def cost(self, costs: Sequence[MemberCost], sweep: SweepCounts, step: int) -> float:
        """Return the cost in seconds per row."""
        return sum(
            costs[member].of(int(reached[step]) / sweep.rows)
            for reached, stage in zip(sweep.reached, self.stages, strict=True)
            for member in stage
        )


def make_candidates(
    members: MemberOutputs, costs: Sequence[MemberCost], truth: NDArray[np.int64] | None
) -> Iterator[Candidate]:
    """Yield cascades of two and three stages, ordered by cost or by agreement, for each confidence measure."""
    count = len(members.values)
    whole = members.combine().argmax(axis=-1)
    agreeing = [float((values.argmax(axis=-1) == whole).mean()) for values in members.values]
    cheapest = sorted(range(count), key=lambda member: (costs[member].row, -agreeing[member]))
    useful = sorted(range(count), key=lambda member: (-agreeing[member], costs[member].row))
    for certainty, order in product(Certainty, dict.fromkeys((tuple(cheapest), tuple(useful)))):
        exits = dict(_stage_exits(members, order, certainty, whole, truth))
        cuts = sorted({ran for ran, _ in exits})
        yield from (Candidate(order, certainty, (exits[cut, 0.0],)) for cut in cuts)
        yield from (
            Candidate(order, certainty, (exits[first, shape], exits[second, shape]))
            for first, second in combinations(cuts, 2)
            for shape in _SHAPES
        )


def _stage_exits(
    members: MemberOutputs,
    order: Sequence[int],
    certainty: Certainty,
    whole: NDArray[np.intp],
    truth: NDArray[np.int64] | None,
) -> Iterator[tuple[tuple[int, float], StageExit]]:
    """Yield the possible exit points, by the number of members that have run and the shape of the thresholds."""
    summed = StagedSum(members.combination, members.weights, certainty)
    shares = [summed.share([member]) for member in order]
    leads, confidence, harm = _prefix_statistics(members, order, summed, whole, truth)
    for ran in _cuts(len(order)):
        if ran == 1 and certainty is Certainty.VOTES:  # one member always agrees with itself
            continue
        share, place = sum(shares[:ran]), ran - 1
        changed = np.flatnonzero(harm[place] != _SAME)
        for shape in _SHAPES:
            thresholds = _sweep_thresholds(summed, share, shape, members.values.shape[-1])
            criteria = [summed.bar(share, threshold) for threshold in thresholds]
            stops = _first_passed(criteria, leads[place], confidence[place])
            yield (ran, shape), StageExit(ran, thresholds, stops, changed, harm[place, changed])


def _prefix_statistics(
    members: MemberOutputs,
    order: Sequence[int],
    summed: StagedSum,
    whole: NDArray[np.intp],
    truth: NDArray[np.int64] | None,
) -> tuple[Array, Array, NDArray[np.intp]]:
    """Return the margin, confidence and harm of each row after each member but the last.

    The harm is `_SAME` if the class equals the full ensemble's.
    """
    known = len(order) - 1, len(whole)
    leads, confidence, harm = np.empty(known), np.empty(known), np.full(known, _SAME)
    block = max(1, _CHUNK_VALUES * len(whole) // members.values[0].size)
    for first in range(0, len(whole), block):
        rows = slice(first, first + block)
        values, right = members.values[:, rows], whole[rows]
        total, share = summed.empty(values.shape[1:]), 0.0
        for place, member in enumerate(order[:-1]):
            summed.add(total, ALL_ROWS, [member], [values[member]])
            share += summed.share([member])
            leads[place, rows], confidence[place, rows] = summed.lead(total), summed.confidence(total, share)
            predicted = summed.sums(total).argmax(axis=-1)
            changed = np.flatnonzero(_count_positions(predicted != right))
            harm[place, first + changed] = 0
            if truth is not None:
                wrong = _count_positions(predicted != truth[rows]) - _count_positions(right != truth[rows])
                harm[place, first + changed] = wrong[changed]
    return leads, confidence, harm


def _cuts(count: int) -> Sequence[int]:
    """Return the member counts after which a stage may end."""
    if count - 1 <= _MAX_CUTS:
        return range(1, count)
    return sorted({round(cut) for cut in np.geomspace(1, count - 1, _MAX_CUTS)})


def _sweep_thresholds(summed: StagedSum, share: float, shape: float, classes: int) -> tuple[float, ...]:
    """Return one threshold for each step, denser near certainty, and rounded conservatively to four decimals."""
    opened = (np.arange(_NEVER) / _STEPS) ** 2
    # At this margin a class is certain. It is capped at the largest possible margin.
    scale = max(min(1.0, (1 - share) / max(share, 1e-12)), 1e-9) ** shape
    if summed.certainty is Certainty.MARGIN:
        falling = summed.bar(0.0).lead * scale * (1 - opened)
    else:
        further = np.minimum(opened / scale, 1.0)
        if summed.certainty is Certainty.ENTROPY:
            return tuple((np.floor(np.log(classes) * further * 1e4) / 1e4).tolist())
        falling = 1 - further
    return tuple((np.ceil(np.maximum(falling * 1e4 - 1e-6, 0)) / 1e4).tolist())


def _first_passed(criteria: Sequence[ExitThreshold], lead: Array, confidence: Array) -> Steps:
    """Return, for each row, the first of the decreasing thresholds that it passes, or `_NEVER` for NaN."""
    raised = criteria[0].min_confidence is None
    heights = np.array([bar.lead if bar.min_confidence is None else bar.min_confidence for bar in criteria])
    found = np.searchsorted(-heights, -(lead if raised else confidence), side="right").astype(np.int16)
    return (
        found if raised else np.where(lead > criteria[0].lead, 0, np.where(lead >= 0, found, _NEVER)).astype(np.int16)
    )


def _cumulative_counts(steps: Steps) -> Counts:
    """Return, for each step, the number of values at or below it."""
    return np.bincount(steps, minlength=_NEVER + 1)[:_NEVER].cumsum()


def _count_positions(wrong: NDArray[np.bool_]) -> NDArray[np.intp]:
    """Return the number of true positions in each row."""
    counts: NDArray[np.intp] = np.count_nonzero(wrong.reshape(len(wrong), math.prod(wrong.shape[1:])), axis=1)
    return counts


@dataclass(frozen=True)
class CalibratedCascade:
    """A cascade whose thresholds meet a target agreement."""

    stages: tuple[tuple[int, ...], ...]
    certainty: Certainty
    """The confidence measure of the thresholds."""
    thresholds: tuple[float, ...]
    last: NDArray[np.intp]
    """The last stage that each row reached."""
    eased: tuple[float, ...] | None = None
    """The thresholds for the lower agreement that applies under load."""

    @property
    def reached(self) -> tuple[float, ...]:
        """The share of rows that reaches each stage."""
        return tuple(float((self.last >= stage).mean()) for stage in range(len(self.stages)))


def rows_needed(agreement: float) -> int:
    """Return the minimum number of rows that can establish an agreement, even if all of them agree."""
    return math.ceil(math.log(_SIGNIFICANCE) / math.log(agreement) * _SELECTION_STRIDE / (_SELECTION_STRIDE - 1)) + 1


class CascadeSearch:
    """Searches for the cheapest cascade. The candidates are simulated once, for all target agreements."""

    def __init__(
        self, members: MemberOutputs, costs: Sequence[MemberCost], truth: NDArray[np.int64] | None = None
    ) -> None:
        """`truth` holds the true classes, (rows, *positions)."""
        rows = members.values.shape[1]
        # Held-out data is often sorted by class, so split it at random.
        self._selection_rows = np.random.default_rng(0).permutation(rows) % _SELECTION_STRIDE == 0
        self._costs = costs
        self._candidates = [
            (candidate, candidate.sweep(self._selection_rows)) for candidate in make_candidates(members, costs, truth)
        ]

    def find(
        self, agreement: float, eased: float | None = None, *, keep_accuracy: bool = False
    ) -> CalibratedCascade | None:
        """Return the cheapest cascade that meets a target agreement, or None if there are too few rows.

        Args:
            agreement: The target share of rows with the full ensemble's class, below 1.
            eased: A lower target for use under load, with the same stages.
            keep_accuracy: Also require no significant loss of accuracy. This does not apply to `eased`.
        """
        others, all_rows = ~self._selection_rows, np.ones_like(self._selection_rows)
        most = max_disagreements(int(others.sum()), 1 - agreement)
        if most is None:
            return None
        candidate = self._select_candidate(most / others.sum(), keep_accuracy=keep_accuracy)
        test_counts, whole = candidate.sweep(others), candidate.sweep(all_rows)
        kept = _last_step(test_counts, most, whole if keep_accuracy else None)
        if eased is not None:
            relaxed = _last_step(test_counts, max_disagreements(test_counts.rows, 1 - eased) or 0)
            return _calibrated(candidate, kept, candidate.thresholds(relaxed))
        # A cascade in which only certain rows exit needs no statistical test.
        certain = min(self._candidates, key=lambda one: one[0].cost(self._costs, one[1], 0))[0]
        costs_more = candidate.cost(self._costs, whole, kept) > certain.cost(self._costs, certain.sweep(all_rows), 0)
        return _calibrated(certain, 0) if costs_more else _calibrated(candidate, kept)

    def _select_candidate(self, share: float, *, keep_accuracy: bool) -> Candidate:
        """Return the candidate that is cheapest when up to `share` of the selection rows disagree."""
        expected = share * int(self._selection_rows.sum())
        # More test rows may disagree by chance, which ends the sweep earlier. The choice must be robust to that.
        counts = [max(0, int(expected - deviations * math.sqrt(expected))) for deviations in range(3)]

        def cost(candidate: Candidate, sweep: SweepCounts) -> float:
            steps = (_last_step(sweep, most, sweep if keep_accuracy else None) for most in counts)
            seconds = sum(candidate.cost(self._costs, sweep, step) for step in steps)
            return seconds if candidate.certainty is Certainty.MARGIN else seconds * _NON_MARGIN_PENALTY

        return min(self._candidates, key=lambda one: cost(*one))[0]


def _calibrated(candidate: Candidate, step: int, eased: tuple[float, ...] | None = None) -> CalibratedCascade:
    return CalibratedCascade(
        candidate.stages, candidate.certainty, candidate.thresholds(step), candidate.last(step), eased
    )


def max_disagreements(rows: int, allowed: float) -> int | None:
    """Return the most disagreements in `rows` that show a true rate of at most `allowed` (exact binomial test).

    Returns None if even zero disagreements would not be significant.
    """
    chance = 0.0
    for disagreeing in range(rows + 1):
        chance += _binomial_pmf(disagreeing, rows, allowed)
        if chance > _SIGNIFICANCE:
            return disagreeing - 1 if disagreeing else None
    return rows


@cache
def loss_p_value(worse: int, better: int) -> float:
    """Return the one-sided p-value of the exact sign test for `worse` against `better` changed rows."""
    return sum(_binomial_pmf(turned, worse + better, 0.5) for turned in range(better + 1))


def _last_step(sweep: SweepCounts, most: int, judged: SweepCounts | None = None) -> int:
    """Return the last step with at most `most` disagreements, and safely before `judged` shows a loss of accuracy."""
    steps = range(1, len(sweep.disagreeing))
    last = next((step for step in steps if sweep.disagreeing[step] > most), len(steps) + 1) - 1
    if judged is None:
        return last
    for step in steps[:last]:
        worse, better = int(judged.worse[step]), int(judged.better[step])
        if worse > better and loss_p_value(worse, better) <= _LOSS_SIGNIFICANCE:
            # The previous step only just passes, and might fail on new data. Half as many changes rarely do.
            safe = judged.disagreeing[:step] <= judged.disagreeing[step - 1] // 2
            return int(safe.nonzero()[0][-1])
    return last


def _binomial_pmf(count: int, rows: int, share: float) -> float:
    """Return the binomial probability of exactly `count` in `rows` at rate `share`."""
    log_combinations = math.lgamma(rows + 1) - math.lgamma(count + 1) - math.lgamma(rows - count + 1)
    return math.exp(log_combinations + count * math.log(share) + (rows - count) * math.log1p(-share))
