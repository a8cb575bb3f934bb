"""Stage ratios change on significant drift, and never through noise."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.controller.decision import have_ratios_drifted
from ensemble_operator.controller.status.observer import MIN_ROWS, StageRatioTracker


def ratios_after(*counts: tuple[int, ...], tracker: StageRatioTracker | None = None) -> tuple[float, ...]:
    """Return the ratios after a pod reports each of these increments."""
    tracker, total = tracker or StageRatioTracker(), np.zeros(len(counts[0]), np.int64)
    tracker.record("e", "pod", total.tolist())
    for rows in counts:
        total += rows
        tracker.record("e", "pod", total.tolist())
    return tracker.get("e")


def test_too_few_rows_give_no_ratios() -> None:
    assert ratios_after((MIN_ROWS - 1, 10)) == ()
    assert ratios_after((MIN_ROWS - 1, 10), (1, 0)) == (1.0, 0.001)


@given(st.integers(0, 10**6), st.floats(0.01, 0.99))
def test_sampling_noise_does_not_change_ratios(seed: int, share: float) -> None:
    random = np.random.default_rng(seed)
    counts = [(MIN_ROWS, int(random.binomial(MIN_ROWS, share))) for _ in range(20)]
    assert ratios_after(*counts) == ratios_after(counts[0]) == (1.0, pytest.approx(share, abs=0.03))


@pytest.mark.parametrize(
    ("before", "after", "matters"),
    [(0.2, 0.4, True), (0.2, 0.22, False), (0.9, 0.5, True), (0.02, 0.06, True), (0.001, 0.0011, False)],
)
def test_ratios_change_on_large_relative_drift(before: float, after: float, matters: bool) -> None:
    rows = 100 * MIN_ROWS
    tracker = StageRatioTracker()
    known = ratios_after((rows, round(before * rows)), (rows, round(after * rows)), tracker=tracker)
    assert known == (1.0, after if matters else before)
    assert have_ratios_drifted((1.0, before), (1.0, after)) is matters


def test_unknown_ratios_count_as_one() -> None:
    assert (
        have_ratios_drifted((), (1.0, 0.5))
        and not have_ratios_drifted((), (1.0, 0.9))
        and have_ratios_drifted((1.0, 0.2, 0.1), (1.0, 0.2))
    )


@given(st.lists(st.lists(st.integers(0, 10**7), min_size=1, max_size=4), max_size=12))
def test_ratios_decrease_from_one_for_any_counters(counts: list[list[int]]) -> None:
    """Gateways restart, and new pods may have other stages."""
    tracker = StageRatioTracker()
    for i, rows in enumerate(counts):
        tracker.record("e", f"pod-{i % 2}", rows)
        known = tracker.get("e")
        assert not known or (known[0] == 1 and list(known) == sorted(known, reverse=True) and known[-1] >= 0)


def test_retain_drops_deleted_ensembles() -> None:
    tracker = StageRatioTracker()
    assert ratios_after((MIN_ROWS, 0), tracker=tracker)
    tracker.retain((), ())
    assert tracker.get("e") == ()
