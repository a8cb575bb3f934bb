"""The core works in an installation that has neither the packages nor the entry points of the integrations."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path

import numpy as np
import pytest

from support.fixed_profiles import pin_plan

ROOT = Path(__file__).parents[3]
INTEGRATIONS = ("autogluon", "huggingface", "nnunet", "ultralytics")
ENSEMBLECTL = ("-m", "ensemblectl")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A reduced copy of the project, which hides the installed one if it comes first on Python's path."""
    folder = tmp_path_factory.mktemp("site")
    for package in (ROOT / "operator/ensemblectl", ROOT / "runtime/ensemble_runtime"):
        shutil.copytree(package, folder / package.name, ignore=shutil.ignore_patterns(*INTEGRATIONS, "*.pyc.*"))

    installed = distribution("ensemblectl")
    metadata = folder / f"ensemblectl-{installed.version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(installed.read_text("METADATA") or installed.read_text("PKG-INFO"))
    lines = installed.read_text("entry_points.txt").splitlines()
    (metadata / "entry_points.txt").write_text("\n".join(line for line in lines if ".integrations." not in line))
    return folder


def run_python(site: Path, folder: Path, *arguments: object, exit_code: int = 0) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONPATH": str(site), "XDG_CACHE_HOME": str(folder / "cache")}
    command = [sys.executable, *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=250)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done


@pytest.mark.parametrize("package", ["ensemblectl", "ensemble_runtime"])
@pytest.mark.parametrize("name", INTEGRATIONS)
def test_package_is_gone(site: Path, tmp_path: Path, package: str, name: str) -> None:
    module = f"{package}.integrations.{name}"
    assert f"No module named '{module}'" in run_python(site, tmp_path, "-c", f"import {module}", exit_code=1).stderr


def test_ensemble_of_the_demo_is_generated_and_served(site: Path, tmp_path: Path) -> None:
    run_python(site, tmp_path, ROOT / "examples/digits/train.py", "--out", "models")
    manifest = tmp_path / "ensemble.yaml"
    manifest.write_text(run_python(site, tmp_path, *ENSEMBLECTL, "init", "models", "--rule", "softvote").stdout)
    held_out = np.load(tmp_path / "models/held-out.npz")
    np.save(tmp_path / "images.npy", held_out["image"][:20])

    verified = run_python(
        site, tmp_path, *ENSEMBLECTL, "verify", pin_plan(manifest), "--data", "images.npy", "-o", "json"
    )
    report = json.loads(verified.stdout)
    assert report["result"] == "match"
    assert [member["comparisons"][0]["rows"] for member in report["members"]] == [20] * 5


@pytest.mark.parametrize("transform", ["AutoGluon", "NnUNet"])
def test_manifest_that_needs_an_integration_gets_one_line(site: Path, tmp_path: Path, transform: str) -> None:
    manifest = ROOT / "tests/unit/stored/a490328a" / transform.lower() / "ensemble.yaml"
    (line,) = run_python(site, tmp_path, *ENSEMBLECTL, "plan", manifest, exit_code=65).stderr.splitlines()
    assert "transforms[0].type" in line
    assert transform in line
    assert "must be installed" in line
