"""The number of gateways that a plan needs."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.planner.model.gateways import count_gateways, estimate_gateway_rate
from ensemble_runtime.config.serving import MAX_GATEWAYS

IMAGE = 4 * 3 * 224 * 224


@given(st.floats(0.1, 1e9), st.integers(1, 2**28), st.integers(1, 65_536))
def test_gateway_count_is_minimal_for_rate(rate: float, row_bytes: int, request_rows: int) -> None:
    needed, each = count_gateways(rate, row_bytes, request_rows), estimate_gateway_rate(row_bytes, request_rows)
    assert 1 <= needed <= MAX_GATEWAYS
    assert needed == MAX_GATEWAYS or needed * each >= rate * (1 - 1e-9)
    assert needed == 1 or (needed - 1) * each < rate


def test_images_are_limited_by_bytes_and_small_rows_by_requests() -> None:
    assert count_gateways(5_000, IMAGE, 1) == count_gateways(5_000, IMAGE, 64) == 1
    assert count_gateways(20_000, IMAGE, 64) == 4
    assert (count_gateways(100_000, 16, 1), count_gateways(100_000, 16, 64)) == (4, 1)
