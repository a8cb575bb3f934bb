"""The confidence bounds and the verdict of a live analysis."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable

import numpy as np
import pytest

from ensemble_runtime.config.rollouts.analysis import Analysis, AnalysisState, AnalysisSums, Share, judge, pool
from ensemble_runtime.config.rollouts.differences import Difference, Measure

RUNS = 4000
LOOKS = np.arange(10, 3001, 10)


def share(passed: int, total: int) -> Share:
    return Share(total=total, passed=passed)


def simulate_agreeing_rows(agreement: float) -> np.ndarray:
    """Return the agreeing rows of each run at each look."""
    return np.random.default_rng(0).binomial(10, agreement, (RUNS, len(LOOKS))).cumsum(axis=1)


def find_least_counts(holds: Callable[[int, int], bool]) -> np.ndarray:
    """Return for each look the least number of agreeing rows for which a monotonic condition holds."""
    return np.array([bisect_left(range(n + 1), True, key=lambda k: holds(k, n)) for n in LOOKS.tolist()])


@pytest.mark.parametrize("truth", [0.5, 0.97, 0.995])
def test_bounds_hold_at_all_looks_at_once(truth: float) -> None:
    counts = simulate_agreeing_rows(truth)
    too_high = find_least_counts(lambda k, n: share(k, n).find_bounds(0.95)[0] > truth)
    high_enough = find_least_counts(lambda k, n: share(k, n).find_bounds(0.95)[1] >= truth)
    assert 0 < ((counts >= too_high) | (counts < high_enough)).any(axis=1).mean() <= 0.05
    # The interval for a fixed sample size is wrong far more often on the same runs.
    is_outside = abs(counts / LOOKS - truth) > 1.96 * np.sqrt(truth * (1 - truth) / LOOKS)
    assert is_outside.any(axis=1).mean() > 0.25


def test_polling_rarely_passes_a_candidate_below_the_limit_and_passes_a_good_one() -> None:
    analysis = Analysis(min_rows=100, min_agreement=0.97)
    passing = find_least_counts(
        lambda k, n: judge(analysis, AnalysisSums(rows=share(k, n))).outcome is AnalysisState.PASSED
    )
    assert (simulate_agreeing_rows(0.9699) >= passing).any(axis=1).mean() <= 0.05
    assert (simulate_agreeing_rows(0.99) >= passing).any(axis=1).mean() >= 0.99


GOOD = {"rows": share(2000, 2000), "timings": share(60, 60)}


@pytest.mark.parametrize(
    ("sums", "seconds", "outcome", "reason"),
    [
        (GOOD, 0, "Passed", "ChecksPassed"),
        (GOOD, 3600, "Passed", "ChecksPassed"),
        ({}, 3599, "Undecided", "TooFewRows"),
        ({}, 3600, "Failed", "AnalysisTimeout"),
        (GOOD | {"rows": share(1999, 1999)}, 0, "Undecided", "TooFewRows"),
        (GOOD | {"rows": share(1945, 2000)}, 0, "Undecided", "Inconclusive"),
        (GOOD | {"timings": share(35, 60)}, 0, "Undecided", "Inconclusive"),
        (GOOD | {"timings": Share()}, 0, "Undecided", "Inconclusive"),
        (GOOD | {"timings": share(2, 60)}, 0, "Failed", "TooSlow"),
        (GOOD | {"failed_rows": 1}, 0, "Failed", "CandidateError"),
        (GOOD | {"members": {"a": share(3, 2000)}}, 0, "Failed", "LowMemberAgreement"),
        ({"rows": share(3, 20)}, 0, "Failed", "LowAgreement"),
    ],
)
def test_verdict(sums: dict[str, object], seconds: float, outcome: str, reason: str) -> None:
    analysis = Analysis(min_rows=2000, min_agreement=0.97, max_slowdown=1.2)
    verdict = judge(analysis, AnalysisSums.model_validate(sums), seconds)
    assert (verdict.outcome, verdict.reason) == (outcome, reason)


def test_optional_checks_can_be_disabled() -> None:
    sums = AnalysisSums(rows=share(2000, 2000), members={"a": share(0, 2000)}, timings=share(0, 60))
    assert judge(Analysis(min_member_agreement=0), sums).outcome is AnalysisState.PASSED


def test_pooled_sums_give_the_figures_of_all_pods() -> None:
    one = AnalysisSums(rows=share(90, 100), members={"a": share(1, 2)}, timings=share(1, 1), log_slowdown=math.log(8))
    other = AnalysisSums(rows=share(300, 300), members={"a": share(3, 4), "b": share(5, 6)}, timings=share(2, 2))
    pooled = pool([one, AnalysisSums(failed_rows=2), other])
    assert (pooled.members, pooled.failed_rows) == ({"a": share(4, 6), "b": share(5, 6)}, 2)
    verdict = judge(Analysis(), pooled)
    assert (verdict.rows, verdict.agreement, verdict.slowdown) == (400, 0.975, 2.0)
    assert verdict.agreement_lower_bound < 0.975 < verdict.agreement_upper_bound


def test_one_limit_of_the_user_brings_back_the_released_defaults_of_the_others() -> None:
    close = Difference(key="y", measure=Measure.FLOATS, rows=2000, varying_rows=2000, paired=1, squares=1, unpaired=10)
    sums = AnalysisSums(rows=share(1850, 2000), members={"a": share(900, 2000)}, differences=(close,))
    assert judge(Analysis(), sums).reason == "ChecksPassed"
    assert "below minAgreement 0.95" in judge(Analysis(tolerance=0.2), sums).message
    assert "below minMemberAgreement 0.5" in judge(Analysis(min_agreement=0.8), sums).message
    assert judge(Analysis(min_member_agreement=0.6), sums).reason == "LowMemberAgreement"
    assert Analysis(min_agreement=0.8).row_tolerance == 0.1
    # An earlier runtime reports no differences.
    assert judge(Analysis(), sums.model_copy(update={"differences": None})).reason == "LowAgreement"


def test_first_slow_batches_reject_nothing() -> None:
    verdict = judge(Analysis(max_slowdown=1.2), AnalysisSums(timings=share(0, 12), log_slowdown=12))
    assert verdict.outcome is AnalysisState.UNDECIDED


SHIFTED = Difference(key="y", measure=Measure.FLOATS, rows=1000, varying_rows=9, paired=4, squares=1, unpaired=10)


@pytest.mark.parametrize(
    ("settings", "sums", "parts"),
    [
        ({}, {}, ["0 of 1,000 rows", "waiting for requests"]),
        ({}, {"scale_rows": 40, "rows_per_second": 8}, ["40 of 1,000 rows", "about 2 min left"]),
        ({}, {"scale_rows": 128, "rows": share(0, 772), "rows_per_second": 5}, ["900 of 1,000 rows", "about 20 s"]),
        ({}, {"scale_rows": 10, "rows_per_second": 0.1}, ["about 3 h left", "exceeds timeoutSeconds"]),
        ({}, {"rows": share(500, 500)}, ["500 of 1,000 rows", "about 10 s"]),  # an earlier runtime reports no rate
        ({"tolerance": 0.1}, {"scale_rows": 28, "rows_per_second": 20}, ["0 of 1,000 rows", "after 28", "about 60 s"]),
        ({}, {"rows": share(0, 1000), "differences": [SHIFTED]}, ["up to 4,000 more rows and 40 s left"]),
    ],
)
def test_waiting_analysis_reports_its_rows_and_its_remaining_time(settings, sums, parts) -> None:
    verdict = judge(Analysis(**settings), pool([AnalysisSums.model_validate(sums)]), 10)
    assert verdict.outcome is AnalysisState.UNDECIDED
    assert [part for part in parts if part not in verdict.message] == [], verdict.message
    assert ("timeoutSeconds" in verdict.message) == ("timeoutSeconds" in parts[-1])
