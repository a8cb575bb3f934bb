"""The README's quick start gives the libraries' own results with the lowest and with the newest versions."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import typer

from ensemblectl.cli.main import app
from support.installations import PROJECT, PYTHON_VERSIONS, Installation, install_project
from support.main_job import serve

pytestmark = pytest.mark.timeout(900)

HERE = Path(__file__).parent
MODEL_FILES = ("xgb.json", "lgb.txt", "cat.cbm", "boosting.skops", "linear.onnx")
MISMATCH_EXIT_CODE = 79
VERSIONS = [
    pytest.param(("cli", PYTHON_VERSIONS[0], "lowest-direct"), id="lowest"),
    pytest.param(("cli", PYTHON_VERSIONS[-1], "highest"), id="newest"),
    # The Kubernetes client in `cli` needs newer versions of pydantic, PyYAML and urllib3 than the project does.
    pytest.param(("cli-core", PYTHON_VERSIONS[0], "lowest-direct"), id="lowest-core", marks=pytest.mark.hub),
]


@pytest.fixture(scope="module", params=VERSIONS)
def installation(request: pytest.FixtureRequest, wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Installation:
    cli, python, resolution = request.param
    folder = tmp_path_factory.mktemp("installation")
    return install_project(folder, wheel, [cli, "runtime", "trees"], python=python, resolution=resolution)


@pytest.fixture(scope="module")
def manifest(installation: Installation) -> str:
    installation.run("python", HERE / "train_models.py")
    generated = installation.run("ensemblectl", "init", *MODEL_FILES, "--name", "blend")
    (installation.folder / "ensemble.yaml").write_text(generated)
    return "ensemble.yaml"


@pytest.fixture(scope="module")
def url(installation: Installation, manifest: str) -> Iterator[str]:
    with serve(installation.programs / "ensemblectl", manifest, **installation.options) as url:
        yield url


def test_version_is_that_of_the_project(installation: Installation) -> None:
    assert installation.run("ensemblectl", "--version") == f"{PROJECT['version']}\n"


def test_help_of_each_command_lists_its_options(installation: Installation) -> None:
    commands = typer.main.get_command(app).commands
    results = json.loads(installation.run("python", HERE / "print_help.py", "", *commands))

    assert {result["exitCode"] for result in results.values()} == {0}
    for name, command in commands.items():
        assert command.hidden or name in results[""]["output"]
        for parameter in command.params:
            if parameter.param_type_name == "option" and not parameter.hidden:
                assert parameter.opts[0] in results[name]["output"], name


def test_verify_matches_each_library(installation: Installation, manifest: str) -> None:
    report = json.loads(installation.run("ensemblectl", "verify", manifest, "--data", "rows.csv", "-o", "json"))

    results = {member["library"].split()[0]: member["result"] for member in report["members"]}
    assert results == dict.fromkeys(["xgboost", "lightgbm", "catboost", "scikit-learn", "onnxruntime"], "match")


def test_saved_predictions_equal_the_libraries_and_pass_verify(installation: Installation, url: str) -> None:
    installation.run("ensemblectl", "predict", url, "--data", "rows.csv", "--save", "served.npz")

    with np.load(installation.folder / "served.npz") as served:
        assert served.files == ["probabilities"]
        np.testing.assert_allclose(served["probabilities"], np.load(installation.folder / "expected.npy"), atol=1e-6)
    installation.run("ensemblectl", "verify", url, "--data", "rows.csv", "--expected", "served.npz")


def test_verify_rejects_wrong_predictions(installation: Installation, url: str) -> None:
    np.save(installation.folder / "wrong.npy", np.load(installation.folder / "expected.npy")[::-1])

    command = [installation.programs / "ensemblectl", "verify", url, "--data", "rows.csv", "--expected", "wrong.npy"]
    finished = subprocess.run(command, capture_output=True, text=True, **installation.options)

    assert finished.returncode == MISMATCH_EXIT_CODE, finished.stdout + finished.stderr
