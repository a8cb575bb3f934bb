"""Interpolation of the batch durations of simulated devices."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.models.backends.simulated import SimulatedClock

seconds = st.floats(0, 100, allow_nan=False)
points = st.dictionaries(st.integers(1, 1024), seconds, min_size=1, max_size=8)
rising = points.map(lambda configured: dict(zip(sorted(configured), sorted(configured.values()), strict=True)))


def clock(configured):
    device = Device(name="s", kind=DeviceKind.SIMULATED, type="sim", memory_bytes=1, seconds={"m": configured})
    return SimulatedClock(device, "m")


@given(points)
def test_configured_points_are_exact(configured):
    timed = clock(configured)
    assert all(timed.seconds(size) == pytest.approx(value, abs=1e-12) for size, value in configured.items())


@given(rising, st.integers(1, 4096), st.integers(1, 4096))
def test_monotonic_points_give_monotonic_durations(configured, one, other):
    timed = clock(configured)
    small, large = sorted((one, other))
    assert timed.seconds(small) <= timed.seconds(large) * (1 + 1e-12) + 1e-12


@given(points, st.integers(1, 1024))
def test_interpolation_stays_between_neighboring_points(configured, size):
    lower = max((s for s in configured if s <= size), default=None)
    upper = min((s for s in configured if s >= size), default=None)
    if lower is not None and upper is not None:
        low, high = sorted((configured[lower], configured[upper]))
        assert low - 1e-9 <= clock(configured).seconds(size) <= high + 1e-9


@given(points, st.integers(1, 100_000))
def test_duration_is_never_negative(configured, size):
    assert clock(configured).seconds(size) >= 0


def test_duration_is_linear_above_first_point_and_flat_below():
    timed = clock({4: 1.0, 8: 2.0})
    assert [timed.seconds(size) for size in (1, 4, 6, 8, 12)] == [1.0, 1.0, 1.5, 2.0, 3.0]


def test_single_point_scales_proportionally():
    assert clock({4: 1.0}).seconds(8) == 2.0


@pytest.mark.parametrize("configured", [{}, {0: 1.0}, {1: -1.0}, {1: float("nan")}])
def test_invalid_points_are_rejected(configured):
    with pytest.raises(ManifestError, match=r"devices\[s\]\.seconds"):
        clock(configured)
