"""Members with the same preprocessing graph share its results, end to end."""

from __future__ import annotations

import hashlib
import json
import os
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper

SIZE = 1200


def write(path: Path, nodes: list[Any], taken: tuple[str, list[Any]], made: tuple[str, list[Any]]) -> dict[str, str]:
    """Save a graph and return its model source."""
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["n", *shape]) for name, shape in (taken, made))
    graph = helper.make_graph(nodes, "g", [x], [y])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
    return {"uri": path.as_uri(), "format": "ONNX", "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}


@pytest.mark.parametrize(
    ("shape", "folds"),
    [
        ([SIZE], []),
        ([-1], []),
        ([SIZE], [["m0", "m1"]]),
        pytest.param([-1], [["m0", "m1", "m2"]], marks=pytest.mark.slow),
    ],
    ids=["fixed", "variable", "two-fused", "all-fused"],
)
def test_members_share_preprocessed_rows(
    serve: Callable[..., Any], tmp_path: Path, shape: list[int], folds: list[list[str]]
) -> None:
    """The graph returns random numbers, so members agree only if they share its results."""
    dims = ["length" if size == -1 else size for size in shape]
    nodes = [
        helper.make_node("RandomUniformLike", ["x"], ["noise"], low=1.0, high=1.0005),
        helper.make_node("Reshape", ["noise", "size"], ["pixels"]),
    ]
    nodes.insert(0, helper.make_node("Constant", [], ["size"], value_ints=[-1, SIZE]))
    graph = write(tmp_path / "prepare.onnx", nodes, ("x", dims), ("pixels", [SIZE]))
    same = [helper.make_node("Identity", ["pixels"], ["y"])]
    model = write(tmp_path / "model.onnx", same, ("pixels", [SIZE]), ("y", [SIZE]))
    core, sizes = min(os.sched_getaffinity(0)), (2, 2, 2) if folds else (1, 2, 8)
    server = serve(
        {
            "name": "noise",
            "members": [{"name": f"m{i}", "model": model, "prepare": graph} for i in range(3)],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": shape, "maxLength": SIZE}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [SIZE]}],
            "combination": {"predictions": "Values"},
            "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [core]}],
            "cells": [{"device": "cpu", "member": f"m{i}", "batchSize": size} for i, size in enumerate(sizes)],
            "folds": folds,
            "listen": {"port": 0},
        }
    )
    data = {"name": "x", "datatype": "FP32", "shape": [5, SIZE], "data": [0.0] * 5 * SIZE}
    body = json.dumps({"inputs": [data], "parameters": {"return_members": True}}).encode()
    seen = []
    for _ in range(2):
        with urllib.request.urlopen(f"http://{server.address()}/v2/models/noise/infer", body, timeout=60) as prediction:
            found = {output["name"]: np.array(output["data"]) for output in json.loads(prediction.read())["outputs"]}
        np.testing.assert_array_equal(found["y@m0"], found["y@m1"])
        np.testing.assert_array_equal(found["y@m0"], found["y@m2"])
        seen.append(found["y@m0"])
    assert (seen[0] != seen[1]).any(), "rows of their own for each request"
