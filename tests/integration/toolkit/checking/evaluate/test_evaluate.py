"""`ensemblectl evaluate` end to end, with real models and a labelled CSV file."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper
from sklearn import metrics as sk

from ensemble_operator.profiles.profile import Point, Profile
from ensemblectl.running.local.profile_store import ProfileStore, get_default_root, read_cpu_model

SPECIES = ("Setosa", "Versicolor", "Virginica")


def write_member(path: Path, weights: np.ndarray) -> None:
    """Write a model that returns softmax(x @ weights)."""
    nodes = [helper.make_node("MatMul", ["x", "w"], ["z"]), helper.make_node("Softmax", ["z"], ["y"], axis=-1)]
    x, y = (helper.make_tensor_value_info(n, TensorProto.FLOAT, ["rows", size]) for n, size in (("x", 4), ("y", 3)))
    graph = helper.make_graph(nodes, "member", [x], [y], [numpy_helper.from_array(weights.astype(np.float32), "w")])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)


def store_fixed_profile(path: Path) -> None:
    """Give every member the same cost, so that the cascade does not depend on measured times."""
    points = (Point(64, 1e-4, 2**20, further_seconds=1e-4),)
    digest = sha256(path.read_bytes()).hexdigest()
    profile = Profile(digest, "cpu-1", "FP32", points, architecture="1" * 16, has_no_layers=True)
    ProfileStore(get_default_root(), read_cpu_model(), row_bytes=16).save(profile)


@pytest.mark.extended
def test_evaluate_scores_members_and_writes_weights_and_cascade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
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
        store_fixed_profile(tmp_path / f"{name}.onnx")
    serving_already = socket.create_server(("127.0.0.1", 0))
    spec = {
        "serving": {"grpcPort": serving_already.getsockname()[1]},
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3], "classes": list(SPECIES)}],
        "members": [
            {"name": name, "model": {"uri": f"file://./{name}.onnx", "format": "ONNX"}, "batchSizes": [64]}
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

    command = [sys.executable, "-m", "ensemblectl", "evaluate", tmp_path / "iris.yaml", "--write"]
    command += ["--data", tmp_path / "held-out.csv", "--labels", "species", "--html", tmp_path / "worth.html"]
    command += ["--agreement", "0.98"]
    done = subprocess.run([*command, "-o", "json"], capture_output=True, text=True, timeout=110)

    serving_already.close()
    assert done.returncode == 0 and "profiled" not in done.stderr, done.stderr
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
    assert "Setosa" in (tmp_path / "worth.html").read_text() and "good" in (tmp_path / "worth.html").read_text()


def write_selector(path: Path, member: int, shape: list[int], outputs: dict[str, list[int]]) -> None:
    """Write a model whose outputs are consecutive parts of `x[:, member]`, so that the data dictates them."""
    nodes, constants, start = [helper.make_node("Gather", ["x", "member"], ["own"], axis=1)], {"member": member}, 0
    is_detector = "boxes" in outputs  # its classes must be valid for synthetic inputs too
    nodes.append(helper.make_node("Abs" if is_detector else "Identity", ["own"], ["positive"]))
    nodes.append(helper.make_node("Floor" if is_detector else "Identity", ["positive"], ["valid"]))
    for name, size in outputs.items():
        end = start + int(np.prod(size))
        constants |= {f"{name}_at": list(range(start, end)), f"{name}_shape": [-1, *size]}
        nodes.append(helper.make_node("Gather", ["valid", f"{name}_at"], [f"{name}_flat"], axis=1))
        nodes.append(helper.make_node("Reshape", [f"{name}_flat", f"{name}_shape"], [name]))
        start = end
    x, *ys = (
        helper.make_tensor_value_info(n, TensorProto.FLOAT, ["rows", *s]) for n, s in ({"x": shape} | outputs).items()
    )
    tensors = [numpy_helper.from_array(np.array(value), name) for name, value in constants.items()]
    graph = helper.make_graph(nodes, "member", [x], ys, tensors)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)


def run_evaluate(
    folder: Path, members: np.ndarray, outputs: list[dict[str, Any]], *options: Any, **spec: Any
) -> subprocess.CompletedProcess[str]:
    """Evaluate an ensemble whose members return `members`, (rows, members, ...), with the labels in `options`."""
    x = members.reshape(*members.shape[:2], -1).astype(np.float32)
    np.save(folder / "x.npy", x)
    shapes = {output["name"]: output["shape"] for output in outputs if output.get("kind") != "Label"}
    for i in range(x.shape[1]):
        write_selector(folder / f"m{i}.onnx", i, list(x.shape[1:]), shapes)
    sources = ({"uri": f"file://./m{i}.onnx", "format": "ONNX"} for i in range(x.shape[1]))
    spec |= {
        "inputs": [{"name": "x", "datatype": "FP32", "shape": list(x.shape[1:])}],
        "outputs": [{"datatype": "FP32"} | output for output in outputs],
        "members": [{"name": f"m{i}", "model": model, "batchSizes": [64]} for i, model in enumerate(sources)],
        "devices": {"kinds": ["CPU"]},
    }
    manifest = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "test"}}
    (folder / "m.yaml").write_text(yaml.safe_dump(manifest | {"spec": spec}))
    command = [
        sys.executable,
        "-m",
        "ensemblectl",
        "evaluate",
        "m.yaml",
        "--data",
        "x.npy",
        "-o",
        "json",
    ]
    path = os.pathsep.join([str(folder), *sys.path])
    environment = {**os.environ, "XDG_CACHE_HOME": str(folder / "cache"), "PYTHONPATH": path}
    return subprocess.run(
        [*command, *options], capture_output=True, text=True, env=environment, cwd=folder, timeout=200
    )


def read_report(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def draw_binary_logits(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """Save 0/1 labels, and return them with the logits of a good and a random member."""
    random = np.random.default_rng(0)
    np.save(folder / "y.npy", truth := random.integers(0, 2, 300))
    return truth, np.stack([4 * truth - 2 + random.normal(size=300), 4 * random.normal(size=300)], axis=1)


def test_binary_logits_are_scored_as_probabilities_and_get_weights(tmp_path: Path) -> None:
    truth, logits = draw_binary_logits(tmp_path)
    logits[0] = np.nan
    outputs = [{"name": "label", "datatype": "INT64", "shape": [], "kind": "Label", "of": "y"}]
    outputs.append({"name": "y", "shape": [1], "kind": "Binary", "predictions": "Logits"})
    done = run_evaluate(tmp_path, logits, outputs, "--labels", "y.npy", "--write", "--html", "report.html")
    truth, mean = truth[1:], (1 / (1 + np.exp(-logits[1:]))).mean(axis=1)
    expected = [sk.accuracy_score(truth, mean > 0.5), sk.roc_auc_score(truth, mean), sk.log_loss(truth, mean)]
    assert list(read_report(done)["ensemble"]["metrics"].values()) == pytest.approx(expected, rel=1e-4)
    assert "1 of 300 rows have a NaN" in done.stderr and "AUC" in (tmp_path / "report.html").read_text()
    spec = yaml.safe_load((tmp_path / "m.yaml").read_text())["spec"]
    assert spec["combination"]["rule"] == "WeightedMean" and spec["members"][0]["weight"] > spec["members"][1]["weight"]


@pytest.mark.slow
def test_logits_without_a_kind_get_a_warning_and_no_weights(tmp_path: Path) -> None:
    outputs, options = [{"name": "y", "shape": [1]}], ("--labels", "y.npy", "--write")
    _, logits = draw_binary_logits(tmp_path)
    done = run_evaluate(tmp_path, logits, outputs, *options, combination={"predictions": "Values"})
    assert done.returncode == 65 and "kind: Binary" in done.stderr and "weight" not in (tmp_path / "m.yaml").read_text()


@pytest.mark.slow
def test_separate_variance_output_is_scored_with_its_mean(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    np.save(tmp_path / "y.npy", truth := random.normal(size=60))
    members = random.normal(size=(60, 2, 2))
    outputs = [{"name": "mean", "shape": [1], "kind": "Regression"}]
    outputs.append({"name": "var", "shape": [1], "kind": "Variance", "of": "mean", "spread": "LogVariance"})
    report = read_report(run_evaluate(tmp_path, members, outputs, "--labels", "y.npy", "--html", "report.html"))
    mean, variance = members[..., 0].mean(axis=1), np.exp(members[..., 1]).mean(axis=1) + members[..., 0].var(axis=1)
    expected = np.mean(np.log(2 * np.pi * variance) + (truth - mean) ** 2 / variance) / 2
    assert report["ensemble"]["score"] == pytest.approx(expected, rel=1e-4) and "weights" in report


@pytest.mark.slow
def test_segmentation_logits_are_scored_by_dice(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    np.save(tmp_path / "y.npy", truth := random.integers(0, 3, (50, 4, 5)))
    right = 3 * np.moveaxis(np.eye(3)[truth], -1, 1)
    members = np.stack([right, 9 * random.normal(size=right.shape)], axis=1)
    outputs = [{"name": "y", "shape": [3, 4, 5], "kind": "Segmentation", "predictions": "Logits"}]
    report = read_report(run_evaluate(tmp_path, members, outputs, "--labels", "y.npy", "--html", "report.html"))
    assert report["measure"] == "dice" and report["members"][0]["score"] == 1 > report["ensemble"]["score"]
    assert report["weights"]["members"] == {"m0": 1, "m1": 0}


@pytest.mark.slow
def test_detectors_are_scored_by_mean_average_precision(tmp_path: Path) -> None:
    """Each member finds one of the two objects."""
    corners = np.random.default_rng(0).integers(0, 20, (50, 2, 2)) + np.array([[0], [50]])
    boxes = np.concatenate([corners, corners + 20], axis=-1)
    (tmp_path / "y.json").write_text(json.dumps([{"boxes": row, "labels": [0, 1]} for row in boxes.tolist()]))
    members = np.zeros((50, 2, 3, 6))
    members[:, :, 0, :4], members[:, :, 0, 4:] = boxes, [[1, 0], [1, 1]]
    outputs = [{"name": "boxes", "shape": [3, 6], "kind": "Detection"}]
    report = read_report(run_evaluate(tmp_path, members, outputs, "--labels", "y.json", "--html", "report.html"))
    assert [entry["score"] for entry in (report["ensemble"], *report["members"])] == pytest.approx([1, 0.5, 0.5])
    assert report["members"][0]["without"] == {"score": pytest.approx(0.5), "withinChance": False}


PLUGINS = """
from ensemble_runtime.models.combine.rules.base import ElementwiseRule, PerRowRule
from ensemble_runtime.config.combining.rules import RuleTraits

class Total(ElementwiseRule):
    traits = RuleTraits()
    def accumulator(self, shares):
        return self.reduce_with(lambda values: values.sum(axis=0))

class RowTotal(PerRowRule):
    traits = RuleTraits(per_row=True)
    def combine(self, outputs, shares):
        return [values.sum(axis=0) for values in outputs]

class Wider(RowTotal):
    traits = RuleTraits(per_row=True, output_shape=lambda spec, members: (members,))
"""


@pytest.mark.parametrize(
    "rule", ["Wider", *(pytest.param(rule, marks=pytest.mark.slow) for rule in ("Total", "RowTotal"))]
)
def test_plug_in_rules_are_evaluated_or_rejected(rule: str, tmp_path: Path) -> None:
    (info := tmp_path / "own_rules-1.0.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: own_rules\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[ensembles.rules]\n{rule} = own_rules:{rule}\n")
    (tmp_path / "own_rules.py").write_text(PLUGINS)
    np.save(tmp_path / "y.npy", np.full(10, 5.0))
    members, outputs = np.tile([2.0, 3.0], (10, 1)), [{"name": "y", "shape": [1], "kind": "Regression"}]
    done = run_evaluate(tmp_path, members, outputs, "--labels", "y.npy", combination={"rule": rule})
    if rule == "Wider":
        assert done.returncode == 65 and "changes its shape" in done.stderr
        return
    report = read_report(done)
    assert [entry["score"] for entry in (report["ensemble"], *report["members"])] == [0, 3, 2]
    assert report["members"][0]["without"]["score"] == 2 if rule == "Total" else "subsetsSkipped" in report
