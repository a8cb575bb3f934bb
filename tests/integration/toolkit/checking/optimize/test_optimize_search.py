"""`ensemblectl optimize --search` end to end, on the manifest that `init` writes for LightGBM folds."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import yaml

from ensemble_runtime.checks.samples import read_samples
from support.fixed_timings import add_fixed_timings

FOLDS, FEATURES, ROWS = 5, 6, 3000
DATA = ("--data", "seen.csv", "--labels", "y")


def run(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "ensemblectl", *arguments]
    environment = add_fixed_timings(os.environ | {"XDG_CACHE_HOME": str(folder / "cache")})
    return subprocess.run(command, capture_output=True, text=True, env=environment, cwd=folder, timeout=280)


def run_json(folder: Path, *arguments: str) -> tuple[Any, str]:
    done = run(folder, *arguments, "-o", "json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), done.stderr


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folds, `full.yaml` with a label whose threshold is 0.3, and the library's probabilities for all rows."""
    import lightgbm

    folder = tmp_path_factory.mktemp("search")
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.normal(size=(3 * ROWS, FEATURES)).round(3), columns=list("abcdef"))
    target = (table.a + table.b * table.c + 0.5 * random.normal(size=len(table)) > 0).astype(int)
    probabilities = []
    for fold in range(FOLDS):
        rows = lightgbm.Dataset(table[fold:ROWS:FOLDS], target[fold:ROWS:FOLDS])
        booster = lightgbm.train({"objective": "binary", "verbose": -1, "num_threads": 1, "num_leaves": 8}, rows, 40)
        booster.save_model(folder / f"fold{fold}.txt")
        probabilities.append(booster.predict(table[ROWS:], num_threads=1))
    np.save(folder / "probabilities.npy", probabilities)
    table.assign(y=target)[ROWS : 2 * ROWS].to_csv(folder / "seen.csv", index=False)
    table[2 * ROWS :].to_csv(folder / "unseen.csv", index=False)
    manifest = yaml.safe_load(run(folder, "init", *(f"fold{fold}.txt" for fold in range(FOLDS))).stdout)
    outputs = manifest["spec"]["outputs"]
    label = {"name": "label", "datatype": "INT64", "shape": [], "kind": "Label", "of": outputs[0]["name"]}
    outputs[1:] = [label | {"threshold": 0.3}]
    (folder / "full.yaml").write_text(yaml.safe_dump(manifest))
    return folder


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_written_cascade_agrees_on_unseen_rows_and_outputs_are_reused(folder: Path) -> None:
    shutil.copy(folder / "full.yaml", folder / "m.yaml")
    probabilities = np.load(folder / "probabilities.npy")
    search = ("optimize", "m.yaml", *DATA, "--search", "all")
    first = run(folder, *search, "--agreement", "0.9", "--html", "report.html")
    assert first.returncode == 0, first.stderr
    assert all(part in first.stdout.splitlines()[0] for part in ("x as fast", "at least 90.00%", "accuracy"))
    assert "<svg" in (folder / "report.html").read_text()

    evaluation, messages = run_json(folder, "evaluate", "m.yaml", *DATA)
    truth = pd.read_csv(folder / "seen.csv").y.to_numpy()
    accuracies = [((own[:ROWS] > 0.3) == truth).mean() for own in (probabilities.mean(axis=0), *probabilities)]
    assert [entry["score"] for entry in (evaluation["ensemble"], *evaluation["members"])] == pytest.approx(accuracies)
    assert "`optimize` has stored" in messages and "running" not in messages

    report, messages = run_json(folder, *search, "--agreement", "0.98", "--write")
    assert "running" not in messages and "testing" not in messages
    assert report["agreement"] > report["agreementLowerBound"] == 0.98 and report["speedup"] > 1.15
    assert yaml.safe_load((folder / "m.yaml").read_text())["spec"]["combination"]["cascade"]["agreement"] == 0.98

    scored = run(folder, "score", "m.yaml", "--data", "unseen.csv", "--out", "scores", "--format", "csv")
    assert scored.returncode == 0, scored.stderr
    served = pd.concat(map(pd.read_csv, sorted((folder / "scores").glob("*.csv"))))
    agreement = (served.label.to_numpy() == (probabilities.mean(axis=0)[ROWS:] > 0.3)).mean()
    # These rows get four standard errors. Unit tests check the bound itself.
    assert agreement > 0.97 and agreement == pytest.approx(report["agreement"], abs=0.02)


def test_agreement_means_the_same_in_evaluate_and_optimize(folder: Path) -> None:
    """Both choose the same cascade from the same rows and labels, and both need the same number of rows."""
    optimize = ("optimize", "full.yaml", *DATA, "--search", "cascade", "--agreement")
    evaluate = ("evaluate", "full.yaml", *DATA, "--agreement")
    optimized = run_json(folder, *optimize, "0.98")[0]["cascade"]
    evaluated = run_json(folder, *evaluate, "0.98")[0]["wanted"]
    for key in ("stages", "thresholds", "thresholdsOf"):
        assert evaluated[key] == optimized[key]

    needed = run_json(folder, *evaluate, "0.9999")[0]["wanted"]["rowsNeeded"]
    assert f"at least {needed:,}," in run(folder, *optimize, "0.9999").stderr


@pytest.mark.slow
def test_changed_model_or_data_is_run_again(folder: Path) -> None:
    manifest = yaml.safe_load((folder / "full.yaml").read_text())
    manifest["spec"]["members"][0]["model"] = {"uri": "file://./changing.txt", "format": "LightGBM"}
    (folder / "changing.yaml").write_text(yaml.safe_dump(manifest))
    shutil.copy(folder / "fold0.txt", folder / "changing.txt")
    shutil.copy(folder / "seen.csv", folder / "changing.csv")
    arguments = ("changing.yaml", "--data", "changing.csv", "--labels", "y")
    run_json(folder, "optimize", *arguments, "--search", "members")

    (folder / "changing.txt").write_text((folder / "fold1.txt").read_text() + "\n")
    evaluation, messages = run_json(folder, "evaluate", *arguments)
    assert "has stored" not in messages and evaluation["members"][0]["score"] == evaluation["members"][1]["score"]
    pd.read_csv(folder / "seen.csv")[::-1].to_csv(folder / "changing.csv", index=False)
    assert "running FP32" in run_json(folder, "optimize", *arguments, "--search", "members")[1]


@pytest.mark.slow
def test_dropped_members_leave_the_manifest_and_its_samples(folder: Path) -> None:
    shutil.copy(folder / "full.yaml", folder / "fewer.yaml")
    run_json(folder, "verify", "fewer.yaml", *DATA, "--write")
    options = ("--data", "unseen.csv", "--search", "members", "--agreement", "0.9", "--write")
    report, _ = run_json(folder, "optimize", "fewer.yaml", *options)
    kept = [member["name"] for member in report["members"] if member["variant"]]
    spec = yaml.safe_load((folder / "fewer.yaml").read_text())["spec"]
    assert len(kept) < FOLDS and [member["name"] for member in spec["members"]] == kept
    assert list(read_samples(folder / "fewer.samples.npz").members) == kept and "cascade" not in report


@pytest.mark.slow
def test_cascade_that_is_not_searched_spends_the_same_budget(folder: Path) -> None:
    manifest = yaml.safe_load((folder / "full.yaml").read_text())
    cascade = {"agreement": 0.8, "stages": [[manifest["spec"]["members"][0]["name"]]], "thresholds": [0.001]}
    manifest["spec"].setdefault("combination", {})["cascade"] = cascade
    (folder / "loose.yaml").write_text(yaml.safe_dump(manifest))
    done = run(folder, "optimize", "loose.yaml", *DATA, "--search", "precisions", "--agreement", "0.99", "--write")
    assert done.returncode == 65 and "search them too" in done.stderr


def test_unknown_part_is_rejected(tmp_path: Path) -> None:
    done = run(tmp_path, "optimize", "m.yaml", "--data", "x.csv", "--search", "precisions,weights")
    assert done.returncode == 2 and "--search" in done.stderr
