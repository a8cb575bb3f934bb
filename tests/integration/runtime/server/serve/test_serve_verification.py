"""A runtime checks its cells against stored samples, or against a CPU, before it serves and before it updates."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import urllib.request
from dataclasses import replace

import numpy as np
import onnx
import psutil
import pytest
from onnx import numpy_helper

from ensemble_runtime.checks.samples import SampleBatch, Samples, read_samples, write_samples
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.updates import Update, Version
from ensemble_runtime.config.verification import hash_member
from ensemble_runtime.errors import DigestMismatchError, VerificationError
from ensemble_runtime.programs.verification.digests import hash_rule
from support import faulty_engines
from support.gpu.real_provider import environment
from support.gpu.stub_libraries import FAULTY_KERNEL, UUID

GRAPH = """<ir_version: 8, opset_import: ["": 17]> g (float[n,4] x) => (float[n,3] y) {
    product = MatMul(x, w)
    y = Relu(product)
}"""
MATRICES = np.random.default_rng(0).normal(size=(3, 4, 3)).astype(np.float32)
ROWS = np.random.default_rng(1).normal(scale=100, size=(20, 4)).astype(np.float32)
"""Far larger than the synthetic rows on which engines are verified."""
CORES = sorted(os.sched_getaffinity(0))
CPU = {"name": "d0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 2**30, "cores": CORES[:1]}
GPU = {"name": "d0", "kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "memoryBytes": 2**33, "uuid": UUID}


def predict(matrix, rows=ROWS):
    return np.maximum(rows @ MATRICES[matrix], 0)


class Ensemble:
    """The configuration of two members, `a` and `b`, and the server that runs it."""

    def __init__(self, folder, serve):
        self.folder = folder
        self._serve = serve
        self.document = {
            "name": "ensemble",
            "members": [{"name": "a", "model": self.save_model(0)}, {"name": "b", "model": self.save_model(1)}],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
            "combination": {"rule": "Mean", "predictions": "Values"},
            "devices": [CPU],
            "cells": [{"device": "d0", "member": name, "batchSize": 4} for name in "ab"],
            "listen": {"port": 0},
        }

    def save_model(self, matrix):
        model = onnx.parser.parse_model(GRAPH)
        model.graph.initializer.append(numpy_helper.from_array(MATRICES[matrix], "w"))
        path = self.folder / f"{matrix}.onnx"
        onnx.save(model, path)
        return {"uri": path.as_uri(), "format": "ONNX", "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}

    def store_samples(self, rows=ROWS, **matrices):
        """Store the outputs of these matrices as those of the members in their current state."""
        config = RuntimeConfig(**self.document)
        digests = {
            member.name: hash_member(member, member.model.sha256, config.inputs, config.outputs, config.predictions)
            for member in config.members
        }
        outputs = {name: {"y": predict(matrix, rows)} for name, matrix in matrices.items()}
        path = self.folder / f"{len(list(self.folder.glob('*.npz')))}.npz"
        sha256 = write_samples(path, Samples(digests, [SampleBatch({"x": rows}, outputs)]))
        self.document["verification"] = {"uri": path.as_uri(), "sha256": sha256}
        return path

    def start(self):
        self.update("first")
        options = "--updates", str(self.folder / "update.json"), "--termination-message", str(self.folder / "message")
        self.server = self._serve(self.document, *options)

    def fail_to_start(self, error=VerificationError):
        """Return the termination message, after checking the exit code and that the runtime was never ready."""
        self.start()
        assert self.server.process.wait(60) == error.exit_code, self.server.log.read_text()
        assert '"message": "ready"' not in self.server.log.read_text()
        return (self.folder / "message").read_text()

    def update(self, version):
        update = Update(current=Version.of(RuntimeConfig(**self.document), version))
        (self.folder / "next.json").write_text(update.model_dump_json(by_alias=True))
        (self.folder / "next.json").rename(self.folder / "update.json")

    def apply(self, version):
        """Update in place, and return the state once the version serves or has failed."""
        self.update(version)

        def has_ended():
            state = self.read_statistics()["update"]
            return state["current"] == version or (state.get("candidate"), state.get("phase")) == (version, "Failed")

        self.server.until(has_ended)
        return self.read_statistics()["update"]

    def read_statistics(self):
        with urllib.request.urlopen(f"http://{self.server.address()}/v2/models/stats") as response:
            return json.load(response)["model_stats"][0]

    def read_cells(self, field):
        return [cell.get(field) for cell in self.read_statistics()["cells"]]

    def check_predictions(self, *matrices):
        expected = np.mean([predict(matrix) for matrix in matrices], axis=0)
        np.testing.assert_allclose(self.server.infer(ROWS), expected, rtol=1e-4, atol=1e-3)


@pytest.fixture
def ensemble(tmp_path, serve):
    return Ensemble(tmp_path, serve)


@pytest.fixture(scope="module")
def stubs(tmp_path_factory):
    return environment(tmp_path_factory.mktemp("stubs"))


@pytest.fixture
def on_gpu(ensemble, stubs, monkeypatch):
    ensemble.document["devices"] = [GPU]
    for name, value in stubs.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def install_engine(tmp_path, monkeypatch):
    def install(name, engine):
        for variable, value in faulty_engines.install(tmp_path, name, engine).items():
            monkeypatch.setenv(variable, value)

    return install


def test_changed_member_is_unverified_and_serves(ensemble):
    samples = ensemble.store_samples(a=0, b=1)
    ensemble.document["members"][1]["model"] = ensemble.save_model(2)
    ensemble.start()

    ensemble.check_predictions(0, 2)
    assert ensemble.read_cells("verification") == ["Verified", "Unverified"]
    assert list(ensemble.server.metric("ensemble_cell_verified").values()) == [1, 0]
    assert "member 'b' is unverified on d0: its file has changed" in ensemble.server.log.read_text()

    samples.write_bytes(b"written again")  # must not keep a worker from restarting
    os.kill(ensemble.server.pid("a@d0"), signal.SIGKILL)
    ensemble.server.until(lambda: ensemble.read_cells("verification") == ["Unverified"] * 2)
    ensemble.server.until(lambda: ensemble.server.ready()[0])
    ensemble.check_predictions(0, 2)


@pytest.mark.parametrize("folds", [[], [["a", "b"]]], ids=["apart", "fused"])
def test_reference_that_differs_is_never_ready(ensemble, folds):
    ensemble.document["folds"] = folds
    ensemble.store_samples(a=0, b=2)

    message = ensemble.fail_to_start()

    assert message.startswith("member 'b' on d0 (cpu-1, ")
    assert "output 'y' differs" in message


def test_samples_file_with_another_digest_is_rejected(ensemble):
    ensemble.store_samples(a=0, b=1).write_bytes(b"something else")

    assert ensemble.fail_to_start(DigestMismatchError).startswith("verification: file://")


def test_simulated_members_are_unverified(ensemble):
    ensemble.store_samples(a=0, b=1).unlink()  # a pod with simulated devices fetches nothing
    seconds = {name: {"1": 0.0} for name in "ab"}
    ensemble.document["devices"] = [
        {"name": "d0", "kind": "Simulated", "type": "s", "memoryBytes": 1, "seconds": seconds}
    ]
    ensemble.start()

    assert ensemble.read_cells("verification") == ["Unverified"] * 2


@pytest.mark.parametrize(
    ("name", "engine"),
    [
        ("onnx.cpu.faulty", "LargeValuesEngine"),
        ("onnx.fusion.faulty", "LargeValuesFusionEngine"),
        ("onnx.stream.faulty", "LargeValuesStreamEngine"),
    ],
)
def test_engine_that_is_wrong_on_real_rows_falls_back_before_it_serves(ensemble, install_engine, request, name, engine):
    if "stream" in name:
        request.getfixturevalue("on_gpu")
    if "fusion" in name:
        ensemble.document["folds"] = [["a", "b"]]
    install_engine(name, engine)
    for member in ensemble.document["members"]:
        member["engines"] = {"pin": [name]}
    ensemble.store_samples(a=0, b=1)
    ensemble.start()

    assert ensemble.read_cells("demoted_engines") == [[name]] * 2  # before the first request
    assert ensemble.read_cells("engines") == [["reference"]] * 2
    assert ensemble.read_cells("verification") == ["Verified"] * 2
    ensemble.check_predictions(0, 1)


@pytest.mark.parametrize("has_samples", [True, False], ids=["samples", "compared with the CPU"])
def test_faulty_gpu_kernel_is_never_ready(ensemble, on_gpu, monkeypatch, has_samples):
    monkeypatch.setenv(FAULTY_KERNEL, "Relu=Abs")
    if has_samples:
        ensemble.store_samples(a=0, b=1)

    message = ensemble.fail_to_start()

    assert message.startswith(f"member 'a' on d0 ({GPU['type']}, {UUID}")
    assert ("samples" if has_samples else "on a CPU") in message


def test_fused_group_on_a_gpu_keeps_its_engines_and_checks_new_samples(ensemble, on_gpu):
    for member in ensemble.document["members"]:
        member["engines"] = {"pin": ["onnx.stream.cuda-graph"]}
    ensemble.document["folds"] = [["a", "b"]]
    ensemble.store_samples(a=0, b=1)
    ensemble.start()
    assert ensemble.read_cells("verification") == ["Verified"] * 2

    ensemble.store_samples(ROWS[:7], a=0, b=1)

    assert ensemble.apply("second")["current"] == "second"
    assert ensemble.read_cells("demoted_engines") == [[], []]
    assert all("onnx.stream.cuda-graph" in engines for engines in ensemble.read_cells("engines"))
    ensemble.check_predictions(0, 1)


def test_update_switches_only_if_it_reproduces_its_samples(ensemble):
    ensemble.store_samples(a=0, b=1)
    ensemble.start()
    ensemble.check_predictions(0, 1)
    ensemble.document["members"][1]["model"] = ensemble.save_model(2)

    for culprit, stored in (("b", {"a": 0, "b": 1}), ("a", {"a": 1, "b": 2})):  # the new model, and the kept one
        ensemble.store_samples(**stored)
        state = ensemble.apply(f"wrong-{culprit}")
        assert (state["current"], state["phase"]) == ("first", "Failed")
        assert state["reason"].startswith(f"member '{culprit}' on d0 ")
        assert not state.get("needsRestart")
        ensemble.check_predictions(0, 1)

    ensemble.store_samples(a=0, b=2)
    assert ensemble.apply("right")["current"] == "right"
    ensemble.check_predictions(0, 2)

    ensemble.document["members"][0]["model"] = ensemble.save_model(1)
    assert ensemble.apply("stale")["current"] == "stale"
    ensemble.server.until(lambda: ensemble.read_cells("verification") == ["Unverified", "Verified"])

    ensemble.store_samples(a=1, b=2)
    assert ensemble.apply("renewed")["current"] == "renewed"
    ensemble.server.until(lambda: ensemble.read_cells("verification") == ["Verified"] * 2)
    assert "process ended" not in ensemble.server.log.read_text()


def test_serving_engine_that_fails_new_samples_needs_a_restart(ensemble, install_engine):
    install_engine("onnx.cpu.faulty", "LargeValuesEngine")
    ensemble.store_samples(ROWS / 100, a=0, b=1)
    ensemble.start()
    assert ensemble.read_cells("engines") == [["onnx.cpu.faulty"]] * 2

    ensemble.store_samples(np.concatenate([ROWS[:1] / 100, ROWS]), a=0, b=1)
    state = ensemble.apply("second")

    assert (state["current"], state["phase"], state["needsRestart"]) == ("first", "Failed", True)


@pytest.mark.slow
@pytest.mark.skipif(len(CORES) < 2, reason="two devices need two cores")
def test_partitioned_member_is_checked_and_falls_back_to_the_whole_model(ensemble):
    ensemble.document["devices"] = [CPU, CPU | {"name": "d1", "cores": CORES[1:2]}]
    ensemble.document["members"][0]["partition"] = {"objective": "Memory", "latencyMs": 0.001}
    ensemble.document["cells"][0] |= {"secondDevice": "d1", "scarceBytes": 0}
    ensemble.store_samples(a=0, b=1)
    ensemble.start()
    assert ensemble.read_cells("engines")[0] == ["onnx.partition.split"]
    assert ensemble.read_cells("verification") == ["Verified"] * 2
    assert psutil.Process(ensemble.server.pid("a@d0")).children()

    ensemble.store_samples(a=2, b=1)

    assert ensemble.fail_to_start().startswith("member 'a' on d0 ")
    assert "demoted engine 'onnx.partition.split'" in ensemble.server.log.read_text()


def store_combined(ensemble, combined):
    config = RuntimeConfig(**ensemble.document)
    path = ensemble.store_samples(a=0, b=1)
    samples = read_samples(path)
    batches = [replace(samples.batches[0], combined={"y": combined})]
    rule = hash_rule(config, config.combination.model and config.combination.model.sha256)
    ensemble.document["verification"]["sha256"] = write_samples(path, replace(samples, batches=batches, rule=rule))


def test_stacking_model_is_checked_on_the_stored_outputs(ensemble):
    graph = """<ir_version: 8, opset_import: ["": 17]> g (float[n,6] x) => (float[n,3] y) {
        a, b = Split<axis = 1>(x)
        y = Sub(a, b)
    }"""
    path = ensemble.folder / "stacking.onnx"
    onnx.save(onnx.parser.parse_model(graph), path)
    model = {"uri": path.as_uri(), "format": "ONNX", "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
    ensemble.document["combination"] |= {"rule": "Stacking", "model": model}

    store_combined(ensemble, predict(1) - predict(0))
    assert "the rule Stacking does not match" in ensemble.fail_to_start()

    store_combined(ensemble, predict(0) - predict(1))
    ensemble.start()
    ensemble.server.until(lambda: "the rule reproduces" in ensemble.server.log.read_text())


def test_changed_rule_serves_unverified(ensemble):
    store_combined(ensemble, (predict(0) + predict(1)) / 2)
    ensemble.document["combination"]["rule"] = "WeightedMean"
    ensemble.document["members"][0]["weight"] = 3

    ensemble.start()

    ensemble.server.until(lambda: '"message": "ready"' in ensemble.server.log.read_text())
    assert "the rule is unverified" in ensemble.server.log.read_text()


def test_update_checks_the_rule_against_new_samples(ensemble):
    store_combined(ensemble, (predict(0) + predict(1)) / 2)
    ensemble.start()
    ensemble.check_predictions(0, 1)

    store_combined(ensemble, predict(0))
    state = ensemble.apply("wrong")

    assert state["current"] == "first"
    assert "the rule Mean does not match" in state["reason"]
