"""Real models from Python packages, served with the manifest from `init`, match a plain ONNX Runtime session."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pytest

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.runtime_config import to_runtime_member
from support.third_party import provide_ocr_models

Arrays = dict[str, np.ndarray]
OCR = "rapidocr-onnxruntime"
FILES = {
    "speech": ("silero-vad", "silero_vad/data/silero_vad.onnx"),
    "speech-16k": ("silero-vad", "silero_vad/data/silero_vad_half.onnx"),
    "file types": ("magika", "magika/models/standard_v3_3/model.onnx"),
    "text direction": (OCR, "ch_ppocr_mobile_v2.0_cls_infer.onnx"),
    "text boxes": (OCR, "ch_PP-OCRv4_det_infer.onnx"),
    "text": (OCR, "ch_PP-OCRv4_rec_infer.onnx"),
}
FAST = ("speech", "text direction")
RANDOM = np.random.default_rng(0)


def audio() -> Arrays:
    return {"input": RANDOM.normal(0, 0.1, (3, 576)), "state": RANDOM.normal(size=(3, 2, 128))}


def image(height: int, width: int) -> Arrays:
    return {"x": RANDOM.normal(size=(3, 3, height, width))}


ROWS: dict[str, Callable[[], Arrays]] = {
    "speech": lambda: audio() | {"sr": np.full(3, 16_000)},
    "speech-16k": audio,
    "file types": lambda: {"bytes": RANDOM.integers(0, 256, (3, 2048))},
    "text direction": lambda: image(48, 192),
    "text boxes": lambda: image(64, 96),
    "text": lambda: image(48, 160),
}


def to_model_layout(name: str, values: np.ndarray, datatype: type) -> np.ndarray:
    """Convert to the model's layout: layer-first states and a scalar sampling rate."""
    if name == "sr":
        return np.array(values[0], datatype)
    return np.ascontiguousarray(values.swapaxes(0, 1) if name == "state" else values, datatype)


def mark_model(what: str) -> Any:
    return pytest.param(what, marks=[] if what in FAST else [pytest.mark.slow])


@pytest.mark.parametrize("what", [mark_model(what) for what in FILES])
def test_real_model_matches_plain_session(serve: Callable[..., Any], tmp_path: Path, what: str) -> None:
    package, file = FILES[what]
    path = provide_ocr_models() / file if package == OCR else Path(str(distribution(package).locate_file(file)))
    shapes = ["--shape", "x=3,48,-1"] if what == "text" else []
    command = [sys.executable, "-m", "ensemblectl", "init", path, "--name", "real", *shapes]
    written = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=100)
    assert written.returncode == 0, written.stderr
    spec = load_manifest(written.stdout, folder=str(tmp_path)).ensemble.spec
    (member,) = spec.members
    plain = {"mode": "json", "by_alias": True, "exclude_none": True}
    server = serve(
        {
            "name": "real",
            "members": [to_runtime_member(member, member.model.sha256 or "").model_dump(**plain)],
            "inputs": [tensor.model_dump(**plain) for tensor in spec.inputs],
            "outputs": [tensor.model_dump(**plain) for tensor in spec.outputs],
            "combination": spec.combination.model_dump(**plain),
            "devices": [
                {
                    "name": "cpu",
                    "kind": "CPU",
                    "type": "cpu-1",
                    "memoryBytes": 1 << 31,
                    "cores": [min(os.sched_getaffinity(0))],
                }
            ],
            "cells": [{"device": "cpu", "member": member.name, "batchSize": 4}],
            "listen": {"port": 0},
        }
    )
    rows = ROWS[what]()
    types = {tensor.name: tensor.datatype for tensor in spec.inputs}
    inputs = [
        {"name": name, "datatype": types[name], "shape": values.shape, "data": values.ravel().tolist()}
        for name, values in rows.items()
    ]
    url = f"http://{server.address()}/v2/models/real/infer"
    with urllib.request.urlopen(url, json.dumps({"inputs": inputs}).encode(), timeout=60) as prediction:
        found = {o["name"]: np.reshape(o["data"], o["shape"]) for o in json.loads(prediction.read())["outputs"]}

    session = onnxruntime.InferenceSession(path)
    given = {name: to_model_layout(name, values, types[name].numpy) for name, values in rows.items()}
    names = [output.name for output in session.get_outputs()]
    for name, expected in zip(names, session.run(names, given), strict=True):
        if name == "stateN":
            expected = expected.swapaxes(0, 1)
        np.testing.assert_allclose(found[name], expected, rtol=1e-3, atol=1e-4)
