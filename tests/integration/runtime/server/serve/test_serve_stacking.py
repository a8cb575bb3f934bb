"""A stack of three levels in the full runtime equals the same arithmetic in NumPy, even when processes die."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import requests
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper

WIDTHS = {"x": 4, "level1": 4, "level2": 3}
LEVELS = {"a1": 1, "a2": 1, "b": 1, "c1": 2, "c2": 2, "top": 3}
INPUTS = {1: ["x"], 2: ["x", "level1"], 3: ["level2"]}
"""The top member selects its input with `columns`."""
WEIGHTS = {"a1": 0, "a2": 0, "b": 1, "c1": 0.5, "c2": 0.5, "top": 2}
TEMPERATURE = 1.7
RANDOM = np.random.default_rng(0)
MATRICES = {
    name: RANDOM.normal(size=(sum(WIDTHS[x] for x in INPUTS[level]), 3)).astype(np.float32)
    for name, level in LEVELS.items()
}
ROWS = RANDOM.normal(size=(50, 4)).astype(np.float32)


def softmax(logits: NDArray[Any]) -> NDArray[Any]:
    return np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)


def compute_expected(x: NDArray[np.float32]) -> dict[str, NDArray[Any]]:
    results = {name: softmax(x @ MATRICES[name]) for name in ("a1", "a2", "b")}
    level1 = np.hstack([(results["a1"] + results["a2"])[:, [2, 0]] / 2, results["b"][:, [2, 0]]])
    results |= {name: softmax(np.hstack([x, level1]) @ MATRICES[name]) for name in ("c1", "c2")}
    results["top"] = softmax((results["c1"] + results["c2"]) / 2 @ MATRICES["top"])
    mean = sum(WEIGHTS[name] * values for name, values in results.items()) / sum(WEIGHTS.values())
    return results | {"y": softmax(np.log(mean) / TEMPERATURE)}


def write_member(folder: Path, name: str) -> dict[str, Any]:
    names = INPUTS[LEVELS[name]]
    nodes = [
        helper.make_node("Concat", names, ["all"], axis=1),
        helper.make_node("MatMul", ["all", "w"], ["logits"]),
        helper.make_node("Softmax", ["logits"], ["y"]),
    ]
    inputs = [helper.make_tensor_value_info(x, TensorProto.FLOAT, ["rows", WIDTHS[x]]) for x in names]
    output = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 3])
    graph = helper.make_graph(nodes, name, inputs, [output], [numpy_helper.from_array(MATRICES[name], "w")])
    path = folder / f"{name}.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    model = {"uri": path.as_uri(), "format": "ONNX"}
    columns = ["level2"] if name == "top" else None
    return {"name": name, "model": model, "level": LEVELS[name], "weight": WEIGHTS[name], "columns": columns}


@pytest.fixture
def stack(config: dict[str, Any], tmp_path: Path) -> dict[str, Any]:
    stacks = {"level1": {"groups": [["a1", "a2"], ["b"]], "elements": [2, 0]}, "level2": {"groups": [["c1", "c2"]]}}
    return config | {
        "members": [write_member(tmp_path, name) for name in LEVELS],
        "inputs": [{"name": x, "datatype": "FP32", "shape": [n], "stack": stacks.get(x)} for x, n in WIDTHS.items()],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3], "kind": "MultiClass", "temperature": TEMPERATURE}],
        "combination": {"rule": "WeightedMean"},
        "cells": [{"device": "cpu", "member": name, "batchSize": 8} for name in LEVELS],
        "folds": [["a1", "a2"], ["c1", "c2"]],
    }


def post(server: Any, rows: NDArray[np.float32], **parameters: Any) -> requests.Response:
    tensor = {"name": "x", "datatype": "FP32", "shape": list(rows.shape), "data": rows.ravel().tolist()}
    url = f"http://{server.address()}/v2/models/ensemble/infer"
    return requests.post(url, json={"inputs": [tensor], "parameters": parameters}, timeout=60)


def test_levels_receive_the_request_and_the_predictions_below(serve: Callable[..., Any], stack: dict[str, Any]) -> None:
    server = serve(stack)
    expected = compute_expected(ROWS)
    metadata = requests.get(f"http://{server.address()}/v2/models/ensemble", timeout=60).json()
    assert [tensor["name"] for tensor in metadata["inputs"]] == ["x"]

    np.testing.assert_allclose(server.infer(ROWS), expected["y"], atol=1e-5)
    assert sum(server.metric("ensemble_cell_rows_total").values()) == len(LEVELS) * len(ROWS)

    response = post(server, ROWS[:3], return_members=True, disagreement=True).json()
    outputs = {tensor["name"]: tensor["data"] for tensor in response["outputs"]}
    for name in LEVELS:
        np.testing.assert_allclose(outputs[f"y@{name}"], expected[name][:3].ravel(), atol=1e-5)
    assert any(name.endswith("mutual_information") for name in outputs)

    worker = server.pid(",".join(f"{name}@cpu" for name in LEVELS))  # all levels share one process

    # Concurrent requests are at different levels at any moment, also when a process dies.
    with ThreadPoolExecutor(8) as pool:
        for pid in (server.pid("combiner"), worker):
            answers = pool.map(server.infer, [ROWS[i : i + 1 + i % 3] for i in range(40)])
            first = next(answers)
            os.kill(pid, signal.SIGKILL)
            for i, answer in enumerate([first, *answers]):
                np.testing.assert_allclose(answer, expected["y"][i : i + 1 + i % 3], atol=1e-5)


def test_failure_of_a_lower_level_fails_the_request_despite_its_quorum(
    serve: Callable[..., Any], stack: dict[str, Any]
) -> None:
    server = serve(stack)
    response = post(server, np.full((1, 4), 3e38, np.float32), min_members=1, deadline=5000)
    assert response.status_code == 500
    assert "NaN or infinity" in response.json()["error"]
    np.testing.assert_allclose(server.infer(ROWS[:1]), compute_expected(ROWS[:1])["y"], atol=1e-5)
