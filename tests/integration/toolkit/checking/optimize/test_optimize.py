"""`ensemblectl optimize` end to end, with real conversions and outputs, and fixed timings."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config.calibration import Calibration
from ensemble_runtime.util.cpu_features import list_accelerated_precisions
from support.fixed_timings import HIDE_CPU_FLAGS_VARIABLE, add_fixed_timings

WIDTH, POSITIONS, ROWS = 512, 64, 500
needs_int8 = pytest.mark.skipif("INT8" not in list_accelerated_precisions(), reason="needs a CPU with VNNI")


def save_graph(path: Path, nodes: list[Any], shape: list[Any], weights: dict[str, np.ndarray]) -> None:
    x, y = (helper.make_tensor_value_info(n, TensorProto.FLOAT, ["rows", *s]) for n, s in (("x", shape), ("y", [3])))
    stored = [numpy_helper.from_array(values.astype(np.float32), name) for name, values in weights.items()]
    graph = helper.make_graph(nodes, "member", [x], [y], stored)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)


def write_ensemble(folder: Path, output: dict[str, Any] | None = None, members: str = "ab", **spec: Any) -> np.ndarray:
    """Write members with similar weights and their rows, and return the classes that the mean of their logits has."""
    random = np.random.default_rng(0)
    np.save(folder / "x.npy", x := random.normal(size=(ROWS, POSITIONS, 32)).astype(np.float32))
    shapes = [(32, WIDTH), (WIDTH, WIDTH), (WIDTH, WIDTH), (WIDTH, 3)]
    common, logits = [random.normal(size=shape) / np.sqrt(shape[0]) for shape in shapes], np.zeros((ROWS, 3))
    nodes = [helper.make_node("MatMul", [f"h{i}" if i else "x", f"w{i}"], [f"z{i}"]) for i in range(4)]
    for i in reversed(range(3)):
        nodes.insert(i + 1, helper.make_node("Tanh" if i else "Identity", [f"z{i}"], [f"h{i + 1}"]))
    nodes.append(helper.make_node("ReduceMean", ["z3"], ["y"], axes=[1], keepdims=0))
    for name in members:
        own = [(w * random.normal(1, 0.1, w.shape)).astype(np.float32) for w in common]
        save_graph(folder / f"{name}.onnx", nodes, [POSITIONS, 32], {f"w{i}": w for i, w in enumerate(own)})
        logits += (np.tanh(np.tanh(x @ own[0] @ own[1]) @ own[2]) @ own[3]).mean(axis=1)
    spec |= {
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [POSITIONS, 32]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]} | (output or {})],
        "members": [
            {"name": name, "model": {"uri": f"file://./{name}.onnx", "format": "ONNX"}, "batchSizes": [16]}
            for name in members
        ],
        "devices": {"kinds": ["CPU"]},
        "combination": {"predictions": "Logits"} | spec.get("combination", {}),
    }
    manifest = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "test"}}
    (folder / "m.yaml").write_text(yaml.safe_dump(manifest | {"spec": spec}))
    return logits.argmax(axis=1)


def run_cli(folder: Path, command: str, *options: str) -> subprocess.CompletedProcess[str]:
    arguments = [sys.executable, "-m", "ensemblectl", command, "m.yaml", "--data", "x.npy", *options]
    environment = add_fixed_timings({**os.environ, "XDG_CACHE_HOME": str(folder / "cache")})
    return subprocess.run(arguments, capture_output=True, text=True, env=environment, cwd=folder, timeout=280)


def read_report(folder: Path, command: str, *options: str) -> dict[str, Any]:
    done = run_cli(folder, command, "-o", "json", *options)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def read_precisions(folder: Path) -> list[str]:
    return [m.get("precision", "FP32") for m in yaml.safe_load((folder / "m.yaml").read_text())["spec"]["members"]]


@needs_int8
def test_int8_is_chosen_and_written(tmp_path: Path) -> None:
    write_ensemble(tmp_path, members="a")
    x = np.load(tmp_path / "x.npy")
    x[::4, 0, 0] = np.nan  # these must not pull the other rows of their batches into FP32
    np.save(tmp_path / "x.npy", x)
    done = run_cli(tmp_path, "optimize", "--agreement", "0.9", "--write")
    assert done.returncode == 0 and "95% confidence" in done.stdout and "have NaN" in done.stdout, done.stderr
    assert read_precisions(tmp_path) == ["INT8"] and "calibrating" in done.stderr


@needs_int8
@pytest.mark.extended
def test_cpu_without_vnni_is_offered_7_bit_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the CPU's flags are hidden."""
    monkeypatch.setenv(HIDE_CPU_FLAGS_VARIABLE, "1")
    write_ensemble(tmp_path, members="a")
    (member,) = read_report(tmp_path, "optimize", "--agreement", "0.9", "--search", "all")["members"]
    assert member["precision"] == "INT8" and Calibration.decode(member["calibration"]).weight_bits == 7


@pytest.mark.extended
def test_too_few_rows_are_rejected_with_the_number_needed(tmp_path: Path) -> None:
    write_ensemble(tmp_path, members="a")
    done = run_cli(tmp_path, "optimize", "--write")
    assert done.returncode == 65 and "at least 682" in done.stderr and read_precisions(tmp_path) == ["FP32"]


@needs_int8
@pytest.mark.extended
def test_written_manifest_serves_and_a_stricter_run_restores_fp32(tmp_path: Path) -> None:
    np.save(tmp_path / "y.npy", write_ensemble(tmp_path))
    report = read_report(tmp_path, "optimize", "--agreement", "0.9", "--write")
    assert report["agreement"] > report["agreementLowerBound"] >= 0.9 and report["speedup"] > 1.15
    assert read_precisions(tmp_path) == ["INT8", "INT8"]
    shutil.copy(tmp_path / "x.npy", tmp_path / "copy.npy")  # `evaluate` looks for stored outputs only for x.npy
    served = read_report(tmp_path, "evaluate", "--labels", "y.npy", "--data", "copy.npy")["ensemble"]["score"]
    assert report["agreementLowerBound"] <= served < 1
    recalled = run_cli(tmp_path, "evaluate", "--labels", "y.npy", "-o", "json")
    assert "has stored" in recalled.stderr
    assert json.loads(recalled.stdout)["ensemble"]["score"] == pytest.approx(served, abs=0.01)
    manifest = yaml.safe_load((tmp_path / "m.yaml").read_text())
    manifest["spec"]["outputs"][0]["kind"] = "Regression"
    (tmp_path / "m.yaml").write_text(yaml.safe_dump(manifest))
    report = read_report(tmp_path, "optimize", "--agreement", "0.9", "--tolerance", "0.0001", "--write")
    assert report["candidates"][0]["verdict"] == "disagrees" and report["speedup"] == 1
    assert read_precisions(tmp_path) == ["FP32", "FP32"] and "calibration" not in (tmp_path / "m.yaml").read_text()


@needs_int8
@pytest.mark.extended
def test_loss_on_the_labels_rejects_a_combination_that_agrees(tmp_path: Path) -> None:
    """The labels are the FP32 results, so every change is a loss."""
    write_ensemble(tmp_path, {"kind": "Regression"}, "a")
    exact = onnxruntime.InferenceSession(tmp_path / "a.onnx").run(None, {"x": np.load(tmp_path / "x.npy")})[0]
    np.save(tmp_path / "y.npy", exact)
    report = read_report(tmp_path, "optimize", "--agreement", "0.9", "--tolerance", "0.5", "--labels", "y.npy")
    assert report["candidates"][0]["verdict"] == "worse" and report["members"][0]["precision"] == "FP32"


@needs_int8
@pytest.mark.extended
def test_cascade_counts_only_the_rows_that_reach_a_member(tmp_path: Path) -> None:
    write_ensemble(tmp_path, combination={"cascade": {"agreement": 0.9, "stages": [["a"]], "thresholds": [0.001]}})
    report = read_report(tmp_path, "optimize", "--agreement", "0.9")
    first, second = (member["variants"][0]["secondsPerRow"] for member in report["members"])
    assert first <= report["fp32SecondsPerRow"] < first + 0.1 * second and report["members"][0]["precision"] == "INT8"


@needs_int8
@pytest.mark.slow
def test_stacking_is_judged_by_its_result(tmp_path: Path) -> None:
    """The stacking model amplifies the difference between the members, and with it their rounding errors."""
    nodes = [helper.make_node("MatMul", ["x", "w"], ["y"])]
    save_graph(tmp_path / "s.onnx", nodes, [6], {"w": np.concatenate([np.eye(3), -np.eye(3)])})
    stacking = {"rule": "Stacking", "model": {"uri": "file://./s.onnx", "format": "ONNX"}}
    write_ensemble(tmp_path, {"kind": "Regression"}, combination=stacking)
    report = read_report(tmp_path, "optimize", "--agreement", "0.9", "--tolerance", "0.1")
    assert report["speedup"] > 1 and "disagrees" in [candidate["verdict"] for candidate in report["candidates"]]


@pytest.mark.slow
@pytest.mark.skipif("BF16" not in list_accelerated_precisions(), reason="needs a CPU with BF16")
def test_torch_tagger_is_scored_on_labels_of_variable_shape(tmp_path: Path) -> None:
    import torch

    write_ensemble(tmp_path, members="a")
    torch.manual_seed(0)
    linear, x = torch.nn.Linear, torch.from_numpy(np.load(tmp_path / "x.npy"))
    module = torch.nn.Sequential(linear(32, 1024), torch.nn.ReLU(), linear(1024, 1024), linear(1024, 3)).eval()
    axes = {0: torch.export.Dim.DYNAMIC, 1: torch.export.Dim.DYNAMIC}
    torch.export.save(torch.export.export(module, (x[:2].clone(),), dynamic_shapes=(axes,)), tmp_path / "a.pt2")
    np.save(tmp_path / "y.npy", module(x).argmax(dim=-1).numpy())
    manifest = yaml.safe_load((tmp_path / "m.yaml").read_text())
    manifest["spec"]["members"][0]["model"] = {"uri": "file://./a.pt2", "format": "TorchExport"}
    for key, width in (("inputs", 32), ("outputs", 3)):
        manifest["spec"][key][0] |= {"shape": [-1, width], "maxLength": POSITIONS}
    (tmp_path / "m.yaml").write_text(yaml.safe_dump(manifest))
    report = read_report(tmp_path, "optimize", "--agreement", "0.8", "--labels", "y.npy")
    variants = {variant["name"]: variant for variant in report["members"][0]["variants"]}
    assert "ONNX" in variants["INT8"]["skipped"] and variants["BF16"]["secondsPerRow"] > 0
    assert all(candidate["metric"]["fp32"] > 0.999 for candidate in report["candidates"])
