"""Estimates the cost and the disagreement of cascades whose members may be dropped or have lower precisions. Pure.

A hundred search rows have only one or two disagreements at the target, and a search that merely counted them would
prefer whatever was lucky. Each row therefore gets a smooth risk. The estimates only order the candidates for the test,
so a poor one costs speed, and never the agreement.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, combinations, pairwise, permutations, product

import numpy as np

from ensemble_runtime.config import Certainty, RuntimeConfig
from ensemble_runtime.models.combine.class_scores import ClassScores
from ensemble_runtime.models.combine.early_exit import StagedSum
from ensemble_runtime.models.evaluation.agreement import Outputs
from ensemble_runtime.models.evaluation.metrics import Array
from ensemblectl.checking.tuning.configurations import Configuration, MemberOption, Selection, find_frontier

Estimate = tuple[float, float, Configuration]
"""The seconds per row and the error of a configuration."""

_CONTINUING_SHARES = (0.02, 0.04, 0.06, 0.08, 0.1, 0.125, 0.15, 0.175, 0.2, 0.25, 0.3, 0.35, 0.4, 0.5, 0.6, 0.7, 0.8)
"""The thresholds are the quantiles of the confidence at which these shares of all rows would not exit."""
_THRESHOLD_DIGITS = 5
_MAX_PERMUTED_MEMBERS = 3
_MAX_CUTS = 5
_STAGE_PENALTY = 1.03
"""A further stage must be cheaper by this factor, because it is another pass through the queues."""
_NON_MARGIN_PENALTY = 1.1
"""Another measure than the margin must be cheaper by this factor: smaller gains are mostly noise, and counting votes
takes time in the gateway.
"""
_TYPICAL_RISKS = (0.002, 0.005, 0.01, 0.02, 0.03)
"""The confidence measures are compared by their costs at these risks, because the search knows no target."""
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
    """For each row, the lead of their class, as a threshold of the margin measures it."""
    confidences: Array
    """For each row, the value of the confidence measure. Higher is surer."""
    risks: Array
    """For each row, the probability that their class is not that of the full FP32 ensemble."""
    thresholds: tuple[float, ...]
    """The thresholds that are worth trying, the strictest last. With that one, only certain rows exit."""


class CascadeTuner:
    """Lists the best cascades for each selection of members and precisions."""

    def __init__(
        self,
        config: RuntimeConfig,
        options: Sequence[Sequence[MemberOption]],
        references: Sequence[Outputs],
        certainty: Certainty,
    ) -> None:
        """`options` are the variants of each member, and `references` its FP32 outputs, which must be finite."""
        self._scores = ClassScores(config.outputs, config.combination)
        self._sum = StagedSum(self._scores.combination, [member.weight for member in config.members], certainty)
        self._options = options
        self._terms = [[self._weigh(member, x.outputs) for x in own] for member, own in enumerate(options)]
        total = np.sum([self._weigh(member, outputs) for member, outputs in enumerate(references)], axis=0)
        self._reference_classes = self._sum.sums(total).argmax(axis=-1)
        self._reference_margins = self._sum.lead(total)
        self._prefixes: dict[frozenset[tuple[int, int]], _Prefix] = {}

    def list_estimates(self, selection: Selection) -> Iterator[Estimate]:
        """Yield the selection without a cascade, and the best thresholds for each way to form two or three stages."""
        kept = Configuration(selection).kept
        seconds = sum(self._options[member][variant].seconds for member, variant in kept.items())
        yield seconds, float(self._get_prefix(kept, list(kept)).risks.mean()), Configuration(selection)
        for stages in self._list_stages(kept):
            staged = Configuration(selection, stages, certainty=self._sum.certainty)
            yield from self._tune_thresholds(staged, self._list_thresholds(staged))

    def find_exact_cascade(self, selection: Selection) -> Configuration:
        """Return the cheapest cascade in which only certain rows exit."""
        estimates: list[Estimate] = []
        for stages in self._list_stages(Configuration(selection).kept):
            staged = Configuration(selection, stages, certainty=self._sum.certainty)
            estimates += self._tune_thresholds(staged, [grid[-1:] for grid in self._list_thresholds(staged)])
        return min(estimates, key=lambda estimate: estimate[0])[2]

    def list_relaxations(self, cascade: Configuration) -> list[Configuration]:
        """Return ever cheaper cascades with the same stages, in which no threshold is stricter."""
        grids = zip(self._list_thresholds(cascade), cascade.thresholds, strict=True)
        relaxed = [grid[: grid.index(threshold) + 1] for grid, threshold in grids]
        return [configuration for _, _, configuration in self._tune_thresholds(cascade, relaxed)]

    def estimate_typical_cost(self) -> float:
        """Return a cost by which confidence measures can be compared, for all members in their first variant."""
        estimates = list(self.list_estimates((0,) * len(self._options)))
        _, unchanged_risk, _ = estimates[0]
        cost = 0.0
        for added_risk in _TYPICAL_RISKS:
            cost += min(seconds for seconds, risk, _ in estimates if risk <= unchanged_risk + added_risk)
        return cost if self._sum.certainty is Certainty.MARGIN else cost * _NON_MARGIN_PENALTY

    def _list_prefixes(self, staged: Configuration) -> list[_Prefix]:
        """Return the result after each stage."""
        return [self._get_prefix(staged.kept, ran) for ran in accumulate(staged.stages)]

    def _list_thresholds(self, staged: Configuration) -> list[tuple[float, ...]]:
        return [prefix.thresholds for prefix in self._list_prefixes(staged)[:-1]]

    def _list_stages(self, kept: dict[int, int]) -> list[tuple[tuple[int, ...], ...]]:
        count = len(kept)
        if count == 1:
            return []
        majority = min(count // 2 + 1, count - 1)  # the first point at which equal members can be certain
        cuts = sorted({majority, *(round(cut) for cut in np.geomspace(1, count - 1, _MAX_CUTS))})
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

    def _tune_thresholds(self, staged: Configuration, grids: Sequence[Sequence[float]]) -> Iterator[Estimate]:
        """Try all combinations of the stages' thresholds at once, and yield those on the Pareto frontier."""
        options = {member: self._options[member][variant] for member, variant in staged.kept.items()}
        *prefixes, whole = self._list_prefixes(staged)

        # The first axis of these arrays runs over the combinations of the thresholds so far.
        seconds = np.array([sum(options[member].seconds for member in staged.stages[0])], np.float64)
        risks = np.zeros(1)
        continues = np.ones((1, len(whole.risks)))
        for prefix, grid, next_stage in zip(prefixes, grids, staged.stages[1:], strict=True):
            exits, row_risks = self._find_exits(prefix, whole, grid)
            risks = (risks[:, None] + (continues * row_risks) @ exits.T).ravel()
            continues = (continues[:, None] * ~exits).reshape(len(risks), -1)
            shares = continues.mean(axis=1)
            seconds = np.repeat(seconds, len(exits))
            for member in next_stage:
                seconds += options[member].estimate_seconds(shares)
        risks = (risks + continues @ whole.risks) / len(whole.risks)
        seconds *= _STAGE_PENALTY ** len(grids)

        thresholds = list(product(*grids))
        for index in find_frontier(seconds, risks):
            yield float(seconds[index]), float(risks[index]), replace(staged, thresholds=thresholds[index])

    def _find_exits(self, prefix: _Prefix, whole: _Prefix, thresholds: Sequence[float]) -> tuple[Array, Array]:
        """Return whether each row exits at each threshold, (thresholds, rows), and each row's risk if it does."""
        share = prefix.share / whole.share
        leads = prefix.margins * share
        exits = [self._sum.bar(share, threshold).is_passed(leads, prefix.confidences) for threshold in thresholds]
        is_certain = leads > self._sum.bar(share).lead
        return np.array(exits), np.where(is_certain, whole.risks, prefix.risks)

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
        is_margin = self._sum.certainty is Certainty.MARGIN
        confidences = margins if is_margin else self._sum.confidence(total, max(share, _TINY))
        classes = self._sum.sums(total).argmax(axis=-1)
        disagrees = (classes != self._reference_classes).reshape(len(total), -1).any(axis=1)
        risks = estimate_risks(margins, confidences, disagrees, self._reference_margins)

        quantiles = np.unique(np.round(np.quantile(confidences, _CONTINUING_SHARES), _THRESHOLD_DIGITS))
        if is_margin:  # at the lowest margin all rows would exit, which is the same as dropping the other members
            quantiles = quantiles[quantiles > margins.min()]
        above_every_margin = math.ceil(100 * self._sum.bar(0.0).lead) / 100
        strictest = {Certainty.MARGIN: above_every_margin, Certainty.ENTROPY: 0.0, Certainty.VOTES: 1.0}
        thresholds = (*np.abs(quantiles).tolist(), strictest[self._sum.certainty])  # a confidence negates the entropy
        return _Prefix(share, margins, confidences, risks, thresholds)


def choose_tuner(
    config: RuntimeConfig, options: Sequence[Sequence[MemberOption]], references: Sequence[MemberOption]
) -> CascadeTuner:
    """Return the tuner for the confidence measure that makes the cheapest cascades."""
    outputs = [reference.outputs for reference in references]
    tuners = (CascadeTuner(config, options, outputs, certainty) for certainty in Certainty)
    return min(tuners, key=CascadeTuner.estimate_typical_cost)


def estimate_risks(margins: Array, confidences: Array, disagrees: Array, reference_margins: Array) -> Array:
    """Return the probability that a row like each of these gets another class than from the reference.

    Args:
        margins: The lead of each row's class.
        confidences: Its value of the confidence measure.
        disagrees: Whether that class is not the reference's.
        reference_margins: The lead of the reference's class.
    """
    rows = len(margins)

    # 1. The overall rate. Close calls are spread about evenly over their margins, and half of the shifts point at 0.
    shifts = np.abs(np.where(disagrees, -margins, margins) - reference_margins)
    width = max(float(np.quantile(margins, _CLOSE_CALL_SHARE)), _TINY)
    flips = np.minimum(shifts / width, 1.0) / 2 * (margins <= width)
    rate = max((flips.mean() + disagrees.mean()) / 2, _TINY)

    # 2. Spread it over the rows: the risk is 1/2 at a tie, and falls exponentially with the rank of the confidence.
    tails = rate * np.exp(-np.linspace(0, 1, rows + 1) / (2 * rate))
    smooth = np.empty(rows)
    smooth[np.lexsort((margins, confidences))] = -rows * np.diff(tails)

    # 3. The more rows there are, the more the observation counts.
    weight = _MODEL_ROWS / (_MODEL_ROWS + rows)
    risks: Array = weight * smooth + (1 - weight) * disagrees
    return risks
