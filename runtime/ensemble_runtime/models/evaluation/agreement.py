"""Combines stored member outputs as the server does, and decides for each row whether two results agree. Pure."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.checks.comparators import compare_labels, compare_values, measure_differences, measure_scale
from ensemble_runtime.checks.targets import separate_targets
from ensemble_runtime.config import OutputKind, Predictions, RuntimeConfig, TensorSpec
from ensemble_runtime.config.combining.combination import default_stages
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.models.combine.class_scores import ClassScores
from ensemble_runtime.models.combine.outputs import OutputRules, combine_outputs
from ensemble_runtime.models.combine.rules.base import ALL_ROWS, Mask, member_shares
from ensemble_runtime.models.combine.rules.registry import make_row_rule
from ensemble_runtime.models.evaluation.cascade_simulation import (
    cascade_outputs,
    encode_members,
    simulate_cascade,
)
from ensemble_runtime.models.evaluation.metrics import Array, Metric, mean_per_row
from ensemble_runtime.models.evaluation.tasks import make_task
from ensemble_runtime.models.members.postprocess import to_unit_length

Outputs = Sequence[Array]
"""One array (rows, *shape) for each output of the manifest."""

CONFIDENCE = 0.95
"""The confidence level of `is_established`."""
_BOUND_DIGITS = 4
_MIN_RELATIVE_SPREAD = 1e-3
"""The spread of a value that is nearly constant, as a share of its magnitude."""


class OfflineCombiner:
    """The ensemble's rule, with its cascade."""

    def __init__(self, config: RuntimeConfig, model: Path | None, costs: Mapping[str, float]) -> None:
        """`model` is the file of `combination.model`. `costs` order the stages of a cascade that names none."""
        self._config = config
        weights = {member.name: member.weight for member in config.members if not member.shadow}
        self._weights, names = tuple(weights.values()), list(weights)
        self._row_rule = make_row_rule(config, model) if rule_traits(config.combination.rule).per_row else None
        self._stages: list[list[int]] = []
        if (cascade := config.combination.cascade) is not None:
            stages = cascade.stages or default_stages(config.combination.rule, weights, costs)
            rest = [name for name in names if not any(name in stage for stage in stages)]
            self._stages = [[names.index(name) for name in stage] for stage in (*stages, rest) if stage]

    def combine(self, members: Sequence[Outputs]) -> tuple[Outputs, Array]:
        """Return the served outputs, and the share of the rows that reaches each member."""
        config, loads = self._config, np.ones(len(members))
        values = [np.stack(own) for own in zip(*members, strict=True)]
        if self._row_rule is not None:
            results = [np.array(x) for x in self._row_rule.combine(values, member_shares(self._weights))]
            rules = OutputRules(config.outputs, config.combination, self._weights)
            rules.finish(results, ALL_ROWS, lambda output: list(values[output]))
            return results, loads
        if (cascade := config.combination.cascade) is None:
            return combine_outputs(config.outputs, config.combination, self._weights, values), loads
        scores = ClassScores(config.outputs, config.combination)
        encoded = encode_members(scores, values[scores.index], self._weights)
        ran, last = simulate_cascade(encoded, self._stages, cascade.thresholds, cascade.thresholds_of)
        return scores.to_outputs(cascade_outputs(encoded, self._stages, last)), ran.mean(axis=1)


def select_measure(config: RuntimeConfig, spec: TensorSpec) -> str | None:
    """Return how an output is compared: by `class`, `boxes`, `cosine` or `value`. Uncertainty maps are not."""
    if spec.kind in (OutputKind.DETECTION, OutputKind.EMBEDDING, OutputKind.UNCERTAINTY):
        return {OutputKind.DETECTION: "boxes", OutputKind.EMBEDDING: "cosine"}.get(spec.kind)
    rule = config.combination.of(spec, config.outputs)
    has_scores = spec.has_probabilities or (spec.scores and rule.predictions is not Predictions.VALUES)
    if has_scores:
        return "class"
    has_class_labels = spec.labels and (spec.is_derived or rule_traits(rule.rule).votes)
    return "class" if has_class_labels else "value"


class OutputAgreement:
    """Compares results with those of FP32. A row agrees if all its outputs do."""

    def __init__(self, config: RuntimeConfig, tolerance: float, sample: Outputs) -> None:
        """`sample` holds FP32 results of other rows than the tested ones, which set the scale of values."""
        self._config, self._tolerance = config, tolerance
        self._measures = {i: x for i, spec in enumerate(config.outputs) if (x := select_measure(config, spec))}
        self._spreads = {}
        self._scales = {}
        for i in (i for i, measure in self._measures.items() if measure == "value"):
            values = np.ma.masked_invalid(sample[i].astype(np.float64))
            spread = np.ma.maximum(values.std(axis=0), _MIN_RELATIVE_SPREAD * abs(values).mean(axis=0))
            self._spreads[i] = np.ma.filled(spread, 0.0)
            scale = measure_scale([sample[i]], per_row=True)
            self._scales[i] = separate_targets(scale, [sample[i]], is_reduced=True)

    def find_agreeing_rows(self, expected: Outputs, actual: Outputs) -> Mask:
        """Return a mask of the rows that agree. A row with NaN or infinity never does."""
        agreeing: Mask = find_finite_rows(actual)
        for i in self._measures:
            agreeing &= self._compare(i, expected[i], actual[i])
        return agreeing

    def count_disagreeing_rows(self, expected: Outputs, actual: Outputs) -> dict[str, int]:
        """Return the number of rows that disagree, by the name of the output."""
        outputs = self._config.outputs
        return {outputs[i].name: int((~self._compare(i, expected[i], actual[i])).sum()) for i in self._measures}

    def measure_error(self, expected: Outputs, actual: Outputs) -> float:
        """Return a smooth error, which ranks alternatives on too few rows to count disagreements."""
        return sum(
            float(1 - self._compare(i, expected[i], actual[i]).mean())
            if measure == "boxes" or expected[i].dtype.kind != "f"
            else relative_error(expected[i], actual[i])
            for i, measure in self._measures.items()
        )

    def _compare(self, output: int, expected: Array, actual: Array) -> Mask:
        spec, measure, rows = self._config.outputs[output], self._measures[output], len(expected)
        if measure == "value":
            within = measure_differences(expected, actual) <= self._tolerance * self._spreads[output]
            # One large value inflates the standard deviation beyond the size of all others.
            errors = compare_values(expected, actual, self._scales[output], per_row=True)
            within &= errors.reshape(within.shape) <= self._tolerance
        elif measure == "cosine":
            within = (to_unit_length(expected) * to_unit_length(actual)).sum(axis=-1) >= 1 - self._tolerance
        elif spec.labels:
            within = self._compare_classes(expected, actual)
        else:
            outputs = self._config.outputs
            dependents = [other for other in outputs if other.of == spec.name]
            task = make_task([spec, *dependents], self._config.combination.of(spec, outputs), None, expected)
            pair = [task.comparison.summarize(task.arrange([values])) for values in (expected, actual)]
            is_boxes = measure == "boxes"
            within = task.comparison.compare(*pair) >= 1 - self._tolerance if is_boxes else self._compare_classes(*pair)
        return np.asarray(within.reshape(rows, -1).all(axis=1))

    def _compare_classes(self, expected: Array, actual: Array) -> Mask:
        return compare_labels(expected, actual, of_foreground=True) <= self._tolerance


def find_finite_rows(outputs: Outputs) -> Mask:
    """Return a mask of the rows without NaN and infinity."""
    finite = [np.isfinite(x).reshape(len(x), -1).all(axis=1) for x in outputs if x.dtype.kind == "f"]
    return np.asarray(np.logical_and.reduce([np.ones(len(outputs[0]), np.bool_), *finite]))


def relative_error(expected: Array, actual: Array) -> float:
    """Return the mean squared difference over the variance of the expected values, where those are finite."""
    known = np.isfinite(expected)
    reference = expected[known].astype(np.float64)
    squares = np.square(np.nan_to_num(actual[known] - reference, nan=1e9, posinf=1e9, neginf=1e9))
    return float(squares.mean() / (reference.var() or 1.0)) if known.any() else 0.0


def measure_labels(config: RuntimeConfig, spec: TensorSpec, truth: Array, served: Outputs) -> tuple[Metric, Array]:
    """Return the main metric of a labelled output, and its statistics for each row of the served outputs."""
    by_name = {output.name: values for output, values in zip(config.outputs, served, strict=True)}
    if spec.text:
        wanted = np.char.lower(truth)
        metric = Metric("accuracy", lambda x: mean_per_row(np.char.lower(np.char.decode(x)) == wanted), True)
        return metric, metric.measure(by_name[spec.name])
    dependents = [other for other in config.outputs if other.of == spec.name]
    arrays = [by_name[spec.name], *(by_name[x.name] for x in dependents if x.kind is OutputKind.VARIANCE)]
    task = make_task([spec, *dependents], config.combination.of(spec, config.outputs), truth, arrays[0])
    return task.metrics[0], task.metrics[0].measure(task.arrange(arrays))


def is_established(agreement: float, disagreeing: int, rows: int) -> bool:
    """Return whether the counts show at least this agreement, with `CONFIDENCE` (exact binomial test)."""
    p_value = 0.0
    for count in range(disagreeing + 1):
        log_combinations = math.lgamma(rows + 1) - math.lgamma(count + 1) - math.lgamma(rows - count + 1)
        p_value += math.exp(log_combinations + count * math.log1p(-agreement) + (rows - count) * math.log(agreement))
    return p_value <= 1 - CONFIDENCE


def find_lower_bound(disagreeing: int, rows: int) -> float:
    """Return the one-sided Clopper-Pearson bound of the agreement, rounded down."""
    scale = 10**_BOUND_DIGITS
    bound = bisect_left(range(1, scale), True, key=lambda step: not is_established(step / scale, disagreeing, rows))
    return float(bound / scale)
