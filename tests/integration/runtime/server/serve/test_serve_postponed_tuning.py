"""A server that starts on its reference models, and switches to tuned engines while it serves."""

from __future__ import annotations

import hashlib
import json
import os
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config.capacity.batch_sizes import PROVISIONAL_VARIABLE, Tuning
from ensemble_runtime.config.rollouts.shared_decisions import DECISIONS_VARIABLE
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE
from support import faulty_engines

ENGINE = "onnx.cpu.gated"
MATRIX = np.random.default_rng(0).normal(size=(512, 512)).astype(np.float32)
"""One MiB, the size from which autotuning is postponed."""
CORE = min(os.sched_getaffinity(0))


@pytest.fixture
def fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Install an engine whose build waits while the returned file holds "wait"."""
    for name, value in faulty_engines.install(tmp_path, ENGINE, "GatedEngine").items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv(PROVISIONAL_VARIABLE, "1")
    file = tmp_path / "fault"
    file.write_text("wait")
    return file


@pytest.fixture
def config(tmp_path: Path) -> dict[str, Any]:
    x = helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", 512])
    y = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 512])
    nodes = [helper.make_node("MatMul", ["x", "w"], ["y"])]
    graph = helper.make_graph(nodes, "linear", [x], [y], [numpy_helper.from_array(MATRIX, "w")])
    path = tmp_path / "linear.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    source = {"uri": path.as_uri(), "format": "ONNX", "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
    member = {"model": source, "engines": {"disable": ["*.openvino"]}}
    return {
        "name": "ensemble",
        "members": [member | {"name": name} for name in "ab"],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [512]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [512]}],
        "combination": {"predictions": "Values"},
        "devices": [{"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [CORE]}],
        "cells": [{"device": "d", "member": name, "batchSize": 8} for name in "ab"],
        "listen": {"port": 0},
    }


def read_statistics(server: Any) -> dict[str, Any]:
    with urllib.request.urlopen(f"http://{server.address()}/v2/models/stats") as response:
        return json.load(response)["model_stats"][0]


def list_engines(server: Any) -> list[list[str]]:
    return [cell["engines"] for cell in read_statistics(server)["cells"]]


def is_tuning(server: Any) -> bool:
    return "tuning" in read_statistics(server)["update"]


@contextmanager
def send_traffic(server: Any) -> Iterator[Callable[[], None]]:
    """Check responses until the block ends. Yield a function that waits for some more."""
    stop = threading.Event()
    errors: list[Exception] = []
    responses: list[int] = []

    def send(count: int) -> None:
        random = np.random.default_rng(count)
        try:
            while not stop.is_set():
                rows = random.normal(size=(count, 512)).astype(np.float32)
                np.testing.assert_allclose(server.infer(rows), rows @ MATRIX, atol=1e-3)
                responses.append(count)
        except Exception as error:
            errors.append(error)

    def wait_for_responses() -> None:
        enough = len(responses) + 10
        server.until(lambda: len(responses) >= enough or errors)

    threads = [threading.Thread(target=send, args=(count,)) for count in (1, 20)]
    for thread in threads:
        thread.start()
    try:
        yield wait_for_responses
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert not errors


@pytest.mark.parametrize("folds", [[], [["a", "b"]]], ids=["apart", "fused"])
def test_engines_switch_without_a_failed_request_and_a_restart_tunes_nothing(serve, config, fault, folds):
    config["folds"] = folds
    server = serve(config)
    assert read_statistics(server)["update"]["tuning"] == ["a", "b"]
    with send_traffic(server) as wait_for_responses:
        wait_for_responses()
        assert list_engines(server) == [["reference"], ["reference"]]
        fault.unlink()
        server.until(lambda: not is_tuning(server) and ["reference"] not in list_engines(server))
        wait_for_responses()
    assert "process ended" not in server.log.read_text()

    restarted = serve(config)
    assert not is_tuning(restarted)
    assert ["reference"] not in list_engines(restarted)
    log = restarted.log.read_text()
    assert "the tuning cache selected" in log
    assert "postponed" not in log
    assert "member 'a': autotuning" not in log


def test_tuning_on_demand_begins_only_when_the_members_have_been_busy(serve, config, fault, monkeypatch):
    fault.unlink()
    monkeypatch.setenv(PROVISIONAL_VARIABLE, Tuning.ON_DEMAND.value)
    server = serve(config)
    rows = np.ones((256, 512), np.float32)

    def is_tuned_after_a_request() -> bool:
        server.infer(rows)
        return not is_tuning(server)

    server.until(is_tuned_after_a_request)

    cells = read_statistics(server)["cells"]
    assert [cell["engines"] for cell in cells] == [[ENGINE], [ENGINE]]
    assert sum(cell["compute_infer"]["ns"] for cell in cells) >= 5e9


def test_new_replica_reuses_only_the_decisions_that_are_valid_for_it(serve, config, fault, tmp_path, monkeypatch):
    fault.unlink()
    monkeypatch.delenv(PROVISIONAL_VARIABLE)
    decisions = read_statistics(serve(config))["cells"][0]["decisions"]
    assert list(decisions.values()) == [ENGINE]

    monkeypatch.setenv(DECISIONS_VARIABLE, json.dumps(decisions))
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache of another pod"))
    config["members"][1]["precision"] = "FP32Strict"
    replica = serve(config)
    assert list_engines(replica) == [[ENGINE], [ENGINE]]
    log = replica.log.read_text()
    assert "member 'a': the tuning cache selected" in log
    assert "member 'b': autotuning selected" in log


def test_engine_that_crashes_in_the_background_fails_no_request(serve, config, fault):
    server = serve(config)
    server.address()
    with send_traffic(server) as wait_for_responses:
        wait_for_responses()
        # Replaced at once, because the engine's build would succeed if it read an empty file.
        fault.with_suffix(".new").write_text("crash")
        fault.with_suffix(".new").replace(fault)
        server.until(lambda: not is_tuning(server) and "autotuning failed" in server.log.read_text())
        wait_for_responses()
    assert list_engines(server) == [["reference"], ["reference"]]
