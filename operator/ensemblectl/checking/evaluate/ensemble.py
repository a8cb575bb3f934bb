"""Evaluates an ensemble's members on held-out data, or on its prediction log."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.manifest import Manifest
from ensemble_operator.planner import Plan
from ensemble_runtime.commands.base import parse_request
from ensemble_runtime.config import Cascade, OutputKind, SameAnswer, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.outputs import combined_spec, joins_quantiles
from ensemble_runtime.config.transforms.spec import has_postprocess, keeps_outputs
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.npz import write_npz
from ensemblectl.checking.evaluate.baseline import (
    Baseline,
    collect_baseline_arrays,
    dump_baseline_dependents,
    read_baseline,
)
from ensemblectl.checking.evaluate.breakdown_rendering import name_worst_files
from ensemblectl.checking.evaluate.commands import EVALUATE, EvaluationRequest
from ensemblectl.checking.evaluate.items import explain_missing_subsets, predict_items
from ensemblectl.checking.evaluate.manifest_updates import write_cascade, write_weights
from ensemblectl.checking.evaluate.member_rows import (
    MemberRows,
    can_score_members,
    predict_member_rows,
    select_fitting_members,
    write_member_rows,
)
from ensemblectl.checking.evaluate.rendering import (
    parse_metric,
)
from ensemblectl.checking.evaluate.report import Disagreement, EvaluationReport
from ensemblectl.checking.evaluate.result_kinds import infer_result_kind
from ensemblectl.checking.tuning.client import drop_cascade
from ensemblectl.checking.tuning.search_scope import explain_invalid_cascade
from ensemblectl.checking.tuning.stored_outputs import recall_outputs
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.clients.host.client import RuntimeCommandError, run_runtime_command
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.labels import (
    HeldOutSet,
    check_zero_based,
    encode_text_output,
    evaluated_output,
    has_class_scores,
    has_open_kind,
    match_member_spelling,
    read_held_out,
    to_scoring_combination,
    with_item_outputs,
)
from ensemblectl.data.readers.formats import import_pyarrow
from ensemblectl.running.local.models import dump_config, fetch_digests
from ensemblectl.running.local.offline_plans import PlanManifest, plan_declared_batches, plan_few_items, plan_known_job
from ensemblectl.running.local.private_server import OfflineServer, to_offline_manifest
from ensemblectl.running.predict.run import predict_with_progress
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import format_names, note, warn

_ROWS_PER_REQUEST = 256
_NO_MEMBER_RESULTS = "with the rule Transform, a single member has no result"
_NO_FIXED_ROWS = "that needs outputs of a fixed shape, and a rule that applies to any members"
_Outputs = Mapping[str, Any]
"""The arrays of the combined outputs by name, and of the members' as `<output>@<member>`."""


@dataclass(frozen=True)
class EvaluateOptions:
    """What to evaluate an ensemble on, and what to tune."""

    data: Path | str
    """A data file, or as a string the location of a prediction log."""
    labels: str | None = None
    """For a prediction log, a file with request IDs."""
    reading: DataOptions = field(default_factory=DataOptions)
    profiles: Sequence[Path] = ()
    agreement: float | None = None
    """If this is given, or the manifest sets it, the stages and thresholds of a cascade are tuned."""
    metric: str | None = None
    """Replaces the main metric of the output's kind."""
    target: str | None = None
    """The output to evaluate, if there are several."""
    write: bool = False
    """Whether `write_evaluation` will follow."""
    baseline: Path | None = None
    """The manifest that served the log. The evaluated ensemble then predicts the logged requests, and is compared."""


@dataclass(frozen=True)
class _Predictions:
    """The outputs of an ensemble and its members for held-out rows."""

    held_out: HeldOutSet
    outputs: _Outputs
    plan: Plan | None
    """The source of the members' costs, if they are needed."""
    seconds: Mapping[str, float] | None = None
    """Instead of a plan, each member's measured time per row."""
    baseline: Baseline | None = None
    member_rows: MemberRows | None = None
    """With `postprocess`, the members' outputs before it."""


@dataclass(frozen=True)
class Evaluation:
    """The report of an evaluation, and what is needed to write its results into the manifest."""

    name: str
    report: EvaluationReport
    predictions: _Predictions
    cascade: Cascade | None
    """The cascade whose thresholds were tuned."""
    has_undeclared_logits: bool


def evaluate_ensemble(file: Path, options: EvaluateOptions) -> Evaluation:
    """Score an ensemble and each of its members.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data does not match the inputs.
    """
    manifest = read_manifest(file, to_evaluate=True)
    ensemble = manifest.ensemble
    spec = with_item_outputs(ensemble.spec)
    cascade = _requested_cascade(ensemble.spec, options.agreement)
    metric = _parse_metric_option(options)
    evaluated = evaluated_output(spec, options.target)
    _check_output(spec, evaluated, is_chosen=options.target is not None)

    if not keeps_outputs(ensemble.spec):
        if not options.write and options.agreement is None:
            cascade = None
        predictions, report = _evaluate_items(manifest, evaluated, options, cascade)
    elif isinstance(options.data, Path):
        held_out = read_held_out(ensemble, options.data, options.labels, options.reading, options.target)
        predictions = _predict_rows(manifest, options.data, options.profiles, held_out, cascade)
        report = _evaluate(drop_cascade(ensemble).spec, predictions, cascade, metric)
    elif options.baseline is not None:
        held_out, baseline = _read_logged_requests(ensemble, evaluated, options.baseline, options)
        predictions = replace(_predict_with_members(manifest, options.profiles, held_out, cascade), baseline=baseline)
        report = _evaluate(drop_cascade(ensemble).spec, predictions, cascade, metric)
    else:
        # Only a cascade needs the members' costs, and profiling them would run the models.
        if not options.write and options.agreement is None:
            cascade = None
        predictions, counts = _read_log(ensemble, evaluated, options)
        if cascade is not None:
            plan = plan_declared_batches(to_offline_manifest(manifest, cascade=False), options.profiles).plan
            predictions = replace(predictions, plan=plan)
        # The log may have been served with other weights than the manifest's.
        reweighted = not rule_traits(ensemble.spec.combination.rule).per_row
        report = _evaluate(
            drop_cascade(ensemble).spec, predictions, cascade, metric, settings={"reweighted": reweighted}
        )
        report["log"] = counts

    if predictions.baseline is not None:
        report["log"] = dict(predictions.baseline.counts)
    if report["nanRows"]:
        warn(
            f"{report['nanRows']:,} of {report['rows'] + report['nanRows']:,} rows have a NaN result, "
            "probably from missing input values, and are excluded from all scores"
        )
    has_undeclared_logits = _has_undeclared_logits(spec, predictions.held_out, predictions.outputs)
    return Evaluation(ensemble.metadata.name, report, predictions, cascade, has_undeclared_logits)


def write_evaluation(file: Path, evaluation: Evaluation, options: EvaluateOptions) -> None:
    """Write the fitted weights into the manifest if they are significantly better, and then the tuned cascade.

    Raises:
        DataError: The results are unfit to be written, or the manifest cannot be edited.
    """
    report = evaluation.report
    if evaluation.has_undeclared_logits:
        raise DataError(f"--write: {file} is unchanged; set the `kind` of output '{report['output']}' first")
    has_new_weights = options.labels is not None and write_weights(file, report)
    if evaluation.cascade is None:
        return
    if has_new_weights:  # thresholds depend on the weights
        report = _evaluate_reweighted(read_manifest(file, to_evaluate=True), evaluation, options)
    write_cascade(file, report, evaluation.cascade)


def _evaluate_reweighted(manifest: Manifest, evaluation: Evaluation, options: EvaluateOptions) -> EvaluationReport:
    predictions = evaluation.predictions
    if predictions.member_rows is not None:
        return _evaluate_postprocessed(manifest, predictions, options, evaluation.cascade, is_reweighted=True)
    spec = drop_cascade(manifest.ensemble).spec
    metric = _parse_metric_option(options)
    return _evaluate(spec, predictions, evaluation.cascade, metric, settings={"reweighted": True})


def _parse_metric_option(options: EvaluateOptions) -> str | None:
    return None if options.metric is None else parse_metric(options.metric)


def _predict_rows(
    manifest: Manifest, data: Path, profiles: Sequence[Path], held_out: HeldOutSet, cascade: Cascade | None
) -> _Predictions:
    """Return the outputs that `optimize` has stored, or else serve the ensemble. Given profiles need a plan."""
    stored = None if profiles else recall_outputs(drop_cascade(manifest.ensemble), data, held_out)
    if stored is not None:
        return _Predictions(held_out, stored.outputs, None, stored.seconds)
    return _predict_with_members(manifest, profiles, held_out, cascade)


def _evaluate_items(
    manifest: Manifest, output: TensorSpec, options: EvaluateOptions, cascade: Cascade | None
) -> tuple[_Predictions, EvaluationReport]:
    """Evaluate the results of whole items, for transforms that merge the outputs of rows."""
    spec = manifest.ensemble.spec
    runs_members = isinstance(options.data, Path) or options.baseline is not None
    if cascade is not None and not (has_postprocess(spec) and runs_members):
        raise DataError("cascade: it decides on rows; tune it with `ensemblectl optimize --search cascade`")
    if any(item.is_file and item.name == output.name for item in spec.request_signature.outputs):
        raise DataError(f"cannot evaluate output '{output.name}', which is a file; choose another with --target")
    baseline: Baseline | None = None
    if isinstance(options.data, Path):
        held_out = read_held_out(manifest.ensemble, options.data, options.labels, options.reading, options.target)
    elif options.baseline is not None:
        held_out, baseline = _read_logged_requests(manifest.ensemble, output, options.baseline, options)
    else:
        return _evaluate_logged_items(manifest.ensemble, output, options)
    if cascade is not None and options.target is not None:
        note(f"the cascade is tested only on result '{output.name}'; without --target, all results must agree")
    make_plan = plan_few_items if cascade is None else plan_declared_batches  # thresholds depend on the costs
    predictions = _Predictions(*predict_items(manifest, options.profiles, held_out, make_plan), baseline=baseline)
    if not rule_traits(with_item_outputs(spec).combination.rule).combines:
        return _evaluate_function_results(manifest, _infer_kind(spec, predictions), options, cascade)
    items = {"areItems": True, "subsetsSkipped": explain_missing_subsets(spec, output)}
    scored = with_item_outputs(drop_cascade(manifest.ensemble).spec)
    return predictions, _evaluate(scored, predictions, None, _parse_metric_option(options), settings=items)


def _infer_kind(spec: EnsembleSpec, predictions: _Predictions) -> _Predictions:
    held_out = predictions.held_out
    if not has_open_kind(with_item_outputs(spec), held_out.output):
        return predictions
    return replace(predictions, held_out=infer_result_kind(held_out, predictions.outputs[held_out.output.name]))


def _evaluate_function_results(
    manifest: Manifest, predictions: _Predictions, options: EvaluateOptions, cascade: Cascade | None
) -> tuple[_Predictions, EvaluationReport]:
    """Score the results of the user's code, and the members through `postprocess` or else on their own outputs."""
    spec = manifest.ensemble.spec
    held_out = predictions.held_out
    reason = _NO_FIXED_ROWS if has_postprocess(spec) else _NO_MEMBER_RESULTS
    if not can_score_members(spec, held_out):
        return _evaluate_without_members(manifest.ensemble, predictions, options, reason)
    served = predictions.outputs[held_out.output.name]
    with tempfile.TemporaryDirectory() as folder:
        rows = predict_member_rows(manifest, options.profiles, held_out.arrays, Path(folder))
    if has_postprocess(spec):
        predictions = replace(predictions, member_rows=rows)
        return predictions, _evaluate_postprocessed(manifest, predictions, options, cascade)
    fitting = select_fitting_members(rows, held_out.output, served)
    if not fitting:
        return _evaluate_without_members(manifest.ensemble, predictions, options, reason)
    settings = {"subsetsSkipped": "`combine` needs every member; save with `rule` and `postprocess` instead"}
    report = _evaluate_members(spec, predictions, fitting, options, settings)
    report["ensemble"]["secondsPerRow"] = sum(_get_costs(predictions, each.name)["seconds"] for each in spec.members)
    return predictions, report


def _evaluate_postprocessed(
    manifest: Manifest,
    predictions: _Predictions,
    options: EvaluateOptions,
    cascade: Cascade | None,
    *,
    is_reweighted: bool = False,
) -> EvaluationReport:
    """Score members, subsets, weights and a requested cascade through `postprocess`."""
    assert predictions.member_rows is not None
    held_out = predictions.held_out
    served = predictions.outputs[held_out.output.name]
    with tempfile.TemporaryDirectory() as folder:
        split = write_member_rows(manifest, predictions.member_rows, held_out.arrays, Path(folder))
        stand_ins = {member.name: served for member in split.members}  # only the runtime runs the function
        settings = {"postprocessed": split, "reweighted": is_reweighted, "isOnlyTarget": options.target is not None}
        settings |= _describe_targets(cascade)
        return _evaluate_members(manifest.ensemble.spec, predictions, stand_ins, options, settings)


def _describe_targets(cascade: Cascade | None) -> dict[str, float | None]:
    """Return the fields of a request that ask for a cascade."""
    if cascade is None:
        return {}
    under_load = cascade.under_load.agreement if cascade.under_load else None
    return {"agreement": cascade.agreement or under_load, "eased": under_load}


def _evaluate_members(
    spec: EnsembleSpec,
    predictions: _Predictions,
    results: Mapping[str, Any],
    options: EvaluateOptions,
    settings: Mapping[str, object],
) -> EvaluationReport:
    """Score the ensemble beside the members that have `results`."""
    name = predictions.held_out.output.name
    outputs = {f"{name}@{member}": values for member, values in results.items()}
    predictions = replace(predictions, outputs={**predictions.outputs, **outputs})
    spec = with_item_outputs(spec)
    members = tuple(member for member in spec.members if member.name in results)
    scored = spec.model_copy(update={"members": members, "combination": to_scoring_combination(spec.combination)})
    return _evaluate(scored, predictions, None, _parse_metric_option(options), settings={"areItems": True, **settings})


def _evaluate_logged_items(
    ensemble: InferenceEnsemble, output: TensorSpec, options: EvaluateOptions
) -> tuple[_Predictions, EvaluationReport]:
    """Score the results as they were served. The server has no result of a single member for a merged item."""
    logged, counts = _read_log(ensemble, output, options)
    reason = "the log has no results of single members if a transform merges them; use --data"
    if not rule_traits(ensemble.spec.combination.rule).combines:
        reason = _NO_MEMBER_RESULTS
    predictions, report = _evaluate_without_members(ensemble, _infer_kind(ensemble.spec, logged), options, reason)
    return predictions, report | {"log": counts}


def _evaluate_without_members(
    ensemble: InferenceEnsemble, predictions: _Predictions, options: EvaluateOptions, reason: str
) -> tuple[_Predictions, EvaluationReport]:
    """Score only the ensemble's results. The report gives `reason` for the lack of members."""
    spec = with_item_outputs(drop_cascade(ensemble).spec)
    # The runtime scores an ensemble beside its members, so the results also stand in for one member.
    stand_in = spec.members[0].model_copy(update={"shadow": False, "weight": 1.0})
    copies = {f"{name}@{stand_in.name}": values for name, values in predictions.outputs.items()}
    doubled = replace(predictions, outputs={**predictions.outputs, **copies}, plan=None)
    alone = spec.model_copy(update={"members": (stand_in,), "combination": to_scoring_combination(spec.combination)})
    settings = {"areItems": True, "subsetsSkipped": reason}
    report = _evaluate(alone, doubled, None, _parse_metric_option(options), settings=settings)
    disagreement = Disagreement(measure=report["disagreement"]["measure"], pairs=[])
    return predictions, report | {"subsetsSkipped": reason, "members": [], "disagreement": disagreement}


def _read_log(
    ensemble: InferenceEnsemble, output: TensorSpec, options: EvaluateOptions
) -> tuple[_Predictions, dict[str, int]]:
    """Return the logged predictions that have a label, and the counts of the log's rows."""
    import_pyarrow()
    from ensemblectl.data.prediction_log import join_log

    labels = Path(options.labels or "")
    digests = _find_digests(ensemble.spec)
    joined = join_log(ensemble, str(options.data), labels, options.reading.text_format, output, digests)
    return _Predictions(joined.held_out, joined.outputs, None), dict(joined.counts)


def _read_logged_requests(
    ensemble: InferenceEnsemble, output: TensorSpec, baseline_file: Path, options: EvaluateOptions
) -> tuple[HeldOutSet, Baseline]:
    baseline = read_manifest(baseline_file).ensemble
    labels = None if options.labels is None else Path(options.labels)
    return read_baseline(ensemble, output, baseline, str(options.data), labels, options.reading.text_format)


def _find_digests(spec: EnsembleSpec) -> dict[str, str | None]:
    """Return the digest of each combined member's model file if it is pinned or local, and otherwise None."""
    members = [member for member in spec.members if not member.shadow]
    digests = {member.name: member.model.sha256 for member in members}
    unpinned = [member for member in members if not member.model.sha256]
    local = [member for member in unpinned if member.model.uri.startswith("file://")]
    if local:
        with suppress(RuntimeCommandError):  # the files need not be on this machine
            digests |= fetch_digests(local)
    return digests


def _check_output(spec: EnsembleSpec, output: TensorSpec, *, is_chosen: bool) -> None:
    """Check that the output can be evaluated, and name it if there are others to choose from.

    Raises:
        DataError: The rule changes the output's shape, so its meaning is unknown.
    """
    combination = spec.combination.of(output, spec.outputs)
    if joins_quantiles(output, combination):
        raise DataError(
            f"cannot evaluate output '{output.name}': its members predict different quantiles, so their scores are not "
            "comparable; evaluate a manifest with the members of one level"
        )
    shape = combined_spec(output, combination, sum(not member.shadow for member in spec.members)).shape
    if shape != output.shape and output.kind is not OutputKind.EMBEDDING:
        raise DataError(
            f"cannot evaluate output '{output.name}': rule {combination.rule} changes its shape from "
            f"{list(output.shape)} to {list(shape)}; evaluate a copy of the manifest with another rule"
        )
    others = []
    for other in spec.outputs:
        is_combined_separately = other.of is None or (other.is_derived and other.rule)
        if other.name != output.name and is_combined_separately:
            others.append(other.name)
    if others and not is_chosen:
        note(f"evaluating output '{output.name}'; use --target for {format_names(others)}")


def _has_undeclared_logits(spec: EnsembleSpec, held_out: HeldOutSet, result: _Outputs) -> bool:
    """Warn if a float output without a kind is scored as a regression on 0/1 labels; return whether it has logits."""
    output, predictions = held_out.output, result[held_out.output.name]
    if output.kind is not None or not output.datatype.fractions or has_class_scores(spec, output):
        return False
    if (targets := held_out.targets(spec, predictions)) is None or not np.isin(targets, (0, 1)).all():
        return False
    has_logits = bool(np.nanmin(predictions) < 0 or np.nanmax(predictions) > 1)
    kind = "Binary" if predictions[0].size == 1 else "MultiLabel"
    warn(
        f"all labels are 0 or 1, but output '{output.name}' has no `kind` and is scored as a regression; set "
        f"`kind: {kind}` and `predictions: {'Logits' if has_logits else 'Probabilities'}` on it, or `kind: Regression`"
    )
    return has_logits


def _requested_cascade(spec: EnsembleSpec, agreement: float | None) -> Cascade | None:
    """Return the cascade whose thresholds must be tuned, if any.

    Raises:
        DataError: The ensemble does not support this cascade.
    """
    cascade = spec.combination.cascade
    if agreement is not None:
        cascade = (cascade or Cascade()).model_copy(update={"agreement": agreement})
    if cascade is None or not _has_thresholds(cascade):
        return None
    if error := explain_invalid_cascade(spec, cascade):
        raise DataError(f"--agreement: {error}")
    under_load = cascade.under_load.agreement if cascade.under_load else 0
    if cascade.agreement is not None and cascade.agreement <= under_load:
        raise DataError(
            f"--agreement: got {cascade.agreement:g}, expected more than underLoad.agreement, {under_load:g}"
        )
    return cascade


def has_tunable_cascade(file: Path) -> bool:
    """Return whether the manifest declares a cascade with thresholds to tune.

    Raises:
        ManifestError: The manifest is unreadable or invalid.
    """
    return _has_thresholds(read_manifest(file, to_evaluate=True).ensemble.spec.combination.cascade)


def _has_thresholds(cascade: Cascade | None) -> bool:
    return cascade is not None and (cascade.agreement is not None or cascade.under_load is not None)


def _predict_with_members(
    manifest: Manifest, profiles: Sequence[Path], held_out: HeldOutSet, cascade: Cascade | None
) -> _Predictions:
    """Serve the ensemble. The thresholds of a `cascade` depend on the members' costs, and so need full profiles."""
    offline = to_offline_manifest(manifest, cascade=False)
    make_plan: PlanManifest = plan_declared_batches
    if cascade is None:
        rows = len(next(iter(held_out.arrays.values())))
        make_plan = partial(plan_known_job, rows=rows, keeps_sizes=True)
    with closing(OfflineServer(offline, profiles, make_plan=make_plan)) as server:
        result = predict_with_progress(server.model, held_out.arrays, _ROWS_PER_REQUEST, {"return_members": True})
    if missing := result.parameters.get("members_missing"):
        raise DataError(f"cannot evaluate partial responses; these members failed or timed out: {missing}")
    if is_ragged(result.outputs[held_out.output.name]):
        raise DataError(
            f"data: the shape of output '{held_out.output.name}' differs between rows; evaluate each size separately"
        )
    if server.is_provisional:
        note("the members' times are estimates without engines; for exact ones, run `ensemblectl profile` first")
    return _Predictions(held_out, result.outputs, server.plan)


def _skip_subsets_of_stack(spec: EnsembleSpec) -> dict[str, str]:
    """Return the setting with which an ensemble of several levels is evaluated only with all its members."""
    if not is_stacked(spec.inputs):
        return {}
    return {"subsetsSkipped": "higher stack levels need the members below them"}


def _evaluate(
    spec: EnsembleSpec,
    predicted: _Predictions,
    requested: Cascade | None,
    metric: str | None,
    *,
    settings: Mapping[str, object] = MappingProxyType({}),
) -> EvaluationReport:
    """Return the runtime's report. `settings` are further fields of its request."""
    held_out = predicted.held_out
    result = predicted.outputs
    output = held_out.output
    dependents = [other for other in spec.outputs if other.of == output.name]
    combination = spec.combination.of(output, spec.outputs)
    members = [member for member in spec.members if not member.shadow]
    predictions = result[output.name]
    arrays = {"answers": predictions, "members": np.stack([result[f"{output.name}@{m.name}"] for m in members])}
    if variance := next((other.name for other in dependents if other.kind is OutputKind.VARIANCE), None):
        arrays["variances"] = result[variance]
        arrays["memberVariances"] = np.stack([result[f"{variance}@{m.name}"] for m in members])
    arrays |= collect_baseline_arrays(predicted.baseline, output.name, variance, predictions.shape)
    if (targets := held_out.targets(spec, predictions)) is not None:
        arrays["truth"] = match_member_spelling(targets, arrays["members"]) if output.text else targets
        if has_class_scores(spec, output) and targets.shape == predictions.shape[:-1] and output.scores:
            check_zero_based(targets, predictions)
    texts: list[str] = []
    if output.text:
        output, arrays, texts = encode_text_output(output, arrays)
    request: dict[str, Any] = {
        "output": dump_config(output),
        "dependents": [dump_config(other) for other in dependents],
        "baselineDependents": dump_baseline_dependents(predicted.baseline),
        "metric": metric,
        "texts": texts,
        **settings,
        **_skip_subsets_of_stack(spec),
        "combination": dump_config(combination),
        "members": [{"name": m.name, "weight": m.weight} | _get_costs(predicted, m.name) for m in members],
    }
    request |= _describe_targets(requested)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "arrays.npz"
        write_npz(file, arrays)
        (analysis,) = run_runtime_command(EVALUATE, parse_request(EvaluationRequest, request | {"arrays": file}))
    report: EvaluationReport = {"output": output.name, **analysis}
    if output.kind:
        report["kind"] = output.kind.value
    if "cascade" in report and (error := explain_invalid_cascade(spec, Cascade(same_answer=SameAnswer.ALWAYS))):
        report["cascade"]["refused"] = error
    name_worst_files(report, held_out.files)
    return report


def _get_costs(predicted: _Predictions, member: str) -> dict[str, Any]:
    """Return a member's time per row (0 without a plan), its largest batch size, and its time for a single row."""
    plan = predicted.plan
    if plan is None:
        return {"seconds": 0.0 if predicted.seconds is None else predicted.seconds[member]}
    size, device_type = max((size, device.type) for device, name, size in plan.cells if name == member)
    known = next(m for m in plan.problem.members if m.name == member)
    profile = known.profiles.get(device_type) or known.pairs.get(device_type)
    point = profile.at(1) if profile else None
    batches = {} if point is None else {"batchSeconds": point.device_seconds, "batchSize": size}
    return {"seconds": plan.seconds_per_row[member], **batches}
