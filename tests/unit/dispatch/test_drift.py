"""A broken promise is found out; one that holds is not suspected."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_runtime.dispatch.cascade.audit import DriftDetector


@pytest.mark.parametrize("rows", [1, 8])
@pytest.mark.parametrize("agreement", [0.9, 0.995])
def test_a_promise_that_holds_is_not_suspected(agreement: float, rows: int) -> None:
    random = np.random.default_rng(0)
    drift = DriftDetector(agreement)
    assert not any(drift.note(x, i) for i, x in enumerate(random.binomial(rows, 1 - agreement, 50_000) / rows))


@pytest.mark.parametrize("disagreeing", [0.05, 0.3])
def test_a_drift_is_found_in_the_end(disagreeing: float) -> None:
    random = np.random.default_rng(0)
    drift = DriftDetector(0.995)
    assert any(drift.note(float(x), i) for i, x in enumerate(random.random(round(60 / disagreeing)) < disagreeing))


def test_good_times_hide_no_drift() -> None:
    """Of rows that all disagree the same number raises the alarm, whatever came before."""
    new, old = DriftDetector(0.99), DriftDetector(0.99)
    for i in range(10_000):
        old.note(0.0, -1 - i)
    alarms = [next(i for i in range(100) if drift.note(1.0, i)) for drift in (new, old)]
    assert alarms[0] == alarms[1]


def test_a_client_that_repeats_its_request_is_no_drift() -> None:
    """As a probe does, or a benchmark; others among them are heard all the same."""
    drift, random = DriftDetector(0.995), np.random.default_rng(0)
    assert not any(drift.note(1.0, 7) or drift.note(0.0, i) for i in range(100, 20_000))
    assert any(drift.note(1.0, 7) or drift.note(float(x), -i) for i, x in enumerate(random.random(400) < 0.2, start=1))
