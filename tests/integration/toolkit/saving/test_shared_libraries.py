"""Saved members share their libraries and their processes, and an estimator's method is no Python member."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import urllib3
import yaml
from sklearn.ensemble import IsolationForest, RandomForestClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import SVC

import ensemblectl
from support.main_job import run, serve

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
DATA = pd.DataFrame(np.random.default_rng(0).normal(size=(20, 2)), columns=["a", "b"])
LABELS = (DATA["a"] > 0).astype(int)
LIBRARY = """
import os

with open({log!r}, "a") as log:
    print("import", os.getpid(), file=log)


class Scaler:
    def __init__(self, factor):
        self.factor = factor

    def __call__(self, frame):
        try:
            os.remove({trigger!r})  # only one of the members' processes succeeds
        except FileNotFoundError:
            return self.factor * frame["a"].to_numpy()
        os._exit(1)
"""


@pytest.mark.usefixtures("new_interpreters")
def test_library_is_imported_before_the_fork_and_a_crash_is_contained(tmp_path, monkeypatch):
    log, trigger, packages = tmp_path / "imports", tmp_path / "crash", tmp_path / "site-packages"
    metadata = packages / "scaling_library-1.0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: scaling-library\nVersion: 1.0\n")
    (metadata / "RECORD").write_text("scaling_library.py,,\n")
    (packages / "scaling_library.py").write_text(LIBRARY.format(log=str(log), trigger=str(trigger)))
    monkeypatch.syspath_prepend(packages)
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=os.pathsep)
    members = {f"times-{factor}": import_module("scaling_library").Scaler(factor) for factor in (1, 2, 6)}
    report = ensemblectl.save(tmp_path / "scaled", members, data=DATA, verify=False)
    del sys.modules["scaling_library"]
    log.unlink()

    with serve(ENSEMBLECTL, report.manifest) as url:
        trigger.touch()
        request = {"instances": [{"a": 2, "b": 0}]}
        response = urllib3.request("POST", f"{url}/v1/models/scaled:predict", json=request, timeout=60)

    assert not trigger.exists()
    assert response.json()["predictions"] == pytest.approx([6])
    assert len(log.read_text().splitlines()) == 2, "one trial, and the import that all processes inherit"


def list_formats(report) -> set[str]:
    return {member["model"]["format"] for member in yaml.safe_load(report.manifest.read_text())["spec"]["members"]}


def test_methods_and_labels_are_served_by_scikit_learn_members(tmp_path):
    detector = IsolationForest(n_estimators=5, random_state=0).fit(DATA)
    members = {
        "svm": SVC().fit(DATA, LABELS),
        "names": make_pipeline(StandardScaler(), SVC()).fit(DATA, LABELS.map({0: "low", 1: "high"})),
        "margin": SVC().fit(DATA, LABELS).decision_function,
        "label": RandomForestClassifier(5, random_state=0).fit(DATA, LABELS).predict,
        "anomaly": detector.decision_function,
        "density": detector.score_samples,
    }

    def combine(outputs, frame):
        return {**outputs, "outlier": detector.predict(frame)}

    report = ensemblectl.save(tmp_path / "methods", members, combine=combine, data=DATA, batched=True)

    assert list_formats(report) == {"SKLearn"}
    assert report.largest_difference < 1e-9
    assert report.acceleration["names"].startswith("accelerated in part")


def test_verify_calls_the_method_that_a_member_names(tmp_path):
    detector = IsolationForest(n_estimators=5, random_state=0).fit(DATA)
    report = ensemblectl.save(tmp_path / "density", {"density": detector.score_samples}, data=DATA, verify=False)
    DATA.to_csv(tmp_path / "rows.csv", index=False)

    assert "1 of 1 members match" in run(ENSEMBLECTL, "verify", report.manifest, "--data", tmp_path / "rows.csv").stdout
