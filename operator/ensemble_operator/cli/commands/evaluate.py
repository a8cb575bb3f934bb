"""`ensemblectl evaluate`: serves an ensemble temporarily and evaluates its members on held-out data."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.cli.client.inference import InferenceResult
from ensemble_operator.cli.client.predicting import predict
from ensemble_operator.cli.client.server import ServedModel
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.inputs import DataOptions
from ensemble_operator.cli.data.labels import (
    HeldOutSet,
    check_zero_based,
    encode_text_output,
    evaluated_output,
    has_class_scores,
    match_member_spelling,
    read_held_out,
)
from ensemble_operator.cli.local.measured_plans import load_measured_plan
from ensemble_operator.cli.local.models import fetch_missing, members_to_load
from ensemble_operator.cli.local.planning import prepare_planning, read_manifest
from ensemble_operator.cli.local.serving import serve_privately
from ensemble_operator.cli.output import OutputFormat, emit, progress, save_html
from ensemble_operator.cli.reports.evaluation import render_evaluation
from ensemble_operator.cli.reports.plan import find_best_plans
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.config import Cascade, SameAnswer
from ensemble_runtime.config.combination import check_cascade

_ROWS_PER_REQUEST = 256


def run_evaluation(
    file: Path,
    profiles: Sequence[Path],
    data: Path,
    *,
    labels: str | None,
    options: DataOptions,
    html: Path | None,
    write: bool,
    agreement: float | None,
    output: OutputFormat,
) -> None:
    """Evaluate an ensemble on the rows of a file, and print each member's contribution.

    If `agreement` is given, or the manifest sets one, also tune the stages and thresholds of a cascade.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data does not match the inputs.
    """
    ensemble = read_manifest(file, to_evaluate=True).ensemble
    requested = _requested_cascade(ensemble.spec, agreement)
    held_out = read_held_out(ensemble, data, labels, options)
    prepared = prepare_planning(file, profiles, to_evaluate=True)
    uncascaded = prepared.ensemble.model_copy(update={"spec": _without_cascade(prepared.ensemble.spec)})
    prepared = replace(prepared, ensemble=uncascaded)
    measured = load_measured_plan(prepared)
    plan = measured.plan if measured else find_best_plans(prepared.problem)[0]
    fetch_missing(members_to_load(prepared.ensemble, prepared.digests, plan))
    with serve_privately(prepared, plan) as server:
        result = _predict_with_members(server, held_out)
    report = _evaluate(prepared.ensemble.spec, plan, result, held_out, requested)
    emit(output, report, lambda: render_evaluation(report))
    if html is not None:
        from ensemble_operator.cli.reports.evaluation import render_evaluation_html

        save_html(html, render_evaluation_html(ensemble.metadata.name, report))
    if write:
        from ensemble_operator.cli.cascade_writing import write_cascade
        from ensemble_operator.cli.weight_writing import write_weights

        weighted = labels is not None and write_weights(file, report)
        if requested is not None:
            if weighted:  # thresholds depend on the weights
                spec = read_manifest(file, to_evaluate=True).ensemble.spec
                report = _evaluate(_without_cascade(spec), plan, result, held_out, requested)
            write_cascade(file, report, requested)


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
        raise DataError(f"--agreement: got {cascade.agreement:g}, expected more than underLoad.agreement, {under_load:g}")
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


def _predict_with_members(server: ServedModel, held_out: HeldOutSet) -> InferenceResult:
    with progress() as bar:
        task = bar.add_task("predicting", detail="")
        result = predict(
            server,
            held_out.arrays,
            rows_per_request=_ROWS_PER_REQUEST,
            parameters={"return_members": True},
            on_progress=lambda done, total: bar.update(task, completed=done, total=total, detail=f"{done} of {total} rows"),
        )
    if missing := result.parameters.get("members_missing"):
        raise DataError(f"some answers are partial, so that nothing can be compared; missing: {missing}")
    return result


def _evaluate(
    spec: EnsembleSpec, plan: Plan, result: InferenceResult, held_out: HeldOutSet, requested: Cascade | None
) -> dict[str, Any]:
    import numpy as np

    output = evaluated_output(spec)
    combination = spec.combination.of(output, spec.outputs)
    members = [member for member in spec.members if not member.shadow]
    predictions = result.outputs[output.name]
    arrays = {"answers": predictions, "members": np.stack([result.outputs[f"{output.name}@{m.name}"] for m in members])}
    if (targets := held_out.targets(spec, predictions.shape)) is not None:
        arrays["truth"] = match_member_spelling(targets, arrays["members"]) if output.text else targets
        if has_class_scores(spec, output):
            check_zero_based(targets, predictions)
    if output.text:
        output, arrays = encode_text_output(output, arrays)
    costs = plan.seconds_per_row
    request: dict[str, Any] = {
        "output": output.model_dump(mode="json", by_alias=True),
        "combination": combination.model_dump(mode="json", by_alias=True),
        "members": [
            {"name": m.name, "weight": m.weight, "seconds": costs[m.name]} | _batch_costs(plan, m.name) for m in members
        ],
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
    return {"output": output.name, **report}


def _batch_costs(plan: Plan, member: str) -> dict[str, Any]:
    """Return a member's largest planned batch size, and its time for a single-row batch on that device."""
    cells = [(size, device.type) for device, name, size in plan.cells if name == member]
    size, device_type = max(cells)
    known = next(m for m in plan.problem.members if m.name == member)
    profile = known.profiles.get(device_type) or known.pairs.get(device_type)
    point = profile.at(1) if profile else None
    return {} if point is None else {"batchSeconds": point.device_seconds, "batchSize": size}
