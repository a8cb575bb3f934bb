"""The outputs that a CPU computes for a GPU member: their budgets of bytes and seconds, and their reuse."""

from __future__ import annotations

import hashlib

import numpy as np
import pytest

from ensemble_operator.api.rollout import Rollout
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE
from ensemble_runtime.data.storage.cache import fetch_member
from ensemble_runtime.models.members.cpu_comparison import CpuComparison
from ensemble_runtime.models.members.expectations import UnverifiableError


class Network:
    """Doubles its input, and advances a clock for each row."""

    def __init__(self, row_seconds):
        self.row_seconds = row_seconds
        self.rows = 0

    def read_clock(self):
        return self.rows * self.row_seconds

    def predict(self, inputs):
        self.rows += len(inputs[0])
        return [2 * inputs[0]]


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that computes what one start needs: each fold's expectation, or its error."""
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "engines"))

    def compute(network, folds=1, shape=(4,), weights="trained", **fields):
        members = []
        for fold in range(folds):
            path = tmp_path / f"{weights}-{fold}.onnx"
            path.write_text(path.name)
            digest = hashlib.sha256(path.read_bytes()).hexdigest()
            model = {"uri": path.as_uri(), "format": "ONNX", "sha256": digest}
            members.append({"name": f"fold-{fold}", "model": model, **fields})
        config = RuntimeConfig(
            name="e",
            members=members,
            inputs=[{"name": "x", "datatype": "FP32", "shape": shape}],
            outputs=[{"name": "y", "datatype": "FP32", "shape": shape, "kind": "Regression"}],
            devices=[{"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
            cells=[{"device": "d", "member": member["name"], "batchSize": 4} for member in members],
        )
        comparison = CpuComparison(config, network.read_clock)
        results = []
        for member in config.members:
            try:
                file = fetch_member(member, tmp_path / "cache")
                results.append(comparison.get_expectation(member, file, 4, lambda: network))
            except UnverifiableError as error:
                results.append(error)
        return results

    return compute


@pytest.mark.parametrize(("row_seconds", "sizes"), [(0.01, [1, 2, 4, 1]), (5, [1, 2]), (18, [1])])
def test_slow_member_gets_fewer_rows(start, row_seconds, sizes):
    (expectation,) = start(Network(row_seconds))

    assert [len(x) for (x,) in expectation.batches] == sizes
    assert len(expectation.outputs) == sum(sizes)


def test_large_rows_are_few_and_their_outputs_compact(start):
    network = Network(0)

    (expectation,) = start(network, shape=(2, 128, 128, 128))

    assert network.rows == 2
    assert expectation.outputs[0][0].nbytes < 2**20


def test_five_folds_of_18_seconds_take_a_fifth_of_the_rollout_timeout(start):
    network = Network(18)

    expectations = start(network, folds=5)

    assert [len(expectation.outputs) for expectation in expectations] == [1] * 5
    assert network.read_clock() <= Rollout().progress_timeout_seconds / 5


def test_restart_runs_no_model(start):
    (first,) = start(Network(0))
    network = Network(0)

    (second,) = start(network)

    assert network.rows == 0
    np.testing.assert_equal(second.batches, first.batches)
    np.testing.assert_equal(second.outputs, first.outputs)


@pytest.mark.parametrize("change", [{"weights": "retrained"}, {"shape": (5,)}, {"outputs": {"y": "logits"}}])
def test_changed_member_is_computed_again(start, change):
    start(Network(0))
    network = Network(0)

    start(network, **change)

    assert network.rows > 0


def test_members_beyond_the_budget_are_reported_and_computed_at_the_next_start(start):
    *compared, skipped = start(Network(100), folds=3)

    assert [len(expectation.outputs) for expectation in compared] == [1, 1]
    assert "budget" in str(skipped)
    assert [len(expectation.outputs) for expectation in start(Network(100), folds=3)] == [1, 1, 1]


def test_random_model_is_not_compared_with_a_cpu(start):
    random = np.random.default_rng(0)

    class RandomNetwork(Network):
        def predict(self, inputs):
            return [random.random(inputs[0].shape, "f4")]

    (error,) = start(RandomNetwork(0))

    assert "random" in str(error)
