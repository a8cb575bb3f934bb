"""Predictors that AutoGluon has trained are imported and served with its own results."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import requests
import yaml

from support.autogluon_predictors import TRAINING, provide_predictor
from support.autogluon_workspace import TOLERANCE, Workspace, list_fallbacks
from support.fixed_profiles import pin_plan

pytestmark = pytest.mark.timeout(900)


@pytest.mark.extended
@pytest.mark.readme("docs/recipes/autogluon.md")
def test_stacked_multiclass_predictor_matches_autogluon(tmp_path: Path) -> None:
    workspace = Workspace(tmp_path, provide_predictor("multiclass"))
    spec, messages = workspace.init("--model", "WeightedEnsemble_L3")
    assert {member.get("level", 1) for member in spec["members"]} == {1, 2}
    assert all(name.startswith("LinearModel") for name in list_fallbacks(messages)) and list_fallbacks(messages)
    assert spec["outputs"][0]["classes"] == ["10", "15", "20", "30"]  # AutoGluon has dropped the rare class 15
    workspace.assert_verified()


@pytest.mark.extended
def test_fast_features_equal_those_of_the_generator_or_fall_back(tmp_path: Path) -> None:
    Workspace(tmp_path, tmp_path).run("python", "-P", TRAINING.with_name("autogluon_features.py"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "model", "fallbacks"),
    [
        ("binary", "NeuralNetTorch_BAG_L2", ["KNeighbors_BAG_L1"]),
        ("regression", None, []),
        ("quantile", None, ["RandomForest_BAG_L1", "RandomForest_BAG_L2"]),
    ],
)
def test_each_problem_type_matches_autogluon(
    tmp_path: Path, recipe: str, model: str | None, fallbacks: list[str]
) -> None:
    workspace = Workspace(tmp_path, provide_predictor(recipe))
    _, messages = workspace.init(*(["--model", model] if model else []))
    assert set(list_fallbacks(messages)) <= set(fallbacks)
    workspace.assert_verified()


@pytest.mark.slow
def test_logged_records_of_a_stack_are_evaluated(tmp_path: Path) -> None:
    model = "LightGBM_BAG_L2"
    workspace = Workspace(tmp_path, provide_predictor("multiclass"))
    spec, _ = workspace.init("--model", model)
    manifest = yaml.safe_load((tmp_path / "ensemble.yaml").read_text())
    log = {"uri": "file://./log", "sampleRatio": 1, "includeInputs": True}
    manifest["spec"].setdefault("serving", {})["predictionLog"] = log
    (tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(manifest))
    rows = pd.read_csv(workspace.trained / "rows.csv")
    expected = json.loads((workspace.trained / "expected.json").read_text())["models"][model]

    with workspace.serve(pin_plan(tmp_path / "ensemble.yaml", batch_size=32)) as url:
        records = json.loads(rows.to_json(orient="records", double_precision=15))
        path = f"/v1/models/{manifest['metadata']['name']}:predict"
        response = requests.post(url + path, json={"instances": records}, timeout=60)
        assert response.status_code == 200, response.text

    logged = pd.read_parquet(tmp_path / "log")
    np.testing.assert_allclose(np.stack(logged["output_probabilities"]), expected["probabilities"], atol=TOLERANCE)
    numbers = next(x for x in spec["transforms"][0]["options"]["inputs"] if x["datatype"] != "BYTES")
    np.testing.assert_allclose(np.stack(logged[f"input_{numbers['name']}"]), rows[numbers["columns"]].astype(float))

    labels = pd.DataFrame({"id": response.json()["id"], "row": rows.index, "label": expected["prediction"]})
    labels.to_csv(tmp_path / "labels.csv", index=False)
    arguments = ["evaluate", "ensemble.yaml", "--log", "log", "--labels", "labels.csv", "-o", "json"]
    report = json.loads(workspace.run("ensemblectl", *arguments).stdout)
    assert (report["rows"], report["ensemble"]["score"]) == (len(rows), 1)
    assert [member["name"] for member in report["members"]] == [member["name"] for member in spec["members"]]

    # Another model of the predictor stands for a retrained one.
    (tmp_path / "ensemble.yaml").rename(tmp_path / "serving.yaml")
    workspace.init("--model", "LightGBM_BAG_L1", "--name", "retrained", "--no-verify")
    pinned = pin_plan(tmp_path / "ensemble.yaml", batch_size=32)
    arguments = ["evaluate", pinned, "--log", "log", "--baseline", "serving.yaml"]
    report = json.loads(workspace.run("ensemblectl", *arguments, "-o", "json").stdout)
    retrained = json.loads((workspace.trained / "expected.json").read_text())["models"]["LightGBM_BAG_L1"]
    agreement = np.mean(np.equal(retrained["prediction"], expected["prediction"]))
    assert (report["rows"], report["baseline"]["comparison"]["score"]) == (len(rows), pytest.approx(agreement))


@pytest.mark.slow
def test_calibration_and_threshold_are_kept_and_verified(tmp_path: Path) -> None:
    workspace = Workspace(tmp_path, provide_predictor("binary"))
    spec, messages = workspace.init("--data", str(workspace.trained / "rows.csv"))
    assert "members match AutoGluon" in messages and "left out" in messages
    probabilities, label = spec["outputs"]
    assert probabilities["temperature"] != 1 and label["threshold"] == 0.37
    workspace.assert_served_as_in_training(spec["transforms"][0]["options"]["model"])

    manifest = tmp_path / "ensemble.yaml"
    manifest.write_text(manifest.read_text().replace("threshold: 0.37", "threshold: 0.9"))
    assert "MISMATCH" in workspace.verify(exit_code=79).upper()


@pytest.mark.slow
def test_refitted_stack_is_served_and_checks_itself(tmp_path: Path) -> None:
    workspace = Workspace(tmp_path, provide_predictor("regression"))
    model = json.loads((workspace.trained / "expected.json").read_text())["best"] + "_FULL"
    spec, _ = workspace.init("--model", model)
    assert all("-full" in member["name"] for member in spec["members"])
    workspace.assert_verified("--write")
    workspace.assert_served_as_in_training(model)


@pytest.mark.slow
def test_predictor_without_bagging_returns_boolean_labels(tmp_path: Path) -> None:
    workspace = Workspace(tmp_path, provide_predictor("holdout"))
    spec, _ = workspace.init("--model", "ExtraTrees")
    assert [member["name"] for member in spec["members"]] == ["extratrees"]
    workspace.assert_served_as_in_training("ExtraTrees")


@pytest.mark.slow
def test_unusable_requests_name_their_remedy(tmp_path: Path) -> None:
    copy = shutil.copytree(provide_predictor("holdout"), tmp_path / "trained")
    workspace = Workspace(tmp_path, copy)
    assert "expected one of LightGBM, ExtraTrees" in workspace.init("--model", "Best", exit_code=65)[1]

    shutil.rmtree(copy / "predictor" / "utils" / "data")
    assert "pass --data" in workspace.init(exit_code=65)[1]
    assert workspace.init("--data", str(copy / "rows.csv"), "--no-verify")[0]["members"]

    (copy / "predictor" / "version.txt").write_text("1.5.0")
    _, messages = workspace.init(exit_code=68)
    assert "trained with AutoGluon 1.5.0" in messages and "autogluon.tabular==1.5.0" in messages


@pytest.mark.slow
def test_fast_path_that_differs_from_autogluon_is_not_used(tmp_path: Path) -> None:
    workspace = Workspace(tmp_path, provide_predictor("holdout"))
    program = """
import json, sys
from ensemblectl.integrations.autogluon.commands import PredictorImportRequest
from ensemblectl.integrations.autogluon.conversion import fast_paths
from ensemblectl.integrations.autogluon.conversion import predictor

def convert_without_a_tree(model, sample):
    path = fast_paths._convert_forest(model, sample)
    path.fields["trees"].pop()
    return path

fast_paths._CONVERTERS["XTModel"] = convert_without_a_tree
request = PredictorImportRequest(predictor=sys.argv[1], folder=".", model="ExtraTrees")
print(json.dumps(predictor.import_predictor(request)["fallbacks"]))
"""
    fallbacks = json.loads(workspace.run("python", "-c", program, workspace.trained / "predictor").stdout)
    assert "differs from AutoGluon" in fallbacks["ExtraTrees"]
