"""Cascades that may keep an agreement: who is asked in which order, and thresholds that one number, a step, settles."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, product

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.accumulators import ALL_ROWS, Array
from ensemble_runtime.combine.undecided import ExitThreshold, StagedSum
from ensemble_runtime.config import Certainty
from ensemble_runtime.evaluation.costs import MemberCost
from ensemble_runtime.evaluation.subsets import MemberOutputs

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
