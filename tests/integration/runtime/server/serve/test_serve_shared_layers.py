"""Servers whose members share a backbone, on a CPU and on the CUDA stubs."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import onnx
import pytest
import tritonclient.http

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.updates import Update, Version
from support.frozen_backbones import CLASSES, COLUMNS, describe_file, make_net, make_rows, run_net, save_net
from support.gpu.real_provider import environment
from support.gpu.stub_libraries import UUID

CPU = {"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 2**30, "cores": [min(os.sched_getaffinity(0))]}
GPU = {"name": "d", "kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "memoryBytes": 2**33, "uuid": UUID}
NOT_MERGED = "share no layers"


def make_config(folder: Path, nets, device: dict, suffix: str = ".onnx", **fields) -> dict:
    names = [f"m{index}" for index in range(len(nets))]
    paths = [save_net(net, folder / f"{name}{suffix}") for name, net in zip(names, nets, strict=True)]
    return {
        "name": "ensemble",
        "members": [{"name": path.stem, "model": describe_file(path), **fields} for path in paths],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
        "combination": {"rule": "Mean", "predictions": "Values"},
        "devices": [device],
        "cells": [{"device": "d", "member": name, "batchSize": 4} for name in names],
        "folds": [names],
        "sharedLayers": names,
        "listen": {"port": 0},
    }


def has_outputs_of(server, nets) -> bool:
    """Return whether the server has the mean of the networks, and each one's own output."""
    rows = make_rows(7)
    expected = [run_net(net, rows) for net in nets]
    tensor = tritonclient.http.InferInput("x", list(rows.shape), "FP32").set_data_from_numpy(rows)
    names = [f"y@m{index}" for index in range(len(nets))]
    with server.client() as client:
        response = client.infer("ensemble", [tensor], outputs=list(map(tritonclient.http.InferRequestedOutput, names)))
    actual = [*map(response.as_numpy, names), server.infer(rows)]
    return np.allclose(actual, [*expected, np.mean(expected, axis=0)], atol=1e-5)


def test_member_is_replaced_in_place_even_by_one_that_cannot_be_merged(serve, tmp_path):
    nets = [make_net(head) for head in range(3)]
    config, updates = make_config(tmp_path, nets, CPU), tmp_path / "update.json"

    def update(version: str) -> None:
        draft = updates.with_suffix(".draft")
        draft.write_text(Update(current=Version.of(RuntimeConfig.model_validate(config), version)).model_dump_json())
        draft.replace(updates)

    update("first")
    server = serve(config, "--updates", str(updates))
    assert has_outputs_of(server, nets)

    nets[1] = make_net(5, backbone=1)
    config["members"][1]["model"] = describe_file(save_net(nets[1], tmp_path / "retrained.onnx"))
    update("retrained")
    server.until(lambda: has_outputs_of(server, nets))
    assert NOT_MERGED not in server.log.read_text()

    nets[2] = make_net(6)
    model = onnx.load(save_net(nets[2], tmp_path / "older.onnx"))
    model.opset_import[0].version = 14
    onnx.save(model, tmp_path / "older.onnx")
    config["members"][2]["model"] = describe_file(tmp_path / "older.onnx")
    update("older")
    server.until(lambda: has_outputs_of(server, nets))
    assert NOT_MERGED in server.log.read_text()


@pytest.mark.parametrize(
    ("suffix", "hosting"),
    [
        (".onnx", "PerCell"),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in [(".pt", "PerCell"), (".onnx", "Isolated")]),
    ],
)
def test_group_is_served_on_a_gpu(serve, tmp_path, monkeypatch, suffix, hosting):
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    nets = [make_net(head) for head in range(3)]
    config = make_config(tmp_path, nets, GPU, suffix, precision="FP32Strict")

    server = serve(config | {"serving": {"hosting": hosting}})

    assert has_outputs_of(server, nets)
    assert NOT_MERGED not in server.log.read_text()
    assert "member 'm2' on d matches its outputs on a CPU" in server.log.read_text()
