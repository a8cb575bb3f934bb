"""`ensemblectl evaluate`: evaluates an ensemble's members on held-out data, or on its prediction log."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.cli.commands.predict import predict_with_progress
from ensemble_operator.cli.output import OutputFormat, emit, save_html
from ensemble_operator.data.formats import import_pyarrow
from ensemble_operator.data.inputs import DataOptions
from ensemble_operator.data.labels import (
    HeldOutSet,
    check_zero_based,
    encode_text_output,
    evaluated_output,
    has_class_scores,
    match_member_spelling,
    read_held_out,
)
from ensemble_operator.inventory.runtime_command import RuntimeCommandError, run_runtime_command
from ensemble_operator.local.measured_plans import load_measured_plan
from ensemble_operator.local.models import dump_config, fetch_digests, fetch_missing, members_to_load
from ensemble_operator.local.planning import PlanningInput, find_best_plans, prepare_planning
from ensemble_operator.local.serving import serve_privately
from ensemble_operator.manifest_editor import set_cascade, set_weights, to_flow_yaml
from ensemble_operator.manifest_file import edit_manifest, read_manifest
from ensemble_operator.messages import format_names, note
from ensemble_operator.planner import Plan
from ensemble_operator.reports.evaluation import (
    has_better_weights,
    parse_metric,
    render_evaluation,
    render_evaluation_html,
)
from ensemble_runtime.config import Cascade, Certainty, OutputKind, SameAnswer, TensorSpec
from ensemble_runtime.config.combination import check_cascade
from ensemble_runtime.config.outputs import combined_spec
from ensemble_runtime.config.rules import rule_traits
from ensemble_runtime.errors import DataError

_ROWS_PER_REQUEST = 256
_Outputs = Mapping[str, Any]
"""The arrays of the combined outputs by name, and of the members' as `<output>@<member>`."""


def run_evaluation(
    file: Path,
    profiles: Sequence[Path],
    data: Path | str,
    *,
    labels: str | None,
    options: DataOptions,
    html: Path | None,
    write: bool,
    agreement: float | None,
    output: OutputFormat,
    metric: str | None = None,
    target: str | None = None,
) -> None:
    """Evaluate an ensemble on the rows of a file, and print each member's contribution.

    If `data` is a string, it is the location of a prediction log, and `labels` is a file with request IDs.
    If `agreement` is given, or the manifest sets one, also tune the stages and thresholds of a cascade. `metric`
    replaces the main metric of the output's kind, and `target` names the output if there are several.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data does not match the inputs.
    """
    ensemble = read_manifest(file, to_evaluate=True).ensemble
    requested = _requested_cascade(ensemble.spec, agreement)
    metric = None if metric is None else parse_metric(metric)
    evaluated = evaluated_output(ensemble.spec, target)
    _check_output(ensemble.spec, evaluated, is_chosen=target is not None)
    plan: Plan | None
    if isinstance(data, Path):
        held_out = read_held_out(ensemble, data, labels, options, target)
        prepared, plan = _plan_without_cascade(file, profiles)
        result = _predict_with_members(prepared, plan, held_out)
        report = _evaluate(prepared.ensemble.spec, plan, result, held_out, requested, metric)
    else:
        import_pyarrow()
        from ensemble_operator.data.prediction_log import join_log

        spec = _without_cascade(ensemble.spec)
        joined = join_log(ensemble, data, Path(labels or ""), options.text_format, evaluated, _find_digests(spec))
        held_out, result = joined.held_out, joined.outputs
        # Only a cascade needs the members' costs, and profiling them would run the models.
        requested = requested if write or agreement is not None else None
        plan = None if requested is None else _plan_without_cascade(file, profiles)[1]
        # The log may have been served with other weights than the manifest's.
        reweighted = not rule_traits(spec.combination.rule).per_row
        report = _evaluate(spec, plan, result, held_out, requested, metric, reweighted=reweighted)
        report["log"] = joined.counts
    if report["nanRows"]:
        note(
            f"warning: {report['nanRows']:,} of {report['rows'] + report['nanRows']:,} rows have a NaN result, "
            "probably from missing input values, and are excluded from all scores"
        )
    is_binary = _has_undeclared_logits(ensemble.spec, held_out, result)
    emit(output, report, lambda: render_evaluation(report))
    if html is not None:
        save_html(html, render_evaluation_html(ensemble.metadata.name, report))
    if write:
        if is_binary:
            raise DataError(f"--write: {file} is unchanged; set the `kind` of output '{held_out.output.name}' first")
        weighted = labels is not None and write_weights(file, report)
        if requested is not None:
            if weighted:  # thresholds depend on the weights
                spec = read_manifest(file, to_evaluate=True).ensemble.spec
                report = _evaluate(_without_cascade(spec), plan, result, held_out, requested, metric, reweighted=True)
            write_cascade(file, report, requested)


def _find_digests(spec: EnsembleSpec) -> dict[str, str | None]:
    """Return the digest of each combined member's model file if it is pinned or local, and otherwise None."""
    members = [member for member in spec.members if not member.shadow]
    digests = {member.name: member.model.sha256 for member in members}
    if local := [member for member in members if not member.model.sha256 and member.model.uri.startswith("file://")]:
        with suppress(RuntimeCommandError):  # the files need not be on this machine
            digests |= fetch_digests(local)
    return digests


def _plan_without_cascade(file: Path, profiles: Sequence[Path]) -> tuple[PlanningInput, Plan]:
    prepared = prepare_planning(file, profiles, to_evaluate=True)
    uncascaded = prepared.ensemble.model_copy(update={"spec": _without_cascade(prepared.ensemble.spec)})
    prepared = replace(prepared, ensemble=uncascaded)
    measured = load_measured_plan(prepared)
    return prepared, measured.plan if measured else find_best_plans(prepared.problem)[0]


def _check_output(spec: EnsembleSpec, output: TensorSpec, *, is_chosen: bool) -> None:
    """Check that the output can be evaluated, and name it if there are others to choose from.

    Raises:
        DataError: The rule changes the output's shape, so its meaning is unknown.
    """
    combination = spec.combination.of(output, spec.outputs)
    shape = combined_spec(output, combination, sum(not member.shadow for member in spec.members)).shape
    if shape != output.shape and output.kind is not OutputKind.EMBEDDING:
        raise DataError(
            f"cannot evaluate output '{output.name}': rule {combination.rule} changes its shape from "
            f"{list(output.shape)} to {list(shape)}; evaluate a copy of the manifest with another rule"
        )
    others = [x.name for x in spec.outputs if x.name != output.name and (x.of is None or (x.is_derived and x.rule))]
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
    note(
        f"warning: all labels are 0 or 1, but output '{output.name}' has no `kind` and is scored as a regression; set "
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
    if error := _cascade_error(spec, cascade):
        raise DataError(f"--agreement: {error}")
    under_load = cascade.under_load.agreement if cascade.under_load else 0
    if cascade.agreement is not None and cascade.agreement <= under_load:
        raise DataError(
            f"--agreement: got {cascade.agreement:g}, expected more than underLoad.agreement, {under_load:g}"
        )
    return cascade


def _cascade_error(spec: EnsembleSpec, cascade: Cascade | None) -> str | None:
    """Return the first validation error that this cascade would cause in the spec."""
    combination = spec.combination.model_copy(update={"cascade": cascade})
    faults = check_cascade(combination, spec.outputs, spec.members, evaluated=False)
    return next((message for _, message in faults), None)


def _without_cascade(spec: EnsembleSpec) -> EnsembleSpec:
    return spec.model_copy(update={"combination": spec.combination.model_copy(update={"cascade": None})})


def has_tunable_cascade(file: Path) -> bool:
    """Return whether the manifest declares a cascade with thresholds to tune.

    Raises:
        ManifestError: The manifest is unreadable or invalid.
    """
    return _has_thresholds(read_manifest(file, to_evaluate=True).ensemble.spec.combination.cascade)


def _has_thresholds(cascade: Cascade | None) -> bool:
    return cascade is not None and (cascade.agreement is not None or cascade.under_load is not None)


def _predict_with_members(prepared: PlanningInput, plan: Plan, held_out: HeldOutSet) -> _Outputs:
    fetch_missing(members_to_load(prepared.ensemble, prepared.digests, plan))
    with serve_privately(prepared, plan) as server:
        result = predict_with_progress(server, held_out.arrays, _ROWS_PER_REQUEST, {"return_members": True})
    if missing := result.parameters.get("members_missing"):
        raise DataError(f"cannot evaluate partial responses; these members failed or timed out: {missing}")
    return result.outputs


def _evaluate(
    spec: EnsembleSpec,
    plan: Plan | None,
    result: _Outputs,
    held_out: HeldOutSet,
    requested: Cascade | None,
    metric: str | None,
    *,
    reweighted: bool = False,
) -> dict[str, Any]:

    output = held_out.output
    dependents = [other for other in spec.outputs if other.of == output.name]
    combination = spec.combination.of(output, spec.outputs)
    members = [member for member in spec.members if not member.shadow]
    predictions = result[output.name]
    arrays = {"answers": predictions, "members": np.stack([result[f"{output.name}@{m.name}"] for m in members])}
    if variance := next((other.name for other in dependents if other.kind is OutputKind.VARIANCE), None):
        arrays["variances"] = result[variance]
        arrays["memberVariances"] = np.stack([result[f"{variance}@{m.name}"] for m in members])
    if (targets := held_out.targets(spec, predictions)) is not None:
        arrays["truth"] = match_member_spelling(targets, arrays["members"]) if output.text else targets
        if has_class_scores(spec, output) and targets.shape == predictions.shape[:-1] and output.scores:
            check_zero_based(targets, predictions)
    if output.text:
        output, arrays = encode_text_output(output, arrays)
    request: dict[str, Any] = {
        "output": dump_config(output),
        "dependents": [dump_config(other) for other in dependents],
        "metric": metric,
        "reweighted": reweighted,
        "combination": dump_config(combination),
        "members": [{"name": m.name, "weight": m.weight} | _get_costs(plan, m.name) for m in members],
    }
    if requested is not None:
        under_load = requested.under_load.agreement if requested.under_load else None
        request |= {"agreement": requested.agreement or under_load, "eased": under_load}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "arrays.npz"
        np.savez(file, allow_pickle=False, **arrays)
        (report,) = run_runtime_command("evaluate", document=request | {"arrays": str(file)})
    if "cascade" in report and (error := _cascade_error(spec, Cascade(same_answer=SameAnswer.ALWAYS))):
        report["cascade"]["refused"] = error
    return {"output": output.name, **({"kind": output.kind.value} if output.kind else {}), **report}


def _get_costs(plan: Plan | None, member: str) -> dict[str, Any]:
    """Return a member's time per row (0 without a plan), its largest batch size, and its time for a single row."""
    if plan is None:
        return {"seconds": 0.0}
    size, device_type = max((size, device.type) for device, name, size in plan.cells if name == member)
    known = next(m for m in plan.problem.members if m.name == member)
    profile = known.profiles.get(device_type) or known.pairs.get(device_type)
    point = profile.at(1) if profile else None
    batches = {} if point is None else {"batchSeconds": point.device_seconds, "batchSize": size}
    return {"seconds": plan.seconds_per_row[member], **batches}


def write_weights(file: Path, report: Mapping[str, Any]) -> bool:
    """Write the fitted weights into the manifest if they are significantly better, and return whether they are.

    Raises:
        DataError: The manifest cannot be edited or written; it is unchanged.
    """
    if not has_better_weights(report):
        reason = report.get("subsetsSkipped") or report.get("weightsSkipped") or "no weights are significantly better"
        note(f"{file} is unchanged: {reason}")
        return False
    fitted = report["weights"]
    divisor = math.gcd(*fitted["members"].values())
    weights = {name: count // divisor for name, count in fitted["members"].items()}
    listed = ", ".join(f"{name} {weight}" for name, weight in weights.items())
    before = read_manifest(file, to_evaluate=True).ensemble.spec
    output = next(output for output in before.outputs if output.name == report["output"])
    is_weighted = rule_traits(before.combination.of(output, before.outputs).rule).weighted
    if output.rule is not None and not is_weighted:
        raise DataError(f"{file}: set `rule: {fitted['rule']}` on output '{output.name}', and the weights {listed}")
    edit_manifest(
        file,
        lambda text: set_weights(text, weights, None if is_weighted else fitted["rule"], report["rows"]),
        lambda spec: all(m.weight == weights.get(m.name, m.weight) for m in spec.members),
        f"set the weights by hand: {listed}",
    )
    note(f"wrote the weights to {file}")
    return True


def write_cascade(file: Path, report: Mapping[str, Any], requested: Cascade) -> None:
    """Write the requested cascade into the manifest, with the stages and thresholds from the evaluation report.

    Raises:
        DataError: No cascade could be tuned, or the manifest cannot be edited or written; it is unchanged.
    """
    tuned = report.get("wanted")
    if tuned is None:
        raise DataError(f"cannot fit a cascade: {report.get('subsetsSkipped', 'it needs two or more members')}")
    if "rowsNeeded" in tuned:
        raise DataError(
            f"{report['rows']:,} rows are too few to establish an agreement of {tuned['agreement']:g}; "
            f"use at least {tuned['rowsNeeded']:,}, or lower the agreement"
        )
    cascade = _with_tuned_fields(requested, tuned)
    fields = cascade.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    edit_manifest(
        file,
        lambda text: set_cascade(text, cascade, report["rows"]),
        lambda spec: (written := spec.combination.cascade) is not None and written.model_dump() == cascade.model_dump(),
        f"set the cascade by hand: {to_flow_yaml(fields)}",
    )
    note(f"wrote the cascade to {file}")


def _with_tuned_fields(requested: Cascade, tuned: Mapping[str, Any]) -> Cascade:
    changes: dict[str, Any] = {
        "stages": tuple(map(tuple, tuned["stages"])),
        "thresholds_of": Certainty(tuned["thresholdsOf"]),
    }
    if requested.agreement is not None:
        changes |= {"same_answer": None, "thresholds": tuple(tuned["thresholds"])}
        changes["reached"] = tuple(round(ratio, 4) for ratio in tuned["reached"])
    if requested.under_load is not None:
        changes["under_load"] = requested.under_load.model_copy(update={"thresholds": tuple(tuned["underLoad"])})
    return requested.model_copy(update=changes)
