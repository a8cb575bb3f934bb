"""Models of older releases of scikit-learn predict as in training with `--training-env`, and are unverified without."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Sequence
from importlib.metadata import version as find_version
from pathlib import Path

import numpy as np
import pytest

from support.environments import UV
from support.installations import PYTHON_VERSIONS, Installation, install_project, provide_python
from support.main_job import run, serve

pytestmark = pytest.mark.timeout(900)

MODELS = ("pipeline", "forest", "stacker")
CASES = [
    pytest.param("1.3.2", ("forest",), id="forest-1.3.2"),
    *(
        pytest.param(version, MODELS, id=f"all-{version}", marks=pytest.mark.hub)
        for version in ("1.3.2", "1.5.2", "1.7.2")
    ),
]


@pytest.fixture(autouse=True)
def _share_downloads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep uv's cache and find the oldest Python, although each test has its own XDG_CACHE_HOME."""
    monkeypatch.setenv("UV_CACHE_DIR", run(UV, "cache", "dir").stdout.strip())
    monkeypatch.setenv("PATH", str(provide_python(PYTHON_VERSIONS[0]).parent), prepend=":")


def train_models(version: str, folder: Path) -> None:
    packages = ["--with", f"scikit-learn=={version}", "--with", "pandas<3"]
    script = Path(__file__).with_name("train_estimators.py")
    run(UV, "run", "--no-project", "--isolated", "--python", PYTHON_VERSIONS[0], *packages, script, cwd=folder)


def run_init(installation: Installation, models: Sequence[str], *options: str) -> subprocess.CompletedProcess[str]:
    files = [f"{model}.pkl" for model in models]
    command = [installation.programs / "ensemblectl", "init", *files, "--allow-pickle", "--data", f"{models[0]}.csv"]
    return subprocess.run([*command, *options], capture_output=True, text=True, **installation.options)


def assert_served_as_trained(installation: Installation, version: str, models: Sequence[str]) -> None:
    folder = installation.folder
    generated = run_init(installation, models, "--strict", "--training-env")
    assert generated.returncode == 0, generated.stderr
    assert re.search(f"installing .*scikit-learn=={version}", generated.stderr)
    assert "may be wrong" not in generated.stderr
    assert f"scikit-learn=={version}" in generated.stdout
    (folder / "ensemble.yaml").write_text(generated.stdout)

    options = installation.options
    options["env"]["UV_CONFIG_FILE"] = str(
        folder / "absent.toml"
    )  # fails any call of uv, so the environment must be cached
    with serve(installation.programs / "ensemblectl", "ensemble.yaml", "--training-env", **options) as url:
        installation.run(
            "ensemblectl", "predict", url, "--data", f"{models[0]}.csv", "--members", "--save", "served.npz"
        )
    with np.load(folder / "served.npz") as served:
        for model in models:
            np.testing.assert_allclose(served[f"probabilities@{model}"], np.load(folder / f"{model}.npy"), atol=1e-6)


@pytest.mark.parametrize(("version", "models"), CASES)
def test_only_the_training_environment_verifies_a_model(version: str, models: Sequence[str], tmp_path: Path) -> None:
    checkout = Installation(Path(sys.executable).parent, tmp_path)
    train_models(version, tmp_path)

    for model in models:
        rejected = run_init(checkout, [model], "--strict")
        assert rejected.returncode != 0
        assert re.search(f"{version}.*{find_version('scikit-learn')}.*--training-env", rejected.stderr), rejected.stderr
        assert "the members match their libraries" not in rejected.stderr
        assert rejected.stderr.count("may be wrong") <= 1
        assert "InconsistentVersionWarning" not in rejected.stderr

    assert_served_as_trained(checkout, version, models)


@pytest.mark.hub
def test_wheel_without_the_library_serves_it_on_an_older_python(wheel: Path, tmp_path: Path) -> None:
    """scikit-learn 1.3 has no wheel for the newest Python."""
    extras = ["cli-core", "runtime", "training-env"]
    installation = install_project(tmp_path, wheel, extras, python=PYTHON_VERSIONS[-1], resolution="highest")
    train_models("1.3.2", installation.folder)

    assert_served_as_trained(installation, "1.3.2", ["pipeline"])
