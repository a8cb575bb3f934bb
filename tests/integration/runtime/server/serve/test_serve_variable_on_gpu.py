"""Torch model files with a variable axis share a process and get CUDA graphs, on the machine's GPU or on the stub."""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from tritonclient.utils import InferenceServerException

from ensemble_runtime.models.devices import nvidia
from support.gpu.real_provider import environment
from support.gpu.stub_libraries import UUID

GRAPHS = "torch.stream.cuda-graph"
BATCH_SIZE, MAX_LENGTH, MIB = 4, 64, 2**20


class Filter(torch.nn.Module):
    """Its output is as long as its input. It fails on a single step, which its kernel does not fit."""

    def __init__(self):
        super().__init__()
        self.convolution = torch.nn.Conv1d(2, 2, 2)

    def forward(self, x):
        steps = self.convolution(x.transpose(1, 2)).transpose(1, 2)
        return torch.cat([x[:, :1], steps.tanh()], 1)


class Branching(Filter):
    """It reads a value from the device, so it cannot be captured."""

    def forward(self, x):
        steps = self.convolution(x.transpose(1, 2)).transpose(1, 2)
        if float(x.max()) > 1e9:
            steps = -steps
        return torch.cat([x[:, :1], steps], 1)


@pytest.fixture
def gpu(tmp_path, monkeypatch, new_interpreters):
    device = {"name": "gpu0", "kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "memoryBytes": 2**32, "uuid": UUID}
    if real_gpus := nvidia.gpus():
        return device | {"uuid": real_gpus[0].uuid}
    (tmp_path / "stubs").mkdir()
    for name, value in environment(tmp_path / "stubs").items():
        monkeypatch.setenv(name, value)
    return device


def create_config(folder, gpu, modules, engines):
    members = []
    for name, module in modules.items():
        path = folder / f"{name}.pt"
        torch.jit.script(module.eval()).save(str(path))
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
        model = {"uri": path.as_uri(), "format": "TorchScript", "sha256": digest}
        members.append({"name": name, "model": model, "precision": "FP32Strict", "engines": engines})
    tensor = {"datatype": "FP32", "shape": [-1, 2], "maxLength": MAX_LENGTH}
    return {
        "name": "ensemble",
        "members": members,
        "inputs": [{"name": "x"} | tensor],
        "outputs": [{"name": "y"} | tensor],
        "combination": {"rule": "Mean", "predictions": "Values"},
        "devices": [gpu],
        "cells": [{"device": "gpu0", "member": name, "batchSize": BATCH_SIZE} for name in modules],
        "listen": {"port": 0},
    }


@pytest.mark.extended
def test_members_share_a_process_and_a_bad_request_fails_alone(serve, gpu, tmp_path):
    torch.manual_seed(0)
    modules = {"first": Filter(), "second": Filter(), "branching": Branching()}
    server = serve(create_config(tmp_path, gpu, modules, {"pin": [GRAPHS]}))

    def check_request(seed):
        random = np.random.default_rng(seed)
        shape = (random.choice([1, 2, 6]), random.choice([1, 5, 9, MAX_LENGTH]), 2)
        x = random.normal(size=shape).astype(np.float32)
        if shape[1] == 1:
            with pytest.raises(InferenceServerException, match="member"):
                server.infer(x)
            return
        with torch.no_grad():
            expected = torch.stack([module(torch.from_numpy(x)) for module in modules.values()]).mean(0)
        np.testing.assert_allclose(server.infer(x), expected, rtol=1e-4, atol=1e-5)

    server.until(lambda: server.ready()[0])
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(check_request, range(80)))

    gpu_processes = [labels for labels in server.metric("ensemble_process_resident_bytes") if "@gpu0" in labels]
    assert len(gpu_processes) == 1
    with_graphs = [labels for labels in server.metric("ensemble_cell_engine") if GRAPHS in labels]
    assert [name for name in modules if f'member="{name}"' in str(with_graphs)] == ["first", "second"]
    assert "the engine failed" not in server.log.read_text()


@pytest.mark.slow
def test_profile_counts_the_graphs_that_a_cell_may_add(gpu, tmp_path):
    def profile(engines):
        config = create_config(tmp_path, gpu, {"first": Filter()}, engines)
        request = {name: config[name] for name in ("members", "inputs", "outputs", "devices")}
        command = [sys.executable, "-m", "ensemble_runtime", "profile", "/dev/stdin", "--cache", tmp_path]
        text = json.dumps(request | {"batchSizes": [BATCH_SIZE]})
        done = subprocess.run(command, input=text, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return max(json.loads(line).get("memoryBytes", 0) for line in done.stdout.splitlines())

    assert profile({"pin": [GRAPHS]}) - profile({"disable": [GRAPHS]}) >= 64 * MIB
