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

from ensemble_runtime.combine.early_exit import ExitThreshold, StagedSum
from ensemble_runtime.combine.rules.base import ALL_ROWS, Array
from ensemble_runtime.config import Certainty
from ensemble_runtime.evaluation.selection import MemberOutputs

_STEPS = 100
"""From thresholds at which only rows of a certain class stop to those at which all do."""
_NEVER = _STEPS + 1
_MAX_CUTS = 8
_SAME = np.iinfo(np.intp).min
_CHUNK_VALUES = 2**22
"""Of a member: more would need much memory."""
_SHAPES = (0.0, 1.0)
"""How thresholds relate: alike, or in proportion to the margins from which on a class is certain."""
Steps = NDArray[np.int16]
"""One for each row."""
Counts = NDArray[np.int64]
"""Of rows, one for each step."""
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
class MemberCost:
    """Seconds of a device that a member takes."""

    row: float
    batch: float = 0.0
    """For each batch, however small."""
    size: int = 1
    """Rows of a full batch."""

    def of(self, share: float) -> float:
        """For a row that comes in, of which this share reaches the member: the batches of few are smaller."""
        return share * self.row + self.batch * (share / max(1.0, share * self.size)) if share else 0.0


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


@dataclass(frozen=True)
class SweepCounts:
    """What comes of some rows at each step."""

    rows: int
    disagreeing: Counts
    """Those that get another class than the whole ensemble gives."""
    worse: Counts
    """Of these, those that are less right for it; none where nobody knows what is right."""
    better: Counts
    reached: tuple[Counts, ...]
    """Those that come to each stage."""


@dataclass(frozen=True)
class StageExit:
    """The end of a stage."""

    asked: int
    """Members, by then."""
    thresholds: tuple[float, ...]
    """One for each step."""
    stops: Steps
    """The first step at which a row stops here, if it comes so far."""
    changed: NDArray[np.intp]
    """Rows that have another class here than the whole ensemble gives."""
    harm: NDArray[np.intp]
    """In how many more positions each of these is wrong for it."""


@dataclass(frozen=True)
class Candidate:
    """Stages, and thresholds that follow from a step: at 0 only rows of a certain class stop, at the last one all."""

    order: tuple[int, ...]
    certainty: Certainty
    """What thresholds are of."""
    gates: tuple[StageExit, ...]

    @property
    def stages(self) -> tuple[tuple[int, ...], ...]:
        """The members of each."""
        cuts = [gate.asked for gate in self.gates]
        return tuple(self.order[begin:end] for begin, end in zip((0, *cuts), (*cuts, None), strict=True))

    def thresholds(self, step: int) -> tuple[float, ...]:
        """For each stage but the last."""
        return tuple(gate.thresholds[step] for gate in self.gates)

    def last(self, step: int) -> NDArray[np.intp]:
        """The last stage that each row comes to."""
        stops = np.stack([gate.stops <= step for gate in self.gates])
        found: NDArray[np.intp] = np.where(stops.any(axis=0), stops.argmax(axis=0), len(self.gates))
        return found

    def course(self, among: NDArray[np.bool_]) -> SweepCounts:
        """What comes of these rows."""
        rows = int(among.sum())
        gone = np.full(len(among), _NEVER, np.int16)  # the first step at which a row does not come so far
        disagreeing, worse, better = np.zeros((3, _NEVER), np.int64)
        reached = [np.full(_NEVER, rows)]
        for gate in self.gates:
            here = among[gate.changed] & (gate.stops[gate.changed] < gone[gate.changed])
            changed, harm = gate.changed[here], gate.harm[here]
            for counts, chosen in ((disagreeing, changed), (worse, changed[harm > 0]), (better, changed[harm < 0])):
                counts += _cumulative_counts(gate.stops[chosen]) - _cumulative_counts(gone[chosen])
            gone = np.minimum(gone, gate.stops)
            reached.append(rows - _cumulative_counts(gone[among]))
        return SweepCounts(rows, disagreeing, worse, better, tuple(reached))

    def cost(self, costs: Sequence[MemberCost], course: SweepCounts, step: int) -> float:
        """Seconds a row."""
        return sum(
            costs[member].of(int(reached[step]) / course.rows)
            for reached, stage in zip(course.reached, self.stages, strict=True)
            for member in stage
        )


def make_candidates(
    members: MemberOutputs, costs: Sequence[MemberCost], truth: NDArray[np.int64] | None
) -> Iterator[Candidate]:
    """Two and three stages, of the cheapest first and of the most useful first, with thresholds of each kind."""
    count = len(members.values)
    whole = members.combined(range(count)).argmax(axis=-1)
    agreeing = [float((values.argmax(axis=-1) == whole).mean()) for values in members.values]
    cheapest = sorted(range(count), key=lambda member: (costs[member].row, -agreeing[member]))
    useful = sorted(range(count), key=lambda member: (-agreeing[member], costs[member].row))
    for certainty, order in product(Certainty, dict.fromkeys((tuple(cheapest), tuple(useful)))):
        gates = {(gate.asked, shape): gate for gate, shape in _stage_exits(members, order, certainty, whole, truth)}
        cuts = sorted({asked for asked, _ in gates})
        yield from (Candidate(order, certainty, (gates[cut, 0.0],)) for cut in cuts)
        yield from (
            Candidate(order, certainty, (gates[first, shape], gates[second, shape]))
            for first, second in combinations(cuts, 2)
            for shape in _SHAPES
        )


def _stage_exits(
    members: MemberOutputs,
    order: Sequence[int],
    certainty: Certainty,
    whole: NDArray[np.intp],
    truth: NDArray[np.int64] | None,
) -> Iterator[tuple[StageExit, float]]:
    """Where a stage may end, with thresholds of each shape."""
    summed = StagedSum(members.combination, members.weights, certainty)
    shares = [summed.share([member]) for member in order]
    leads, sureness, harm = _prefix_statistics(members, order, summed, whole, truth)
    for asked in _cuts(len(order)):
        if asked == 1 and certainty is Certainty.VOTES:  # one member always agrees with itself
            continue
        share, place = sum(shares[:asked]), asked - 1
        changed = np.flatnonzero(harm[place] != _SAME)
        for shape in _SHAPES:
            thresholds = _sweep_thresholds(summed, share, shape, members.values.shape[-1])
            bars = [summed.bar(share, threshold) for threshold in thresholds]
            stops = _first_passed(bars, leads[place], sureness[place])
            yield StageExit(asked, thresholds, stops, changed, harm[place, changed]), shape


def _prefix_statistics(
    members: MemberOutputs,
    order: Sequence[int],
    summed: StagedSum,
    whole: NDArray[np.intp],
    truth: NDArray[np.int64] | None,
) -> tuple[Array, Array, NDArray[np.intp]]:
    """For each member but the last and each row: the lead by then, how sure the answer is, and the harm in its class.

    Harm is `_SAME` where the class is the whole ensemble's.
    """
    known = len(order) - 1, len(whole)
    leads, sureness, harm = np.empty(known), np.empty(known), np.full(known, _SAME)
    block = max(1, _CHUNK_VALUES * len(whole) // members.values[0].size)
    for first in range(0, len(whole), block):
        rows = slice(first, first + block)
        values, right = members.values[:, rows], whole[rows]
        total, share = summed.empty(values.shape[1:]), 0.0
        for place, member in enumerate(order[:-1]):
            summed.add(total, ALL_ROWS, [member], [values[member]])
            share += summed.share([member])
            leads[place, rows], sureness[place, rows] = summed.lead(total), summed.sureness(total, share)
            said = summed.sums(total).argmax(axis=-1)
            changed = np.flatnonzero(_count_positions(said != right))
            harm[place, first + changed] = 0
            if truth is not None:
                wrong = _count_positions(said != truth[rows]) - _count_positions(right != truth[rows])
                harm[place, first + changed] = wrong[changed]
    return leads, sureness, harm


def _cuts(count: int) -> Sequence[int]:
    """After how many members a stage may end."""
    if count - 1 <= _MAX_CUTS:
        return range(1, count)
    return sorted({round(cut) for cut in np.geomspace(1, count - 1, _MAX_CUTS)})


def _sweep_thresholds(summed: StagedSum, share: float, shape: float, classes: int) -> tuple[float, ...]:
    """For each step, the closer the nearer to certainty; rounded to its side, so that they can be written down."""
    opened = (np.arange(_NEVER) / _STEPS) ** 2
    # From this margin on a class is certain; none is larger than the most that there is.
    scale = max(min(1.0, (1 - share) / max(share, 1e-12)), 1e-9) ** shape
    if summed.certainty is Certainty.MARGIN:
        falling = summed.bar(0.0).lead * scale * (1 - opened)
    else:
        further = np.minimum(opened / scale, 1.0)
        if summed.certainty is Certainty.ENTROPY:
            return tuple((np.floor(np.log(classes) * further * 1e4) / 1e4).tolist())
        falling = 1 - further
    return tuple((np.ceil(np.maximum(falling * 1e4 - 1e-6, 0)) / 1e4).tolist())


def _first_passed(bars: Sequence[ExitThreshold], lead: Array, sureness: Array) -> Steps:
    """For each row the first of these falling bars that it passes; `_NEVER` where it is no number."""
    raised = bars[0].sure is None
    heights = np.array([bar.lead if bar.sure is None else bar.sure for bar in bars])
    found = np.searchsorted(-heights, -(lead if raised else sureness), side="right").astype(np.int16)
    return found if raised else np.where(lead > bars[0].lead, 0, np.where(lead >= 0, found, _NEVER)).astype(np.int16)


def _cumulative_counts(steps: Steps) -> Counts:
    """How many have begun at each step."""
    return np.bincount(steps, minlength=_NEVER + 1)[:_NEVER].cumsum()


def _count_positions(wrong: NDArray[np.bool_]) -> NDArray[np.intp]:
    """In how many of its positions a row is wrong."""
    counts: NDArray[np.intp] = np.count_nonzero(wrong.reshape(len(wrong), math.prod(wrong.shape[1:])), axis=1)
    return counts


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
