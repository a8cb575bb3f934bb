"""`/invocations` returns what a real `mlflow models serve` returns for the same model and the same bodies."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import requests
import yaml

from support.fixed_profiles import pin_plan
from support.main_job import Workspace, run
from support.testbed.processes import free_ports, wait_for
from support.third_party import provide_mlflow_server

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SAVE_MODEL = """
import sys
import joblib, lightgbm, mlflow, pandas
from sklearn import compose, ensemble, pipeline, preprocessing

kind = sys.argv[1]
rows = pandas.read_csv("rows.csv")
score = rows["age"] / 40 + rows["power"] / 100
options = {"pip_requirements": [], "signature": mlflow.models.infer_signature(rows)}
if kind == "booster":
    model = lightgbm.train({"objective": "binary", "verbose": -1}, lightgbm.Dataset(rows, score > 2.2), 10)
    model.save_model("member.txt")
    mlflow.lightgbm.save_model(model, "model", **options)
else:
    score += rows["city"] == "Oslo"
    is_classifier = kind == "classifier"
    forest = (ensemble.RandomForestClassifier if is_classifier else ensemble.RandomForestRegressor)(7, random_state=0)
    encoder = compose.make_column_transformer((preprocessing.OneHotEncoder(), ["city"]), remainder="passthrough")
    target = pandas.qcut(score, 3, ["low", "middle", "high"]).astype(str) if is_classifier else score
    model = pipeline.make_pipeline(encoder, forest).fit(rows, target)
    joblib.dump(model, "member.joblib")
    mlflow.sklearn.save_model(model, "model", serialization_format="cloudpickle", **options)
"""


@contextmanager
def serve_with_mlflow(folder, environment):
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    options = ["--model-uri", "model", "--env-manager", "local", "--host", "127.0.0.1", "--port", str(port)]
    command = [provide_mlflow_server() / "python", "-m", "mlflow", "models", "serve", *options]

    def is_ready():
        assert server.poll() is None
        try:
            return requests.get(f"{url}/ping", timeout=10).ok
        except requests.ConnectionError:
            return False

    with subprocess.Popen(command, cwd=folder, env=environment, start_new_session=True) as server:
        try:
            wait_for(is_ready, "MLflow", 300)
            yield url
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)  # it runs uvicorn through a shell


def list_bodies(rows):
    shuffled = rows[rows.columns[::-1]]
    documents = [
        {"dataframe_split": shuffled.to_dict("split")},
        {"dataframe_records": shuffled.to_dict("records")},
        {"dataframe_records": rows[:1].to_dict("records"), "params": {}},
        {"instances": rows.to_dict("records")},
        {"instances": rows.to_dict("list")},
        {"inputs": rows.to_dict("list")},
        {"inputs": rows.to_dict("records")},
    ]
    bodies = [("application/json", json.dumps(document)) for document in documents]
    return [*bodies, ("text/csv", rows.to_csv(index=False)), ("text/csv; charset=utf-8", shuffled.to_csv(index=False))]


@pytest.mark.parametrize(
    ("kind", "setting"), [("classifier", "Label"), ("regressor", None), ("booster", "Probability")]
)
def test_responses_equal_those_of_mlflow(tmp_path, kind, setting):
    random = np.random.default_rng(0)
    rows = pd.DataFrame({"age": random.integers(18, 80, 200), "power": random.normal(100, 20, 200).round(1)})
    if kind != "booster":
        rows.insert(1, "city", random.choice(["Oslo", "Rome"], 200))
    rows.to_csv(tmp_path / "rows.csv", index=False)
    programs = provide_mlflow_server()
    environment = os.environ | {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_MODEL_CATALOG_URI": ""}
    # MLflow starts `uvicorn` from the PATH, and the checkout's own script would not find MLflow.
    (tmp_path / "uvicorn").write_text(f'#!/bin/sh\nexec {programs / "python"} -m uvicorn "$@"\n')
    (tmp_path / "uvicorn").chmod(0o755)
    environment["PATH"] = f"{tmp_path}{os.pathsep}{environment['PATH']}"
    run(programs / "python", "-c", SAVE_MODEL, kind, cwd=tmp_path, env=environment)

    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path)
    (member,) = tmp_path.glob("member.*")
    done = workspace.run("init", member.name, "--name", "m", "--allow-pickle", "--data", "rows.csv", "--no-verify")
    manifest = yaml.safe_load(done.stdout)
    if setting:
        manifest["spec"]["serving"] = {"mlflowPredictions": setting}
    (tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(manifest))
    pinned = pin_plan(tmp_path / "ensemble.yaml", batch_size=64)

    with serve_with_mlflow(tmp_path, environment) as theirs, workspace.serve(pinned.name) as ours:
        assert requests.get(f"{ours}/ping", timeout=60).status_code == 200
        for content_type, body in list_bodies(rows[:20]):
            headers = {"Content-Type": content_type}
            expected, found = (
                requests.post(f"{x}/invocations", body, headers=headers, timeout=60) for x in (theirs, ours)
            )
            assert (expected.status_code, found.status_code) == (200, 200), (body[:40], expected.text, found.text)
            assert found.json() == {"predictions": pytest.approx(expected.json()["predictions"], abs=1e-5)}, body[:40]
