"""Runs `make demo` end to end: training, serving through ensemblectl, the report and shutdown."""

import hashlib
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

DIGITS = Path(__file__).parents[2] / "examples" / "digits"

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("digits")


@pytest.fixture(scope="module")
def models(folder: Path) -> Path:
    models = folder / "models"
    run = run_script("train.py", folder, "--out", str(models))
    assert run.returncode == 0, run.stderr
    with (models / "ensemble.yaml").open("w") as manifest:
        command = [sys.executable, "-m", "ensemblectl", "init", models, "--name", "digits"]
        subprocess.run([*command, "--rule", "softvote"], stdout=manifest, check=True, timeout=300)
    return models


def run_script(script: str, folder: Path, *words: str) -> "subprocess.CompletedProcess[str]":
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache"), "COLUMNS": "160"}
    return subprocess.run(
        [sys.executable, DIGITS / script, *words], env=environment, capture_output=True, text=True, timeout=500
    )


def read(manifest: Path) -> dict[str, Any]:
    document: dict[str, Any] = yaml.safe_load(manifest.read_text())
    return document


def accuracies(table: str) -> dict[str, float]:
    """Return the accuracy in percent of each table row that has one, by name."""
    return {name: float(value) for name, value in re.findall(r"│ ([\w-]+) .*?│ +(\d+\.\d\d)% │", table)}


def test_generated_manifest_equals_example_with_digests(models: Path) -> None:
    written, example = read(models / "ensemble.yaml"), read(DIGITS / "ensemble.yaml")
    for member in written["spec"]["members"]:
        content = (models / member["model"]["uri"].removeprefix("file://./")).read_bytes()
        assert member["model"].pop("sha256") == hashlib.sha256(content).hexdigest()
    example["spec"]["members"].sort(key=lambda member: member["name"])
    del example["spec"]["combination"]["predictions"]  # the default
    assert written == example


def test_held_out_images_are_raw_pixels_and_digits(models: Path) -> None:
    held_out = np.load(models / "held-out.npz")
    assert held_out["image"].shape == (797, 64)
    assert held_out["image"].min() == 0 and held_out["image"].max() == 16
    assert set(held_out["digit"]) == set(range(10))


def test_ensemble_beats_every_member(models: Path, folder: Path) -> None:
    drawing = folder / "demo.svg"
    run = run_script("demo.py", folder, "--models", str(models), "--svg", str(drawing), "--cascade")
    assert run.returncode == 0, run.stdout + run.stderr
    found = accuracies(run.stdout)
    ensemble = found.pop("ensemble")
    assert found.keys() == {"linear", "qda", "forest", "mlp", "deep-mlp"}
    assert ensemble > max(found.values())
    assert "bottleneck" in run.stdout
    assert re.search(r"Throughput: [\d,]+ images/s", run.stdout)
    assert drawing.read_text().startswith("<svg")
    assert re.search(r"Cascade: the same digits for \d+% of the device time", run.stdout.splitlines()[-1])


@pytest.mark.slow
def test_torch_demo_serves_three_formats(folder: Path) -> None:
    run = run_script("demo.py", folder, "--torch", "--models", str(folder / "torch"))
    assert run.returncode == 0, run.stdout + run.stderr
    assert accuracies(run.stdout).keys() == {"ensemble", "mlp", "cnn", "attention", "wide-mlp", "gru"}
    assert all(name in run.stdout for name in ("ONNX", "TorchScript", "TorchExport"))


@pytest.mark.slow
def test_demo_fails_if_ensemble_is_no_better(models: Path) -> None:
    manifest = read(models / "ensemble.yaml")
    for member in manifest["spec"]["members"]:
        member["weight"] = 1.0 if member["name"] == "forest" else 0.0
    dictated = models.with_name("dictated")
    dictated.mkdir()
    for path in models.iterdir():
        (dictated / path.name).symlink_to(path)
    (dictated / "ensemble.yaml").unlink()
    (dictated / "ensemble.yaml").write_text(yaml.safe_dump(manifest))

    run = run_script("demo.py", models.parent, "--models", str(dictated))

    found = accuracies(run.stdout)
    assert run.returncode == 1, run.stdout + run.stderr
    assert found["ensemble"] == found["forest"]
