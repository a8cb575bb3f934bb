"""The analysis of a candidate version on live traffic: its settings, its sums and the verdict. Pure.

Runtimes report `AnalysisSums`. The operator, or `ensemblectl up --watch`, adds them up and calls `judge` as often as
it likes, because the bounds are confidence sequences: they hold at all sample sizes at once (Robbins, "Statistical
methods related to the law of the iterated logarithm", 1970).
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import StrEnum

from pydantic import Field

from ensemble_runtime.config.base import MAX_MEMBERS, Name, Schema

_BISECTIONS = 30


class Analysis(Schema):
    """The checks that a new version must pass on live traffic before it serves."""

    min_rows: int = Field(
        1000, ge=1, le=10**9, description="Rows to compare before a change can pass. It can fail on fewer."
    )
    min_agreement: float = Field(
        0.95,
        gt=0,
        lt=1,
        description="Minimum share of rows on which the ensemble's outputs with and without the change agree.",
    )
    min_member_agreement: float = Field(
        0.5,
        ge=0,
        lt=1,
        description=(
            "Minimum share of rows on which a changed member roughly agrees with its previous model. It detects a "
            "broken member whose weight is too small to change the ensemble's output. 0 disables the check."
        ),
    )
    max_slowdown: float | None = Field(
        None,
        gt=0,
        le=1000,
        description="Maximum compute time of all members with the change, relative to the time without. Default: any.",
    )
    tolerance: float = Field(
        0.1,
        ge=0,
        lt=1,
        description=(
            "The difference up to which a row agrees: in standard deviations for values, in cosine distance for "
            "embeddings, and as a share of the labels, foreground or boxes of a row. A single class must be equal."
        ),
    )
    confidence: float = Field(0.95, ge=0.5, lt=1, description="Confidence level of each check.")
    timeout_seconds: int = Field(
        3600,
        ge=1,
        le=30 * 86_400,
        description="A change that is undecided after this long, e.g. for lack of traffic, is rolled back.",
    )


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


def pool(parts: Iterable[AnalysisSums]) -> AnalysisSums:
    """Add the sums of one candidate."""
    pooled = AnalysisSums()
    for part in parts:
        members = {name: pooled.members.get(name, Share()) + share for name, share in part.members.items()}
        pooled = AnalysisSums(
            rows=pooled.rows + part.rows,
            members=pooled.members | members,
            failed_rows=pooled.failed_rows + part.failed_rows,
            timings=pooled.timings + part.timings,
            log_slowdown=pooled.log_slowdown + part.log_slowdown,
        )
    return pooled


class Outcome(StrEnum):
    """The result of an analysis so far."""

    PASSED = "Passed"
    FAILED = "Failed"
    UNDECIDED = "Undecided"


class Verdict(Schema):
    """The result of an analysis, with its figures."""

    outcome: Outcome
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
    outcome, reason, cause = _decide(analysis, sums)
    if outcome is Outcome.UNDECIDED and elapsed_seconds >= analysis.timeout_seconds:
        outcome, reason = Outcome.FAILED, "AnalysisTimeout"
        cause = f"undecided after {analysis.timeout_seconds} s: {cause}"
    if agreement is not None:
        cause += f"; agreement {agreement:.2%} ({lower:.2%} to {upper:.2%}) on {rows.total:,} rows"
    if slowdown is not None:
        cause += f", slowdown {slowdown:.2f}x"
    return Verdict(
        outcome=outcome,
        reason=reason,
        message=cause,
        rows=rows.total,
        agreement=agreement and round(agreement, 4),
        agreement_lower_bound=math.floor(lower * 1e4) / 1e4,
        agreement_upper_bound=math.ceil(upper * 1e4) / 1e4,
        slowdown=slowdown and round(slowdown, 2),
    )


def _decide(analysis: Analysis, sums: AnalysisSums) -> tuple[Outcome, str, str]:
    lower, upper = sums.rows.find_bounds(analysis.confidence)
    # A sign test: the median slowdown is within the limit if more than half of the timings are.
    fast_lower, fast_upper = sums.timings.find_bounds(analysis.confidence) if analysis.max_slowdown else (1, 1)
    min_agreement, max_slowdown = f"minAgreement {analysis.min_agreement:g}", f"maxSlowdown {analysis.max_slowdown}"
    if sums.failed_rows:
        return Outcome.FAILED, "CandidateError", f"the candidate failed or returned NaN for {sums.failed_rows:,} rows"
    if upper < analysis.min_agreement:
        return Outcome.FAILED, "LowAgreement", f"the agreement is below {min_agreement}"
    for name, share in sorted(sums.members.items()):
        if share.find_bounds(analysis.confidence)[1] < analysis.min_member_agreement:
            cause = f"member '{name}' agrees with its previous model on {share.passed:,} of {share.total:,} rows"
            limit = f"minMemberAgreement {analysis.min_member_agreement:g}"
            return Outcome.FAILED, "LowMemberAgreement", f"{cause}, which is below {limit}"
    if fast_upper < 0.5:
        return Outcome.FAILED, "TooSlow", f"the slowdown is above {max_slowdown}"
    if sums.rows.total < analysis.min_rows:
        return Outcome.UNDECIDED, "TooFewRows", f"{sums.rows.total:,} of {analysis.min_rows:,} rows compared"
    if lower < analysis.min_agreement or fast_lower <= 0.5:
        limit = min_agreement if lower < analysis.min_agreement else max_slowdown
        return Outcome.UNDECIDED, "Inconclusive", f"more rows are needed to check {limit}"
    return Outcome.PASSED, "ChecksPassed", "all checks passed"
