"""Predictors that AutoGluon has trained are imported and served with its own results."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import requests
import yaml

from support.autogluon_predictors import OLDEST, REQUIREMENT, TRAINING, provide_autogluon, provide_predictor
from support.fixed_profiles import pin_plan
from support.testbed.processes import free_ports, wait_for

pytestmark = pytest.mark.timeout(900)
TOLERANCE = 1e-5
PREDICT = """
import json, sys
import pandas
from ensemblectl import Ensemble

rows = pandas.read_csv(sys.argv[1])
with Ensemble.load("ensemble.yaml") as ensemble:
    results = [ensemble.predict(rows), ensemble.predict(rows[:1])]
print(json.dumps([{name: values.tolist() for name, values in own.items()} for own in results], default=bytes.decode))
"""


@dataclass(frozen=True)
class Workspace:
    """A user's folder, and the predictor that is imported there."""

    folder: Path
    trained: Path
    requirement: str = REQUIREMENT

    def run(self, program: str, *arguments: str | Path, exit_code: int = 0) -> subprocess.CompletedProcess[str]:
        environment = os.environ | {"XDG_CACHE_HOME": str(self.folder / "cache")}
        command = [provide_autogluon(self.requirement) / program, *arguments]
        done = subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done

    def init(self, *options: str, exit_code: int = 0) -> tuple[dict[str, Any], str]:
        """Return the spec and the messages."""
        arguments = ["init", self.trained / "predictor", "--allow-pickle", "--strict", "--verbose", *options]
        done = self.run("ensemblectl", *arguments, exit_code=exit_code)
        (self.folder / "ensemble.yaml").write_text(done.stdout)
        return (yaml.safe_load(done.stdout) or {}).get("spec", {}), done.stderr

    @contextmanager
    def serve(self, manifest: Path) -> Iterator[str]:
        """Run `ensemblectl up`, and yield its URL."""
        (port,) = free_ports(1)
        environment = os.environ | {"XDG_CACHE_HOME": str(self.folder / "cache")}
        command = [provide_autogluon(self.requirement) / "ensemblectl", "up", manifest, "--port", str(port)]
        log = self.folder / "up.log"
        with log.open("w") as file:
            server = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=file, stderr=file)
        try:
            wait_for(lambda: server.poll() is not None or "ensemblectl predict" in log.read_text(), "the server", 400)
            assert server.poll() is None, log.read_text()
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()
            server.wait(60)

    def verify(self, *options: str, exit_code: int = 0) -> str:
        data = ["--data", self.trained / "rows.csv", "--tolerance", str(TOLERANCE)]
        return self.run("ensemblectl", "verify", "ensemble.yaml", *data, *options, exit_code=exit_code).stdout

    def assert_verified(self, *options: str) -> None:
        """Require that `verify` has compared every row with AutoGluon, and that none exceeds the tolerance."""
        report = json.loads(self.verify("-o", "json", *options))
        (check,) = [check for check in report["transforms"] if check["member"] == "(ensemble)"]
        assert (report["result"], check["library"]) == ("match", "AutoGluon"), report
        outputs = [comparison["output"] for comparison in check["comparisons"]]
        assert outputs in (["probabilities", "label"], ["prediction"])
        for comparison in check["comparisons"]:
            assert (comparison["rows"], comparison["mismatchedRows"]) == (report["totalRows"], [])
            assert comparison["tolerance"] == TOLERANCE

    def assert_served_as_in_training(self, model: str) -> None:
        """Compare with the predictions for the DataFrame from which the CSV file was written."""
        expected = json.loads((self.trained / "expected.json").read_text())["models"][model]
        served, single = json.loads(self.run("python", "-c", PREDICT, self.trained / "rows.csv").stdout)
        name = "probabilities" if "probabilities" in expected else "prediction"
        values = np.reshape(expected[name], (len(expected[name]), -1))
        np.testing.assert_allclose(served[name], values, atol=TOLERANCE, rtol=TOLERANCE)
        np.testing.assert_allclose(single[name], values[:1], atol=TOLERANCE, rtol=TOLERANCE)
        if name == "probabilities":
            assert served["label"] == expected["prediction"]


def list_fallbacks(messages: str) -> list[str]:
    return [line.split()[0] for line in messages.splitlines() if "AutoGluon's own code" in line]


@pytest.mark.extended
@pytest.mark.readme("docs/recipes/autogluon.md")
def test_stacked_multiclass_predictor_matches_autogluon(tmp_path: Path) -> None:
    workspace = Workspace(tmp_path, provide_predictor("multiclass"))
    spec, messages = workspace.init("--model", "WeightedEnsemble_L3")
    assert {member.get("level", 1) for member in spec["members"]} == {1, 2}
    assert all(name.startswith("LinearModel") for name in list_fallbacks(messages)) and list_fallbacks(messages)
    assert spec["outputs"][0]["classes"] == ["10", "15", "20", "30"]  # AutoGluon has dropped the rare class 15
    workspace.assert_verified()


@pytest.mark.parametrize(
    "requirement",
    [
        pytest.param(REQUIREMENT, marks=pytest.mark.extended),
        pytest.param(OLDEST, marks=[pytest.mark.slow, pytest.mark.image_python]),
    ],
)
def test_fast_features_equal_those_of_the_generator_or_fall_back(tmp_path: Path, requirement: str) -> None:
    Workspace(tmp_path, tmp_path, requirement).run("python", "-P", TRAINING.with_name("autogluon_features.py"))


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


def copy_oldest_predictor(folder: Path) -> Path:
    """Return a calibrated stack of AutoGluon 1.4, whose metadata has the versions that trained it.

    The test environment hides the project's packages behind its own, and AutoGluon records the hidden ones.
    """
    trained = shutil.copytree(provide_predictor("binary", OLDEST), folder / "trained")
    file = trained / "predictor" / "metadata.json"
    recorded = json.loads(file.read_text())
    packages = distributions(path=[str(provide_autogluon(OLDEST).parents[1] / "packages")])
    recorded["packages"] |= {package.name: package.version for package in packages}
    file.write_text(json.dumps(recorded))
    return trained


@pytest.mark.slow
@pytest.mark.parametrize("model", [None, "NeuralNetTorch_BAG_L2"])
@pytest.mark.image_python
def test_predictor_of_the_oldest_version_matches_autogluon(tmp_path: Path, model: str | None) -> None:
    workspace = Workspace(tmp_path, copy_oldest_predictor(tmp_path), OLDEST)
    spec, messages = workspace.init(*(["--model", model] if model else []))
    assert "autogluon-tabular==1.4.0" in spec["members"][0]["model"]["trainedWith"]
    if model is None:
        assert spec["outputs"][0]["temperature"] != 1
    else:
        # The fast path does not know this version's CatBoost models, so AutoGluon runs them.
        assert list_fallbacks(messages) == ["KNeighbors_BAG_L1", "CatBoost_BAG_L1"]
    workspace.assert_verified("--strict")


@pytest.mark.hub
@pytest.mark.image_python
def test_training_environment_serves_a_predictor_of_another_version(tmp_path: Path) -> None:
    workspace = Workspace(tmp_path, copy_oldest_predictor(tmp_path))
    assert "--training-env" in workspace.init(exit_code=68)[1]
    workspace.init("--training-env")
    workspace.assert_verified("--training-env", "--strict")

    shutil.rmtree(workspace.trained / "predictor")
    assert "original predictor" in workspace.verify("--training-env", exit_code=80)
