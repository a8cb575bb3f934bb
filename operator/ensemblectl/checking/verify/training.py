"""Corrects a verification for members that run with other versions than those of their training.

The reference of such a member runs in the same wrong library as the server, so a match proves nothing. Only predictions
from the environment of training do: `--expected`, or samples that were recorded there.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.differences import ValuePair
from ensemble_runtime.checks.requests import Tensors
from ensemble_runtime.checks.samples import Samples, read_samples
from ensemble_runtime.checks.subsets import match_subset
from ensemble_runtime.config import Member
from ensemble_runtime.config.verification import hash_member
from ensemble_runtime.errors import EnsembleError
from ensemblectl.checking.verify.commands import CheckStatus, MemberCheck, UnverifiedReason
from ensemblectl.checking.verify.item_results import compare_pair
from ensemblectl.checking.verify.members import (
    find_member_tolerance,
    remove_transforms,
    request_outputs,
    start_server,
)
from ensemblectl.checking.verify.report import VerificationReport
from ensemblectl.checking.verify.rows import Arrays
from ensemblectl.checking.verify.stored.samples import remove_members
from ensemblectl.running.local.models import fetch_samples_file
from ensemblectl.running.local.private_server import OfflineServer
from ensemblectl.running.local.training.selection import STACKING_MODEL, find_mismatches, list_trained_models
from ensemblectl.util.messages import format_names, note

_SAMPLES = "the samples from training"


def apply_training_versions(
    manifest: Manifest, report: VerificationReport, new_samples: Samples | None
) -> tuple[VerificationReport, Samples | None]:
    """Return the report with the outcomes that the versions allow, and the samples that may be stored."""
    models = list_trained_models(manifest.ensemble.spec)
    mismatches = find_mismatches(models)
    differs_from_expected = any(comparison.is_mismatch for comparison in report.expected)
    if mismatches and differs_from_expected:
        name, mismatch = next(iter(mismatches.items()))
        report = replace(report, expected_cause=f"{name} was {mismatch}; pass --training-env")

    matches_saved = bool(report.saved) and not any(comparison.is_mismatch for comparison in report.saved)
    is_proven_by_expected = matches_saved or (bool(report.expected) and not differs_from_expected)
    unproven: Collection[str] = ()
    if mismatches and not is_proven_by_expected:
        proofs = _compare_with_samples(manifest, mismatches)
        report = _correct_report(report, mismatches, proofs)
        unproven = mismatches.keys() - proofs.keys()

    if new_samples is None or report.is_mismatch:
        return report, None
    if unproven:  # a replica that reproduces its samples calls the member verified
        note(f"replicas will not check {format_names(sorted(unproven))}; record their samples with --training-env")
    samples = remove_members(new_samples, unproven)
    return report, replace(samples, as_trained=tuple(model.name for model in models if model.name in samples.members))


def _correct_report(
    report: VerificationReport, mismatches: Mapping[str, str], proofs: Mapping[str, Sequence[Comparison]]
) -> VerificationReport:
    def correct(check: MemberCheck, names: Sequence[str]) -> MemberCheck:
        for name in filter(mismatches.__contains__, names):
            check = _correct_check(check, mismatches[name], proofs.get(name, ()))
        return check

    members = [correct(check, [check.member]) for check in report.members]
    whole = list(report.transforms)
    if report.covered_members:
        whole[0] = correct(whole[0], report.covered_members)
    if STACKING_MODEL in mismatches:
        whole.append(correct(MemberCheck(member=f"({STACKING_MODEL})"), [STACKING_MODEL]))
    return replace(report, members=members, transforms=whole)


def _correct_check(check: MemberCheck, mismatch: str, proof: Sequence[Comparison]) -> MemberCheck:
    cause = f"{mismatch}; pass --training-env"
    changes: dict[str, object]
    if any(comparison.is_mismatch for comparison in proof):
        changes = {"library": _SAMPLES, "comparisons": tuple(proof), "cause": cause}
    elif proof:
        notes = (*check.notes, f"{mismatch}; it still reproduces {_SAMPLES}")
        changes = {"notes": tuple(dict.fromkeys(notes))}
    elif check.cause is None or check.outcome is CheckStatus.VERIFIED:
        changes = {"reason": UnverifiedReason.OTHER_VERSIONS, "cause": cause}
    elif cause not in check.cause:  # it differs or is unverified already
        changes = {"cause": f"{check.cause}; it was also {cause}"}
    else:
        changes = {}
    return check.model_copy(update=changes)


def _compare_with_samples(manifest: Manifest, names: Collection[str]) -> dict[str, list[Comparison]]:
    """Return the comparisons with the stored samples, for those of the members that have samples from training."""
    spec = manifest.ensemble.spec
    samples = _read_stored_samples(spec)
    if samples is None or not any(name in samples.as_trained for name in names):
        return {}
    # Samples hold the rows that the transforms have made.
    with start_server(remove_transforms(manifest)) as server:
        members = [
            member for member in server.spec.members if member.name in names and _has_samples(spec, member, samples)
        ]
        return _run_samples(server, members, samples) if members else {}


def _read_stored_samples(spec: EnsembleSpec) -> Samples | None:
    if spec.verification is None:
        return None
    try:
        return read_samples(fetch_samples_file(spec.verification), max_requests=0)
    except EnsembleError as error:  # `verify --write` must be able to replace a damaged file
        note(f"cannot use the stored samples: {error}")
        return None


def _has_samples(spec: EnsembleSpec, served: Member, samples: Samples) -> bool:
    """Return whether the samples have outputs from training for this member's present file and settings."""
    declared = next(member for member in spec.members if member.name == served.name)
    digests = hash_member(declared, served.model.sha256 or "", spec.inputs, spec.outputs, spec.combination.predictions)
    return served.name in samples.as_trained and samples.members.get(served.name) == digests


def _run_samples(server: OfflineServer, members: Sequence[Member], samples: Samples) -> dict[str, list[Comparison]]:
    comparisons: dict[str, list[Comparison]] = {member.name: [] for member in members}
    for batch in samples.batches:
        outputs = request_outputs(server.model, _decode_texts(batch.inputs), members=True)
        rows = np.arange(batch.rows)
        for member in members:
            tolerance = find_member_tolerance(server, member)
            for name, stored in _decode_texts(batch.outputs[member.name]).items():
                served = match_subset(outputs[f"{name}@{member.name}"], batch.full_shapes.get(name))
                values = ValuePair(served=served, expected=stored)
                comparisons[member.name].append(compare_pair(name, server.model.outputs[name], values, rows, tolerance))
    return comparisons


def _decode_texts(tensors: Tensors) -> Arrays:
    return {name: np.char.decode(values) if values.dtype.kind == "S" else values for name, values in tensors.items()}
