"""Searches precisions, members to drop and cascades together, on the search rows. Pure.

The result is a sequence of ever cheaper and less exact configurations, which other rows then test in order. It does
not depend on the target agreement, so another target needs no further outputs.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import product

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.models.evaluation.agreement import OutputAgreement, Outputs
from ensemblectl.checking.tuning.cascade_tuning import CascadeTuner, Estimate, choose_tuner
from ensemblectl.checking.tuning.configurations import Configuration, MemberOption, Selection, Simulator, find_frontier
from ensemblectl.checking.tuning.precision import MAX_STEP_RATIO, MAX_TIME_RATIO, order_choices

_MAX_SELECTIONS = 256
"""Up to this many selections of members and precisions, all are tried."""
_MAX_SUBSETS = 8
_MAX_STEPS = 40
_ERROR_DIGITS = 12
"""Rounding errors must not make an equivalent but more expensive configuration seem more exact."""
_PRECISION_TIE_BREAK = 1e-10
_DROP_TIE_BREAK = 1e-8
"""Votes hide most errors. Among configurations that seem equally exact, the one that changes less is tested first."""


@dataclass(frozen=True)
class SearchProblem:
    """The members' outputs for the search rows, and what may be changed."""

    config: RuntimeConfig
    simulator: Simulator
    agreement: OutputAgreement
    expected: Outputs
    """The finite results of the full ensemble in FP32."""
    references: Sequence[MemberOption]
    """Each member in FP32."""
    options: Sequence[Sequence[MemberOption]]
    """The variants that each member may have. The first is the one that it keeps if nothing is cheaper."""
    min_members: int
    tunes_cascade: bool

    @cached_property
    def tuner(self) -> CascadeTuner:
        """The estimator of cascades, if the ensemble supports them."""
        return choose_tuner(self.config, self.options, self.references)


def order_configurations(problem: SearchProblem) -> list[Configuration]:
    """Return ever cheaper configurations, each with the least estimated error for its cost."""
    selections = [selection for selection in _list_selections(problem) if _is_allowed(problem, selection)]
    if problem.tunes_cascade:
        estimates = [estimate for selection in selections for estimate in problem.tuner.list_estimates(selection)]
    else:
        estimates = [_estimate(problem, selection) for selection in selections]
    seconds = np.array([estimate[0] for estimate in estimates])
    errors = np.round([estimate[1] for estimate in estimates], _ERROR_DIGITS)

    # Each test may fail by chance and end the sequence, so only steps that are worth it are kept.
    unchanged_seconds, _, _ = _estimate(problem, (0,) * len(problem.options))
    ratio = min(MAX_STEP_RATIO, (seconds.min() / unchanged_seconds) ** (1 / _MAX_STEPS))
    limit = MAX_TIME_RATIO * unchanged_seconds
    steps = []
    for index in find_frontier(seconds, errors):
        if seconds[index] <= limit:
            steps.append(estimates[index][2])
            limit = ratio * seconds[index]
    return steps


def _estimate(problem: SearchProblem, selection: Selection) -> Estimate:
    """Return the cost and a smooth error of a selection, for outputs of any kind."""
    configuration = Configuration(selection)
    options = [problem.options[member][variant] for member, variant in configuration.kept.items()]
    served, loads = problem.simulator.combine(configuration, [option.outputs for option in options])
    error = problem.agreement.measure_error(problem.expected, served)
    error += _DROP_TIE_BREAK * selection.count(None) + _PRECISION_TIE_BREAK * sum(map(bool, selection))
    return float(loads @ [option.seconds for option in options]), error, configuration


def _is_allowed(problem: SearchProblem, selection: Selection) -> bool:
    config = problem.config
    kept = Configuration(selection).kept
    weights = [member.weight for member in config.members if not member.shadow]
    is_weighted = any(rule_traits(config.combination.of(x, config.outputs).rule).weighted for x in config.outputs)
    has_weight = any(weights[member] for member in kept) or not is_weighted
    return len(kept) >= problem.min_members and has_weight


def _list_selections(problem: SearchProblem) -> Iterator[Selection]:
    can_drop = problem.min_members < len(problem.options)
    choices = [[*range(len(own)), None] if can_drop else range(len(own)) for own in problem.options]
    if math.prod(map(len, choices)) <= _MAX_SELECTIONS:
        yield from product(*choices)
        return
    subsets = _list_dropped_members(problem) if can_drop else [set()]
    for precisions, dropped in product(_list_precisions(problem), subsets):
        yield tuple(None if member in dropped else variant for member, variant in enumerate(precisions))


def _list_precisions(problem: SearchProblem) -> list[tuple[int, ...]]:
    """Return ever cheaper variants for all members, judging each by its effect if nothing else changes."""
    options = []
    for member, own in enumerate(problem.options):
        errors = [_measure_single_change(problem, member, variant) for variant in range(len(own))]
        options.append([(option.seconds, error) for option, error in zip(own, errors, strict=True)])
    fastest = tuple(own.index(min(own)) for own in options)
    return list(dict.fromkeys([(0,) * len(options), *order_choices(options), fastest]))


def _list_dropped_members(problem: SearchProblem) -> list[set[int]]:
    """Return ever larger sets of the members that add the least for their cost."""
    count = len(problem.options)
    values = [
        _measure_single_change(problem, member, None) / own[0].seconds for member, own in enumerate(problem.options)
    ]
    order = sorted(range(count), key=values.__getitem__)
    sizes = {round(size) for size in np.geomspace(problem.min_members, count, _MAX_SUBSETS)}
    return [set(order[: count - size]) for size in sorted(sizes, reverse=True)]


def _measure_single_change(problem: SearchProblem, member: int, variant: int | None) -> float:
    selection = tuple(variant if other == member else 0 for other in range(len(problem.options)))
    return _estimate(problem, selection)[1] if _is_allowed(problem, selection) else math.inf
