"""Warm-up, profiles and autotuning run whole stored rows, and accept outputs of any length."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_runtime.commands.profiling.batches import VariedBatches
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.checks import check_outputs, find_working_length, warm_up
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.engines.autotune import ModelBenchmark

INPUTS = [
    TensorSpec(name="values", datatype="FP32", shape=[-1], max_length=128),
    TensorSpec(name="peak", datatype="INT64", shape=[]),
]
OUTPUTS = [TensorSpec(name="heights", datatype="FP32", shape=[-1], max_length=4)]


class PeakReader:
    def __init__(self, count=1, factor=1):
        self.count = count
        self.factor = factor
        self.failures = 0

    def predict(self, inputs):
        values, peaks = inputs
        if (values.argmax(1) != peaks).any():
            self.failures += 1
            raise IndexError("not the peak")
        return [np.repeat(self.factor * values.max(1, keepdims=True), self.count, 1)]


@pytest.fixture
def stored_rows(monkeypatch):
    values = np.diag(np.arange(50, dtype=np.float32))[40:]
    monkeypatch.setattr(REAL_ROWS, "tensors", {"values": values, "peak": values.argmax(1)})


def test_synthetic_rows_fail():
    with pytest.raises(ModelInvalidError, match="synthetic inputs"):
        warm_up("m", PeakReader(), INPUTS, OUTPUTS, 8)


@pytest.mark.parametrize("count", [0, 3, 4])
def test_profile_runs_no_invalid_row(stored_rows, count):
    model = PeakReader(count)
    VariedBatches("m", model, INPUTS, OUTPUTS, 8).batch(8)()
    assert not model.failures  # on a GPU, one bad index kills the process


def test_engine_is_verified_on_the_stored_rows(stored_rows):
    reference = PeakReader()
    benchmark = ModelBenchmark(reference, INPUTS, [(8, find_working_length(reference, INPUTS, 16))], [8], 1e-4)
    assert benchmark.verify(PeakReader(), None) is None
    assert "differ" in benchmark.verify(PeakReader(factor=2), None)


def test_output_beyond_its_limit_is_rejected():
    with pytest.raises(ModelInvalidError, match="from 0 to 4"):
        check_outputs("m", [np.ones((1, 5), np.float32)], OUTPUTS, 1)
