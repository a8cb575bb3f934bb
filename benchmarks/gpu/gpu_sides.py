"""The variants ("sides") of gpu.py: the command that starts each, and its prediction request."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.gpu.gpu_cases import DATATYPES, Work
from benchmarks.harness.load import Target, infer

HERE = Path(__file__).parent

CEILING, RUNTIME, BASELINE = "ceiling", "the runtime", "one synchronous process a member"
AS_ONE = "the runtime, folds as one"
FASTAPI, LITSERVE, MOSEC = "FastAPI, no batches", "LitServe", "mosec"
_SCRIPTS = {
    CEILING: "gpu_ceiling.py",
    BASELINE: "gpu_baseline.py",
    FASTAPI: "gpu_fastapi.py",
    LITSERVE: "gpu_litserve.py",
}
PRECISIONS = {"cpu": "float32", "cuda": "float16"}
_MEMORY = 0.25
"""The fraction of free GPU memory that the runtime may use. The other variants share the device."""


@dataclass(frozen=True)
class Program:
    """The command that starts a variant, and the request to send it."""

    arguments: tuple[str, ...]
    target: Target
    environment: Mapping[str, str] = field(default_factory=dict)


def program(side: str, work: Work, device: Mapping[str, Any], folder: Path, port: int) -> Program:
    """Return the program of a variant.

    Args:
        side: The variant's name.
        work: The ensemble.
        device: The device, as `ensemble-runtime devices` describes it.
        folder: A folder for the variant's files.
        port: The port to listen on.
    """
    rows, base = work.synthetic_rows(work.case.rows), f"http://127.0.0.1:{port}"
    if side in (RUNTIME, AS_ONE):
        config = folder / f"{work.case.name}-{port}-runtime.json"
        config.write_text(json.dumps(_configuration(work, device, port, folds=side == AS_ONE)))
        serve = ("-m", "ensemble_runtime", "serve", str(config), "--cache", str(folder))
        return Program(serve, infer(base, "ensemble", rows, DATATYPES[work.case.datatype]))
    file = work.save(folder / f"{work.case.name}-{port}.json")
    target = Target(f"{base}/predict", {"Content-Type": "application/octet-stream"}, rows.tobytes())
    environment = {"CUDA_VISIBLE_DEVICES": str(device.get("uuid", ""))}
    if side == MOSEC:
        options = ("--address", "127.0.0.1", "--port", str(port), "--timeout", "120000", "--capacity", "10000")
        quiet = ("--log-level", "warning")
        return Program((str(HERE / "gpu_mosec.py"), *options, *quiet), target, environment | {"WORK": str(file)})
    return Program((str(HERE / _SCRIPTS[side]), str(file), str(port)), target, environment)


def probabilities(work: Work, response: bytes) -> NDArray[np.float32]:
    """Return the outputs in a response body. The runtime puts a JSON header before them."""
    size = 4 * work.case.rows * work.case.classes
    return np.frombuffer(response[-size:], np.float32)


def find_device(kind: str) -> dict[str, Any] | None:
    """Return the first GPU, or None if there is none. For `cpu`, return all cores as one device.

    Raises:
        RuntimeError: `ensemble-runtime devices` failed.
    """
    cores = str(len(os.sched_getaffinity(0)))
    command = [sys.executable, "-m", "ensemble_runtime", "devices", "--cores-per-device", cores]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"ensemble-runtime devices: {done.stderr.strip()[-300:]}")
    wanted = "CPU" if kind == "cpu" else "GPU"
    return next((device for device in json.loads(done.stdout) if device["kind"] == wanted), None)


def _configuration(work: Work, device: Mapping[str, Any], port: int, *, folds: bool) -> dict[str, Any]:
    """Return a default runtime configuration with one cell for each member, at its best batch size.

    Fused members share one batch size.
    """
    case, names = work.case, [f"member-{i}" for i in range(len(work.files))]
    batches = [max(work.batches)] * len(names) if folds else work.batches
    precision = {"float16": "FP16", "float32": "FP32"}[PRECISIONS[work.device]]
    return {
        "name": "ensemble",
        "members": [
            {"name": name, "precision": precision, "model": {"uri": Path(file).as_uri(), "format": "TorchExport"}}
            for name, file in zip(names, work.files, strict=True)
        ],
        "inputs": [{"name": "x", "datatype": DATATYPES[case.datatype], "shape": case.shape}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [case.classes]}],
        "devices": [{**device, "memoryBytes": int(_MEMORY * device["memoryBytes"])}],
        "cells": [
            {"device": device["name"], "member": name, "batchSize": size}
            for name, size in zip(names, batches, strict=True)
        ],
        "folds": [names] if folds else [],
        "listen": {"port": port},
    }
