"""The report of `ensemblectl verify`, and its short form for `init`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from rich.console import Group, RenderableType

from ensemble_runtime.compare.comparison import Comparison
from ensemblectl.messages import format_names
from ensemblectl.reports.terminal import titled_table
from ensemblectl.verify.commands import DeliberateDifference, MemberCheck, Outcome, UnverifiedReason

_COLUMNS = ("member", "reference", "result", "largest difference", "rows that differ", "changed class")
_RESULTS = {Outcome.VERIFIED: "match", Outcome.DIFFERS: "MISMATCH", Outcome.UNVERIFIED: "unverified"}
_REASONS = {
    UnverifiedReason.NO_REFERENCE: "no independent reference",
    UnverifiedReason.REFERENCE_FAILED: "the reference cannot run",
    UnverifiedReason.OTHER_VERSIONS: "other versions than in training",
}


@dataclass(frozen=True)
class VerificationReport:
    """The comparisons of one run."""

    rows: int
    total_rows: int
    members: Sequence[MemberCheck] = ()
    expected: Sequence[Comparison] = ()
    """The comparison of each combined output with `--expected`."""
    saved: Sequence[Comparison] = ()
    """The comparison of each result with that of plain Python, for the records that `save` has stored."""
    transforms: Sequence[MemberCheck] = ()
    """The results of whole items against the library that the ensemble comes from, or the lack of such a reference."""
    approximations: Sequence[MemberCheck] = ()
    """The server against itself without an approximation. This is not an independent reference."""
    covered_members: Sequence[str] = ()
    """The members that have no check of their own, because the first of `transforms` covers the whole ensemble."""
    expected_cause: str | None = None
    """The likely cause of a mismatch with `--expected`."""
    expected_differences: Sequence[DeliberateDifference] = ()
    """The differences from `--expected` that an approximation explains. `expected` is without it."""
    row_names: Mapping[int, str] = field(default_factory=dict)
    """The name of each row that is a file."""
    rejected_rows: Mapping[int, str] = field(default_factory=dict)
    """The error of each row that the server rejects. `rows` does not count them."""

    @property
    def is_mismatch(self) -> bool:
        """Whether any served result differs from its reference."""
        return any(check.is_mismatch for check in self._list_checks())

    @property
    def is_empty(self) -> bool:
        """Whether nothing could be compared with an independent reference."""
        return (
            not self.expected
            and not self.saved
            and not any(check.comparisons for check in (*self.members, *self.transforms))
        )

    @property
    def outcome(self) -> Outcome:
        """The outcome of the whole ensemble."""
        if self.is_mismatch:
            return Outcome.DIFFERS
        return Outcome.UNVERIFIED if self.is_empty or self.describe_gaps(strict=True) else Outcome.VERIFIED

    def to_document(self) -> dict[str, Any]:
        """Return the report as plain values."""
        counts = self._count_members()
        document: dict[str, Any] = {
            "result": self.outcome.value,
            "summary": {outcome.value: counts[outcome] for outcome in Outcome} | {"comparedRows": self._count_rows()},
            "rows": self.rows,
            "totalRows": self.total_rows,
            "members": list(map(_dump_check, self.members)),
            "expected": [comparison.model_dump(mode="json", by_alias=True) for comparison in self.expected],
            "rejectedRows": [{"row": row, "error": error} for row, error in sorted(self.rejected_rows.items())],
        }
        if self.saved:
            document["saved"] = [comparison.model_dump(mode="json", by_alias=True) for comparison in self.saved]
        if self.row_names:
            document["rowNames"] = {str(row): name for row, name in self.row_names.items()}
        if self.expected_differences:
            document["expectedDifferences"] = [
                x.model_dump(mode="json", by_alias=True) for x in self.expected_differences
            ]
        if self.expected_cause is not None:
            document["expectedCause"] = self.expected_cause
        if self.transforms or self.approximations:
            document["transforms"] = list(map(_dump_check, (*self.transforms, *self.approximations)))
        return document

    def render(self) -> RenderableType:
        """Return a table with one line for each member, and the details below it."""
        title = f"{self.rows:,} rows" if self.rows == self.total_rows else f"{self.rows:,} of {self.total_rows:,} rows"
        table = titled_table(title, _COLUMNS, [_format_row(check) for check in self._list_checks()], left=3)
        details = [line for check in self._list_checks() for line in self._describe_details(check)]
        return Group(table, *details, *self._describe_totals())

    def describe_mismatches(self) -> list[str]:
        """Return one line for each member that differs."""
        return [self._describe_mismatch(check) for check in self._list_checks() if check.is_mismatch]

    def describe_gaps(self, *, strict: bool) -> list[str]:
        """Return one line for each reason to fail apart from a mismatch: a failed reference, or with `strict` any."""
        checks = [] if self.expected or self.saved else [*self.members, *self.transforms]
        gaps = _describe_unverified(x for x in checks if strict or x.reason is UnverifiedReason.REFERENCE_FAILED)
        invalid_rows = {entry.row for check in self._list_checks() for entry in check.rejected_rows}
        unserved_rows = self.rejected_rows.keys() - invalid_rows
        if strict and unserved_rows:
            gaps.append(f"the server rejects rows that no reference rejected ({self._format_rows(unserved_rows)})")
        return gaps

    def summarize(self) -> Iterator[str]:
        """Yield the report without its table and its mismatches."""
        matching = [check for check in (*self.members, *self.transforms) if check.outcome is Outcome.VERIFIED]
        if matching:
            largest = max(_find_largest_difference(check) for check in matching)
            names = format_names(check.member for check in matching)
            yield f"verified {names} against their libraries; largest difference {largest:.2g}"
        yield from _describe_unverified(self._list_checks())
        for check in self._list_checks():
            yield from self._describe_exclusions(check)
        yield from self._describe_totals()

    def _count_members(self) -> Counter[Outcome]:
        counts = Counter(check.outcome for check in self.members)
        if self.covered_members:
            counts[self.transforms[0].outcome] += len(self.covered_members)
        return counts

    def _count_rows(self) -> int:
        """Return the number of rows that every reference that ran has compared."""
        counts = [check.comparisons[0].rows for check in (*self.members, *self.transforms) if check.comparisons]
        # A transform may make several rows of one item.
        return 0 if self.is_empty else min([self.rows, *counts])

    def _describe_totals(self) -> Iterator[str]:
        if self.rejected_rows:
            yield self._describe_rejections("the server", self.rejected_rows)
        if len(self.members) > 1 and not (self.expected or self.saved or self.covered_members):
            yield "only --expected checks the rule and the weights"
        counts = self._count_members()
        parts = [f"{self._count_rows():,} of {self.total_rows:,} rows compared"]
        if counts:
            verified = f"{counts[Outcome.VERIFIED]} of {counts.total()} members verified"
            parts.append(f"{verified}, {counts[Outcome.DIFFERS]} differing, {counts[Outcome.UNVERIFIED]} unverified")
        if self.saved:
            differs = any(comparison.is_mismatch for comparison in self.saved)
            parts.append(f"the result {'differs from' if differs else 'matches'} that of `save`")
        if self.expected:
            differs = any(comparison.is_mismatch for comparison in self.expected)
            parts.append(f"the result {'differs from' if differs else 'matches'} --expected")
        elif self.outcome is Outcome.UNVERIFIED:
            parts.append("the result is unverified")
        yield "; ".join(parts)

    def _describe_details(self, check: MemberCheck) -> Iterator[str]:
        if check.outcome is Outcome.UNVERIFIED:
            yield f"{check.member}: {_describe_reason(check)}"
        elif check.is_mismatch:
            yield self._describe_mismatch(check)
        changed = _list_changed_rows(check)
        if changed:
            yield f"{check.member}: the class changes in rows {self._format_rows(changed)}"
        yield from self._describe_exclusions(check)
        for line in check.notes:
            yield f"{check.member}: {line}"

    def _describe_exclusions(self, check: MemberCheck) -> Iterator[str]:
        """Yield what a member's comparisons leave out."""
        if check.rejected_rows:
            errors = {entry.row: entry.error for entry in check.rejected_rows}
            yield f"{check.member}: {self._describe_rejections(check.library or 'the reference', errors)}"
        for difference in check.deliberate_differences:
            size = difference.comparison
            yield (
                f"{check.member}: differs on purpose by up to {size.largest_difference:.2g} in "
                f"{len(size.mismatched_rows):,} of {size.rows:,} rows, and the class changes in "
                f"{len(size.changed_class_rows):,}; cause: {difference.cause}"
            )

    def _describe_rejections(self, side: str, errors: Mapping[int, str]) -> str:
        count = "1 row was" if len(errors) == 1 else f"{len(errors):,} rows were"
        return f"{count} rejected by {side}, and not compared ({self._format_rows(errors)}): {errors[min(errors)]}"

    def _describe_mismatch(self, check: MemberCheck) -> str:
        rows = _list_mismatched_rows(check)
        line = (
            f"{check.member}: differs from {check.library} by up to {_find_largest_difference(check):.2g} in "
            f"{len(rows):,} of {check.comparisons[0].rows:,} rows ({self._format_rows(rows)})"
        )
        return line if check.cause is None else f"{line}; likely cause: {check.cause}"

    def _format_rows(self, rows: Iterable[int]) -> str:
        return format_names(self.row_names.get(row, str(row)) for row in sorted(rows))

    def _list_checks(self) -> list[MemberCheck]:
        checks = [*self.members, *self.transforms, *self.approximations]
        if self.saved:
            checks.append(MemberCheck(member="(ensemble)", library="save", comparisons=tuple(self.saved)))
        if not self.expected:
            return checks
        # With all members right, only the combination can differ.
        are_members_right = bool(self.members) and all(check.outcome is Outcome.VERIFIED for check in self.members)
        cause = self.expected_cause
        if cause is None and are_members_right and any(comparison.is_mismatch for comparison in self.expected):
            cause = "every member matches its library, so check the rule, the weights and the order of the rows"
        ensemble = MemberCheck(
            member="(ensemble)",
            library="--expected",
            comparisons=tuple(self.expected),
            cause=cause,
            deliberate_differences=self.expected_differences,
        )
        return [*checks, ensemble]


def _dump_check(check: MemberCheck) -> dict[str, Any]:
    reason = _get_reason(check).value if check.outcome is Outcome.UNVERIFIED else None
    return check.model_dump(mode="json", by_alias=True) | {"result": check.outcome.value, "reason": reason}


def _get_reason(check: MemberCheck) -> UnverifiedReason:
    return check.reason or UnverifiedReason.NO_REFERENCE


def _describe_reason(check: MemberCheck) -> str:
    return f"{_REASONS[_get_reason(check)]}: {check.cause}"


def _describe_unverified(checks: Iterable[MemberCheck]) -> list[str]:
    """Return one line for each reason why some of these members are unverified."""
    members: dict[str, list[str]] = {}
    for check in checks:
        if check.outcome is Outcome.UNVERIFIED:
            members.setdefault(_describe_reason(check), []).append(check.member)
    return [f"unverified: {format_names(names)} ({reason})" for reason, names in members.items()]


def _find_largest_difference(check: MemberCheck) -> float:
    return max(comparison.largest_difference for comparison in check.comparisons)


def _list_mismatched_rows(check: MemberCheck) -> list[int]:
    return sorted({row for comparison in check.comparisons for row in comparison.mismatched_rows})


def _list_changed_rows(check: MemberCheck) -> list[int]:
    return sorted({row for comparison in check.comparisons for row in comparison.changed_class_rows})


def _format_row(check: MemberCheck) -> list[str]:
    if not check.comparisons:
        return [check.member, "none", "unverified", "", "", ""]
    return [
        check.member,
        check.library or "",
        _RESULTS[check.outcome],
        f"{_find_largest_difference(check):.2g}",
        f"{len(_list_mismatched_rows(check)):,} of {check.comparisons[0].rows:,}",
        f"{len(_list_changed_rows(check)):,}",
    ]
