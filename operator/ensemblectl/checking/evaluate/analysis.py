"""Builds the evaluation report from the outputs of the members and the ensemble on held-out rows."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path

import numpy as np

from ensemble_runtime.checks.tolerances import RECOMBINED
from ensemble_runtime.commands.base import DEFAULT_CACHE
from ensemble_runtime.config import Member, OutputKind, Predictions, RuntimeConfig, TensorSpec
from ensemble_runtime.config.combining.combination import can_cascade, default_stages
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.errors import DataError, ManifestError
from ensemble_runtime.models.combine.class_scores import ClassScores
from ensemble_runtime.models.combine.links import apply_link
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.evaluation.agreement import find_finite_rows
from ensemble_runtime.models.evaluation.cascade_simulation import encode_members, simulate_cascade
from ensemble_runtime.models.evaluation.metrics import Array, Metric, calibration
from ensemble_runtime.models.evaluation.selection import MIN_ROWS, MemberPredictions, find_frontier, fit_weights
from ensemble_runtime.models.evaluation.tasks import make_task
from ensemble_runtime.models.members.postprocess import softmax
from ensemblectl.checking.evaluate.baseline_scores import compare_with_baseline, select_baseline_arrays
from ensemblectl.checking.evaluate.breakdown import describe_classes, describe_worst_rows
from ensemblectl.checking.evaluate.cascade_fitting import CascadeFitter, NoCascadeError
from ensemblectl.checking.evaluate.commands import EvaluationRequest
from ensemblectl.checking.evaluate.postprocessed import PostprocessedResults
from ensemblectl.checking.evaluate.report import (
    BaselineScores,
    Disagreement,
    ExactCascade,
    FittedWeights,
    MemberScores,
    OutputAnalysis,
    Scores,
    Subset,
    TooFewRows,
    TunedCascade,
    VariantScore,
)
from ensemblectl.checking.tuning.configurations import Configuration, MemberOption
from ensemblectl.checking.tuning.precision import count_rows_needed

_BOX_WORK = 100
"""The rough factor by which a value of a box takes longer to combine and score than a class score."""
_MAX_MISMATCH = 0.01
"""The share of recombined values that may differ from the served ones, because rounding breaks ties differently."""
_AGREEMENTS = (0.999, 0.995, 0.99, 0.98, 0.95)
"""The target agreements for which the report lists a cascade."""


def evaluate(request: EvaluationRequest, cache: Path = DEFAULT_CACHE) -> OutputAnalysis:
    """Evaluate members, the ensemble, and the ensemble without each of them."""
    try:
        with np.load(request.arrays, allow_pickle=False) as file:
            arrays = {name: file[name] for name in file.files}
    except (OSError, ValueError) as error:
        raise ManifestError(f"{request.arrays}: {error}") from error
    results = None
    if request.postprocessed is not None:
        keeps_others = request.agreement is not None and not request.is_only_target
        results = PostprocessedResults(
            request.postprocessed, request.output.name, request.texts, cache, keeps_others=keeps_others
        )
        if request.reweighted:
            arrays["answers"] = results.compute(dict(enumerate(member.weight for member in request.members)))
            request = request.model_copy(update={"reweighted": False})  # the rule must not combine these results again
        arrays["members"] = np.stack([results.compute({member: 1.0}) for member in range(len(request.members))])
    return _evaluate_finite_rows(request, arrays, results)


def _evaluate_finite_rows(
    request: EvaluationRequest, arrays: Mapping[str, Array], results: PostprocessedResults | None
) -> OutputAnalysis:
    usable = find_finite_rows([arrays["answers"], *arrays["members"], *arrays.get("memberVariances", ())])
    if "baseline" in arrays:
        usable &= find_finite_rows([arrays["baseline"]])
    if not usable.any():
        raise DataError(f"data: output '{request.output.name}' is NaN in every row; fill in the missing values")
    if not usable.all():
        arrays = {name: x[:, usable] if name.startswith("member") else x[usable] for name, x in arrays.items()}
    positions = np.flatnonzero(usable)
    if results is None:
        report = _Evaluation(request, arrays).report()
    else:
        results.items = positions
        report = _PostprocessedEvaluation(request, arrays, results).report()
    for worst in report.get("worstRows", ()):
        worst["row"] = int(positions[worst["row"]])  # the caller's rows include those with NaN
    return report | {"nanRows": int((~usable).sum())}


def _list_class_names(request: EvaluationRequest) -> tuple[str, ...]:
    """Return the names by class index. A single probability has one name, which is that of class 1."""
    if request.texts:
        return request.texts
    output = request.output
    has_one_name = len(output.classes) == 1
    is_indexed_directly = output.labels or output.kind in (OutputKind.DETECTION, OutputKind.MULTI_LABEL)
    if has_one_name and not is_indexed_directly:
        return f"not {output.classes[0]}", output.classes[0]
    return output.classes


class _Evaluation:
    def __init__(self, request: EvaluationRequest, arrays: Mapping[str, Array]) -> None:
        self._names = [member.name for member in request.members]
        self._dependents = request.dependents
        self._class_names = _list_class_names(request)
        self._are_items = request.are_items
        self._subsets_skipped = request.subsets_skipped
        self._costs = [member.seconds for member in request.members]
        self._targets = None if request.agreement is None else (request.agreement, request.eased)
        self._requested_members = request.members
        self._rule, self._truth = request.combination, arrays.get("truth")
        self._members = MemberPredictions(arrays["members"], tuple(m.weight for m in request.members), self._rule)
        self._outputs = [request.output, *(x for x in request.dependents if x.kind is OutputKind.VARIANCE)][:2]
        self._values = [arrays[name] for name in ("members", "memberVariances") if name in arrays]
        self._work = self._values[0].size * (_BOX_WORK if request.output.kind is OutputKind.DETECTION else 1)
        self._served = [arrays[name] for name in ("answers", "variances") if name in arrays]
        self._baseline = select_baseline_arrays(arrays)
        self._baseline_outputs = [request.output, *request.baseline_dependents]
        if request.reweighted:
            self._served = combine_outputs(self._outputs, self._rule, self._members.weights, self._values)
        self._task = make_task([request.output, *request.dependents], self._rule, self._truth, self._served[0])
        self._predictions = self._task.arrange(self._served)
        self._metrics = self._task.metrics or [self._task.comparison.to_metric(self._predictions)]
        self._metric = self._choose_metric(request.metric)
        self._objective = (None if request.metric else self._task.surrogate) or self._metric
        self._statistics = self._metric.measure(self._predictions)
        if math.isnan(self._metric.reduce(self._statistics)):
            raise DataError(f"--labels: {self._metric.name} is undefined, because all labels are of one class or empty")

    def report(self) -> OutputAnalysis:
        """Return the report."""
        obstacle = self._subsets_skipped or self._explain_fixed_members()
        found: OutputAnalysis = {
            "rows": len(self._predictions),
            "labelled": self._truth is not None,
            "measure": self._metric.name,
            "ensemble": self._score(self._predictions, sum(self._costs)),
            "members": [self._member(i, can_leave_out=obstacle is None) for i in range(len(self._names))],
            "disagreement": self._disagreement(),
            "nanRows": 0,
        }
        if self._baseline:
            found["baseline"] = self._describe_baseline()
        if self._task.break_down is not None:
            breakdown = self._task.break_down(self._predictions)
            found["classes"] = describe_classes(breakdown, self._class_names)
            found["worstRows"] = describe_worst_rows(breakdown, self._class_names)
        if obstacle is not None:
            return found | {"subsetsSkipped": obstacle}
        has_costs = any(self._costs)  # a prediction log is evaluated without profiles
        if has_costs:
            found["frontier"] = self._frontier()
            self._add_cascades(found)
        if self._truth is None:
            return found
        weights = self._weights()
        if isinstance(weights, str):
            return found | {"weightsSkipped": weights}
        return found | {"weights": weights}

    def _describe_baseline(self) -> BaselineScores:
        task = make_task(self._baseline_outputs, self._rule, self._truth, self._baseline[0])
        served = task.arrange(self._baseline)
        return compare_with_baseline(self._task, self._predictions, task, served, self._metric)

    def _add_cascades(self, report: OutputAnalysis) -> None:
        if not self._can_cascade():
            return
        report["cascade"] = self._cascade()
        targets = [target for target in _AGREEMENTS if self._has_rows_for(target)]
        report["cascades"] = [self._describe_cascade(self._fitter.fit(target), target) for target in targets]
        if self._targets is not None:
            report["wanted"] = self._requested_cascade(*self._targets)

    def _can_cascade(self) -> bool:
        # The stages of a cascade see rows, so the results of items cannot calibrate it.
        return len(self._names) > 1 and not self._are_items and can_cascade(self._rule, self._outputs[0])

    def _has_rows_for(self, agreement: float) -> bool:
        return len(self._predictions) >= count_rows_needed(agreement, is_joint=True)

    @cached_property
    def _labels(self) -> list[TensorSpec]:
        """The outputs that turn the combined scores into a class."""
        return [spec for spec in self._dependents if spec.kind is OutputKind.LABEL and spec.rule is None]

    @cached_property
    def _options(self) -> list[MemberOption]:
        # Labels follow from the combined scores, so the members' own are not read.
        labels = [np.zeros((len(self._predictions), *spec.shape), spec.numpy) for spec in self._labels]
        return [
            MemberOption(member.seconds, [values, *labels], member.batch_seconds, member.batch_size)
            for member, values in zip(self._requested_members, self._members.values, strict=True)
        ]

    @cached_property
    def _fitter(self) -> CascadeFitter:
        # Stored outputs have no models or devices, and the search reads none.
        members = [Member.model_construct(name=x.name, weight=x.weight) for x in self._requested_members]  # type: ignore[call-arg]
        config = RuntimeConfig.model_construct(  # type: ignore[call-arg]
            members=tuple(members),
            outputs=(self._outputs[0], *self._labels),
            combination=self._rule.model_copy(update={"cascade": None}),
        )
        targets = _AGREEMENTS if self._targets is None else (*_AGREEMENTS, self._targets[0])
        return CascadeFitter(config, self._options, self._truth, min(targets))

    def _choose_metric(self, name: str | None) -> Metric:
        valid = {metric.name: metric for metric in self._metrics if metric.higher_is_better is not None}
        if name is not None and name not in valid:
            raise DataError(f"--metric: got {name}, expected one of {', '.join(valid)} for '{self._outputs[0].name}'")
        return self._metrics[0] if name is None else valid[name]

    def _explain_fixed_members(self) -> str | None:
        """Return why other sets of members cannot be combined as the server would, or None if they can."""
        traits = rule_traits(self._rule.rule)
        if traits.per_row or traits.needs_all_members:
            return f"rule {self._rule.rule} is evaluated only with all members"
        again = self._combine(range(len(self._names)))
        differs = ~np.isclose(again, self._predictions, RECOMBINED.relative, RECOMBINED.absolute)
        if self._are_items and self._outputs[0].kind is OutputKind.DETECTION:
            # Combining before and after a transform may differ, and the padding would hide that.
            differs = differs[(again != 0) | (self._predictions != 0)]
        if differs.size and differs.mean() > _MAX_MISMATCH:
            return f"rule {self._rule.rule} does not reproduce the served result from the members' outputs"
        return None

    def _combine(self, chosen: Sequence[int]) -> Array:
        """Return the predictions of the chosen members, with their weights."""
        weights = [self._members.weights[member] for member in chosen]
        values = [array[list(chosen)] for array in self._values]
        return self._task.arrange(combine_outputs(self._outputs, self._rule, weights, values))

    def _predict_alone(self, member: int) -> Array:
        own = [array[member] for array in self._values]
        own[0] = apply_link(self._outputs[0].link, own[0])
        return self._task.arrange([softmax(own[0])] if self._rule.predictions is Predictions.LOGITS else own)

    def _score(self, predictions: Array, seconds: float) -> Scores:
        scores = {metric.name: metric.score(predictions) for metric in self._metrics}
        defined = {name: score for name, score in scores.items() if math.isfinite(score)}
        found = Scores(score=scores[self._metric.name], metrics=defined, secondsPerRow=seconds)
        if self._task.is_classifier and self._truth is not None and (bins := calibration(predictions, self._truth)):
            found |= {"calibrationError": bins.error, "calibration": [list(place) for place in bins.bins]}
        return found

    def _member(self, member: int, *, can_leave_out: bool) -> MemberScores:
        scores = self._score(self._predict_alone(member), self._costs[member])
        found: MemberScores = {"name": self._names[member], **scores}
        others = [i for i in range(len(self._names)) if i != member]
        if others and can_leave_out:
            found["without"] = self._compare(self._metric.measure(self._combine(others)))
        return found

    def _compare(self, statistics: Array) -> VariantScore:
        """Compare the statistics of a variant with those of the full ensemble."""
        is_chance = self._metric.is_within_chance(statistics, self._statistics)
        return {"score": self._metric.reduce(statistics), "withinChance": is_chance}

    def _disagreement(self) -> Disagreement:
        """Return the pairwise disagreement, and for decisions the share of rows on which any two members differ."""
        comparison, count = self._task.comparison, len(self._names)
        summaries = [comparison.summarize(self._predict_alone(member)) for member in range(count)]
        pairs = np.zeros((count, count))
        for i, j in zip(*np.triu_indices(count, 1), strict=True):
            pairs[i, j] = pairs[j, i] = comparison.disagreement(summaries[i], summaries[j])
        found: Disagreement = {"measure": comparison.name, "pairs": pairs.tolist()}
        if comparison.name != "agreement":
            return found
        differs = np.any([comparison.compare(summaries[0], other) < 1 for other in summaries], axis=0)
        return found | {"rows": float(differs.mean())}

    def _frontier(self) -> list[Subset]:
        subsets = find_frontier(
            lambda chosen: self._metric.loss(self._metric.measure(self._combine(chosen))),
            lambda chosen: self._objective.loss(self._objective.measure(self._combine(chosen))),
            self._costs,
            self._work,
        )
        return [
            {
                "members": [self._names[i] for i in subset],
                "secondsPerRow": sum(self._costs[i] for i in subset),
                **self._compare(self._metric.measure(self._combine(subset))),
            }
            for subset in subsets
        ]

    def _cascade(self) -> ExactCascade:
        """Return the cost of a cascade in which rows exit only when their class is certain."""
        weights = dict(zip(self._names, self._members.weights, strict=True))
        costs = dict(zip(self._names, self._costs, strict=True))
        stages = default_stages(self._members.combination.rule, weights, costs)
        positions = [[self._names.index(name) for name in stage] for stage in stages]
        scores = ClassScores([self._outputs[0], *self._labels], self._rule)
        ran, _ = simulate_cascade(encode_members(scores, self._members.values, self._members.weights), positions)
        seconds = float(ran.mean(axis=1) @ np.array(self._costs))
        return {"membersPerRow": float(ran.sum(axis=0).mean()), "secondsPerRow": seconds}

    def _arrange_served(self, served: Array) -> Array:
        return self._task.arrange([served])

    def _describe_cascade(self, cascade: Configuration, agreement: float) -> TunedCascade:
        served, loads = self._fitter.simulate(cascade)
        seconds = sum(option.estimate_seconds(load) for option, load in zip(self._options, loads, strict=True))
        variant = self._compare(self._metric.measure(self._arrange_served(served[0])))
        return {
            "agreement": agreement,
            "stages": [[self._names[member] for member in stage] for stage in cascade.stages],
            "thresholds": list(cascade.thresholds),
            "thresholdsOf": cascade.certainty.value,
            "reached": [float(loads[stage[0]]) for stage in cascade.stages],
            "membersPerRow": float(loads.sum()),
            "secondsPerRow": float(seconds),
            "underLoad": None,
            "score": variant["score"],
            "withinChance": variant["withinChance"],
        }

    def _requested_cascade(self, agreement: float, eased: float | None) -> TunedCascade | TooFewRows:
        """Describe the requested cascade, or the number of rows needed to find it."""
        if not self._has_rows_for(agreement):
            return {"agreement": agreement, "rowsNeeded": count_rows_needed(agreement, is_joint=True)}
        is_only_under_load = agreement == eased
        keeps_accuracy = self._truth is not None and not is_only_under_load
        cascade = self._fitter.fit(agreement, keeps_accuracy=keeps_accuracy)
        description = self._describe_cascade(cascade, agreement) | {"keepsAccuracy": keeps_accuracy}
        if eased is not None:
            relaxed = cascade if is_only_under_load else self._fitter.relax(cascade, eased)
            description["underLoad"] = list(relaxed.thresholds)
        return description

    def _weights(self) -> FittedWeights | str:
        """Return the fitted weights with their cross-validated score, or the reason why there are none."""
        traits = rule_traits(self._rule.rule)
        name = self._rule.rule if traits.weighted else traits.weighted_variant
        if name is None:
            return f"rule {self._rule.rule} has no weights"
        if len(self._predictions) < MIN_ROWS:
            return f"cross-validation needs at least {MIN_ROWS} labelled rows"
        combine = self._make_weighted_rule(name)
        rows = len(self._predictions)
        *folds, (fitted, _) = fit_weights(combine, self._objective, len(self._names), rows, self._work)
        statistics = self._statistics.copy()
        for counts, held_out in folds:
            statistics[held_out] = self._metric.measure(combine(counts))[held_out]
        members = dict(zip(self._names, fitted, strict=True))
        return {"rule": str(name), "members": members, "objective": self._objective.name, **self._compare(statistics)}

    def _make_weighted_rule(self, name: str) -> Callable[[Sequence[int]], Array]:
        """Return a function from a weight for each member to the predictions of a rule."""
        rule, values = self._rule.model_copy(update={"rule": name}), self._values
        outputs = [output.model_copy(update={"rule": None}) for output in self._outputs]
        is_linear = rule_traits(name).linear
        if is_linear and rule.predictions is Predictions.LOGITS:  # convert once, and not for each trial
            rule, values = rule.model_copy(update={"predictions": Predictions.PROBABILITIES}), [softmax(values[0])]
            outputs = [outputs[0].model_copy(update={"predictions": None})]

        def combine(counts: Sequence[int]) -> Array:
            chosen = [i for i, count in enumerate(counts) if count or not is_linear]
            arrays = [array[chosen] for array in values]
            return self._task.arrange(combine_outputs(outputs, rule, [counts[i] for i in chosen], arrays))

        return combine


class _PostprocessedEvaluation(_Evaluation):
    """Combines the members' rows, and not their results, because `postprocess` need not be linear."""

    def __init__(self, request: EvaluationRequest, arrays: Mapping[str, Array], results: PostprocessedResults) -> None:
        super().__init__(request, arrays)
        self._results = results
        self._rule = self._rule.model_copy(update={"rule": results.combination.rule})
        self._work += results.work

    def _add_cascades(self, report: OutputAnalysis) -> None:
        """Fit only a requested cascade, because each candidate calls the function for every item."""
        if self._targets is None or len(self._names) == 1:
            return
        try:
            report["wanted"] = self._requested_cascade(*self._targets)
        except NoCascadeError as error:
            report["cascadeSkipped"] = str(error)

    @cached_property
    def _options(self) -> list[MemberOption]:
        return [
            MemberOption(
                member.seconds, self._results.get_member_outputs(index), member.batch_seconds, member.batch_size
            )
            for index, member in enumerate(self._requested_members)
        ]

    @cached_property
    def _fitter(self) -> CascadeFitter:
        assert self._targets is not None
        return self._results.search_cascades(self._options, self._outputs[0], self._truth, self._targets[0])

    def _arrange_served(self, served: Array) -> Array:
        return self._task.arrange([self._results.encode_texts(served)])

    def _combine(self, chosen: Sequence[int]) -> Array:
        weights = {member: self._members.weights[member] for member in chosen}
        return self._task.arrange([self._results.compute(weights)])

    def _make_weighted_rule(self, name: str) -> Callable[[Sequence[int]], Array]:
        return lambda counts: self._task.arrange([self._results.compute(dict(enumerate(counts)), name)])
