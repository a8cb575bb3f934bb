"""A typed table from `init` to the prediction log, against LightGBM's own predictions."""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import joblib
import lightgbm
import numpy as np
import pandas as pd
import pytest
import yaml

from ensemblectl import Ensemble
from support.fixed_profiles import add_fixed_profiles
from support.testbed.processes import free_ports, wait_for

ENSEMBLECTL = [sys.executable, "-m", "ensemblectl"]
ROWS = 400
UNKNOWN_ROWS = 100
WARNING = f"unknown categories in column 'city' ({UNKNOWN_ROWS} rows for lgb)"


def ensemblectl(*arguments: str) -> subprocess.CompletedProcess[str]:
    result = subprocess.run([*ENSEMBLECTL, *arguments], capture_output=True, text=True, timeout=400)
    assert result.returncode == 0, result.stderr
    return result


@contextmanager
def serve_manifest() -> Iterator[str]:
    port = free_ports(1)[0]
    log = Path("up.log")
    with log.open("w") as file:
        server = subprocess.Popen([*ENSEMBLECTL, "up", "ensemble.yaml", "--port", str(port)], stderr=file, stdout=file)
    try:
        wait_for(lambda: server.poll() is not None or "ensemblectl predict" in log.read_text(), "the server", 400)
        assert server.poll() is None, log.read_text()
        yield f"http://127.0.0.1:{port}"
    finally:
        server.terminate()
        server.wait(60)


@pytest.fixture
def trained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[pd.DataFrame, np.ndarray]:
    """Write ensemble.yaml and rows.csv, and return those rows, which have an unknown city, with their predictions."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    monkeypatch.setenv("COLUMNS", "400")
    random = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "city": pd.Categorical(random.choice(["Oslo", "Rome", "Bern", None], ROWS)),
            "shop": pd.Categorical(random.integers(23456781, 23456785, ROWS)),
            "visits": pd.array(random.choice([1, 2, 3, None], ROWS), "Int64"),
            "is_member": random.random(ROWS) < 0.5,
            "price": random.normal(size=ROWS),
        }
    )
    label = (table["city"] == "Rome") ^ (table["shop"] == 23456783) | table["is_member"] & table["visits"].isna()
    model = lightgbm.LGBMClassifier(n_estimators=20, n_jobs=1, verbose=-1, min_data_per_group=5, min_child_samples=5)
    joblib.dump(model.fit(table, label.astype(int)), "lgb.pkl")
    table.to_parquet("train.parquet")

    written = ensemblectl("init", "lgb.pkl", "--allow-pickle", "--data", "train.parquet").stdout
    manifest = yaml.safe_load(written.replace("[1, 16, 64, 256]", "[64]"))
    manifest["spec"]["serving"] = {"predictionLog": {"uri": "file://./log", "sampleRatio": 1, "includeInputs": True}}
    Path("ensemble.yaml").write_text(yaml.safe_dump(manifest))

    table["city"] = table["city"].cat.add_categories("OSLO")
    table.loc[: UNKNOWN_ROWS - 1, "city"] = "OSLO"
    table.assign(label=label.astype(int)).to_csv("rows.csv", index=False)
    return table, model.predict_proba(table)


@pytest.mark.extended
def test_formats_agree_with_the_library_and_the_log_can_be_replayed(trained: tuple[pd.DataFrame, np.ndarray]) -> None:
    table, expected = trained
    table.to_parquet("rows.parquet")
    name = yaml.safe_load(Path("ensemble.yaml").read_text())["metadata"]["name"]
    add_fixed_profiles(Path("ensemble.yaml"))

    def check_file(url: str, file: str) -> None:
        assert WARNING in ensemblectl("predict", url, "--data", file, "--save", "found.npy").stderr
        np.testing.assert_allclose(np.load("found.npy"), expected, atol=1e-6)

    with serve_manifest() as url:
        assert "unknown" not in ensemblectl("bench", url, "--seconds", "0.5", "--connections", "1").stderr
        check_file(url, "rows.csv")
        check_file(url, "rows.parquet")
        body = json.dumps(
            {"id": "records", "instances": json.loads(table.to_json(orient="records", double_precision=15))}
        )
        with urllib.request.urlopen(f"{url}/v1/models/{name}:predict", body.encode(), 60) as response:
            result = json.load(response)
        np.testing.assert_allclose(result["predictions"], expected, atol=1e-6)
        with urllib.request.urlopen(f"{url}/metrics", timeout=60) as response:
            lines = response.read().decode().splitlines()
    (sample,) = (line for line in lines if line.startswith("ensemble_unknown_categories_total"))
    assert 'column="city"' in sample and float(sample.split()[-1]) == 3 * UNKNOWN_ROWS
    assert "unknown categories in column 'city'" in Path("up.log").read_text()

    logged = pd.read_parquet("log").query("id == @result['id']").sort_values("row")
    inputs = {name.removeprefix("input_"): np.stack(logged[name]) for name in logged if name.startswith("input_")}
    with Ensemble.load("ensemble.yaml") as ensemble:
        for rows in (table, inputs):
            with pytest.warns(UserWarning, match="unknown categories in column 'city'"):
                (found,) = ensemble.predict(rows).values()
            np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.timeout(900)  # four commands, each of which loads the model in several processes
@pytest.mark.usefixtures("trained")
def test_commands_that_run_rows_warn_about_unknown_categories() -> None:
    data = ("ensemble.yaml", "--data", "rows.csv")
    assert ensemblectl("score", *data, "--out", "scores").stderr.count("unknown categories") == 1
    assert WARNING in ensemblectl("evaluate", *data, "--labels", "label").stderr
    assert "unknown categories in column 'city'" in ensemblectl("optimize", *data, "--agreement", "0.9").stderr
