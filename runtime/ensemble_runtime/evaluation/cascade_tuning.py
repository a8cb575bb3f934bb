"""Estimates the cost and the disagreement of cascades whose members may be dropped or have lower precisions. Pure.

A hundred search rows have only one or two disagreements at the target, and a search that merely counted them would
prefer whatever was lucky. Each row therefore gets a smooth risk. The estimates only order the candidates for the test,
so a poor one costs speed, and never the agreement.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise, permutations

import numpy as np

from ensemble_runtime.combine.class_scores import ClassScores
from ensemble_runtime.combine.early_exit import StagedSum
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.evaluation.agreement import Outputs
from ensemble_runtime.evaluation.configurations import Configuration, Option, Selection, find_frontier
from ensemble_runtime.evaluation.metrics import Array

Estimate = tuple[float, float, Configuration]
"""The seconds per row and the error of a configuration."""

_CONTINUING_SHARES = (0.02, 0.04, 0.06, 0.08, 0.1, 0.125, 0.15, 0.175, 0.2, 0.25, 0.3, 0.35, 0.4, 0.5, 0.6, 0.7, 0.8)
"""The thresholds are the quantiles of the margins at which these shares of all rows would not exit."""
_THRESHOLD_DIGITS = 5
_MAX_PERMUTED_MEMBERS = 3
_MAX_CUTS = 5
_STAGE_PENALTY = 1.03
"""A further stage must be cheaper by this factor, because it is another pass through the queues."""
_CLOSE_CALL_SHARE = 0.2
"""The share of the rows, with the smallest margins, from which the effect of small errors is extrapolated."""
_MODEL_ROWS = 256
"""With this many search rows, the observed disagreements weigh as much as the smooth model."""
_TINY = 1e-12


@dataclass(frozen=True)
class _Prefix:
    """The result of the members that have run when a row may exit."""

    share: float
    """Their share of the weight of the full ensemble."""
    margins: Array
    """For each row, the lead of their class, as thresholds measure it."""
    risks: Array
    """For each row, the probability that their class is not that of the full FP32 ensemble."""
    thresholds: tuple[float, ...]
    """The thresholds that are worth trying."""


class CascadeTuner:
    """Lists the best cascades for each selection of members and precisions."""

    def __init__(
        self, config: RuntimeConfig, options: Sequence[Sequence[Option]], references: Sequence[Outputs]
    ) -> None:
        """`options` are the variants of each member, and `references` its FP32 outputs, which must be finite."""
        self._scores = ClassScores(config.outputs, config.combination)
        self._sum = StagedSum(self._scores.combination, [member.weight for member in config.members])
        self._options = options
        self._terms = [[self._weigh(member, x.outputs) for x in own] for member, own in enumerate(options)]
        total = np.sum([self._weigh(member, outputs) for member, outputs in enumerate(references)], axis=0)
        self._reference_classes = total.argmax(axis=-1)
        self._reference_margins = self._sum.lead(total)
        self._prefixes: dict[frozenset[tuple[int, int]], _Prefix] = {}

    def list_estimates(self, selection: Selection) -> Iterator[Estimate]:
        """Yield the selection without a cascade, and the best thresholds for each way to form two or three stages."""
        kept = Configuration(selection).kept
        seconds = sum(self._options[member][variant].seconds for member, variant in kept.items())
        yield seconds, float(self._get_prefix(kept, list(kept)).risks.mean()), Configuration(selection)
        for stages in self._list_stages(kept):
            yield from self._tune_thresholds(Configuration(selection, stages))

    def _list_stages(self, kept: dict[int, int]) -> list[tuple[tuple[int, ...], ...]]:
        count = len(kept)
        if count == 1:
            return []
        cuts = sorted({round(cut) for cut in np.geomspace(1, count - 1, _MAX_CUTS)})
        stagings = []
        for order in self._list_orders(kept):
            for bounds in (*combinations(cuts, 1), *combinations(cuts, 2)):
                stages = tuple(tuple(sorted(order[start:end])) for start, end in pairwise((0, *bounds, count)))
                if self._sum.share(stages[0]) > 0:
                    stagings.append(stages)
        return list(dict.fromkeys(stagings))

    def _list_orders(self, kept: dict[int, int]) -> list[Sequence[int]]:
        if len(kept) <= _MAX_PERMUTED_MEMBERS:
            return list(permutations(kept))
        cheapest = sorted(kept, key=lambda member: self._options[member][kept[member]].seconds)
        closest = sorted(kept, key=lambda member: self._get_prefix(kept, [member]).risks.mean())
        return [cheapest, closest]

    def _tune_thresholds(self, staged: Configuration) -> Iterator[Estimate]:
        """Try all combinations of the stages' thresholds at once, and yield those on the Pareto frontier."""
        kept = staged.kept
        stage_seconds = [sum(self._options[m][kept[m]].seconds for m in stage) for stage in staged.stages]
        whole = self._get_prefix(kept, list(kept))

        # The first axis of these arrays runs over the combinations of the thresholds so far.
        seconds = np.array(stage_seconds[:1])
        risks = np.zeros(1)
        continues = np.ones((1, len(whole.risks)))
        ran: list[int] = []
        grids = []
        for stage, next_seconds in zip(staged.stages, stage_seconds[1:], strict=False):
            ran += stage
            prefix = self._get_prefix(kept, ran)
            exits, row_risks = self._find_exits(prefix, whole)
            risks = (risks[:, None] + (continues * row_risks) @ exits.T).ravel()
            continues = (continues[:, None] * ~exits).reshape(len(risks), -1)
            seconds = np.repeat(seconds, len(exits)) + next_seconds * continues.mean(axis=1)
            grids.append(prefix.thresholds)
        risks = (risks + continues @ whole.risks) / len(whole.risks)
        seconds *= _STAGE_PENALTY ** len(grids)

        for index in find_frontier(seconds, risks):
            positions = np.unravel_index(index, [len(grid) for grid in grids])
            thresholds = tuple(grid[position] for grid, position in zip(grids, positions, strict=True))
            yield float(seconds[index]), float(risks[index]), Configuration(staged.selection, staged.stages, thresholds)

    def _find_exits(self, prefix: _Prefix, whole: _Prefix) -> tuple[Array, Array]:
        """Return whether each row exits at each threshold, (thresholds, rows), and each row's risk if it does."""
        share = prefix.share / whole.share
        leads = prefix.margins * share
        bars = np.array([self._sum.bar(share, threshold).lead for threshold in prefix.thresholds])
        is_certain = leads > self._sum.bar(share).lead
        return leads > bars[:, None], np.where(is_certain, whole.risks, prefix.risks)

    def _weigh(self, member: int, outputs: Outputs) -> Array:
        return self._sum.sum_of([member], [self._scores.encode(outputs[self._scores.index])])

    def _get_prefix(self, kept: dict[int, int], members: Sequence[int]) -> _Prefix:
        key = frozenset((member, kept[member]) for member in members)
        if key not in self._prefixes:
            total = np.zeros_like(self._terms[0][0])
            for member in sorted(members):
                total += self._terms[member][kept[member]]
            self._prefixes[key] = self._describe_prefix(np.nan_to_num(total), self._sum.share(members))
        return self._prefixes[key]

    def _describe_prefix(self, total: Array, share: float) -> _Prefix:
        margins = self._sum.lead(total) / max(share, _TINY)
        disagrees = (total.argmax(axis=-1) != self._reference_classes).reshape(len(total), -1).any(axis=1)
        quantiles = np.round(np.quantile(margins, _CONTINUING_SHARES), _THRESHOLD_DIGITS)
        above_every_margin = math.ceil(100 * self._sum.bar(0.0).lead) / 100  # only certain rows exit
        thresholds = (*np.unique(quantiles[quantiles > margins.min()]).tolist(), above_every_margin)
        return _Prefix(share, margins, estimate_risks(margins, disagrees, self._reference_margins), thresholds)


def estimate_risks(margins: Array, disagrees: Array, reference_margins: Array) -> Array:
    """Return the probability that a row like each of these gets another class than from the reference.

    Args:
        margins: The lead of each row's class.
        disagrees: Whether that class is not the reference's.
        reference_margins: The lead of the reference's class.
    """
    rows = len(margins)

    # 1. The overall rate. Close calls are spread about evenly over their margins, and half of the shifts point at 0.
    shifts = np.abs(np.where(disagrees, -margins, margins) - reference_margins)
    width = max(float(np.quantile(margins, _CLOSE_CALL_SHARE)), _TINY)
    flips = np.minimum(shifts / width, 1.0) / 2 * (margins <= width)
    rate = max((flips.mean() + disagrees.mean()) / 2, _TINY)

    # 2. Spread it over the rows: the risk is 1/2 at a tie, and falls exponentially with the rank of the margin.
    tails = rate * np.exp(-np.linspace(0, 1, rows + 1) / (2 * rate))
    smooth = np.empty(rows)
    smooth[np.argsort(margins, kind="stable")] = -rows * np.diff(tails)

    # 3. The more rows there are, the more the observation counts.
    weight = _MODEL_ROWS / (_MODEL_ROWS + rows)
    risks: Array = weight * smooth + (1 - weight) * disagrees
    return risks
