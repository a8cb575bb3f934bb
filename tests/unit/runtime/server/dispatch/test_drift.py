"""The drift detector finds agreement below the target and raises no false alarm."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_runtime.server.dispatch.cascade.audit import DriftDetector


@pytest.mark.parametrize("rows", [1, 8])
@pytest.mark.parametrize("agreement", [0.9, 0.995])
def test_no_alarm_while_target_is_met(agreement: float, rows: int) -> None:
    random = np.random.default_rng(0)
    drift = DriftDetector(agreement)
    assert not any(drift.record(x, i) for i, x in enumerate(random.binomial(rows, 1 - agreement, 50_000) / rows))


@pytest.mark.parametrize("disagreeing", [0.05, 0.3])
def test_drift_is_eventually_detected(disagreeing: float) -> None:
    random = np.random.default_rng(0)
    drift = DriftDetector(0.995)
    assert any(drift.record(float(x), i) for i, x in enumerate(random.random(round(60 / disagreeing)) < disagreeing))


def test_good_period_does_not_hide_drift() -> None:
    """The same number of disagreeing requests raises the alarm, whatever came before."""
    new, old = DriftDetector(0.99), DriftDetector(0.99)
    for i in range(10_000):
        old.record(0.0, -1 - i)
    alarms = [next(i for i in range(100) if drift.record(1.0, i)) for drift in (new, old)]
    assert alarms[0] == alarms[1]


def test_repeated_request_counts_once() -> None:
    """Probes and benchmarks repeat requests; other requests between them still count."""
    drift, random = DriftDetector(0.995), np.random.default_rng(0)
    assert not any(drift.record(1.0, 7) or drift.record(0.0, i) for i in range(100, 20_000))
    assert any(
        drift.record(1.0, 7) or drift.record(float(x), -i) for i, x in enumerate(random.random(400) < 0.2, start=1)
    )
