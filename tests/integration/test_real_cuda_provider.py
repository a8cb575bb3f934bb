"""Opens and runs single sessions with the CUDA provider of each locked onnxruntime-gpu wheel, over the CUDA stubs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import onnx
import pytest

from support.gpu import real_ensembles, real_provider
from support.gpu.stub_libraries import LARGE_MODELS

pytestmark = pytest.mark.slow

NET = """<ir_version: 9, opset_import: ["" : 17]> net (float[N,1,4,4] x) => (float[N,16] y) <float[1,1,1,1] w = {2}> {
    c = Conv(x, w)  r = %s(c)  f = Flatten(r)  y = Softmax(f)
}"""
PRELUDE = """
import ctypes, json, os, sys
import numpy as np
from ensemble_runtime.models.backends.onnx.provider import create_session, session_options
from ensemble_runtime.config import Device
from ensemble_runtime.models.devices.cuda import CudaContext, Stream

gpu = Device(name="gpu0", kind="GPU", type="stub", memory_bytes=2**33, uuid="GPU-0")
"""
OPEN_SESSIONS = """
stream, sessions, results = Stream(CudaContext()), [], {}
for mode, handle in (("plain", None), ("stream", stream.handle), ("graphs", stream.handle)):
    options = session_options(gpu)
    options.add_session_config_entry("session.record_ep_graph_assignment_info", "1")
    try:
        sessions.append(create_session(sys.argv[1], gpu, options, handle, tf32=False, graphs=mode == "graphs"))
    except Exception as error:
        results[mode] = {"error": str(error)}
    else:
        providers = sorted({part.ep_name for part in sessions[-1].get_provider_graph_assignment_info()})
        results[mode] = {"providers": providers, **sessions[-1].get_provider_options()["CUDAExecutionProvider"]}
print(json.dumps(results))
"""
MEASURE_MEMORY = """
session = create_session(sys.argv[1], gpu, session_options(gpu))
for size in (1, 2, 3, 64, 64, 64):
    session.run(None, {"x": np.zeros((size, 3, 224, 224), np.float32)})
driver = ctypes.CDLL(os.environ["STUB_OF_CUDA"])
driver.stub_most_held.restype = ctypes.c_size_t
print(driver.stub_most_held() >> 20)
"""
Open = Callable[..., dict[str, Any]]


@pytest.fixture(scope="module", params=real_provider.IMAGES)
def stubs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return real_provider.environment(tmp_path_factory.mktemp("provider"), request.param)


def run_program(program: str, model: Path, variables: dict[str, str]) -> Any:
    command = [sys.executable, "-c", PRELUDE + program, model]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout)


@pytest.fixture
def open_sessions(stubs: dict[str, str], tmp_path: Path) -> Open:
    def run(operator: str, **variables: str) -> dict[str, Any]:
        onnx.save(onnx.parser.parse_model(NET % operator), tmp_path / "model.onnx")
        return run_program(OPEN_SESSIONS, tmp_path / "model.onnx", stubs | variables)

    return run


def test_provider_accepts_our_options_and_takes_every_operator(open_sessions: Open) -> None:
    sessions = open_sessions("Relu")

    for session in sessions.values():
        assert session.get("providers") == ["CUDAExecutionProvider"], session
        assert (session["use_tf32"], session["gpu_mem_limit"]) == ("0", str(2**33))
    assert [session["has_user_compute_stream"] for session in sessions.values()] == ["0", "1", "1"]
    assert [session["enable_cuda_graph"] for session in sessions.values()] == ["0", "0", "1"]


def test_graphs_are_rejected_if_an_operator_stays_on_the_cpu(open_sessions: Open) -> None:
    sessions = open_sessions("Hardmax")

    assert sessions["stream"]["providers"] == ["CPUExecutionProvider", "CUDAExecutionProvider"]
    assert "graph capture" in sessions["graphs"]["error"]


@pytest.mark.parametrize("stubs", ["full"], indirect=True)
def test_missing_library_is_named_with_the_install_command(
    open_sessions: Open, stubs: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "libcurand.so.10").write_text("not a library")  # the loader stops at the first file of that name
    search_path = os.pathsep.join((str(tmp_path), stubs["LD_LIBRARY_PATH"]))

    error = open_sessions("Relu", LD_LIBRARY_PATH=search_path)["plain"]["error"]

    assert "cannot load libcurand.so.10;" in error and "[gpu]'" in error


def test_resnet_50_holds_its_activations_once(stubs: dict[str, str], tmp_path: Path) -> None:
    path = real_ensembles.export_classifier("resnet50", tmp_path)

    assert 500 < run_program(MEASURE_MEMORY, path, stubs | {LARGE_MODELS: "1"}) <= 1000
