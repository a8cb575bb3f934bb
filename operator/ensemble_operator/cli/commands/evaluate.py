"""Serves an ensemble for a moment, sends it held-out rows, and has the answers evaluated."""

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
    reading: DataOptions,
    html: Path | None,
    write: bool,
    agreement: float | None,
    output: OutputFormat,
) -> None:
    """Evaluate an ensemble on the rows of a file, and print what its members are worth.

    With `agreement`, or where the manifest asks for one, find the stages and thresholds of a cascade.

    Raises:
        EnsembleError: Something is wrong or missing, or the rows do not fit.
    """
    ensemble = read_manifest(file, to_evaluate=True).ensemble
    wanted = _requested_cascade(ensemble.spec, agreement)
    held = read_held_out(ensemble, data, labels, reading)
    prepared = prepare_planning(file, profiles, to_evaluate=True)
    whole = prepared.ensemble.model_copy(update={"spec": _without_cascade(prepared.ensemble.spec)})
    prepared = replace(prepared, ensemble=whole)
    measured = load_measured_plan(prepared)
    plan = measured.plan if measured else find_best_plans(prepared.problem)[0]
    fetch_missing(members_to_load(prepared.ensemble, prepared.digests, plan))
    with serve_privately(prepared, plan) as server:
        answer = _predict_with_members(server, held)
    found = _evaluate(prepared.ensemble.spec, plan, answer, held, wanted)
    emit(output, found, lambda: render_evaluation(found))
    if html is not None:
        from ensemble_operator.cli.reports.evaluation import render_evaluation_html

        save_html(html, render_evaluation_html(ensemble.metadata.name, found))
    if write:
        from ensemble_operator.cli.cascade_writing import write_cascade
        from ensemble_operator.cli.weight_writing import write_weights

        weighted = labels is not None and write_weights(file, found)
        if wanted is not None:
            if weighted:  # thresholds belong to weights
                spec = read_manifest(file, to_evaluate=True).ensemble.spec
                found = _evaluate(_without_cascade(spec), plan, answer, held, wanted)
            write_cascade(file, found, wanted)


def _requested_cascade(spec: EnsembleSpec, agreement: float | None) -> Cascade | None:
    """The cascade whose thresholds are to be found.

    Raises:
        DataError: These members cannot be asked in stages.
    """
    cascade = spec.combination.cascade
    if agreement is not None:
        cascade = (cascade or Cascade()).model_copy(update={"agreement": agreement})
    if cascade is None or not _has_thresholds(cascade):
        return None
    if refused := _cascade_error(spec, cascade):
        raise DataError(f"--agreement: {refused}")
    eased = cascade.under_load.agreement if cascade.under_load else 0
    if cascade.agreement is not None and cascade.agreement <= eased:
        raise DataError(f"--agreement: got {cascade.agreement:g}, expected more than underLoad.agreement, {eased:g}")
    return cascade


def _cascade_error(spec: EnsembleSpec, cascade: Cascade | None) -> str | None:
    """Why a manifest may not have this cascade."""
    combination = spec.combination.model_copy(update={"cascade": cascade})
    faults = check_cascade(combination, spec.outputs, spec.members, evaluated=False)
    return next((message for _, message in faults), None)


def _without_cascade(spec: EnsembleSpec) -> EnsembleSpec:
    return spec.model_copy(update={"combination": spec.combination.model_copy(update={"cascade": None})})


def has_tunable_cascade(file: Path) -> bool:
    """Whether a manifest names a cascade whose thresholds are to be found.

    Raises:
        ManifestError: The file cannot be read, or something is wrong in it.
    """
    return _has_thresholds(read_manifest(file, to_evaluate=True).ensemble.spec.combination.cascade)


def _has_thresholds(cascade: Cascade | None) -> bool:
    return cascade is not None and (cascade.agreement is not None or cascade.under_load is not None)


def _predict_with_members(server: ServedModel, held: HeldOutSet) -> InferenceResult:
    with progress() as bar:
        task = bar.add_task("predicting", detail="")
        answer = predict(
            server,
            held.arrays,
            rows_per_request=_ROWS_PER_REQUEST,
            parameters={"return_members": True},
            tick=lambda done, of: bar.update(task, completed=done, total=of, detail=f"{done} of {of} rows"),
        )
    if missing := answer.parameters.get("members_missing"):
        raise DataError(f"some answers are partial, so that nothing can be compared; missing: {missing}")
    return answer


def _evaluate(
    spec: EnsembleSpec, plan: Plan, answer: InferenceResult, held: HeldOutSet, wanted: Cascade | None
) -> dict[str, Any]:
    import numpy as np

    output = evaluated_output(spec)
    combination = spec.combination.of(output, spec.outputs)
    members = [member for member in spec.members if not member.shadow]
    answers = answer.outputs[output.name]
    arrays = {"answers": answers, "members": np.stack([answer.outputs[f"{output.name}@{m.name}"] for m in members])}
    if (truth := held.truth(spec, answers.shape)) is not None:
        arrays["truth"] = match_member_spelling(truth, arrays["members"]) if output.text else truth
        if has_class_scores(spec, output):
            check_zero_based(truth, answers)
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
    if wanted is not None:
        eased = wanted.under_load.agreement if wanted.under_load else None
        request |= {"agreement": wanted.agreement or eased, "eased": eased}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "arrays.npz"
        np.savez(file, allow_pickle=False, **arrays)
        (found,) = run_runtime_command("evaluate", document=request | {"arrays": str(file)})
    if "cascade" in found and (refused := _cascade_error(spec, Cascade(same_answer=SameAnswer.ALWAYS))):
        found["cascade"]["refused"] = refused
    return {"output": output.name, **found}


def _batch_costs(plan: Plan, member: str) -> dict[str, Any]:
    """The largest batch that is planned for a member, and what one of a single row takes there."""
    cells = [(size, device.type) for device, name, size in plan.cells if name == member]
    size, device_type = max(cells)
    known = next(m for m in plan.problem.members if m.name == member)
    profile = known.profiles.get(device_type) or known.pairs.get(device_type)
    point = profile.at(1) if profile else None
    return {} if point is None else {"batchSeconds": point.device_seconds, "batchSize": size}
