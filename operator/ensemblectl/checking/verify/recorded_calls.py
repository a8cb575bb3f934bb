"""Verifies an ensemble whose functions have side effects: its members run on the calls that `save` has recorded."""

from __future__ import annotations

from dataclasses import replace

from ensemble_operator.api.manifest import Manifest
from ensemble_runtime.errors import VerificationError
from ensemblectl.checking.verify.commands import MemberCheck
from ensemblectl.checking.verify.members import list_device_types, remove_transforms, start_server
from ensemblectl.checking.verify.report import VerificationReport
from ensemblectl.checking.verify.stored.saved import SavedResults
from ensemblectl.checking.verify.stored.steps import compare_members, list_member_mismatches
from ensemblectl.checking.verify.transforms import TRANSFORMS
from ensemblectl.errors import RuntimeEndedError


def verify_recorded_calls(manifest: Manifest, saved: SavedResults, tolerance: float | None) -> VerificationReport:
    """Start the ensemble with the checks of a replica, and compare its members. No function runs.

    Raises:
        EnsembleError: It does not start for another reason than the members in the report.
    """
    records = sum(request.items for request in saved.samples.requests)
    unchecked = MemberCheck(member=TRANSFORMS, cause="the functions have side effects, so no stored record has run")
    report = VerificationReport(records, records, transforms=[unchecked])
    try:
        with start_server(manifest, checks_samples=True) as server:
            report = replace(report, devices=list_device_types(server))
    except RuntimeEndedError as error:
        if error.exit_code != VerificationError.exit_code:
            raise
        report = add_recorded_calls(report, manifest, saved, tolerance)
        if not report.is_mismatch:
            raise
        return report
    return add_recorded_calls(report, manifest, saved, tolerance)


def add_recorded_calls(
    report: VerificationReport, manifest: Manifest, saved: SavedResults, tolerance: float | None
) -> VerificationReport:
    """Return a report with the comparison of each member. It starts a server, so close any other."""
    with start_server(remove_transforms(manifest)) as server:
        comparisons = compare_members(server, saved.samples, tolerance)
    clock = saved.samples.provenance.clock
    members = []
    for name, own in comparisons.items():
        if name not in clock.members:
            members.append(MemberCheck(member=name, library="save", comparisons=tuple(own)))
    return replace(report, members=members, steps=list_member_mismatches(comparisons, clock), has_side_effects=True)
