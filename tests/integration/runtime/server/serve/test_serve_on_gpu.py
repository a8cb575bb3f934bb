"""Complete servers on the CUDA stubs, which every process that they start loads.

torch uses its real CUDA backend, and ONNX Runtime its real CUDA provider (`support.gpu`).
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper

from support.gpu.real_provider import environment
from support.gpu.stub_libraries import UUID
from support.testbed.processes import free_ports

COLUMNS, MIB = 4, 2**20

Serve = Callable[..., Any]


@pytest.fixture(scope="module")
def nets(tmp_path_factory: pytest.TempPathFactory) -> dict[Path, torch.nn.Module]:
    """Save five models of one architecture, as TorchScript and as ONNX."""
    folder, found = tmp_path_factory.mktemp("nets"), {}
    for seed in range(5):
        torch.manual_seed(seed)
        net = torch.nn.Sequential(torch.nn.Linear(COLUMNS, 8), torch.nn.ReLU(), torch.nn.Linear(8, 3)).eval()
        torch.jit.trace(net, torch.zeros(2, COLUMNS)).save(str(folder / f"{seed}.pt"))
        save_onnx(net, folder / f"{seed}.onnx")
        found[folder / f"{seed}.pt"] = net
    return found


def save_onnx(net: torch.nn.Module, path: Path) -> None:
    weights = [numpy_helper.from_array(value.detach().numpy(), name) for name, value in net.named_parameters()]
    nodes = [
        helper.make_node("Gemm", ["x", "0.weight", "0.bias"], ["a"], transB=1),
        helper.make_node("Relu", ["a"], ["b"]),
        helper.make_node("Gemm", ["b", "2.weight", "2.bias"], ["y"], transB=1),
    ]
    x, y = (
        helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", size]) for name, size in (("x", 4), ("y", 3))
    )
    graph = helper.make_graph(nodes, "net", [x], [y], weights)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), str(path))


@pytest.fixture(scope="module")
def stubs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return environment(tmp_path_factory.mktemp("stubs"))


@pytest.fixture(autouse=True)
def one_gpu(stubs: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Give all subprocesses one stub GPU."""
    for name, value in stubs.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def ensemble(nets: dict[Path, torch.nn.Module]) -> Callable[..., dict[str, Any]]:
    """Return a factory of configurations that average the first `count` models on the GPU."""

    def make(count: int = 2, suffix: str = ".pt", **more: Any) -> dict[str, Any]:
        names, kind = [f"m{i}" for i in range(count)], {".pt": "TorchScript", ".onnx": "ONNX"}[suffix]
        return {
            "name": "ensemble",
            "members": [
                {
                    "name": name,
                    "precision": "FP32Strict",
                    "model": {"uri": path.with_suffix(suffix).as_uri(), "format": kind},
                }
                for name, path in zip(names, nets, strict=False)
            ],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
            "combination": {"rule": "Mean", "predictions": "Values"},
            "devices": [gpu()],
            "cells": [{"device": "gpu0", "member": name, "batchSize": 4} for name in names],
            "listen": {"port": 0},
        } | more

    return make


def gpu(**more: Any) -> dict[str, Any]:
    return {"name": "gpu0", "kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "memoryBytes": 2**33, "uuid": UUID} | more


@pytest.fixture
def check(nets: dict[Path, torch.nn.Module]) -> Callable[..., None]:
    """Return a function that checks a server's predictions against the first `count` models."""

    def check(server: Any, count: int = 2) -> None:
        for rows in (1, 9):
            x = np.random.default_rng(rows).normal(size=(rows, COLUMNS)).astype(np.float32)
            with torch.inference_mode():
                expected = torch.stack([net(torch.from_numpy(x)) for net in list(nets.values())[:count]]).mean(0)
            np.testing.assert_allclose(server.infer(x), expected, rtol=1e-5, atol=1e-6)

    return check


def processes(server: Any, device: str = "gpu0") -> set[int]:
    """Return the PIDs of a device's workers."""
    cells = server.metric("ensemble_process_resident_bytes")
    return {int(labels.split('pid="')[1].split('"')[0]) for labels in cells if f"@{device}" in labels}


def test_pinned_engine_that_cannot_be_used_is_reported(serve: Serve, ensemble: Any, nets: Any, check: Any) -> None:
    config = ensemble(suffix=".onnx")
    pins = ("onnx.stream.cuda-graph", "torch.stream.cuda-graph")
    for member, path, pin in zip(config["members"], nets, pins, strict=False):
        member["model"]["sha256"] = hashlib.sha256(path.with_suffix(".onnx").read_bytes()).hexdigest()
        member["engines"] = {"pin": [pin]}

    server = serve(config)

    check(server)
    (warning,) = (line for line in server.log.read_text().splitlines() if "`engines.pin`" in line)
    assert "member 'm1'" in warning and "torch.stream.cuda-graph" in warning


def test_shared_gpu_process_restarts_after_kill(serve: Serve, ensemble: Any, check: Any) -> None:
    server = serve(ensemble())
    check(server)
    (pid,) = processes(server)
    os.kill(pid, signal.SIGKILL)
    server.wait_until_unready("no cell is ready for m0, m1")
    server.until(lambda: server.ready()[0])
    check(server)
    assert processes(server) != {pid}
    server.process.send_signal(signal.SIGTERM)
    assert server.process.wait(30) == 0
    server.assert_gone()


@pytest.mark.extended
def test_lost_context_restarts_process_without_failing_request(
    serve: Serve, ensemble: Any, check: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault = tmp_path / "fault"
    monkeypatch.setenv("STUB_CUDA_FAULT", str(fault))
    server = serve(ensemble())
    check(server)
    before = processes(server)
    fault.touch()
    with ThreadPoolExecutor(1) as pool:
        request = pool.submit(check, server)
        server.wait_until_unready("no cell is ready for m0, m1")
        request.result()
    assert server.ready()[0] and not fault.exists()
    assert processes(server).isdisjoint(before)
    assert "has lost its GPU: " in server.log.read_text()


@pytest.mark.parametrize(("hosting", "count"), [("PerDevice", 1), ("Isolated", 2)])
def test_hosting_sets_the_number_of_processes(
    serve: Serve, ensemble: Any, check: Any, hosting: str, count: int
) -> None:
    server = serve(ensemble(suffix=".onnx", serving={"hosting": hosting}))
    check(server)
    assert len(processes(server)) == count


@pytest.mark.extended
def test_ensemble_spans_gpu_and_cpu(serve: Serve, ensemble: Any, check: Any) -> None:
    core = {"name": "cpu0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 2**30, "cores": [0]}
    places = [("gpu0", "m0"), ("cpu0", "m1"), ("cpu0", "m0")]
    cells = [{"device": device, "member": member, "batchSize": 4} for device, member in places]
    server = serve(ensemble(devices=[gpu(), core], cells=cells))
    check(server)
    assert processes(server).isdisjoint(processes(server, "cpu0"))


@pytest.mark.extended
def test_fused_group_is_served(serve: Serve, ensemble: Any, check: Any) -> None:
    server = serve(ensemble(5, folds=[[f"m{i}" for i in range(5)]]))
    check(server, 5)
    assert len(processes(server)) == 1


@pytest.mark.parametrize(
    ("variables", "code", "words"),
    [
        ({"STUB_NVML_MIB": "40960/1000"}, 69, f"planned with 8192 MiB of memory, got {UUID} with 1000 MiB free"),
        ({"STUB_CUDA_MIB": "1"}, 70, "member 'm0': cannot be loaded"),
        ({"STUB_CUDA_MIB": "3"}, 70, "member 'm0': fails on full batches: "),
        ({"CUDA_VISIBLE_DEVICES": ""}, 69, f"planned {UUID}, got no GPU (CUDA_VISIBLE_DEVICES is '')"),
        (
            {"CUDA_VISIBLE_DEVICES": "1", "STUB_NVML_UUIDS": f"{UUID},GPU-other-1"},
            69,
            f"planned {UUID}, got GPU-other-1 (NVIDIA-A100-SXM4-40GB)",
        ),
    ],
    ids=[
        "memory in the plan",
        "memory for the model",
        "memory for batches",
        "no GPU is visible",
        "another GPU is visible",
    ],
)
def test_missing_gpu_or_memory_fails_startup_with_reason(
    serve: Serve, ensemble: Any, monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], code: int, words: str
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    server = serve(ensemble())
    assert server.process.wait(60) == code, server.log.read_text()
    assert words in server.log.read_text().splitlines()[-1]


class LargeActivations(torch.nn.Module):
    """Needs 1 MiB of activations per row."""

    def forward(self, x):
        return (x[:, :32, None] * x[:, None, :]).relu().sum(2)[:, :3]


@pytest.mark.extended
@pytest.mark.parametrize("queue_rows", [None, pytest.param(16_384, marks=pytest.mark.slow)], ids=["mirror", "none"])
def test_serving_stays_within_profiled_memory(serve, ensemble, tmp_path, monkeypatch, queue_rows) -> None:
    """The first batch is also computed by the reference model, as a sample."""
    path, size = tmp_path / "net.pt", 32
    torch.jit.trace(LargeActivations(), torch.ones(2, 4096)).save(str(path))
    model = {"uri": path.as_uri(), "format": "TorchScript", "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
    config = ensemble(
        members=[{"name": "m0", "model": model, "engines": {"pin": ["torch.stream.cuda-graph"]}}],
        inputs=[{"name": "x", "datatype": "FP32", "shape": [4096]}],
        cells=[{"device": "gpu0", "member": "m0", "batchSize": size}],
        serving={"queueRows": queue_rows},
    )
    request = {name: config[name] for name in ("members", "inputs", "outputs", "devices")} | {"batchSizes": [size]}
    command = [sys.executable, "-m", "ensemble_runtime", "profile", "/dev/stdin", "--cache", tmp_path]
    done = subprocess.run(command, input=json.dumps(request), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    (planned,) = {json.loads(line).get("memoryBytes") for line in done.stdout.splitlines()} - {None}

    monkeypatch.setenv("STUB_CUDA_PEAK", str(tmp_path / "peak"))
    server = serve(config)
    for rows in (size - 1, size, 5):
        server.infer(np.random.default_rng(rows).random((rows, 4096), np.float32))
    assert "cuda-graph" in str(server.metric("ensemble_cell_engine"))
    assert planned / 4 < int((tmp_path / "peak").read_text()) <= planned


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_up_profiles_plans_and_serves_on_gpu(ensemble: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    given = ensemble()
    spec = {name: given[name] for name in ("members", "inputs", "outputs", "combination")}
    manifest = {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "InferenceEnsemble",
        "metadata": {"name": "ensemble"},
        "spec": spec | {"devices": {"kinds": ["GPU"]}},
    }
    (tmp_path / "ensemble.yaml").write_text(json.dumps(manifest))
    command = [sys.executable, "-m", "ensemblectl", "up", str(tmp_path / "ensemble.yaml")]
    command += ["--port", str(free_ports(1)[0]), "--verbose"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as up:
        assert up.stdout is not None
        log = "".join(takewhile(lambda line: "curl" not in line, up.stdout))
        (url,) = re.findall(r"is ready at (\S+\d)", log)
        body = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, COLUMNS], "data": [0] * COLUMNS}]}
        with urllib.request.urlopen(f"{url}/v2/models/ensemble/infer", json.dumps(body).encode()) as response:
            assert len(json.load(response)["outputs"][0]["data"]) == 3
        up.terminate()
    assert "gpu0" in log
