"""The README's installation serves on the compiled kernel, with the newest libraries and beside those of early 2024."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from ensemble_runtime.config.pins import parse_release
from ensemble_runtime.data.versions.xgboost_files import explain_misreading
from support.doc_examples import KEEP_VERSIONS, ROOT
from support.environments import UV
from support.fixed_profiles import add_fixed_profiles
from support.installations import PYTHON_VERSIONS, Installation, provide_python
from support.main_job import read_cells, read_json, run, serve
from support.manual.pages import Page

pytestmark = pytest.mark.timeout(1800)

HERE = Path(__file__).parent
README = Page("README.md")
TUTORIAL = Page("docs/start/first-ensemble.md")
KERNEL, NESTED = "trees.cpu.numba", "trees.cpu.nested"
OLDER_LIBRARIES = (
    *("numpy==1.26.4", "pandas==2.1.4", "pyarrow==14.0.2", "mlflow==2.11.3"),
    *("scikit-learn==1.3.2", "xgboost==2.0.3", "lightgbm==4.3.0"),
)
RECORD_FLOWERS = """
import json, pathlib
expected = (lgb.predict_proba(flowers) + xgb.predict_proba(flowers)) / 2
pathlib.Path("iris.json").write_text(json.dumps({"records": flowers.to_dict("records"), "expected": expected.tolist()}))
"""
USE_OLDER_LIBRARIES = """
import boto3, mlflow, pandas
pandas.DataFrame({"a": [1]}).to_parquet("table.parquet")
assert pandas.read_parquet("table.parquet").a[0] == 1
mlflow.set_tracking_uri("file:mlruns")
mlflow.log_metric("loss", 1)
keys = {"aws_access_key_id": "key", "aws_secret_access_key": "secret"}
client = boto3.client("s3", "us-east-1", endpoint_url="http://127.0.0.1", **keys)
assert client.generate_presigned_url("get_object", {"Bucket": "models", "Key": "iris"})  # This sends no request.
"""
SAVE_NETWORKS = """
import ensemblectl, numpy, torch, torch._dynamo
members = {"full": torch.nn.Linear(3, 2).eval(), "half": torch.nn.Linear(3, 2).bfloat16().eval()}
report = ensemblectl.save("networks", members, data=numpy.random.default_rng(0).random((8, 3), "f4"))
assert set(report.formats.values()) == {"ONNX"} and "AttributeError" not in str(report), report
"""


def create_environment(folder: Path, python: str) -> Installation:
    run(UV, "venv", "--no-project", "--python", provide_python(python), folder / "venv")
    return Installation(folder / "venv" / "bin", folder)


def install(installation: Installation, *arguments: object) -> None:
    run(UV, "pip", "install", "--python", installation.programs / "python", *arguments, cwd=installation.folder)


def read_pip_arguments(installation: Installation, wheel: Path) -> list[str]:
    """Return the arguments of the README's `pip install`, with the wheel in place of the clone."""
    kept = installation.run("python", ROOT / "tools" / "keep_versions.py")
    command = README.find("pip install").text.replace("'.[", f"'{wheel}[").replace(KEEP_VERSIONS, kept)
    return shlex.split(command, comments=True)[2:]


def assert_served(installation: Installation, name: str, engines: Mapping[str, str]) -> dict[str, Any]:
    """Serve a folder with each member's engine pinned, which skips only its timing. Return the recorded results."""
    results = json.loads((installation.folder / f"{name}.json").read_text())
    manifest = installation.folder / name / "ensemble.yaml"
    document = yaml.safe_load(manifest.read_text())
    for member in document["spec"]["members"]:
        member |= {"engines": {"pin": [engines[member["name"]]]}, "batchSizes": [64], "fuse": False}
    document["spec"].setdefault("serving", {})["hosting"] = "PerDevice"
    manifest.write_text(yaml.safe_dump(document))
    add_fixed_profiles(manifest)

    log = installation.folder / f"{name}.log"
    command = (installation.programs / "ensemblectl", manifest, "--wait-for-profiles")
    with log.open("w") as stderr, serve(*command, stderr=stderr, **installation.options) as url:
        response = read_json(f"{url}/v1/models/{name}:predict", {"instances": results["records"]})
        for cell in read_cells(url, name):
            assert engines[cell["member"]] in cell["engines"], log.read_text()
    assert "not compiled" not in log.read_text()
    np.testing.assert_allclose(response["predictions"], results["expected"], atol=1e-5)
    return results


def assert_examples_use_the_kernel(installation: Installation) -> dict[str, str]:
    """Return what `save` has reported on the engines of the second example."""
    installation.run("python", "-c", TUTORIAL.find("ensemblectl.save").text + RECORD_FLOWERS)
    assert_served(installation, "iris", {"lgb": KERNEL, "xgb": KERNEL})

    installation.run("python", HERE / "save_houses.py")
    engines = {"booster": KERNEL, "dart": KERNEL, "forest": KERNEL, "stack": NESTED, "categorical": NESTED}
    acceleration = assert_served(installation, "houses", engines)["acceleration"]
    assert "HistGradientBoostingClassifier" in acceleration["stack"]
    assert "RandomForestClassifier" in acceleration["stack"]
    return acceleration


def assert_misread_files_are_recognized(installation: Installation) -> None:
    """Load the newest XGBoost's files with this environment's, which is that of the images."""
    import xgboost

    installation.run("python", HERE / "write_boosters.py")
    rows = np.load(installation.folder / "rows.npy")
    files = [*installation.folder.glob("booster-*.json"), *installation.folder.glob("booster-*.ubj")]
    assert files
    for file in files:
        try:
            predictions = xgboost.Booster(model_file=file).inplace_predict(rows, validate_features=False)
            is_correct = np.allclose(predictions, np.load(file.with_suffix(".npy")), atol=1e-5)
        except xgboost.core.XGBoostError:
            is_correct = False
        assert (explain_misreading(file.read_bytes(), parse_release(xgboost.__version__)) is None) == is_correct, file


def test_newest_libraries(wheel: Path, tmp_path: Path) -> None:
    installation = create_environment(tmp_path, PYTHON_VERSIONS[-1])
    # XGBoost's CPU build lags behind, and the other build needs this large package only to train on several GPUs.
    (tmp_path / "excluded.txt").write_text("nvidia-nccl-cu13")
    install(installation, "--excludes", "excluded.txt", *read_pip_arguments(installation, wheel))

    acceleration = assert_examples_use_the_kernel(installation)

    assert "`categorical_features`" in acceleration["categorical"]
    assert "format: XGBoost" in installation.run("ensemblectl", "init", "houses/members/booster.ubj")
    assert_misread_files_are_recognized(installation)


@pytest.mark.slow
def test_older_environment_stays_usable(wheel: Path, tmp_path: Path) -> None:
    installation = create_environment(tmp_path, PYTHON_VERSIONS[0])
    install(installation, "--exclude-newer", "2024-03-25", *OLDER_LIBRARIES, "boto3", "pip", "setuptools")

    # This is pip itself, because uv chooses other versions.
    run(installation.programs / "pip", "install", "--no-compile", *read_pip_arguments(installation, wheel))

    installation.run("pip", "check")
    assert set(OLDER_LIBRARIES) <= set(installation.run("pip", "freeze").split())
    installation.run("python", "-c", USE_OLDER_LIBRARIES)
    assert_examples_use_the_kernel(installation)

    install(installation, "torch==2.5.1")
    installation.run("python", "-c", SAVE_NETWORKS)
