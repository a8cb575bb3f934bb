"""Shares that plans count on change where that matters, and never by chance."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.controller.decision import have_ratios_drifted
from ensemble_operator.controller.status.observer import MIN_ROWS, StageRatioTracker


def told(*counts: tuple[int, ...], shares: StageRatioTracker | None = None) -> tuple[float, ...]:
    """What is known after a pod has counted so many rows more at a time."""
    shares, total = shares or StageRatioTracker(), np.zeros(len(counts[0]), np.int64)
    shares.record("e", "pod", total.tolist())
    for rows in counts:
        total += rows
        shares.record("e", "pod", total.tolist())
    return shares.get("e")


def test_a_few_rows_say_nothing() -> None:
    assert told((MIN_ROWS - 1, 10)) == ()
    assert told((MIN_ROWS - 1, 10), (1, 0)) == (1.0, 0.001)


@given(st.integers(0, 10**6), st.floats(0.01, 0.99))
def test_chance_moves_nothing(seed: int, share: float) -> None:
    random = np.random.default_rng(seed)
    counts = [(MIN_ROWS, int(random.binomial(MIN_ROWS, share))) for _ in range(20)]
    assert told(*counts) == told(counts[0]) == (1.0, pytest.approx(share, abs=0.03))


@pytest.mark.parametrize(
    ("before", "after", "matters"),
    [(0.2, 0.4, True), (0.2, 0.22, False), (0.9, 0.5, True), (0.02, 0.06, True), (0.001, 0.0011, False)],
)
def test_what_matters_is_how_much_of_a_stages_work_changes(before: float, after: float, matters: bool) -> None:
    rows = 100 * MIN_ROWS
    shares = StageRatioTracker()
    known = told((rows, round(before * rows)), (rows, round(after * rows)), shares=shares)
    assert known == (1.0, after if matters else before)
    assert have_ratios_drifted((1.0, before), (1.0, after)) is matters


def test_who_was_planned_without_shares_was_planned_for_all_rows() -> None:
    assert (
        have_ratios_drifted((), (1.0, 0.5))
        and not have_ratios_drifted((), (1.0, 0.9))
        and have_ratios_drifted((1.0, 0.2, 0.1), (1.0, 0.2))
    )


@given(st.lists(st.lists(st.integers(0, 10**7), min_size=1, max_size=4), max_size=12))
def test_whatever_pods_count_shares_fall_from_1(counts: list[list[int]]) -> None:
    """Gateways start anew, and others take over with other stages."""
    shares = StageRatioTracker()
    for i, rows in enumerate(counts):
        shares.record("e", f"pod-{i % 2}", rows)
        known = shares.get("e")
        assert not known or (known[0] == 1 and list(known) == sorted(known, reverse=True) and known[-1] >= 0)


def test_what_is_gone_is_forgotten() -> None:
    shares = StageRatioTracker()
    assert told((MIN_ROWS, 0), shares=shares)
    shares.retain((), ())
    assert shares.get("e") == ()
