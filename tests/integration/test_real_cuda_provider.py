"""Opens sessions with the CUDA provider of the locked onnxruntime-gpu wheel, over the CUDA stubs.

This checks our provider options, the placement of operators and the error messages. No kernel runs.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import onnx
import pytest

from support.gpu import stub_libraries, wheels

pytestmark = pytest.mark.hub  # the slow tests have no network

NET = """<ir_version: 9, opset_import: ["" : 17]> net (float[N,1,4,4] x) => (float[N,16] y) <float[1,1,1,1] w = {2}> {
    c = Conv(x, w)  r = %s(c)  f = Flatten(r)  y = Softmax(f)
}"""
PROGRAM = """
import json, os, sys
from ensemble_runtime.backends.onnx.model import create_session, session_options
from ensemble_runtime.config import Device
from ensemble_runtime.devices.cuda import CudaContext, Stream

gpu = Device(name="gpu0", kind="GPU", type="stub", memory_bytes=2**33, uuid="GPU-0")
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
print(json.dumps(results), flush=True)
os._exit(0)  # the stubs cannot destroy a session
"""
Open = Callable[..., dict[str, Any]]


@pytest.fixture(scope="module")
def open_sessions(tmp_path_factory: pytest.TempPathFactory) -> Open:
    folder = tmp_path_factory.mktemp("provider")
    wheel = wheels.open_wheel("runtime-full", "onnxruntime-gpu")
    wheel.extractall(folder / "site", [name for name in wheel.namelist() if "tensorrt" not in name])
    driver = stub_libraries.build_cuda(folder)
    provider = stub_libraries.build_provider(folder)
    (folder / "curand").mkdir()
    stub_libraries.build_empty(folder / "curand/libcurand.so.10")
    cublas = Path(find_spec("nvidia").submodule_search_locations[0]) / "cu13/lib"

    def run(model: onnx.ModelProto, *, has_curand: bool = True) -> dict[str, Any]:
        onnx.save(model, folder / "model.onnx")
        paths = [folder, cublas, *([folder / "curand"] if has_curand else [])]
        environment = os.environ | {
            "PYTHONPATH": str(folder / "site"),
            "LD_LIBRARY_PATH": os.pathsep.join(map(str, paths)),
            "LD_PRELOAD": f"{provider} {driver}",
        }
        command = [sys.executable, "-c", PROGRAM, folder / "model.onnx"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr[-3000:]
        return json.loads(done.stdout)

    return run


def test_provider_accepts_our_options_and_takes_every_operator(open_sessions: Open) -> None:
    sessions = open_sessions(onnx.parser.parse_model(NET % "Relu"))

    for session in sessions.values():
        assert session.get("providers") == ["CUDAExecutionProvider"], session
        assert (session["use_tf32"], session["gpu_mem_limit"]) == ("0", str(2**33))
    assert [session["has_user_compute_stream"] for session in sessions.values()] == ["0", "1", "1"]
    assert [session["enable_cuda_graph"] for session in sessions.values()] == ["0", "0", "1"]


def test_graphs_are_rejected_if_an_operator_stays_on_the_cpu(open_sessions: Open) -> None:
    sessions = open_sessions(onnx.parser.parse_model(NET % "Hardmax"))

    assert sessions["stream"]["providers"] == ["CPUExecutionProvider", "CUDAExecutionProvider"]
    assert "graph capture" in sessions["graphs"]["error"]


def test_missing_library_is_named_with_the_install_command(open_sessions: Open) -> None:
    error = open_sessions(onnx.parser.parse_model(NET % "Relu"), has_curand=False)["plain"]["error"]

    assert "cannot load libcurand.so.10;" in error and "[gpu]'" in error
