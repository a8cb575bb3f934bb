"""Probing of a model's maximum input length."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.members.validation import check_length, find_max_length, limit_length


class Bounded:
    """A text model with a limited number of positions."""

    def __init__(self, positions: int) -> None:
        self.positions, self.runs = positions, 0

    def predict(self, inputs):
        self.runs += 1
        if inputs[0].shape[1] > self.positions:
            raise RuntimeError("index out of range")
        return []


def ids(most, *shape):
    return [TensorSpec(name="ids", datatype=Datatype.INT64, shape=shape or (-1,), max_length=most)]


@given(positions=st.integers(1, 3000), most=st.integers(1, 3000))
def test_max_length_is_found_in_few_runs(positions, most):
    model = Bounded(positions)
    assert find_max_length(model, ids(most)) == min(positions, most)
    assert model.runs <= 26


def test_fixed_shapes_and_failing_models_get_no_limit():
    assert find_max_length(Bounded(0), ids(64, 4)) is None
    assert find_max_length(Bounded(0), ids(64)) == 64


def test_too_large_max_length_error_names_field(caplog):
    with pytest.raises(ModelInvalidError, match=r"member 'bert': .* 512 elements .*; set inputs\[0\]\.maxLength: 512"):
        check_length("bert", Bounded(512), ids(1024))
    check_length("bert", Bounded(512), ids(512))
    model = limit_length("bert", Bounded(512), ids(1024))
    assert "set inputs[0].maxLength: 512" in caplog.text
    assert model.predict([np.zeros((1, 512))]) == []
    with pytest.raises(ValueError, match=r"'ids' has 700 elements .* at most 512"):
        model.predict([np.zeros((1, 700))])
