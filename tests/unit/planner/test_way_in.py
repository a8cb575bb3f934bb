"""The number of gateways that a plan needs."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.planner.model.gateways import carried, gateways_needed
from ensemble_runtime.config.serving import MAX_GATEWAYS

IMAGE = 4 * 3 * 224 * 224


@given(st.floats(0.1, 1e9), st.integers(1, 2**28), st.integers(1, 65_536))
def test_gateway_count_is_minimal_for_rate(rate: float, row_bytes: int, request_rows: int) -> None:
    needed, each = gateways_needed(rate, row_bytes, request_rows), carried(row_bytes, request_rows)
    assert 1 <= needed <= MAX_GATEWAYS
    assert needed == MAX_GATEWAYS or needed * each >= rate * (1 - 1e-9)
    assert needed == 1 or (needed - 1) * each < rate


def test_images_are_limited_by_bytes_and_small_rows_by_requests() -> None:
    assert gateways_needed(5_000, IMAGE, 1) == gateways_needed(5_000, IMAGE, 64) == 1
    assert gateways_needed(20_000, IMAGE, 64) == 4
    assert (gateways_needed(100_000, 16, 1), gateways_needed(100_000, 16, 64)) == (4, 1)
