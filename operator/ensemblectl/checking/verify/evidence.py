"""The order of evidence: the user's own results outrank a library on its recorded settings. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from ensemblectl.checking.verify.commands import DeliberateDifference, MemberCheck
from ensemblectl.checking.verify.report import VerificationReport

_OUTRANKED = "your own results outrank that reference"


def apply_own_results(report: VerificationReport) -> VerificationReport:
    """Return the report without the mismatches that the user's own results refute. They stay visible as differences."""
    if not report.matches_own_results:
        return report
    unconfirmed = () if report.saved else report.uncompared_outputs

    def accept(checks: Sequence[MemberCheck]) -> list[MemberCheck]:
        return [accept_mismatch(check, _OUTRANKED, unconfirmed) for check in checks]

    report = replace(report, members=accept(report.members), transforms=accept(report.transforms))
    # If the results match only without an approximation, nothing confirms the approximation.
    return report if report.expected_differences else replace(report, approximations=accept(report.approximations))


def accept_mismatch(check: MemberCheck, reason: str, unconfirmed: Collection[str] = ()) -> MemberCheck:
    """Turn a mismatch into a deliberate difference, unless it is in one of the `unconfirmed` outputs.

    The member is then unverified, because its reference does not apply to it.
    """
    mismatches = [comparison for comparison in check.comparisons if comparison.is_mismatch]
    if not mismatches or any(comparison.output in unconfirmed for comparison in mismatches):
        return check
    cause = reason if check.cause is None else f"{check.cause}; {reason}"
    differences = tuple(DeliberateDifference(cause=cause, comparison=comparison) for comparison in mismatches)
    return check.model_copy(update={"comparisons": (), "cause": reason, "deliberate_differences": differences})
