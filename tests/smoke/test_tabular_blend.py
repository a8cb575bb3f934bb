"""`init --data`, `verify`, `up` and `predict` give the libraries' own results for a blend, with autotuned engines."""

from __future__ import annotations

import json
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import tritonclient.http
import yaml

from support.gapminder_blend import FEATURES, LABEL, MODEL_FILES, TUNED_MEMBERS, write_blend
from support.main_job import Workspace, read_cells, read_json, run
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(900)  # the first test that needs a step runs all the steps before it

TOLERANCE = 1e-6
"""The README promises this for probabilities."""


@pytest.fixture(scope="module")
def workspace(ensemblectl: Path, tmp_path_factory: pytest.TempPathFactory) -> Workspace:
    return Workspace(ensemblectl, tmp_path_factory.mktemp("blend"))


@pytest.fixture(scope="module")
def probabilities(workspace: Workspace) -> dict[str, np.ndarray]:
    """Each library's own result for rows.csv."""
    return write_blend(workspace.folder)


@pytest.fixture(scope="module")
def expected(probabilities: dict[str, np.ndarray]) -> np.ndarray:
    return np.mean(list(probabilities.values()), axis=0)


@pytest.fixture(scope="module")
def rows(workspace: Workspace, probabilities: dict[str, np.ndarray]) -> pd.DataFrame:
    return pd.read_csv(workspace.folder / "rows.csv")[FEATURES]


@pytest.fixture(scope="module")
def initialized(workspace: Workspace, probabilities: dict[str, np.ndarray]) -> subprocess.CompletedProcess[str]:
    """The result of `init`, whose manifest is then in ensemble.yaml."""
    result = workspace.run("init", *MODEL_FILES, "--name", "life", "--data", "rows.csv", "--labels", LABEL, "--strict")
    (workspace.folder / "ensemble.yaml").write_text(result.stdout)
    return result


@pytest.fixture(scope="module")
def report(workspace: Workspace, initialized: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """The report of `verify --write`."""
    result = workspace.run("verify", "ensemble.yaml", "--data", "rows.csv", "--write", "-o", "json")
    return json.loads(result.stdout)


@pytest.fixture(scope="module")
def url(workspace: Workspace, report: dict[str, Any]) -> Iterator[str]:
    """The server of `up` without options, once it has switched to its autotuned engines."""
    with workspace.serve("ensemble.yaml") as url:

        def is_tuned() -> bool:
            (statistics,) = read_json(f"{url}/v2/models/life/stats")["model_stats"]
            return "tuning" not in statistics.get("update", {})

        wait_for(is_tuned, "the end of autotuning", 280)
        yield url


def predict_records(url: str, records: list[dict[str, Any]]) -> list[list[float]]:
    return read_json(f"{url}/v1/models/life:predict", {"instances": records})["predictions"]


def test_command_runs_the_wheel_and_not_the_checkout(ensemblectl: Path, workspace: Workspace) -> None:
    script = "import ensemble_operator as operator, ensemble_runtime as runtime; print(operator, runtime)"
    modules = run(ensemblectl.with_name("python"), "-c", script, cwd=workspace.folder).stdout
    assert modules.count(str(ensemblectl.parents[1])) == 2, modules


def test_init_detects_the_formats_and_columns(initialized: subprocess.CompletedProcess[str]) -> None:
    spec = yaml.safe_load(initialized.stdout)["spec"]
    assert [member["model"]["format"] for member in spec["members"]] == ["XGBoost", "LightGBM", "CatBoost", "SKLearn"]
    assert {column for tensor in spec["inputs"] for column in tensor["columns"]} == set(FEATURES)
    assert [output["kind"] for output in spec["outputs"]] == ["Binary"]


def test_init_verifies_every_member(initialized: subprocess.CompletedProcess[str]) -> None:
    assert "4 of 4 members match" in initialized.stderr


def test_verify_compares_every_row_of_every_member(report: dict[str, Any], rows: pd.DataFrame) -> None:
    assert [member["result"] for member in report["members"]] == ["match"] * 4
    assert [member["comparisons"][0]["rows"] for member in report["members"]] == [len(rows)] * 4


def test_every_cell_reproduces_the_stored_samples(url: str, probabilities: dict[str, np.ndarray]) -> None:
    cells = read_cells(url, "life")
    assert {cell["member"] for cell in cells} == probabilities.keys()
    assert {cell["verification"] for cell in cells} == {"Verified"}


def test_trees_serve_on_autotuned_engines(workspace: Workspace, url: str, rows: pd.DataFrame) -> None:
    assert "engines" not in (workspace.folder / "ensemble.yaml").read_text(), "no engine is pinned"
    # The first batch is also computed by the library, and a difference would demote the engine.
    predict_records(url, rows.to_dict("records"))

    cells = [cell for cell in read_cells(url, "life") if cell["member"] in TUNED_MEMBERS]
    assert {cell["member"] for cell in cells} == TUNED_MEMBERS
    for cell in cells:
        assert any(engine.startswith("trees.cpu.") for engine in cell["engines"]), cell
        assert not cell["demoted_engines"], cell


@pytest.mark.readme("docs/recipes/tabular-blend.md")
@pytest.mark.parametrize("rows_per_request", [1, 16, 256])  # each size may have another engine
def test_predict_saves_the_mean_of_the_libraries(
    workspace: Workspace, url: str, expected: np.ndarray, rows_per_request: int, tmp_path: Path
) -> None:
    workspace.run("predict", url, "--data", "rows.csv", "--rows", rows_per_request, "--save", tmp_path / "served.npy")
    np.testing.assert_allclose(np.load(tmp_path / "served.npy"), expected, rtol=0, atol=TOLERANCE)


def test_predict_saves_the_result_of_each_library(
    workspace: Workspace, url: str, probabilities: dict[str, np.ndarray], tmp_path: Path
) -> None:
    workspace.run("predict", url, "--data", "rows.csv", "--members", "--save", tmp_path / "served.npz")
    with np.load(tmp_path / "served.npz") as served:
        for member, reference in probabilities.items():
            np.testing.assert_allclose(served[f"probabilities@{member}"], reference, rtol=0, atol=TOLERANCE)


def test_predict_reads_a_csv_file_from_a_european_spreadsheet(
    workspace: Workspace, url: str, rows: pd.DataFrame, expected: np.ndarray, tmp_path: Path
) -> None:
    reordered = rows[FEATURES[::-1]]
    options = {"sep": ";", "decimal": ",", "encoding": "utf-8-sig", "lineterminator": "\r\n"}
    reordered.to_csv(tmp_path / "rows.csv", index=False, **options)

    workspace.run("predict", url, "--data", tmp_path / "rows.csv", "--save", tmp_path / "served.npy")

    np.testing.assert_allclose(np.load(tmp_path / "served.npy"), expected, rtol=0, atol=TOLERANCE)


def test_predict_reads_parquet(
    workspace: Workspace, url: str, rows: pd.DataFrame, expected: np.ndarray, tmp_path: Path
) -> None:
    rows.astype({"country": "category"}).to_parquet(tmp_path / "rows.parquet")
    workspace.run("predict", url, "--data", tmp_path / "rows.parquet", "--save", tmp_path / "served.npy")
    np.testing.assert_allclose(np.load(tmp_path / "served.npy"), expected, rtol=0, atol=TOLERANCE)


def test_predict_names_a_missing_column(workspace: Workspace, url: str, rows: pd.DataFrame, tmp_path: Path) -> None:
    rows.drop(columns="population").to_csv(tmp_path / "rows.csv", index=False)

    result = workspace.try_run("predict", url, "--data", tmp_path / "rows.csv")

    assert result.returncode == 65
    assert "population" in result.stderr
    assert result.stdout == ""


def test_verify_accepts_the_predictions_of_the_notebook(
    workspace: Workspace, url: str, expected: np.ndarray, tmp_path: Path
) -> None:
    np.save(tmp_path / "notebook.npy", expected)
    result = workspace.try_run("verify", url, "--data", "rows.csv", "--expected", tmp_path / "notebook.npy")
    assert result.returncode == 0, result.stdout + result.stderr


def test_verify_rejects_the_predictions_of_another_blend(
    workspace: Workspace, url: str, probabilities: dict[str, np.ndarray], tmp_path: Path
) -> None:
    np.save(tmp_path / "notebook.npy", (probabilities["xgb"] + probabilities["lgb"]) / 2)
    result = workspace.try_run("verify", url, "--data", "rows.csv", "--expected", tmp_path / "notebook.npy")
    assert result.returncode == 79, result.stdout + result.stderr


def test_one_json_record_per_request(url: str, rows: pd.DataFrame, expected: np.ndarray) -> None:
    served = [predict_records(url, [record])[0] for record in rows.to_dict("records")]
    np.testing.assert_allclose(served, expected, rtol=0, atol=TOLERANCE)


def test_text_in_a_numeric_column_gets_a_400(url: str, rows: pd.DataFrame) -> None:
    record = rows.to_dict("records")[0] | {"population": "many"}

    with pytest.raises(urllib.error.HTTPError) as caught:
        predict_records(url, [record])

    with caught.value as response:
        assert response.status == 400
        assert "population" in json.load(response)["error"]


def test_triton_client_sends_one_tensor_per_column(url: str, rows: pd.DataFrame, expected: np.ndarray) -> None:
    tensors = []
    for name, column in rows.items():
        is_numeric = pd.api.types.is_numeric_dtype(column)
        tensor = tritonclient.http.InferInput(name, [len(column)], "FP64" if is_numeric else "BYTES")
        tensor.set_data_from_numpy(column.to_numpy(np.float64 if is_numeric else object))
        tensors.append(tensor)

    with tritonclient.http.InferenceServerClient(url.removeprefix("http://")) as client:
        served = client.infer("life", tensors).as_numpy("probabilities")

    np.testing.assert_allclose(served, expected, rtol=0, atol=TOLERANCE)


def test_metrics_report_the_verified_cells(url: str) -> None:
    with urllib.request.urlopen(f"{url}/metrics") as response:
        lines = response.read().decode().splitlines()
    verified = [float(line.split()[-1]) for line in lines if line.startswith("ensemble_cell_verified")]
    assert verified == [1] * len(read_cells(url, "life"))
