"""The report of `ensemblectl verify`, and its short form for `init`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Group, RenderableType

from ensemble_operator.messages import format_names
from ensemble_operator.reports.terminal import titled_table
from ensemble_runtime.commands.library_check import MemberCheck
from ensemble_runtime.compare.comparison import Comparison

_COLUMNS = ("member", "reference", "result", "largest difference", "rows that differ", "changed class")


@dataclass(frozen=True)
class VerificationReport:
    """The comparisons of one run."""

    rows: int
    total_rows: int
    members: Sequence[MemberCheck] = ()
    expected: Sequence[Comparison] = ()
    """The comparison of each combined output with `--expected`."""
    transforms: Sequence[MemberCheck] = ()
    """The results of whole items against the library that the ensemble comes from, or the lack of such a reference."""
    approximations: Sequence[MemberCheck] = ()
    """The server against itself without an approximation. This is not an independent reference."""

    @property
    def is_mismatch(self) -> bool:
        """Whether any served result differs from its reference."""
        return any(check.is_mismatch for check in self._list_checks())

    @property
    def is_empty(self) -> bool:
        """Whether nothing could be compared with an independent reference."""
        return not self.expected and not any(check.comparisons for check in (*self.members, *self.transforms))

    def to_document(self) -> dict[str, Any]:
        """Return the report as plain values."""
        document = {
            "result": "mismatch" if self.is_mismatch else "unverified" if self.is_empty else "match",
            "rows": self.rows,
            "totalRows": self.total_rows,
            "members": list(map(_dump_check, self.members)),
            "expected": [comparison.model_dump(mode="json", by_alias=True) for comparison in self.expected],
        }
        if self.transforms or self.approximations:
            document["transforms"] = list(map(_dump_check, (*self.transforms, *self.approximations)))
        return document

    def render(self) -> RenderableType:
        """Return a table with one line for each member, and the details below it."""
        title = f"{self.rows:,} rows" if self.rows == self.total_rows else f"{self.rows:,} of {self.total_rows:,} rows"
        table = titled_table(title, _COLUMNS, [_format_row(check) for check in self._list_checks()], left=3)
        details = [line for check in self._list_checks() for line in _describe_details(check)]
        return Group(table, *details)

    def describe_mismatches(self) -> list[str]:
        """Return one line for each member that differs."""
        return [_describe_mismatch(check) for check in self._list_checks() if check.is_mismatch]

    def summarize(self) -> Iterator[str]:
        """Yield one line about the members that match, and one for each reason why others are not verified."""
        matching = [check for check in (*self.members, *self.transforms) if _name_result(check) == "match"]
        if matching:
            largest = max(_find_largest_difference(check) for check in matching)
            names = format_names(check.member for check in matching)
            yield f"verified {names} against their libraries on {self.rows:,} rows; largest difference {largest:.2g}"
        reasons: dict[str | None, list[str]] = {}
        for check in (*self.members, *self.transforms, *self.approximations):
            if not check.comparisons:
                reasons.setdefault(check.cause, []).append(check.member)
        for reason, members in reasons.items():
            yield f"not verified: {format_names(members)} ({reason})"

    def _list_checks(self) -> list[MemberCheck]:
        checks = [*self.members, *self.transforms, *self.approximations]
        if not self.expected:
            return checks
        # With all members right, only the combination can differ.
        are_members_right = bool(self.members) and all(_name_result(check) == "match" for check in self.members)
        cause = None
        if are_members_right and any(comparison.is_mismatch for comparison in self.expected):
            cause = "every member matches its library, so check the rule, the weights and the order of the rows"
        ensemble = MemberCheck(member="(ensemble)", library="--expected", comparisons=tuple(self.expected), cause=cause)
        return [*checks, ensemble]


def _dump_check(check: MemberCheck) -> dict[str, Any]:
    return check.model_dump(mode="json", by_alias=True) | {"result": _name_result(check)}


def _name_result(check: MemberCheck) -> str:
    if not check.comparisons:
        return "unverified"
    return "mismatch" if check.is_mismatch else "match"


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
        "MISMATCH" if check.is_mismatch else "match",
        f"{_find_largest_difference(check):.2g}",
        f"{len(_list_mismatched_rows(check)):,} of {check.comparisons[0].rows:,}",
        f"{len(_list_changed_rows(check)):,}",
    ]


def _describe_details(check: MemberCheck) -> Iterator[str]:
    if not check.comparisons:
        yield f"{check.member}: no independent reference: {check.cause}"
    elif check.is_mismatch:
        yield _describe_mismatch(check)
    changed = _list_changed_rows(check)
    if changed:
        yield f"{check.member}: the class changes in rows {format_names(map(str, changed))}"
    for line in check.notes:
        yield f"{check.member}: {line}"


def _describe_mismatch(check: MemberCheck) -> str:
    rows = _list_mismatched_rows(check)
    line = (
        f"{check.member}: differs from {check.library} by up to {_find_largest_difference(check):.2g} in "
        f"{len(rows):,} of {check.comparisons[0].rows:,} rows ({format_names(map(str, rows))})"
    )
    return line if check.cause is None else f"{line}; likely cause: {check.cause}"
