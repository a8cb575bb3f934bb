"""Every pair of features that `config.features` allows is served, and gives the result of the same arithmetic in NumPy.

Each ensemble has the members a, b and c. A few ensembles cover all pairs, and each feature has a check of its effect.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pyarrow.parquet as pq
import pytest
import requests
import yaml
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Member
from ensemble_runtime.config.features import (
    CASCADE,
    FEATURES,
    LEVELS,
    OPTIMIZE,
    PARTITION,
    PREDICTION_LOG,
    QUORUM,
    SHADOWS,
    STACKING_RULE,
    TRANSFORMS,
    EnsembleFeature,
    find_exclusion,
)
from ensemblectl.checking.evaluate.ensemble import EvaluateOptions, evaluate_ensemble
from ensemblectl.checking.optimize.run import OptimizeOptions, optimize_ensemble
from ensemblectl.data.inputs import DataOptions
from ensemblectl.util.manifests.files import read_manifest
from support.shapley import explain_exactly, write_background

Array = NDArray[Any]
Features = set[EnsembleFeature]

ENSEMBLES = {
    "stack": {LEVELS, SHADOWS, TRANSFORMS, PREDICTION_LOG},
    "cascade": {CASCADE, QUORUM, TRANSFORMS, PREDICTION_LOG, PARTITION, OPTIMIZE},
    "meta-model": {STACKING_RULE, SHADOWS, TRANSFORMS, PREDICTION_LOG, PARTITION, OPTIMIZE},
    "quorum": {QUORUM, SHADOWS},
}
CORES = sorted(os.sched_getaffinity(0))
COLUMNS, CLASSES = 4, 3
COMBINED = ("a", "b", "c")
RANDOM = np.random.default_rng(0)
MATRICES = {name: RANDOM.normal(size=(3 * CLASSES, CLASSES)).astype(np.float32) for name in (*COMBINED, "s", "meta")}
"""Each model uses as many rows of its matrix as it has inputs."""
MATRICES["b"] = MATRICES["a"] + MATRICES["b"] / 4  # they mostly agree, so that rows can exit a cascade
ROWS = RANDOM.normal(size=(120, COLUMNS)).astype(np.float32)
BACKGROUND = ROWS[1:21]
REQUESTS = np.split(ROWS, 40)
FAILS_B = np.array([[0.75, 1.5, -1, 0.25]], np.float32)
"""Member b returns NaN if an input is 1.5, as in this row with and without the transform."""
TRANSFORM = """
from ensemble_runtime.plugins import BatchTransform

class Double(BatchTransform):
    def preprocess(self, inputs):
        return {"x": 2 * inputs["x"]}

    def postprocess(self, outputs):
        return outputs
"""


def test_ensembles_cover_exactly_the_allowed_pairs() -> None:
    allowed = {frozenset(pair) for pair in combinations(FEATURES, 2) if find_exclusion(*pair) is None}
    served = {frozenset(pair) for used in ENSEMBLES.values() for pair in combinations(used, 2)}

    assert [[feature.title for feature in pair] for pair in allowed ^ served] == []


# -- the models, in ONNX and in NumPy ----------------------------------------------------------------------------------


def write_model(folder: Path, name: str, widths: dict[str, int]) -> dict[str, Any]:
    weights = {"w": MATRICES[name][: sum(widths.values())]}
    nodes = [helper.make_node("Concat", list(widths), ["all"], axis=1)]
    if name == "b":
        weights["pole"] = np.array(1.5, np.float32)
        nodes.append(helper.make_node("Sub", ["all", "pole"], ["distance"]))
        nodes.append(helper.make_node("Div", ["distance", "distance"], ["one"]))
        nodes.append(helper.make_node("Mul", ["all", "one"], ["checked"]))
    nodes.append(helper.make_node("MatMul", [nodes[-1].output[0], "w"], ["logits"]))
    nodes.append(helper.make_node("Softmax", ["logits"], ["y"]))
    inputs = [helper.make_tensor_value_info(x, TensorProto.FLOAT, ["rows", width]) for x, width in widths.items()]
    output = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", CLASSES])
    initializers = [numpy_helper.from_array(values, key) for key, values in weights.items()]
    graph = helper.make_graph(nodes, name, inputs, [output], initializers)
    path = folder / f"{name}.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    return {"uri": path.as_uri(), "format": "ONNX"}


def run_model(name: str, *inputs: Array) -> Array:
    x = np.hstack(inputs).astype(np.float64)
    logits = x @ MATRICES[name][: x.shape[1]]
    scores = np.exp(logits - logits.max(axis=1, keepdims=True))
    return scores / scores.sum(axis=1, keepdims=True)


def compute_expected(used: Features, rows: Array) -> dict[str, Array]:
    """Return each member's output, and the ensemble's as `y`."""
    x = 2 * rows if TRANSFORMS in used else rows
    results = {name: run_model(name, x) for name in ("a", "b")}
    stacked = [(results["a"] + results["b"]) / 2] if LEVELS in used else []
    results |= {name: run_model(name, x, *stacked) for name in ("c", "s")}
    members = [results[name] for name in COMBINED]
    return results | {"y": run_model("meta", *members) if STACKING_RULE in used else np.mean(members, axis=0)}


# -- the ensemble ------------------------------------------------------------------------------------------------------


def write_members(used: Features, folder: Path) -> list[dict[str, Any]]:
    members = {}
    for name in (*COMBINED, "s") if SHADOWS in used else COMBINED:
        is_upper = LEVELS in used and name in ("c", "s")
        widths = {"x": COLUMNS, "level1": CLASSES} if is_upper else {"x": COLUMNS}
        members[name] = {"name": name, "model": write_model(folder, name, widths), "shadow": name == "s"}
        if is_upper:
            members[name]["level"] = 2
    if PARTITION in used:
        members["a"]["partition"] = {"objective": "Memory", "latencyMs": 0.001}
    # Only c may get a lower precision from `optimize`. Member b would lose its NaN.
    members["b"]["precision"] = "FP32Strict"
    return list(members.values())


def write_manifest(used: Features, folder: Path) -> Path:
    spec: dict[str, Any] = {
        "members": write_members(used, folder),
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES], "kind": "MultiClass"}],
        "combination": {},
        "serving": {},
        "devices": {"kinds": ["CPU"]},
    }
    if LEVELS in used:
        stack = {"groups": [["a", "b"]]}
        spec["inputs"].append({"name": "level1", "datatype": "FP32", "shape": [CLASSES], "stack": stack})
    if CASCADE in used:
        spec["combination"]["cascade"] = {"sameAnswer": "Always", "stages": [["a", "b"], ["c"]]}
    if STACKING_RULE in used:
        spec["combination"] |= {"rule": "Stacking", "model": write_model(folder, "meta", {"members": 3 * CLASSES})}
    if QUORUM in used:
        spec["serving"]["quorum"] = {"minMembers": 2, "deadlineMs": 25_000}
    if PREDICTION_LOG in used:
        spec["serving"]["predictionLog"] = {"uri": "file://./log", "sampleRatio": 1, "includeInputs": True}
    if TRANSFORMS in used:
        (folder / "double.py").write_text(TRANSFORM)
        files = {"code": {"uri": "file://./double.py"}}
        options = {"className": "Double", "batched": True}
        spec["transforms"] = [{"type": "Python", "allowCode": True, "files": files, "options": options}]
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "ensemble"}}
    file = folder / "ensemble.yaml"
    file.write_text(yaml.safe_dump(document | {"spec": spec}))
    return file


def optimize(file: Path) -> None:
    data = file.with_name("rows.npz")
    np.savez(data, x=np.random.default_rng(1).normal(size=(300, COLUMNS)).astype(np.float32))
    optimization = optimize_ensemble(file, OptimizeOptions(data, None, None, DataOptions(), 0.9, 0.01, None))
    assert optimization.report["agreement"] >= 0.9
    optimization.write(file)


def build_config(file: Path, used: Features) -> dict[str, Any]:
    """Return the manifest with a fixed plan: all members on the first core, and a split one also on the second."""
    spec = read_manifest(file).ensemble.spec
    assert {feature for feature in FEATURES if any(feature.find_fields(spec))} == used - {OPTIMIZE}
    sections: dict[str, Any] = dict.fromkeys(("inputs", "outputs", "transforms", "combination", "serving"), True)
    sections["members"] = {"__all__": set(Member.model_fields)}
    devices = []
    for index, core in enumerate(CORES[: 2 if PARTITION in used else 1]):
        devices.append({"name": f"cpu{index}", "kind": "CPU", "type": "cpu-1", "memoryBytes": 2**30, "cores": [core]})
    cells = [{"device": "cpu0", "member": member.name, "batchSize": 4} for member in spec.members]
    if PARTITION in used:
        cells[0] |= {"secondDevice": "cpu1", "scarceBytes": 0}
    config = spec.model_dump(mode="json", by_alias=True, include=sections, exclude_none=True)
    return config | {"name": "ensemble", "devices": devices, "cells": cells, "listen": {"port": 0}}


# -- the checks --------------------------------------------------------------------------------------------------------


@dataclass
class Traffic:
    """A server that has responded to `REQUESTS`, whose IDs are their indices."""

    used: Features
    server: Any
    responses: list[Array]
    expected: dict[str, Array]
    tolerance: float


def post(server: Any, rows: Array, request_id: str) -> tuple[Array, dict[str, Any]]:
    tensor = {"name": "x", "datatype": "FP32", "shape": list(rows.shape), "data": rows.ravel().tolist()}
    url = f"http://{server.address()}/v2/models/ensemble/infer"
    response = requests.post(url, json={"id": request_id, "inputs": [tensor]}, timeout=60)
    assert response.status_code == 200, response.text
    (output,) = response.json()["outputs"]
    return np.reshape(output["data"], output["shape"]), response.json().get("parameters", {})


def check_results(traffic: Traffic) -> None:
    served = np.concatenate(traffic.responses)
    expected = traffic.expected
    is_full = np.isclose(served, expected["y"], rtol=0, atol=traffic.tolerance).all(axis=1)
    if CASCADE not in traffic.used:
        assert is_full.all()
        return
    first_stage = (expected["a"] + expected["b"]) / 2
    has_exited = ~is_full
    assert has_exited.any() and is_full.any()
    np.testing.assert_allclose(served[has_exited], first_stage[has_exited], atol=1e-5)
    np.testing.assert_array_equal(served[has_exited].argmax(axis=1), expected["y"][has_exited].argmax(axis=1))


def check_shadow(traffic: Traffic) -> None:
    server = traffic.server
    server.until(lambda: sum(server.metric("ensemble_shadow_rows_total").values()) == len(ROWS))
    agreeing = traffic.expected["s"].argmax(axis=1) == np.concatenate(traffic.responses).argmax(axis=1)
    assert sum(server.metric("ensemble_shadow_agreeing_rows_total").values()) == agreeing.sum()
    (statistics,) = requests.get(f"http://{server.address()}/v2/models/stats", timeout=60).json()["model_stats"]
    assert [cell["inference_count"] for cell in statistics["cells"] if cell["name"] == "s@cpu0"] == [len(ROWS)]


def check_explanation(traffic: Traffic) -> None:
    """All members explain a row. The later checks show that no shadow member and no log has seen its rows."""
    url = f"http://{traffic.server.address()}/v1/models/ensemble:explain"
    response = requests.post(url, json={"instances": ROWS[:1].tolist()}, timeout=60)
    assert response.status_code == 200, response.text
    (explanation,) = response.json()["explanations"]
    element = int(explanation["class"])
    exact = explain_exactly(lambda rows: compute_expected(traffic.used, rows)["y"][:, element], ROWS[0], BACKGROUND)
    assert element == traffic.expected["y"][0].argmax()
    errors = np.abs(list(explanation["values"].values()) - exact)
    standard_errors = np.array(list(explanation["standard_errors"].values()))
    assert (errors <= 2 * standard_errors + traffic.tolerance).all()  # a confidence interval of 95%
    assert explanation["base_value"] == pytest.approx(
        traffic.expected["y"][1:21, element].mean(), abs=traffic.tolerance
    )


def check_quorum(traffic: Traffic) -> None:
    served, parameters = post(traffic.server, FAILS_B, "partial")
    expected = compute_expected(traffic.used, FAILS_B)
    assert parameters["partial"] and parameters["members_missing"].startswith("b")
    np.testing.assert_allclose(served, (expected["a"] + expected["c"]) / 2, atol=traffic.tolerance)


def check_log(traffic: Traffic, folder: Path) -> None:
    traffic.server.process.terminate()
    assert traffic.server.process.wait(30) == 0
    rows = [row for row in pq.read_table(folder).to_pylist() if row["id"] != "partial"]
    assert len(rows) == len(ROWS)
    for row in rows:
        request, index = int(row["id"]), row["row"]
        np.testing.assert_array_equal(row["input_x"], REQUESTS[request][index])
        np.testing.assert_allclose(row["output_y"], traffic.responses[request][index], atol=1e-7)


@pytest.mark.parametrize("name", ENSEMBLES)
def test_features_work_together(serve: Callable[..., Any], tmp_path: Path, name: str) -> None:
    used = ENSEMBLES[name]
    if PARTITION in used and len(CORES) < 2:
        pytest.skip("two devices need two cores")
    file = write_manifest(used, tmp_path)
    if OPTIMIZE in used:
        optimize(file)
    config = build_config(file, used)
    has_lower_precision = not config["members"][2]["precision"].startswith("FP32")

    config["explanation"] = write_background(tmp_path, config["inputs"][:1], x=BACKGROUND)
    server = serve(config)
    responses = [post(server, rows, str(index))[0] for index, rows in enumerate(REQUESTS)]

    traffic = Traffic(used, server, responses, compute_expected(used, ROWS), 0.05 if has_lower_precision else 1e-5)
    check_results(traffic)
    check_explanation(traffic)
    if PARTITION in used:
        assert "member partitioned" in server.log.read_text()
    if SHADOWS in used:
        check_shadow(traffic)
    if QUORUM in used:
        check_quorum(traffic)
    if PREDICTION_LOG in used:
        check_log(traffic, tmp_path / "log")


@pytest.mark.slow
def test_stack_behind_a_merging_transform_agrees_with_its_own_log(
    serve: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    used = ENSEMBLES["stack"]
    file = write_manifest(used, tmp_path)
    server = serve(build_config(file, used))
    post(server, ROWS, "all")
    server.process.terminate()
    assert server.process.wait(30) == 0

    report = evaluate_ensemble(file, EvaluateOptions(str(tmp_path / "log"), baseline=file)).report

    assert (report["rows"], report["baseline"]["comparison"]["score"]) == (len(ROWS), 1)
    classes = {name: scores.argmax(axis=1) for name, scores in compute_expected(used, ROWS).items()}
    agreements = [np.mean(classes[name] == classes["y"]) for name in COMBINED]
    assert [member["score"] for member in report["members"]] == pytest.approx(agreements)
