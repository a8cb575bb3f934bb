"""The probes and the autotuning of a member stay short if its rows are large or slow."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from ensemble_runtime.config import DeviceKind, Member, TensorSpec
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE, ArtifactCache
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.engines.autotune import find_distinct_rows, time_calls
from ensemble_runtime.models.engines.base import ModelTarget
from ensemble_runtime.models.engines.registry import _create_benchmark
from ensemble_runtime.models.members import validation
from ensemble_runtime.models.members.validation import ensure_row_independence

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
    monkeypatch.setattr(time, "process_time", network.read_clock)

    model = ensure_row_independence(MEMBER, network, INPUTS, default_cpu_device())
    assert network.sizes == [1, 1]

    model.predict([np.ones((3, 4), "f4")])
    assert network.sizes == [1] * 5


def test_time_in_the_threads_of_an_engine_counts(monkeypatch):
    seconds = 0.05

    def compute():
        until = time.thread_time() + seconds
        while time.thread_time() < until:
            pass

    class ThreadedNetwork(Network):
        def predict(self, inputs):
            with ThreadPoolExecutor(1) as pool:
                pool.submit(compute)
            return super().predict(inputs)

    monkeypatch.setattr(validation, "_UNBATCHED_ROW_SECONDS", seconds / 2)
    network = ThreadedNetwork()

    ensure_row_independence(MEMBER, network, INPUTS, default_cpu_device())

    assert network.sizes == [1, 1]


def test_next_start_runs_slow_rows_alone_without_timing_them(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))
    path = tmp_path / "model"
    path.write_bytes(b"weights")
    first = Network(row_seconds=18)
    monkeypatch.setattr(time, "process_time", first.read_clock)
    ensure_row_independence(MEMBER, first, INPUTS, default_cpu_device(), artifacts=ArtifactCache(path))
    second = Network()

    model = ensure_row_independence(MEMBER, second, INPUTS, default_cpu_device(), artifacts=ArtifactCache(path))
    assert second.sizes == []

    model.predict([np.ones((2, 4), "f4")])
    assert second.sizes == [1, 1]


def test_slow_first_call_does_not_prevent_batching(monkeypatch):
    network = Network(compile_seconds=60)
    monkeypatch.setattr(time, "process_time", network.read_clock)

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


def create_cpu_benchmark(folder, reference, member=MEMBER):
    path = folder / "small.onnx"
    path.touch()
    logits = (TensorSpec(name="y", datatype="FP32", shape=(14, 128, 128, 128)),)
    return _create_benchmark(ModelTarget(member, reference, path, INPUTS, logits, default_cpu_device()))


def test_cpu_verifies_single_patches_and_runs_the_reference_once_for_each(tmp_path):
    reference = Network()
    engine = Network()

    assert create_cpu_benchmark(tmp_path, reference).verify(engine, None) is None

    assert reference.sizes == [1, 1]
    assert engine.sizes == [1, 1, 1]


def test_single_patches_reveal_an_engine_with_stale_outputs(tmp_path):
    class StaleEngine(Network):
        outputs = None

        def predict(self, inputs):
            self.outputs = self.outputs or super().predict(inputs)
            return self.outputs

    assert "differ" in create_cpu_benchmark(tmp_path, Network()).verify(StaleEngine(), None)


def test_patches_that_interact_are_verified_in_a_batch(tmp_path):
    member = MEMBER.model_copy(update={"rows_interact": True})
    engine = Network()

    assert create_cpu_benchmark(tmp_path, Network(), member).verify(engine, None) is None

    assert max(engine.sizes) == 2
