"""The results of `ensemblectl verify`, and the reasons for which it fails."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ensemble_runtime.checks.comparison import Comparison, StepMismatch
from ensemblectl.checking.verify.commands import CheckStatus, DeliberateDifference, MemberCheck, UnverifiedReason
from ensemblectl.util.messages import format_names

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
    steps: Sequence[StepMismatch] = ()
    """The steps that differ from those of `save`. If all of them read the clock, `saved` is empty."""
    flips: Sequence[Comparison] = ()
    """The results that differ from those of `save`, although every step matches."""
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
    records: MemberCheck | None = None
    """The results for JSON records against those for the same rows as tensors."""
    guesses: Sequence[str] = ()
    """The guesses of `init` that the user has not confirmed."""
    is_expected_served: bool = False
    """Whether `--expected` is a running ensemble. It may have the same fault, so it outranks no library."""
    uncompared_outputs: Sequence[str] = ()
    """The outputs that `--expected` lacks."""
    derived_outputs: Sequence[str] = ()
    """The outputs that follow from others, such as labels."""
    devices: Sequence[str] = ()
    """The devices that have computed `saved`."""
    speedups: Mapping[str, float] = field(default_factory=dict)
    """See `read_speedups`."""
    estimators: Sequence[str] = ()
    """See `list_accelerated_estimators`."""
    has_side_effects: bool = False
    """Whether the functions have any, so that `members` were compared on the calls that `save` has recorded."""

    @property
    def is_mismatch(self) -> bool:
        """Whether any served result differs from its reference."""
        has_faulty_step = any(not step.reads_clock for step in self.steps)
        return has_faulty_step or any(check.is_mismatch for check in self.list_checks())

    @property
    def matches_own_results(self) -> bool:
        """Whether the user has given results of their own, and all of them match."""
        has_own_results = bool(self.saved) or (bool(self.expected) and not self.is_expected_served)
        return has_own_results and not any(comparison.is_mismatch for comparison in (*self.expected, *self.saved))

    @property
    def is_ensemble_verified(self) -> bool:
        """Whether the whole result is confirmed. A library confirms only a member, and not the code around it."""
        is_complete = bool(self.saved) or set(self.uncompared_outputs) <= set(self.derived_outputs)
        return bool(self.expected or self.saved) and is_complete and not self.is_mismatch

    @property
    def is_empty(self) -> bool:
        """Whether nothing could be compared with an independent reference."""
        return (
            not self.expected
            and not self.saved
            and not any(check.comparisons for check in (*self.members, *self.transforms))
        )

    @property
    def outcome(self) -> CheckStatus:
        """The outcome of the whole ensemble."""
        if self.is_mismatch:
            return CheckStatus.DIFFERS
        return CheckStatus.UNVERIFIED if self.is_empty or self.describe_gaps(strict=True) else CheckStatus.VERIFIED

    def to_document(self) -> dict[str, Any]:
        """Return the report as plain values."""
        counts = self.count_members()
        document: dict[str, Any] = {
            "result": self.outcome.value,
            "isEnsembleVerified": self.is_ensemble_verified,
            "summary": {outcome.value: counts[outcome] for outcome in CheckStatus}
            | {"comparedRows": self.count_rows()},
            "rows": self.rows,
            "totalRows": self.total_rows,
            "members": list(map(_dump_check, self.members)),
            "expected": [comparison.model_dump(mode="json", by_alias=True) for comparison in self.expected],
            "rejectedRows": [{"row": row, "error": error} for row, error in sorted(self.rejected_rows.items())],
        }
        document |= self._dump_saved()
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
        if self.records is not None:
            document["records"] = _dump_check(self.records)
        if self.guesses:
            document["guesses"] = list(self.guesses)
        return document

    def _dump_saved(self) -> dict[str, Any]:
        document: dict[str, Any] = {"devices": list(self.devices)} if self.devices else {}
        if self.speedups:
            document["speedups"] = dict(self.speedups)
        if self.estimators:
            document["estimators"] = list(self.estimators)
        if self.saved or self.steps:
            document["saved"] = [comparison.model_dump(mode="json", by_alias=True) for comparison in self.saved]
        if self.steps:
            document["steps"] = [step.model_dump(mode="json", by_alias=True) for step in self.steps]
        if self.flips:
            document["flips"] = [comparison.model_dump(mode="json", by_alias=True) for comparison in self.flips]
        return document

    def describe_mismatches(self) -> list[str]:
        """Return one line for each step and each member that differs."""
        steps = [str(step) for step in self.steps if not step.reads_clock]
        return steps + [self._describe_mismatch(check) for check in self.list_checks() if check.is_mismatch]

    def describe_gaps(self, *, strict: bool) -> list[str]:
        """Return one line for each reason to fail apart from a mismatch: a failed reference, or with `strict` any."""
        has_results = bool(self.expected or self.saved)
        checks = [] if has_results else [*self.members, *self.transforms]
        if not strict:
            return describe_unverified(check for check in checks if check.reason is UnverifiedReason.REFERENCE_FAILED)
        gaps = describe_unverified([*checks, *filter(None, [self.records])])
        if not has_results:
            gaps += [str(step) for step in self.steps if step.reads_clock]
        if self.guesses and not has_results:
            gaps.append("the manifest has guesses of `init`; check each `# guess:` comment, and then delete it")
        unserved_rows = self.rejected_rows.keys() - self._find_invalid_rows()
        if unserved_rows:
            gaps.append(f"the server rejects rows that no reference rejected ({self.format_rows(unserved_rows)})")
        uncompared_rows = self.find_uncompared_rows()
        if uncompared_rows:
            rows = self.format_rows(uncompared_rows)
            gaps.append(f"the server returns results for rows that a member's library rejects ({rows})")
        return gaps

    def find_uncompared_rows(self) -> set[int]:
        """Return the rows that have a served result, but that a library rejects and `--expected` does not cover."""
        return set() if self.expected else self._find_invalid_rows() - self.rejected_rows.keys()

    def _find_invalid_rows(self) -> set[int]:
        return {entry.row for check in self.list_checks() for entry in check.rejected_rows}

    def count_members(self) -> Counter[CheckStatus]:
        """Return the number of members with each outcome."""
        counts = Counter(check.outcome for check in self.members)
        if self.covered_members:
            counts[self.transforms[0].outcome] += len(self.covered_members)
        return counts

    def count_rows(self) -> int:
        """Return the number of rows that every reference that ran has compared."""
        counts = [check.comparisons[0].rows for check in (*self.members, *self.transforms) if check.comparisons]
        # A transform may make several rows of one item.
        return 0 if self.is_empty else min([self.rows, *counts])

    def _describe_mismatch(self, check: MemberCheck) -> str:
        rows = list_mismatched_rows(check)
        line = (
            f"{check.member}: differs from {check.library} by up to {find_largest_difference(check):.2g} in "
            f"{len(rows):,} of {check.comparisons[0].rows:,} rows ({self.format_rows(rows)})"
        )
        return line if check.cause is None else f"{line}; likely cause: {check.cause}"

    def format_rows(self, rows: Iterable[int]) -> str:
        """Join the first few rows, by their file names if they have any."""
        return format_names(self.row_names.get(row, str(row)) for row in sorted(rows))

    def list_checks(self) -> list[MemberCheck]:
        """Return all checks, with those against the user's results last."""
        checks = [*self.members, *self.transforms, *self.approximations, *filter(None, [self.records])]
        if self.saved:
            checks.append(MemberCheck(member="(ensemble)", library="save", comparisons=tuple(self.saved)))
        if not self.expected:
            return checks
        ensemble = MemberCheck(
            member="(ensemble)",
            library="--expected",
            comparisons=tuple(self.expected),
            cause=self.expected_cause,
            deliberate_differences=self.expected_differences,
        )
        return [*checks, ensemble]


def _dump_check(check: MemberCheck) -> dict[str, Any]:
    reason = _get_reason(check).value if check.outcome is CheckStatus.UNVERIFIED else None
    return check.model_dump(mode="json", by_alias=True) | {"result": check.outcome.value, "reason": reason}


def _get_reason(check: MemberCheck) -> UnverifiedReason:
    return check.reason or UnverifiedReason.NO_REFERENCE


def _describe_reason(check: MemberCheck) -> str:
    return f"{_REASONS[_get_reason(check)]}: {check.cause}"


def describe_unverified(checks: Iterable[MemberCheck]) -> list[str]:
    """Return one line for each reason why some of these members are unverified."""
    members: dict[str, list[str]] = {}
    for check in checks:
        if check.outcome is CheckStatus.UNVERIFIED:
            members.setdefault(_describe_reason(check), []).append(check.member)
    return [f"unverified: {format_names(names)} ({reason})" for reason, names in members.items()]


def describe_flips(flips: Comparison) -> str:
    """Return the line for a result that differs, although every step matches."""
    return f"{flips.describe()}, where the rounding of a member has flipped the result; every step matches"


def find_largest_difference(check: MemberCheck) -> float:
    """Return the largest difference in any output of a check that has comparisons."""
    return max(comparison.largest_difference for comparison in check.comparisons)


def list_mismatched_rows(check: MemberCheck) -> list[int]:
    """Return the rows in which any output differs."""
    return sorted({row for comparison in check.comparisons for row in comparison.mismatched_rows})
