"""Writes the result of `optimize` into a manifest."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import update_spec
from ensemble_runtime.config import Cascade, Member, Precision
from ensemble_runtime.errors import DataError
from ensemblectl.checking.optimize.report import OptimizationReport
from ensemblectl.checking.verify.stored.saved import read_current_results, verify_saved
from ensemblectl.util.manifests.editor import remove_cascade, remove_member, set_cascade, set_precisions
from ensemblectl.util.manifests.files import edit_manifest, read_manifest
from ensemblectl.util.messages import format_names, note


def check_saved_results(file: Path, report: OptimizationReport, members: Sequence[Member]) -> None:
    """Check that a replica with the new precisions would start, and return the results of `save`.

    Raises:
        EnsembleError: The results differ, or the ensemble does not start.
    """
    manifest = read_manifest(file, to_evaluate=True)
    changes = {}
    for member in _list_changed_members(report, members):
        changes[member.name] = {"precision": Precision(member.precision), "calibration": member.calibration}
    drops_members = any(entry["variant"] is None for entry in report["members"])
    saved = read_current_results(manifest.ensemble.spec) if changes and not drops_members else None
    if saved is None:
        return
    optimized = tuple(member.model_copy(update=changes.get(member.name)) for member in manifest.ensemble.spec.members)
    mismatches = verify_saved(update_spec(manifest, members=optimized), saved, None).describe_mismatches()
    if mismatches:
        raise DataError(
            f"--write: {file} is unchanged, because the ensemble would differ from the results of `save` "
            f"({mismatches[0]}); raise --agreement, or remove `verification`"
        )


def write_optimization(file: Path, report: OptimizationReport, members: Sequence[Member]) -> None:
    """Write the precisions, the remaining members and the cascade in one edit.

    Args:
        file: The manifest.
        report: The report of `optimize`.
        members: The members with their digests, which an INT8 member gets together with its calibration.

    Raises:
        DataError: The manifest cannot be edited or written; it is unchanged.
    """
    before = read_manifest(file, to_evaluate=True).ensemble.spec
    dropped = [entry["name"] for entry in report["members"] if entry["variant"] is None]
    changed = _list_changed_members(report, members)
    cascade = _choose_cascade(report, before.combination.cascade, drops_members=bool(dropped))
    has_new_cascade = _dump(cascade) != _dump(before.combination.cascade)
    if not (changed or dropped or has_new_cascade):
        note(f"{file} is unchanged: it already has these settings")
        return

    def edit(text: str) -> str:
        text = set_precisions(text, changed)
        for name in dropped:
            text = remove_member(text, name)
        if not has_new_cascade:
            return text
        return remove_cascade(text) if cascade is None else set_cascade(text, cascade, report["rows"]["test"])

    wanted = {m.name: (m.precision, m.calibration) for m in (*before.members, *changed) if m.name not in dropped}
    remedy = "copy `precision`, `calibration` and any `cascade` from --output json"
    edit_manifest(file, edit, partial(_has_settings, wanted, cascade), remedy)
    if changed:
        note(f"wrote the precisions to {file}")
    if has_new_cascade:
        note(f"removed the cascade from {file}" if cascade is None else f"wrote the cascade to {file}")
    if dropped:
        note(f"removed {format_names(dropped)} from {file}; another run would compare with the remaining members only")


def _has_settings(precisions: Mapping[str, object], cascade: Cascade | None, spec: EnsembleSpec) -> bool:
    has_precisions = {member.name: (member.precision, member.calibration) for member in spec.members} == precisions
    return has_precisions and _dump(spec.combination.cascade) == _dump(cascade)


def _list_changed_members(report: OptimizationReport, members: Sequence[Member]) -> list[Member]:
    chosen = {x["name"]: (x["precision"], x["calibration"]) for x in report["members"] if x["variant"] is not None}
    changed = []
    for member in members:
        precision, calibration = chosen.get(member.name, (member.precision, member.calibration))
        if (precision, calibration) != (member.precision, member.calibration):
            changed.append(member.model_copy(update={"precision": precision, "calibration": calibration}))
    return changed


def _choose_cascade(report: OptimizationReport, old: Cascade | None, *, drops_members: bool) -> Cascade | None:
    if "cascade" not in report.get("searched", ()):
        return old
    if "cascade" in report:
        audit = None if old is None else old.audit
        return Cascade.model_validate(report["cascade"] | {"agreement": report["targetAgreement"], "audit": audit})
    changes_no_class = old is not None and old.agreement is None
    return old if changes_no_class and not drops_members else None


def _dump(cascade: Cascade | None) -> dict[str, Any] | None:
    return None if cascade is None else cascade.model_dump()
