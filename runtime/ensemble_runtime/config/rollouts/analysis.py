"""The analysis of a candidate version on live traffic: its settings, its sums and the verdict. Pure.

Runtimes report `AnalysisSums`. The operator, or `ensemblectl up --watch`, adds them up and calls `judge` as often as
it likes, because the bounds are confidence sequences: they hold at all sample sizes at once (Robbins, "Statistical
methods related to the law of the iterated logarithm", 1970).

The results are judged by `differences`. Agreeing rows are counted instead if the user has set a limit for them,
and if there are no differences: for outputs such as masks, and for one repeated record.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Annotated, NamedTuple

from pydantic import Field, StringConstraints

from ensemble_runtime.config.base import MAX_MEMBERS, Name, Schema, optional
from ensemble_runtime.config.rollouts.differences import (
    MAX_DIFFERENCES,
    MAX_KEY_LENGTH,
    RARE_SHARE,
    Difference,
    Measure,
    pool_differences,
    select_predictions,
)

SCALE_ROWS = 128
"""The most rows that set the scale of values, before agreeing rows can be counted."""
_BISECTIONS = 30
_MIN_AGREEMENT = 0.95
_MIN_MEMBER_AGREEMENT = 0.5
_TOLERANCE = 0.1
_MAX_KEYS = 64
_NAMED_KEYS = 3
_EXTENSION = 5
"""A difference that may be chance extends the analysis to this multiple of `minRows`."""
_MIN_CLASS_ROWS = 10
_MIN_RARE_CLASS_ROWS = 20
"""A refit takes about half the rows of a rare class. By chance, it takes over 75% of 20 rows in 0.6% of the cases."""
_MIN_TIMINGS = 16
"""The first batches of a model are slow, so fewer timings reject nothing."""
_SCALE = "where 0 is equal and 1 is unrelated"

_Key = Annotated[str, StringConstraints(max_length=MAX_KEY_LENGTH)]


class Analysis(Schema):
    """The checks that a new version must pass on live traffic before it serves."""

    min_rows: int = Field(
        1000, ge=1, le=10**9, description="Rows to compare before a change can pass. It can fail on fewer."
    )
    min_agreement: float | None = optional(
        "Minimum share of rows on which the ensemble's outputs with and without the change agree. This field or "
        "`tolerance` replaces the default check, which allows the differences of a refit. With only `tolerance`: 0.95.",
        gt=0,
        lt=1,
    )
    min_member_agreement: float | None = optional(
        "Minimum share of rows on which a changed member roughly agrees with its previous model. It detects a "
        "broken member whose weight is too small to change the ensemble's output. 0 disables the check. Default: "
        "0.5 with `minAgreement` or `tolerance`, and otherwise only an unrelated member fails.",
        ge=0,
        lt=1,
    )
    max_slowdown: float | None = Field(
        None,
        gt=0,
        le=1000,
        description="Maximum compute time of all members with the change, relative to the time without. Default: any.",
    )
    tolerance: float | None = optional(
        "The difference up to which a row agrees: in standard deviations for values, in cosine distance for "
        "embeddings, and as a share of the labels, foreground or boxes of a row. A single class must be equal. "
        "With only `minAgreement`: 0.1.",
        ge=0,
        lt=1,
    )
    confidence: float = Field(0.95, ge=0.5, lt=1, description="Confidence level of each check.")
    timeout_seconds: int = Field(
        3600,
        ge=1,
        le=30 * 86_400,
        description="A change that is undecided after this long, e.g. for lack of traffic, is rolled back.",
    )
    ignored_keys: tuple[_Key, ...] | None = optional(
        "Keys of the results, as a rejection names them, that the default check leaves out with all that they contain.",
        max_length=_MAX_KEYS,
    )

    @property
    def has_limits(self) -> bool:
        """Whether the user's limits for agreeing rows replace the default check."""
        return self.min_agreement is not None or self.tolerance is not None

    @property
    def row_tolerance(self) -> float:
        """`tolerance`, or its default."""
        return _TOLERANCE if self.tolerance is None else self.tolerance


class Share(Schema):
    """A number of trials, and how many of them passed."""

    total: int = Field(0, ge=0, le=2**53)
    passed: int = Field(0, ge=0, le=2**53)

    def __add__(self, other: Share) -> Share:
        return Share(total=self.total + other.total, passed=self.passed + other.passed)

    def find_bounds(self, confidence: float) -> tuple[float, float]:
        """Return bounds that contain the true share at every sample size at once, with this probability.

        A share is excluded if its likelihood is below `1 - confidence` times the mean likelihood under the Jeffreys
        prior. For the true share that ratio is a martingale, so Ville's inequality applies.
        """
        if not self.total:
            return 0.0, 1.0
        passed = min(self.passed, self.total)
        failed = self.total - passed
        mixture = math.lgamma(passed + 0.5) + math.lgamma(failed + 0.5) - math.lgamma(self.total + 1)
        limit = mixture + math.log((1 - confidence) / math.pi)

        def bisect(outside: float) -> float:
            inside = passed / self.total
            for _ in range(_BISECTIONS):
                middle = (inside + outside) / 2
                if 0 < middle < 1 and passed * math.log(middle) + failed * math.log1p(-middle) > limit:
                    inside = middle
                else:
                    outside = middle
            return outside

        return bisect(0.0) if passed else 0.0, bisect(1.0) if failed else 1.0


class AnalysisSums(Schema):
    """The counts of one candidate. Those of several gateways and pods are added with `pool`."""

    rows: Share = Field(Share(), description="Compared rows, and those on which the combined outputs agree.")
    members: dict[Name, Share] = Field({}, max_length=MAX_MEMBERS, description="The same for each changed member.")
    failed_rows: int = Field(0, ge=0, description="Rows for which only the candidate failed or returned NaN.")
    timings: Share = Field(Share(), description="Timed groups of rows, and those within `maxSlowdown`.")
    log_slowdown: float = Field(0, allow_inf_nan=False, description="Sum of the logarithms of their slowdowns.")
    differences: tuple[Difference, ...] | None = optional("Of each key and changed member.", max_length=MAX_DIFFERENCES)
    disagreeing_rows: dict[_Key, int] | None = optional("By key of the results.", max_length=_MAX_KEYS)
    scale_rows: int | None = optional("The first rows, which have differences but are not in `rows`.", ge=0)
    rows_per_second: float | None = optional("The present rate of `mirrored_rows`.", ge=0, allow_inf_nan=False)

    @property
    def mirrored_rows(self) -> int:
        """The rows that both versions have computed."""
        return self.rows.total + (self.scale_rows or 0)


def pool(parts: Iterable[AnalysisSums]) -> AnalysisSums:
    """Add the sums of one candidate."""
    pooled = AnalysisSums()
    for part in parts:
        members = {name: pooled.members.get(name, Share()) + share for name, share in part.members.items()}
        disagreeing = Counter(pooled.disagreeing_rows) + Counter(part.disagreeing_rows)
        differences = (pooled.differences or ()) + (part.differences or ())
        scale_rows = (pooled.scale_rows or 0) + (part.scale_rows or 0)
        rate = (pooled.rows_per_second or 0) + (part.rows_per_second or 0)
        pooled = AnalysisSums(
            rows=pooled.rows + part.rows,
            members=pooled.members | members,
            failed_rows=pooled.failed_rows + part.failed_rows,
            timings=pooled.timings + part.timings,
            log_slowdown=pooled.log_slowdown + part.log_slowdown,
            differences=pool_differences(differences) or None,
            disagreeing_rows=dict(disagreeing.most_common(_MAX_KEYS)) or None,
            scale_rows=scale_rows or None,
            rows_per_second=rate or None,
        )
    return pooled


class AnalysisState(StrEnum):
    """The result of an analysis so far."""

    PASSED = "Passed"
    FAILED = "Failed"
    UNDECIDED = "Undecided"


class Verdict(Schema):
    """The result of an analysis, with its figures."""

    outcome: AnalysisState
    reason: str = Field(description="One word in CamelCase, e.g. LowAgreement.")
    message: str = Field(description="The cause and the figures.")
    rows: int = Field(description="Rows that were compared.")
    agreement: float | None = Field(None, description="Share of the rows on which the combined outputs agree.")
    agreement_lower_bound: float = Field(description="Lower confidence bound of the agreement.")
    agreement_upper_bound: float = Field(description="Upper confidence bound of the agreement.")
    slowdown: float | None = Field(None, description="Compute time with the change, relative to the time without.")


def judge(analysis: Analysis, sums: AnalysisSums, elapsed_seconds: float = 0.0) -> Verdict:
    """Return the verdict on pooled sums, `elapsed_seconds` after the analysis began.

    The reason is `ChecksPassed`; `CandidateError`, `LowAgreement`, `LowMemberAgreement`, `TooSlow` or `AnalysisTimeout`
    for a failure; or `TooFewRows` or `Inconclusive` while undecided.
    """
    rows, timings = sums.rows, sums.timings
    lower, upper = rows.find_bounds(analysis.confidence)
    agreement = rows.passed / rows.total if rows.total else None
    slowdown = math.exp(min(sums.log_slowdown / timings.total, 50)) if timings.total else None
    differences = _select_differences(analysis, sums)
    outcome, reason, cause = _decide(analysis, sums, differences)
    if outcome is AnalysisState.UNDECIDED and elapsed_seconds >= analysis.timeout_seconds:
        outcome, reason = AnalysisState.FAILED, "AnalysisTimeout"
        cause = f"undecided after {analysis.timeout_seconds} s: {cause}"
    if differences:
        cause += _summarize_differences(sums, differences, reason)
    elif agreement is not None:
        cause += f"; agreement {agreement:.2%} ({lower:.2%} to {upper:.2%}) on {rows.total:,} rows"
    if slowdown is not None and timings.total >= _MIN_TIMINGS:
        cause += f", slowdown {slowdown:.2f}x"
    if reason == "TooFewRows" or (reason == "Inconclusive" and _is_extended(analysis, sums, differences)):
        cause += _estimate_remaining_time(analysis, sums, elapsed_seconds)
    return Verdict(
        outcome=outcome,
        reason=reason,
        message=cause,
        rows=_count_compared_rows(analysis, sums),
        agreement=agreement and round(agreement, 4),
        agreement_lower_bound=math.floor(lower * 1e4) / 1e4,
        agreement_upper_bound=math.ceil(upper * 1e4) / 1e4,
        slowdown=slowdown and round(slowdown, 2),
    )


class _Finding(NamedTuple):
    outcome: AnalysisState
    reason: str
    cause: str


def _select_differences(analysis: Analysis, sums: AnalysisSums) -> list[Difference]:
    """Return the differences that decide the analysis. There are none if the agreeing rows decide it."""
    if analysis.has_limits:
        return []
    predictions = select_predictions(sums.differences or ())
    results = [each for each in predictions if not each.member]
    for key in analysis.ignored_keys or ():
        results = [each for each in results if not each.is_within(key)]
    if not results or analysis.min_member_agreement is not None:
        return results
    return results + [each for each in predictions if each.member]


def _count_compared_rows(analysis: Analysis, sums: AnalysisSums) -> int:
    return sums.rows.total if analysis.has_limits else sums.mirrored_rows


def _decide(analysis: Analysis, sums: AnalysisSums, differences: list[Difference]) -> _Finding:
    if sums.failed_rows:
        cause = f"the candidate failed or returned NaN for {sums.failed_rows:,} rows"
        return _Finding(AnalysisState.FAILED, "CandidateError", cause)
    findings = []
    compared_rows = _count_compared_rows(analysis, sums)
    has_rows = compared_rows >= analysis.min_rows
    if not has_rows:
        cause = f"{compared_rows:,} of {analysis.min_rows:,} rows compared"
        if not compared_rows and sums.scale_rows:
            cause += f", after {sums.scale_rows:,} that set the scale of the values"
        findings.append(_Finding(AnalysisState.UNDECIDED, "TooFewRows", cause))
    # The default check never ends early, because the first rows may all be alike.
    counts_rows = analysis.has_limits or (has_rows and not differences)
    if counts_rows:
        findings += _check_agreement(analysis, sums)
    elif has_rows:
        findings += _check_differences(analysis, sums, differences)
    if counts_rows or analysis.min_member_agreement is not None:
        findings += _check_member_agreement(analysis, sums)
    findings += _check_slowdown(analysis, sums.timings)
    failures = [finding for finding in findings if finding.outcome is AnalysisState.FAILED]
    return next(iter(failures + findings), _Finding(AnalysisState.PASSED, "ChecksPassed", "all checks passed"))


def _check_differences(analysis: Analysis, sums: AnalysisSums, differences: list[Difference]) -> Iterator[_Finding]:
    is_final = sums.mirrored_rows >= _EXTENSION * analysis.min_rows
    excessive = [difference for difference in differences if difference.is_excessive]
    records = max(difference.rows for difference in differences if not difference.member)
    failed = []
    for difference in excessive:
        if _has_enough_rows(difference, records) and (is_final or difference.is_significant(analysis.confidence)):
            failed.append(difference)
    if failed:
        yield _describe_failure(failed)
    elif excessive and not is_final:
        yield _Finding(
            AnalysisState.UNDECIDED, "Inconclusive", f"more rows are needed, because {excessive[0].describe()}"
        )


def _has_enough_rows(difference: Difference, records: int) -> bool:
    """Among many classes, a small one loses its rows by chance. `records` is the number of distinct records."""
    if difference.measure is not Measure.CLASS:
        return True
    is_rare = difference.rows < RARE_SHARE * records
    return difference.rows >= (_MIN_RARE_CLASS_ROWS if is_rare else _MIN_CLASS_ROWS)


def _describe_failure(failed: list[Difference]) -> _Finding:
    results = [difference.describe() for difference in failed if not difference.member]
    members = [difference.describe() for difference in failed if difference.member]
    cause = ", ".join(results[:_NAMED_KEYS] + members[:_NAMED_KEYS])
    return _Finding(AnalysisState.FAILED, "LowAgreement" if results else "LowMemberAgreement", f"{cause}, {_SCALE}")


def _check_agreement(analysis: Analysis, sums: AnalysisSums) -> Iterator[_Finding]:
    limit = analysis.min_agreement or _MIN_AGREEMENT
    lower, upper = sums.rows.find_bounds(analysis.confidence)
    keys = ""
    for key, rows in Counter(sums.disagreeing_rows).most_common(_NAMED_KEYS):
        keys += f", '{key}' differs on {rows:,} rows"
    if upper < limit:
        yield _Finding(AnalysisState.FAILED, "LowAgreement", f"the agreement is below minAgreement {limit:g}{keys}")
    elif lower < limit:
        yield _Finding(
            AnalysisState.UNDECIDED, "Inconclusive", f"more rows are needed to check minAgreement {limit:g}{keys}"
        )


def _check_member_agreement(analysis: Analysis, sums: AnalysisSums) -> Iterator[_Finding]:
    limit = _MIN_MEMBER_AGREEMENT if analysis.min_member_agreement is None else analysis.min_member_agreement
    for name, share in sorted(sums.members.items()):
        if share.find_bounds(analysis.confidence)[1] < limit:
            cause = f"member '{name}' agrees with its previous model on {share.passed:,} of {share.total:,} rows"
            cause += f", which is below minMemberAgreement {limit:g}"
            yield _Finding(AnalysisState.FAILED, "LowMemberAgreement", cause)


def _check_slowdown(analysis: Analysis, timings: Share) -> Iterator[_Finding]:
    """Apply a sign test: the median slowdown is within the limit if more than half of the timings are."""
    if analysis.max_slowdown is None:
        return
    lower, upper = timings.find_bounds(analysis.confidence)
    limit = f"maxSlowdown {analysis.max_slowdown}"
    if upper < 0.5 and timings.total >= _MIN_TIMINGS:
        yield _Finding(AnalysisState.FAILED, "TooSlow", f"the slowdown is above {limit}")
    elif lower <= 0.5:
        yield _Finding(AnalysisState.UNDECIDED, "Inconclusive", f"more rows are needed to check {limit}")


def _summarize_differences(sums: AnalysisSums, differences: list[Difference], reason: str) -> str:
    """Return the figures that follow the cause in a message."""
    if reason == "TooFewRows":
        return ""
    summary = ""
    if reason == "ChecksPassed":
        largest = next(difference for difference in differences if difference.measure is not Measure.CLASS)
        summary = f"; {largest.describe()}"
        reported = sums.differences or ()
        results = [each for each in reported if not each.member]
        changed = {each.key for each in results if each.paired}
        skipped = sorted(changed - {difference.key for difference in differences})
        if skipped:
            summary += f"; left out as constant, random or ignored: {', '.join(skipped[:_NAMED_KEYS])}"
    return f"{summary}; {sums.mirrored_rows:,} rows compared"


def _is_extended(analysis: Analysis, sums: AnalysisSums, differences: list[Difference]) -> bool:
    has_excess = any(difference.is_excessive for difference in differences)
    return has_excess and sums.mirrored_rows < _EXTENSION * analysis.min_rows


def _estimate_remaining_time(analysis: Analysis, sums: AnalysisSums, elapsed_seconds: float) -> str:
    """Return the end of the message of an analysis that waits for `minRows`, or for the end of its extension."""
    if not sums.mirrored_rows:
        return "; waiting for requests"
    missing_rows = analysis.min_rows - _count_compared_rows(analysis, sums)
    estimate = "about"
    if missing_rows <= 0:
        missing_rows = _EXTENSION * analysis.min_rows - sums.mirrored_rows
        estimate = f"up to {missing_rows:,} more rows and"
    elif analysis.has_limits and not sums.rows.total:
        missing_rows += max(0, SCALE_ROWS - sums.mirrored_rows)
    # The present rate is missing if the pods that have mirrored the rows are gone.
    rate = sums.rows_per_second or sums.mirrored_rows / max(1.0, elapsed_seconds)
    seconds = missing_rows / rate
    message = f"; {estimate} {_format_duration(seconds)} left at the present traffic"
    if elapsed_seconds + seconds > analysis.timeout_seconds:
        message += ", which exceeds timeoutSeconds"
    return message


def _format_duration(seconds: float) -> str:
    """Round up coarsely, so that the status of an ensemble does not change with every poll."""
    if seconds <= 90:
        return f"{10 * math.ceil(seconds / 10)} s"
    return f"{math.ceil(seconds / 60)} min" if seconds <= 5400 else f"{seconds / 3600:,.0f} h"
