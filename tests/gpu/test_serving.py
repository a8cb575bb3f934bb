"""Serving on a GPU: workers respond, restart after a kill, and release the GPU on exit."""

from __future__ import annotations

import importlib.util
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pytest
from tritonclient.utils import InferenceServerException

from ensemble_runtime.config import Device, PartitionObjective
from ensemble_runtime.models.devices import nvidia

_PATH = Path(__file__).parents[1] / "integration" / "runtime" / "server" / "serve" / "conftest.py"
_SPEC = importlib.util.spec_from_file_location("serve_conftest", _PATH)
assert _SPEC is not None and _SPEC.loader is not None
_SERVE = importlib.util.module_from_spec(_SPEC)
sys.modules[_SPEC.name] = _SERVE
_SPEC.loader.exec_module(_SERVE)
serve = _SERVE.serve

Serve = Callable[[dict[str, Any]], Any]

pytestmark = pytest.mark.timeout(300)  # a device pair is measured again whenever its cell starts


def described(device: Device) -> dict[str, Any]:
    return json.loads(device.model_dump_json(by_alias=True, exclude_none=True))


def config(case: Any, devices: list[Device], cells: list[dict[str, Any]]) -> dict[str, Any]:
    member, path, (x,), (y,) = case
    wanted = member.partition
    partition = {} if wanted is None else {"partition": json.loads(wanted.model_dump_json(by_alias=True))}
    return {
        "name": "ensemble",
        "members": [{"name": member.name, "model": {"uri": path.as_uri(), "format": "ONNX"}} | partition],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": list(x.shape)}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": list(y.shape)}],
        "combination": {"rule": "Mean", "predictions": "Values"},
        "devices": [described(device) for device in devices],
        "cells": cells,
        "listen": {"port": 0},
    }


def check(server: Any, whole: onnxruntime.InferenceSession, shape: tuple[int, ...]) -> None:
    for rows in (1, 4, 3, 9):
        x = np.random.default_rng(rows).normal(size=(rows, *shape)).astype(np.float32)
        np.testing.assert_allclose(server.infer(x), whole.run(None, {"x": x})[0], rtol=1e-4, atol=1e-4)


def check_restart(server: Any, gpu: Device, whole: onnxruntime.InferenceSession, shape: tuple[int, ...]) -> None:
    """Kill the worker, check its replacement, and stop the server."""
    role = f"stack@{gpu.name}"
    pid = server.pid(role)
    os.kill(pid, signal.SIGKILL)
    server.until(lambda: server.pid(role) not in (None, pid))
    server.until(lambda: server.ready()[0])
    check(server, whole, shape)
    server.process.send_signal(signal.SIGTERM)
    assert server.process.wait(30) == 0
    server.assert_gone()


def test_gpu_worker_serves_and_restarts(serve: Serve, case: Callable[..., Any], gpu: Device) -> None:
    made = case(hidden=128)
    shape = made[2][0].shape
    whole = onnxruntime.InferenceSession(str(made[1]), providers=["CPUExecutionProvider"])
    part = gpu.model_copy(update={"memory_bytes": 8 * 2**30})
    server = serve(config(made, [part], [{"device": gpu.name, "member": "stack", "batchSize": 4}]))
    check(server, whole, shape)
    check_restart(server, gpu, whole, shape)


def test_only_the_worker_holds_gpu_memory_until_it_exits(
    serve: Serve, case: Callable[..., Any], gpu: Device, nvml_pid: int
) -> None:
    if nvml_pid != os.getpid():
        pytest.skip("NVML reports the process IDs of another namespace")
    part = gpu.model_copy(update={"memory_bytes": 8 * 2**30})
    server = serve(config(case(hidden=128), [part], [{"device": gpu.name, "member": "stack", "batchSize": 4}]))
    server.until(lambda: server.ready()[0])
    worker = server.pid(f"stack@{gpu.name}")
    used_bytes = nvidia.read_process_bytes(str(gpu.uuid))
    assert used_bytes[worker] > 64 * 2**20
    assert [process.pid for process in server.processes() if process.pid in used_bytes] == [worker]
    server.process.send_signal(signal.SIGTERM)
    assert server.process.wait(30) == 0
    server.until(lambda: worker not in nvidia.read_process_bytes(str(gpu.uuid)))


@pytest.mark.parametrize("objective", list(PartitionObjective))
def test_partitioned_member_serves_and_restarts(
    serve: Serve, case: Callable[..., Any], gpu: Device, core: Device, objective: PartitionObjective
) -> None:
    small = objective is PartitionObjective.MEMORY
    made = case(hidden=256, layers=4, steps=32, objective=objective, latency_ms=1000 if small else None)
    shape = made[2][0].shape
    whole = onnxruntime.InferenceSession(str(made[1]), providers=["CPUExecutionProvider"])
    cell = {"device": gpu.name, "secondDevice": core.name, "member": "stack", "batchSize": 4}
    part = gpu.model_copy(update={"memory_bytes": 8 * 2**30})
    server = serve(config(made, [part, core], [cell]))
    check(server, whole, shape)
    check_restart(server, gpu, whole, shape)


LOOKUP = """
import sys, torch
class Lookup(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.rows = torch.nn.Embedding(4, 3)
    def forward(self, x):
        return self.rows(x[:, 0].long())
torch.jit.trace(Lookup().eval(), torch.ones(2, 1)).save(sys.argv[1])
"""


def test_a_failed_assertion_replaces_the_process_and_fails_one_request(
    serve: Serve, gpu: Device, tmp_path: Path
) -> None:
    """An out-of-range index triggers a device-side assertion, after which the process cannot use CUDA."""
    pytest.importorskip("torch")
    path = tmp_path / "lookup.pt"
    subprocess.run([sys.executable, "-W", "ignore", "-c", LOOKUP, str(path)], check=True, timeout=100)
    server = serve(lookup(path, gpu.model_copy(update={"memory_bytes": 8 * 2**30})))
    right, beyond = np.array([[2.0]], np.float32), np.array([[99.0]], np.float32)
    before, pid = server.infer(right), server.pid(f"lookup@{gpu.name}")
    with pytest.raises(InferenceServerException, match="lookup: died or hung on this request"):
        server.infer(beyond)
    server.until(lambda: server.ready()[0])
    assert server.pid(f"lookup@{gpu.name}") != pid
    np.testing.assert_array_equal(server.infer(right), before)


def lookup(path: Path, device: Device) -> dict[str, Any]:
    return {
        "name": "ensemble",
        "members": [{"name": "lookup", "model": {"uri": path.as_uri(), "format": "TorchScript"}}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [1]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
        "combination": {"rule": "Mean", "predictions": "Values"},
        "devices": [described(device)],
        "cells": [{"device": device.name, "member": "lookup", "batchSize": 4}],
        "listen": {"port": 0},
    }


def test_partition_command_reports_gpu_and_cpu_plan(case: Callable[..., Any], gpu: Device) -> None:
    _, path, inputs, _ = case(hidden=256, layers=4, steps=32)
    shape = ",".join(map(str, (1, *inputs[0].shape)))
    command = [sys.executable, "-m", "ensemblectl", "partition", str(path), "--devices", "gpu,cpu"]
    done = subprocess.run(
        [*command, "--shape", f"x={shape}", "-o", "json"], capture_output=True, text=True, timeout=290
    )
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads(done.stdout)
    assert found["choice"]["makespanMs"] > 0 and found["measuredMs"] > 0


@pytest.mark.parametrize(("hosting", "processes"), [("PerCell", 1), ("Isolated", 2)])
def test_gpu_members_share_a_process_unless_isolated(
    serve: Serve, case: Callable[..., Any], gpu: Device, hosting: str, processes: int
) -> None:
    cases = {"lstm": case("LSTM"), "gru": case("GRU")}
    part = gpu.model_copy(update={"memory_bytes": 8 * 2**30})
    cells = [{"device": gpu.name, "member": name, "batchSize": 4} for name in cases]
    document = config(cases["lstm"], [part], cells) | {"serving": {"hosting": hosting}}
    document["members"] = [
        {"name": name, "model": {"uri": made[1].as_uri(), "format": "ONNX"}} for name, made in cases.items()
    ]
    server = serve(document)
    sessions = [onnxruntime.InferenceSession(str(c[1]), providers=["CPUExecutionProvider"]) for c in cases.values()]
    for rows in (1, 4, 9):
        x = np.random.default_rng(rows).normal(size=(rows, *cases["lstm"][2][0].shape)).astype(np.float32)
        right = np.mean([whole.run(None, {"x": x})[0] for whole in sessions], axis=0)
        np.testing.assert_allclose(server.infer(x), right, rtol=2e-3, atol=2e-3)
    roles = [labels for labels in server.metric("ensemble_process_resident_bytes") if f"@{gpu.name}" in labels]
    assert len(roles) == processes
