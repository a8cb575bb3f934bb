"""Unmodified exported classifiers, served end to end."""

from __future__ import annotations

import json
import os
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import tritonclient.http
from onnx import TensorProto, helper, numpy_helper


def classifier(path: Path, scores: list[float]) -> Path:
    """Write a model that returns a constant label and probabilities for rows of any length, and propagates NaN."""
    nodes = [
        helper.make_node("ReduceSum", ["x", "last"], ["sum"], keepdims=1),
        helper.make_node("Mul", ["sum", "zero"], ["nothing"]),
        helper.make_node("Add", ["nothing", "scores"], ["raw"]),
        helper.make_node("Softmax", ["raw"], ["probabilities"], axis=1),
        helper.make_node("ArgMax", ["probabilities"], ["label"], axis=1, keepdims=0),
    ]
    weights = {"last": np.array([1]), "zero": np.zeros(1, "f4"), "scores": np.array([scores], "f4")}
    graph = helper.make_graph(
        nodes,
        "classifier",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", "length"])],
        [
            helper.make_tensor_value_info("label", TensorProto.INT64, ["n"]),
            helper.make_tensor_value_info("probabilities", TensorProto.FLOAT, ["n", 3]),
        ],
        [numpy_helper.from_array(value, name) for name, value in weights.items()],
    )
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
    return path


def test_labels_are_voted_on_and_nan_propagates(serve: Callable[..., Any], tmp_path: Path) -> None:
    folds = [classifier(tmp_path / f"{i}.onnx", s) for i, s in enumerate(([3, 0, 0], [3, 0, 0], [0, 0, 4]))]
    core = min(os.sched_getaffinity(0))
    server = serve(
        {
            "name": "iris",
            "members": [{"name": f"m{i}", "model": {"uri": f.as_uri(), "format": "ONNX"}} for i, f in enumerate(folds)],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [-1], "maxLength": 8}],
            "outputs": [
                {"name": "label", "datatype": "INT64", "shape": []},
                {"name": "probabilities", "datatype": "FP32", "shape": [3]},
            ],
            "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [core]}],
            "cells": [{"device": "cpu", "member": f"m{i}", "batchSize": 4} for i in range(3)],
            "listen": {"port": 0},
        }
    )

    def ask(data: str) -> dict[str, Any]:
        body = '{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [' + data + "]}]}"
        url = f"http://{server.address()}/v2/models/iris/infer"
        with urllib.request.urlopen(url, body.encode(), timeout=60) as prediction:
            return {output["name"]: output["data"] for output in json.loads(prediction.read())["outputs"]}

    found = ask("1, 2")
    assert found["label"] == [0] == [int(np.argmax(found["probabilities"]))]
    np.testing.assert_allclose(sum(found["probabilities"]), 1, rtol=1e-5)
    for data in ("1, null", "NaN, 1"):
        with pytest.raises(urllib.error.HTTPError) as refused:
            ask(data)
        assert refused.value.code == 400 and b"NaN for row 0" in refused.value.read()
    tensor = tritonclient.http.InferInput("x", [2, 2], "FP32")
    tensor.set_data_from_numpy(np.array([[1, 2], [1, np.nan]], np.float32))
    with server.client() as client:
        rows = client.infer("iris", [tensor]).as_numpy("probabilities")
    np.testing.assert_array_equal(np.isnan(rows), [[False] * 3, [True] * 3])
