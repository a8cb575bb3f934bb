"""The probes and the autotuning of a member stay short if its rows are large or slow."""

from __future__ import annotations

import time

import numpy as np
import pytest

from ensemble_runtime.backends.base import default_cpu_device
from ensemble_runtime.config import DeviceKind, Member, TensorSpec
from ensemble_runtime.engines.autotune import find_distinct_rows, time_calls
from ensemble_runtime.engines.base import ModelTarget
from ensemble_runtime.engines.registry import _create_benchmark
from ensemble_runtime.members.validation import ensure_row_independence

MEMBER = Member(name="m", model={"uri": "file:///m", "format": "ONNX"})
INPUTS = (TensorSpec(name="x", datatype="FP32", shape=(4,)),)


class Network:
    """Records the size of each batch, and advances a clock."""

    def __init__(self, row_seconds=0.0, compile_seconds=0.0, width=4):
        self._row_seconds = row_seconds
        self._compile_seconds = compile_seconds
        self._width = width
        self.sizes = []

    def read_clock(self):
        return sum(self.sizes) * self._row_seconds + bool(self.sizes) * self._compile_seconds

    def predict(self, inputs):
        self.sizes.append(len(inputs[0]))
        return [np.broadcast_to(inputs[0][:, :1], (len(inputs[0]), self._width))]


def test_slow_rows_are_neither_probed_nor_batched_on_a_cpu(monkeypatch):
    network = Network(row_seconds=18)
    monkeypatch.setattr(time, "thread_time", network.read_clock)

    model = ensure_row_independence(MEMBER, network, INPUTS, default_cpu_device())
    assert network.sizes == [1, 1]

    model.predict([np.ones((3, 4), "f4")])
    assert network.sizes == [1] * 5


def test_slow_first_call_does_not_prevent_batching(monkeypatch):
    network = Network(compile_seconds=60)
    monkeypatch.setattr(time, "thread_time", network.read_clock)

    assert ensure_row_independence(MEMBER, network, INPUTS, default_cpu_device()) is network


def test_long_calls_are_timed_once():
    network = Network(row_seconds=18)

    seconds = time_calls([lambda: network.predict([np.ones((1, 4))])] * 2, network.read_clock)

    assert seconds == [18, 18]
    assert len(network.sizes) == 2


def test_two_large_rows_suffice_as_distinct_ones():
    network = Network(width=2**23)

    distinct = find_distinct_rows(network, INPUTS, 1, 1e-3, 1)

    assert len(distinct.inputs[0]) == sum(network.sizes) == 2


@pytest.mark.parametrize("kind", [DeviceKind.CPU, DeviceKind.GPU])
def test_engines_are_timed_on_one_patch_and_verified_on_three(tmp_path, kind):
    path = tmp_path / "small.onnx"
    path.touch()
    logits = (TensorSpec(name="y", datatype="FP32", shape=(14, 128, 128, 128)),)
    device = default_cpu_device().model_copy(update={"kind": kind})

    benchmark = _create_benchmark(ModelTarget(MEMBER, Network(), path, INPUTS, logits, device))

    assert benchmark.sizes == (1,)
    assert sum(rows for rows, _ in benchmark.shapes) == 3
