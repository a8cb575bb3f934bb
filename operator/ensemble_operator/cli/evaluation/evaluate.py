"""Serves an ensemble for a moment, sends it held-out rows, and has the answers evaluated."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.inputs import Reading
from ensemble_operator.cli.evaluation.evaluation_tables import evaluation_table
from ensemble_operator.cli.evaluation.held_out import HeldOut, is_scored, judged, read_held_out
from ensemble_operator.cli.evaluation.truth import as_said, check_first_class, numbered
from ensemble_operator.cli.fetching import fetch_missing, loaded_by
from ensemble_operator.cli.measured_plans import load_measured_plan
from ensemble_operator.cli.output import Output, emit, progress
from ensemble_operator.cli.pages import save_page
from ensemble_operator.cli.plan_tables import best_plans
from ensemble_operator.cli.plan_trials import served
from ensemble_operator.cli.planning_input import prepare, read_manifest
from ensemble_operator.cli.predicting import predict
from ensemble_operator.cli.served_ensemble import Server
from ensemble_operator.cli.tensors import Answer
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.combination import check_cascade
from ensemble_runtime.config import Cascade, SameAnswer

_ROWS = 256


def show_evaluation(
    file: Path,
    profiles: Sequence[Path],
    data: Path,
    *,
    labels: str | None,
    reading: Reading,
    html: Path | None,
    write: bool,
    agreement: float | None,
    output: Output,
) -> None:
    """Evaluate an ensemble on the rows of a file, and print what its members are worth.

    With `agreement`, or where the manifest asks for one, find the stages and thresholds of a cascade.

    Raises:
        EnsembleError: Something is wrong or missing, or the rows do not fit.
    """
    ensemble = read_manifest(file, to_evaluate=True).ensemble
    wanted = _wanted(ensemble.spec, agreement)
    held = read_held_out(ensemble, data, labels, reading)
    prepared = prepare(file, profiles, to_evaluate=True)
    whole = prepared.ensemble.model_copy(update={"spec": _without_cascade(prepared.ensemble.spec)})
    prepared = replace(prepared, ensemble=whole)
    measured = load_measured_plan(prepared)
    plan = measured.plan if measured else best_plans(prepared.problem)[0]
    fetch_missing(loaded_by(prepared.ensemble, prepared.digests, plan))
    with served(prepared, plan) as server:
        answer = _predicted(server, held)
    found = _evaluated(prepared.ensemble.spec, plan, answer, held, wanted)
    emit(output, found, lambda: evaluation_table(found))
    if html is not None:
        from ensemble_operator.cli.evaluation.page import page

        save_page(html, page(ensemble.metadata.name, found))
    if write:
        from ensemble_operator.cli.evaluation.cascade_writing import write_cascade
        from ensemble_operator.cli.evaluation.writing import write_weights

        weighted = labels is not None and write_weights(file, found)
        if wanted is not None:
            if weighted:  # thresholds belong to weights
                spec = read_manifest(file, to_evaluate=True).ensemble.spec
                found = _evaluated(_without_cascade(spec), plan, answer, held, wanted)
            write_cascade(file, found, wanted)


def _wanted(spec: EnsembleSpec, agreement: float | None) -> Cascade | None:
    """The cascade whose thresholds are to be found.

    Raises:
        DataError: These members cannot be asked in stages.
    """
    cascade = spec.combination.cascade
    if agreement is not None:
        cascade = (cascade or Cascade()).model_copy(update={"agreement": agreement})
    if cascade is None or not _has_thresholds(cascade):
        return None
    if refused := _refused(spec, cascade):
        raise DataError(f"--agreement: {refused}")
    eased = cascade.under_load.agreement if cascade.under_load else 0
    if cascade.agreement is not None and cascade.agreement <= eased:
        raise DataError(f"--agreement: got {cascade.agreement:g}, expected more than underLoad.agreement, {eased:g}")
    return cascade


def _refused(spec: EnsembleSpec, cascade: Cascade | None) -> str | None:
    """Why a manifest may not have this cascade."""
    combination = spec.combination.model_copy(update={"cascade": cascade})
    faults = check_cascade(combination, spec.outputs, spec.members, evaluated=False)
    return next((message for _, message in faults), None)


def _without_cascade(spec: EnsembleSpec) -> EnsembleSpec:
    return spec.model_copy(update={"combination": spec.combination.model_copy(update={"cascade": None})})


def asks_for_cascade(file: Path) -> bool:
    """Whether a manifest names a cascade whose thresholds are to be found.

    Raises:
        ManifestError: The file cannot be read, or something is wrong in it.
    """
    return _has_thresholds(read_manifest(file, to_evaluate=True).ensemble.spec.combination.cascade)


def _has_thresholds(cascade: Cascade | None) -> bool:
    return cascade is not None and (cascade.agreement is not None or cascade.under_load is not None)


def _predicted(server: Server, held: HeldOut) -> Answer:
    with progress() as bar:
        task = bar.add_task("predicting", detail="")
        answer = predict(
            server,
            held.arrays,
            rows_per_request=_ROWS,
            parameters={"return_members": True},
            tick=lambda done, of: bar.update(task, completed=done, total=of, detail=f"{done} of {of} rows"),
        )
    if missing := answer.parameters.get("members_missing"):
        raise DataError(f"some answers are partial, so that nothing can be compared; missing: {missing}")
    return answer


def _evaluated(spec: EnsembleSpec, plan: Plan, answer: Answer, held: HeldOut, wanted: Cascade | None) -> dict[str, Any]:
    import numpy as np

    output = judged(spec)
    combination = spec.combination.of(output, spec.outputs)
    members = [member for member in spec.members if not member.shadow]
    answers = answer.outputs[output.name]
    arrays = {"answers": answers, "members": np.stack([answer.outputs[f"{output.name}@{m.name}"] for m in members])}
    if (truth := held.truth(spec, answers.shape)) is not None:
        arrays["truth"] = as_said(truth, arrays["members"]) if output.text else truth
        if is_scored(spec, output):
            check_first_class(truth, answers)
    if output.text:
        output, arrays = numbered(output, arrays)
    costs = plan.seconds_per_row
    request: dict[str, Any] = {
        "output": output.model_dump(mode="json", by_alias=True),
        "combination": combination.model_dump(mode="json", by_alias=True),
        "members": [
            {"name": m.name, "weight": m.weight, "seconds": costs[m.name]} | _batches(plan, m.name) for m in members
        ],
    }
    if wanted is not None:
        eased = wanted.under_load.agreement if wanted.under_load else None
        request |= {"agreement": wanted.agreement or eased, "eased": eased}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "arrays.npz"
        np.savez(file, allow_pickle=False, **arrays)
        (found,) = run_runtime_command("evaluate", document=request | {"arrays": str(file)})
    if "cascade" in found and (refused := _refused(spec, Cascade(same_answer=SameAnswer.ALWAYS))):
        found["cascade"]["refused"] = refused
    return {"output": output.name, **found}


def _batches(plan: Plan, member: str) -> dict[str, Any]:
    """The largest batch that is planned for a member, and what one of a single row takes there."""
    cells = [(size, device.type) for device, name, size in plan.cells if name == member]
    size, device_type = max(cells)
    known = next(m for m in plan.problem.members if m.name == member)
    profile = known.profiles.get(device_type) or known.pairs.get(device_type)
    point = profile.at(1) if profile else None
    return {} if point is None else {"batchSeconds": point.device_seconds, "batchSize": size}
