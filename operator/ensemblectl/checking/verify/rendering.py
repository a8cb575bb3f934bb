"""The text of a `VerificationReport`: what needs action, the counts, and last the verdict on the ensemble."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from rich.console import Group, RenderableType

from ensemble_runtime.checks.comparison import Comparison
from ensemblectl.checking.verify.commands import CheckStatus, MemberCheck
from ensemblectl.checking.verify.report import (
    VerificationReport,
    describe_flips,
    describe_unverified,
    find_largest_difference,
    list_mismatched_rows,
)
from ensemblectl.util.messages import format_names, group_messages
from ensemblectl.util.reports.terminal import titled_table

_COLUMNS = ("member", "reference", "result", "largest difference", "rows that differ", "changed class")
_RESULTS = {CheckStatus.VERIFIED: "match", CheckStatus.DIFFERS: "MISMATCH", CheckStatus.UNVERIFIED: "unverified"}
_REMEDIES = "pass your own predictions to `verify --expected`, or use `ensemblectl.save`"


def render_report(report: VerificationReport, *, verbose: bool = False) -> RenderableType:
    """Return the report. It has a table of all checks only after a mismatch, or if `verbose` is set."""
    lines = [*report.describe_mismatches(), *_describe_class_changes(report, verbose=verbose)]
    lines += [*list_findings(report, verbose=verbose), *describe_result(report)]
    if not verbose and not report.is_mismatch:
        return Group(*lines)
    rows = [_format_row(check) for check in report.list_checks()]
    return Group(titled_table("Comparisons", _COLUMNS, rows, left=3), *lines)


def list_findings(report: VerificationReport, *, verbose: bool = False) -> list[str]:
    """Return what the comparisons leave out. The limits of the references matter only without the user's results."""
    checks = report.list_checks()
    lines = [str(step) for step in report.steps if step.reads_clock]
    lines += map(describe_flips, report.flips)
    if verbose or not report.matches_own_results:
        lines += describe_unverified(checks)
        lines += [f"unconfirmed guess: {guess}" for guess in report.guesses]
        lines += [f"{check.member}: {line}" for check in checks for line in check.notes]
    elif report.records is not None:
        lines += describe_unverified([report.records])
    for check in checks:
        errors = {entry.row: entry.error for entry in check.rejected_rows}
        if errors:
            lines.append(f"{check.member}: {_describe_rejections(report, check.library or 'the reference', errors)}")
    if report.rejected_rows:
        lines.append(_describe_rejections(report, "the server", dict(report.rejected_rows)))
    return [*group_messages(lines), *_describe_deliberate_differences(checks)]


def describe_result(report: VerificationReport) -> list[str]:
    """Return the counts and the verdict."""
    counts = report.count_members()
    parts = [f"{report.count_rows():,} of {report.total_rows:,} rows compared"]
    # Members without a reference are no loss if the user's results cover them.
    if counts and (counts[CheckStatus.VERIFIED] or not report.is_ensemble_verified):
        library = report.transforms[0].library if report.covered_members else None
        parts.append(f"{counts[CheckStatus.VERIFIED]} of {counts.total()} members match {library or ''}".rstrip())
    compared = [check for check in report.list_checks() if check.comparisons]
    if compared:
        parts.append(f"largest difference {max(map(find_largest_difference, compared)):.2g}")
    return ["; ".join(parts), _describe_verdict(report)]


def _describe_verdict(report: VerificationReport) -> str:
    counts = report.count_members()
    do_members_match = bool(counts) and counts[CheckStatus.VERIFIED] == counts.total()
    if report.records is not None and report.records.is_mismatch:
        return "the ensemble returns other results for JSON records than for the rows of --data"
    if any(not step.reads_clock for step in report.steps):
        return "the ensemble differs from the results of `save`"
    if report.expected or report.saved:
        return _compare_with_own_results(report, do_members_match=do_members_match)
    if report.is_mismatch:
        return f"the served predictions differ from their reference; if they are right, {_REMEDIES}"
    if report.steps:
        return "the other steps match those of `save`, whose results are out of date; pass --data and --expected"
    if report.has_side_effects:
        remedy = "to check them, pass --data and --expected, which runs each of those records once"
        return f"the members match the calls that `save` has recorded, but the functions have side effects; {remedy}"
    if report.is_empty:
        return f"nothing was verified; {_REMEDIES}"
    if do_members_match:
        members = "the members match their libraries"
    else:
        members = f"{counts[CheckStatus.VERIFIED]} of {counts.total()} members match their libraries"
    if report.find_uncompared_rows():
        members += " on the rows that these accept"
    return f"{members}, but the code around them was not checked; {_REMEDIES}"


def _compare_with_own_results(report: VerificationReport, *, do_members_match: bool) -> str:
    sources = {"--expected": report.expected, "the results of `save`": report.saved}
    differing = [name for name, own in sources.items() if any(comparison.is_mismatch for comparison in own)]
    if differing:
        contrast = ", although the members match their libraries" if do_members_match else ""
        return f"the ensemble differs from {' and '.join(differing)}{contrast}"
    matching = " and ".join(name for name, own in sources.items() if own)
    if report.is_ensemble_verified:
        return f"the ensemble is verified: it matches {matching}"
    if report.expected_differences:
        return f"only with full decoding does the ensemble reproduce {matching}"
    if report.is_expected_served and report.is_mismatch:
        return "the served predictions differ from their reference, and so do those of the ensemble at --expected"
    compared = format_names(comparison.output for comparison in report.expected)
    return f"only {compared} is verified, because --expected lacks {format_names(report.uncompared_outputs)}"


def _describe_class_changes(report: VerificationReport, *, verbose: bool) -> Iterator[str]:
    for check in report.list_checks():
        changed = _list_changed_rows(check)
        if changed and (verbose or check.is_mismatch):
            yield f"{check.member}: the class changes in rows {report.format_rows(changed)}"


def _describe_deliberate_differences(checks: Sequence[MemberCheck]) -> Iterator[str]:
    """Yield one line for each cause, with the largest effect that it has on a member."""
    by_cause: dict[str, list[tuple[str, Comparison]]] = defaultdict(list)
    for check in checks:
        for difference in check.deliberate_differences:
            by_cause[difference.cause].append((check.member, difference.comparison))
    for cause, entries in by_cause.items():
        names = format_names(dict.fromkeys(name for name, _ in entries), 3)
        sizes = [size for _, size in entries]
        rows = {row for size in sizes for row in size.mismatched_rows}
        changed = {row for size in sizes for row in size.changed_class_rows}
        yield (
            f"{names}: differs on purpose by up to {max(size.largest_difference for size in sizes):.2g} in "
            f"{len(rows):,} of {sizes[0].rows:,} rows, and the class changes in {len(changed):,}; cause: {cause}"
        )


def _describe_rejections(report: VerificationReport, side: str, errors: dict[int, str]) -> str:
    count = "1 row was" if len(errors) == 1 else f"{len(errors):,} rows were"
    return f"{count} rejected by {side}, and not compared ({report.format_rows(errors)}): {errors[min(errors)]}"


def _list_changed_rows(check: MemberCheck) -> list[int]:
    return sorted({row for comparison in check.comparisons for row in comparison.changed_class_rows})


def _format_row(check: MemberCheck) -> list[str]:
    if not check.comparisons:
        return [check.member, "none", "unverified", "", "", ""]
    return [
        check.member,
        check.library or "",
        _RESULTS[check.outcome],
        f"{find_largest_difference(check):.2g}",
        f"{len(list_mismatched_rows(check)):,} of {check.comparisons[0].rows:,}",
        f"{len(_list_changed_rows(check)):,}",
    ]
