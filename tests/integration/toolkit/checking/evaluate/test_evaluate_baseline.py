"""`ensemblectl evaluate --baseline` runs a retrained ensemble on the requests that the serving one has logged."""

from __future__ import annotations

import json
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper
from typer.testing import CliRunner

from ensemble_runtime.errors import DataError
from ensemblectl.checking.evaluate.ensemble import EvaluateOptions, evaluate_ensemble
from ensemblectl.checking.evaluate.rendering import render_evaluation_html
from ensemblectl.cli.main import app
from support.fixed_profiles import add_fixed_profiles

RANDOM = np.random.default_rng(0)
COLUMNS = {name: RANDOM.normal(size=300).astype(np.float32) for name in ("age", "calls", "spend")}
TRUTH = (COLUMNS["age"] + COLUMNS["spend"] > 0).astype(int)
SERVING = {"age": 1.0, "calls": 1.0, "spend": 0.0}
RETRAINED = {"spend": 2.0, "age": 2.0}
"""The coefficient of each column. The retrained model has dropped a column, and has the others in another order."""
SERVING_THRESHOLD, RETRAINED_THRESHOLD = 0.7, 0.45
USABLE = slice(3, None)
"""The first three logged rows lack their inputs, lack a member's output, and are from an earlier model."""


def predict(coefficients: dict[str, float]) -> NDArray[Any]:
    """Return the probability of the second class."""
    return 1 / (1 + np.exp(-sum(weight * COLUMNS[name] for name, weight in coefficients.items())))


SERVED_CLASSES = predict(SERVING) > SERVING_THRESHOLD
NEW_CLASSES = predict(RETRAINED) > RETRAINED_THRESHOLD


def write_manifest(file: Path, coefficients: dict[str, float], threshold: float, **output: Any) -> str:
    """Write an ensemble of one logistic regression, and return the digest of its model."""
    matrix = np.array([[0, weight] for weight in coefficients.values()], np.float32)
    nodes = [helper.make_node("MatMul", ["x", "w"], ["logits"]), helper.make_node("Softmax", ["logits"], ["y"])]
    x = helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", len(matrix)])
    y = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 2])
    graph = helper.make_graph(nodes, "member", [x], [y], [numpy_helper.from_array(matrix, "w")])
    path = file.with_suffix(".onnx")
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    digest = sha256(path.read_bytes()).hexdigest()
    model = {"uri": path.as_uri(), "format": "ONNX", "sha256": digest}
    spec = {
        "members": [{"name": file.stem, "model": model, "batchSizes": [64], "engines": {"disable": ["*"]}}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [len(matrix)], "columns": list(coefficients)}],
        "outputs": [
            {"name": "y", "datatype": "FP32", "shape": [2], "kind": "Binary", "classes": ["stay", "churn"], **output},
            {"name": "label", "datatype": "BYTES", "shape": [], "kind": "Label", "of": "y", "threshold": threshold},
        ],
    }
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": file.stem}}
    file.write_text(yaml.safe_dump(document | {"spec": spec}))
    add_fixed_profiles(file)
    return digest


def list_logged_rows(digest: str) -> Iterator[dict[str, Any]]:
    defects = [{"input_x": None}, {"output_y@serving": None}, {"sha256@serving": "0" * 64}]
    for i, probability in enumerate(predict(SERVING).tolist()):
        scores = [1 - probability, probability]
        row = {"id": f"r{i}", "row": 0, "time": i, "ensemble": "serving", "sha256@serving": digest}
        row |= {"input_x": [float(COLUMNS[name][i]) for name in SERVING]}
        row |= {"output_y": scores, "output_y@serving": scores}
        yield row | (defects[i] if i < len(defects) else {})


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with both manifests and the log. The serving model's file is gone, as after training again."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    digest = write_manifest(tmp_path / "serving.yaml", SERVING, SERVING_THRESHOLD)
    (tmp_path / "serving.onnx").unlink()
    write_manifest(tmp_path / "retrained.yaml", RETRAINED, RETRAINED_THRESHOLD)
    (tmp_path / "log").mkdir()
    pq.write_table(pa.Table.from_pylist(list(list_logged_rows(digest))), tmp_path / "log" / "0.parquet")
    return tmp_path


def evaluate(folder: Path, labels: str | None = None) -> dict[str, Any]:
    options = EvaluateOptions("log", labels, baseline=folder / "serving.yaml")
    return evaluate_ensemble(folder / "retrained.yaml", options).report


@pytest.mark.usefixtures("folder")
def test_agreement_needs_no_labels() -> None:
    arguments = ["evaluate", "retrained.yaml", "--log", "log", "--baseline", "serving.yaml", "-o", "json"]
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)

    report = json.loads(result.stdout)
    agreement = np.mean((SERVED_CLASSES == NEW_CLASSES)[USABLE])
    assert report["baseline"] == {"comparison": {"measure": "agreement", "score": pytest.approx(agreement)}}
    assert report["log"] == {"loggedRows": 300, "incompleteRows": 1, "otherModelRows": 1, "rowsWithoutInputs": 1}


def test_both_ensembles_are_scored_on_the_labelled_requests(folder: Path) -> None:
    lines = [f"r{i},{('stay', 'churn')[TRUTH[i]]}" for i in RANDOM.permutation(200)]
    (folder / "labels.csv").write_text("\n".join(["id,label", *lines]))

    report = evaluate(folder, "labels.csv")

    labelled = slice(USABLE.start, 200)
    assert report["ensemble"]["score"] == pytest.approx(np.mean((NEW_CLASSES == TRUTH)[labelled]))
    assert report["baseline"]["score"] == pytest.approx(np.mean((SERVED_CLASSES == TRUTH)[labelled]))
    assert report["baseline"]["comparison"]["score"] == pytest.approx(
        np.mean((SERVED_CLASSES == NEW_CLASSES)[labelled])
    )
    supports = {entry["name"]: entry["support"] for entry in report["classes"]}
    assert supports == {"stay": np.sum(TRUTH[labelled] == 0), "churn": np.sum(TRUTH[labelled] == 1)}
    assert "significantly better" in render_evaluation_html("retrained", report)


def test_other_class_order_is_rejected(folder: Path) -> None:
    write_manifest(folder / "retrained.yaml", RETRAINED, RETRAINED_THRESHOLD, classes=["churn", "stay"])

    with pytest.raises(DataError, match=r"--baseline: .* classes"):
        evaluate(folder)


def test_column_that_was_not_logged_is_rejected(folder: Path) -> None:
    write_manifest(folder / "retrained.yaml", {"age": 1.0, "calls": 1.0, "tenure": 1.0}, RETRAINED_THRESHOLD)

    with pytest.raises(DataError, match="missing columns: tenure"):
        evaluate(folder)


def test_log_without_inputs_is_rejected(folder: Path) -> None:
    file = folder / "log" / "0.parquet"
    pq.write_table(pq.read_table(file).drop_columns("input_x"), file)

    with pytest.raises(DataError, match="includeInputs"):
        evaluate(folder)
