"""Batch-first rows are converted to and from a model's own batch axes."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.onnx.batch_axis import BatchLayout, find_batch_axes


@pytest.mark.parametrize(
    ("shapes", "places"),
    [
        ([["batch", 4], [2, "batch", 128], []], [0, 1, None]),
        ([[None, None], [1, None, 128]], [0, 1]),
        ([[1, 576], [2, 1, 128]], [0, 1]),  # exported for one row
        ([["n", 3], [1, "length"]], [0, 0]),  # the same positions for all rows
        ([[1, 3, 8, 8]], [0]),
        ([["n", "length", 3], None], [0, 0]),
    ],
)
def test_batch_axes_are_found_from_shapes(shapes: Sequence[Sequence[object] | None], places: list[int | None]) -> None:
    assert find_batch_axes(shapes) == places


@given(rows=st.integers(1, 9), layers=st.integers(1, 4), rates=st.lists(st.sampled_from([8, 16]), min_size=9))
def test_each_row_uses_its_own_state_and_scalar(rows: int, layers: int, rates: list[int]) -> None:
    def model(inputs: Sequence[Array]) -> list[Array]:
        """Sum the layer states, scaled by a scalar rate."""
        x, state, rate = inputs
        assert state.shape == (layers, len(x), 2) and rate.shape == ()
        return [x + state.sum(axis=0) * rate, state + 1, rate]

    layout = BatchLayout([0, 1, None])
    layout.probe_output_axes(model, [np.zeros((11, 2)), np.zeros((11, layers, 2)), np.full(11, 8)])
    random = np.random.default_rng(0)
    x, state, rate = random.normal(size=(rows, 2)), random.normal(size=(rows, layers, 2)), np.array(rates[:rows])
    answer, states, echo = layout.run(model, [x, state, rate])
    np.testing.assert_allclose(answer, x + state.sum(axis=1) * rate[:, None])
    np.testing.assert_allclose(states, state + 1)
    np.testing.assert_array_equal(echo, rate)
