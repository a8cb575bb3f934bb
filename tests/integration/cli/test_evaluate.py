"""`ensemblectl evaluate` end to end, with real models and a labelled CSV file."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnx
import yaml
from onnx import TensorProto, helper, numpy_helper

SPECIES = ("Setosa", "Versicolor", "Virginica")


def write_member(path: Path, weights: np.ndarray) -> None:
    """Write a model that returns softmax(x @ weights)."""
    nodes = [helper.make_node("MatMul", ["x", "w"], ["z"]), helper.make_node("Softmax", ["z"], ["y"], axis=-1)]
    x, y = (helper.make_tensor_value_info(n, TensorProto.FLOAT, ["rows", size]) for n, size in (("x", 4), ("y", 3)))
    graph = helper.make_graph(nodes, "member", [x], [y], [numpy_helper.from_array(weights.astype(np.float32), "w")])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)


def test_evaluate_scores_members_and_writes_weights_and_cascade(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    true_weights = random.normal(size=(4, 3)) * 3
    rows = random.normal(size=(600, 4)).astype(np.float32)
    truth = (rows @ true_weights).argmax(axis=1)
    for name, weights in (
        ("good", true_weights),
        ("poor", -true_weights),
        ("fair", true_weights + random.normal(size=(4, 3))),
    ):
        write_member(tmp_path / f"{name}.onnx", weights)
    serving_already = socket.create_server(("127.0.0.1", 0))
    spec = {
        "serving": {"grpcPort": serving_already.getsockname()[1]},
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3], "classes": list(SPECIES)}],
        "members": [
            {"name": name, "model": {"uri": f"file://./{name}.onnx", "format": "ONNX"}}
            for name in ("good", "poor", "fair")
        ],
        "devices": {"kinds": ["CPU"]},
    }
    manifest = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "iris"}}
    (tmp_path / "iris.yaml").write_text(yaml.safe_dump(manifest | {"spec": spec}))
    lines = (
        ";".join([*(f"{v:.4f}".replace(".", ",") for v in row), SPECIES[t]]) for row, t in zip(rows, truth, strict=True)
    )
    (tmp_path / "held-out.csv").write_text("\n".join(["a;b;c;d;Species", *lines]), encoding="utf-8-sig")

    command = [sys.executable, "-m", "ensemble_operator.cli.main", "evaluate", tmp_path / "iris.yaml", "--write"]
    command += ["--data", tmp_path / "held-out.csv", "--labels", "species", "--html", tmp_path / "worth.html"]
    command += ["--agreement", "0.98"]
    environment = {**os.environ, "XDG_CACHE_HOME": str(tmp_path / "cache")}
    done = subprocess.run([*command, "-o", "json"], capture_output=True, text=True, env=environment, timeout=110)

    serving_already.close()
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    score = {member["name"]: member["score"] for member in report["members"]}
    assert report["rows"] == 600 and score["good"] > 0.99 > score["fair"] > 0.6 > 0.1 > score["poor"]
    assert report["ensemble"]["secondsPerRow"] > 0 and report["frontier"][-1]["members"] == ["good"]
    written = yaml.safe_load((tmp_path / "iris.yaml").read_text())["spec"]
    assert written["combination"]["rule"] == "WeightedMean"
    weights = {m["name"]: m["weight"] for m in written["members"]}
    cascade = written["combination"]["cascade"]
    # The stages are tuned for the fitted weights, so the member with the largest weight runs first.
    assert weights["good"] > 0 and "good" in cascade["stages"][0] and cascade["agreement"] == 0.98
    assert "Setosa" not in (tmp_path / "worth.html").read_text() and "good" in (tmp_path / "worth.html").read_text()
