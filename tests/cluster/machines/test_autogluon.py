"""The AutoGluon example on a real node, in a runtime image with the extra."""

from __future__ import annotations

import json
import shutil
import subprocess
import urllib.request
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml

from support.autogluon_predictors import IMAGE, provide_autogluon
from support.testbed import images
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
EXAMPLE = images.REPOSITORY / "examples" / "autogluon" / "train.py"
PREDICT = """
import pandas
from autogluon.tabular import TabularPredictor

predictor = TabularPredictor.load("AutogluonModels/churn")
rows = pandas.read_csv("sample.csv")
expected = predictor.predict_proba(rows, model="WeightedEnsemble_L3")
expected.assign(label=predictor.predict(rows, model="WeightedEnsemble_L3")).to_csv("expected.csv")
"""


def import_example(folder: Path) -> str:
    """Train the example, write its own predictions to expected.csv, and return its manifest."""
    environment = provide_autogluon()
    subprocess.run([environment / "python", EXAMPLE, folder], check=True)
    subprocess.run([environment / "python", "-c", PREDICT], cwd=folder, check=True)
    command = [environment / "ensemblectl", "init", "AutogluonModels/churn", "--model", "WeightedEnsemble_L3"]
    return subprocess.check_output([*command, "--allow-pickle"], cwd=folder, text=True)


def test_example_is_profiled_and_served(
    machines: Machines, cluster: Cluster, served: Callable[..., Served], tmp_path: Path
) -> None:
    manifest = import_example(tmp_path)
    shutil.copytree(tmp_path / "churn-members", machines.models.folder, dirs_exist_ok=True)
    spec = yaml.safe_load(manifest.replace("file://./churn-members", cluster.models))["spec"]
    assert {member.get("level", 1) for member in spec["members"]} == {1, 2}

    machines.nodes["node-2"].load(images.provide_derived(IMAGE))
    placement = {"image": IMAGE.name, "nodeSelector": {"kubernetes.io/hostname": "node-2"}}
    ensemble = served("churn", 1, devices={"kinds": ["CPU"], "max": 1}, placement=placement)
    rows = pd.read_csv(tmp_path / "sample.csv").drop(columns="churn")
    body = json.dumps({"instances": json.loads(rows.to_json(orient="records"))}).encode()
    try:
        cluster.chart.install(flags=["--set", "allowCustomCode=true"])
        ensemble.apply(**spec)
        ensemble.wait(seconds=600)
        url = f"{cluster.url(ensemble.space.namespace, 'churn')}/v1/models/churn:predict"
        request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request) as response:
            predictions = pd.DataFrame(json.load(response)["predictions"])
    finally:
        cluster.chart.install()

    expected = pd.read_csv(tmp_path / "expected.csv")
    np.testing.assert_allclose(predictions["probabilities"].tolist(), expected[["no", "yes"]], atol=1e-5)
    assert predictions["label"].tolist() == expected["label"].tolist()
