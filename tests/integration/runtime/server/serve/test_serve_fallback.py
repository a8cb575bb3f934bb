"""A server with a faulty engine returns correct responses, demotes the engine and reports that."""

from __future__ import annotations

import json
import subprocess
import sys

import numpy as np
import onnx
import onnx.parser
import pytest

from support import faulty_engines
from support.gpu.real_provider import environment
from support.gpu.stub_libraries import UUID

GRAPH = '<ir_version: 8, opset_import: ["": 17]> g (float[n,4] x) => (float[n,4] y) { y = Add(x, x) }'
DEVICES = {
    "cpu": {"kind": "CPU", "type": "cpu-1", "cores": [0]},
    "stream": {"kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "uuid": UUID},
}


@pytest.fixture(scope="module")
def stubs(tmp_path_factory):
    return environment(tmp_path_factory.mktemp("stubs"))


@pytest.fixture(params=DEVICES)
def engine(request, tmp_path, monkeypatch):
    """Install a faulty engine for CPUs, or for the stub GPU, and return its name."""
    for name, value in (request.getfixturevalue("stubs") if request.param == "stream" else {}).items():
        monkeypatch.setenv(name, value)
    engine = f"onnx.{request.param}.faulty"
    for name, value in faulty_engines.install(tmp_path, engine, f"{request.param.title()}Engine").items():
        monkeypatch.setenv(name, value)
    return engine


@pytest.fixture
def document(engine, tmp_path):
    onnx.save(onnx.parser.parse_model(GRAPH), tmp_path / "m.onnx")
    return {
        "members": [{"name": "m", "model": {"uri": (tmp_path / "m.onnx").as_uri(), "format": "ONNX"}}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [4]}],
        "devices": [{"name": "d", "memoryBytes": 2**30} | DEVICES[engine.split(".")[1]]],
    }


@pytest.fixture
def start(serve, document):
    cells = [{"device": "d", "member": "m", "batchSize": 4}]
    more = {"name": "ensemble", "combination": {"predictions": "Values"}, "cells": cells, "listen": {"port": 0}}
    return lambda: serve(document | more)


def engines(server, metric):
    return [labels.split('engine="')[1].split('"')[0] for labels, value in server.metric(metric).items() if value]


def check_requests(server, count):
    for i in range(count):
        x = np.full((1, 4), i + 1, np.float32)
        np.testing.assert_array_equal(server.infer(x), 2 * x)


@pytest.mark.parametrize("fault", ["raise", "wrong"])
def test_faulty_engine_fails_no_request_and_is_demoted(start, engine, tmp_path, fault):
    server = start()
    assert engines(server, "ensemble_cell_engine") == [engine]
    (tmp_path / "fault").write_text(fault)
    check_requests(server, 21)
    assert engines(server, "ensemble_cell_engine") == ["reference"]
    assert engines(server, "ensemble_cell_engine_demoted") == [engine]


def test_crash_in_an_engine_restarts_without_it(start, engine, tmp_path):
    (tmp_path / "fault").write_text("crash")
    server = start()
    check_requests(server, 2)
    assert engines(server, "ensemble_cell_engine_demoted") == [engine]
    assert engine not in engines(server, "ensemble_cell_engine")


@pytest.mark.extended
def test_crash_in_an_engine_does_not_end_profiling(document, engine, tmp_path):
    (tmp_path / "fault").write_text("crash")
    (tmp_path / "request.json").write_text(json.dumps(document | {"batchSizes": [2]}))
    command = [sys.executable, "-m", "ensemble_runtime", "profile", tmp_path / "request.json", "--cache", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0 and '"seconds"' in done.stdout, done.stderr
    assert f"without engine '{engine}'" in done.stderr
