"""The scoring folders, prediction logs and INT8 calibrations that earlier releases wrote still open completely."""

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pandas as pd
import pyarrow.parquet
import pytest

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config.calibration import Calibration
from ensemble_runtime.migrations.scores import has_id_types
from ensemble_runtime.models.backends.onnx.quantization import quantize_graph

RESULTS = sorted(Path(__file__).parent.glob("*/results"))
CALIBRATIONS = [folder for folder in RESULTS if (folder / "int8.yaml").exists()]
PROFILES = Path(__file__).parent / "a490328a" / "results" / "profiles.yaml"
"""Fixed profiles of the two models, which are the same in each release's folder."""
WRITTEN_AT = 1_790_000_000
"""The modification time of the rows when they were scored, which git does not keep."""


@pytest.fixture(params=RESULTS, ids=lambda path: path.parent.name)
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    copied = Path(shutil.copytree(request.param, tmp_path / "results"))
    shutil.copy(PROFILES, copied)
    for file in (copied / "rows").iterdir():
        os.utime(file, (WRITTEN_AT, WRITTEN_AT))
    return copied


def run_ensemblectl(folder: Path, command: str, exit_code: int = 0) -> Any:
    done = subprocess.run(
        [Path(sys.executable).with_name("ensemblectl"), *command.split(), "-o", "json"],
        capture_output=True,
        text=True,
        cwd=folder,
        env=os.environ | {"XDG_CACHE_HOME": str(folder / "cache")},
    )
    assert done.returncode == exit_code, done.stderr
    return json.loads(done.stdout)


@pytest.mark.lengthy
def test_interrupted_scoring_run_resumes(folder: Path) -> None:
    complete = pd.read_parquet(folder / "scores")
    for name in ("_SUCCESS", "part-000001.parquet"):
        (folder / "scores" / name).unlink()

    command = "score scored.yaml --profiles profiles.yaml --data rows --out scores --id id --max-errors 5"
    summary = run_ensemblectl(folder, command, exit_code=3)

    assert (summary["resumedRows"], summary["rows"], summary["badRows"]) == (5, 11, 1)
    resumed = pd.read_parquet(folder / "scores")
    pd.testing.assert_frame_equal(resumed.drop(columns="y"), complete.drop(columns="y"))
    np.testing.assert_allclose(np.stack(resumed.y), np.stack(complete.y), atol=1e-6)


@pytest.mark.lengthy
def test_prediction_log_gives_the_same_evaluation(folder: Path) -> None:
    released = json.loads((folder / "evaluation.json").read_text())

    report = run_ensemblectl(folder, "evaluate logged.yaml --log predictions --labels labels.csv")

    assert report["rows"] == released["rows"] == 12
    for now, before in zip(report["members"], released["members"], strict=True):
        assert now["metrics"] == pytest.approx(before["metrics"])


@pytest.mark.parametrize("folder", CALIBRATIONS, ids=lambda path: path.parent.name, indirect=True)
def test_calibration_gives_the_same_int8_model(folder: Path) -> None:
    (member,) = load_manifest((folder / "int8.yaml").read_text(), folder=str(folder)).ensemble.spec.members
    model = onnx.load(folder / "wide.onnx")
    calibration = Calibration.decode(member.calibration)
    quantize_graph(model, calibration.tensors, calibration.weight_bits)
    options = onnxruntime.SessionOptions()
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL
    session = onnxruntime.InferenceSession(model.SerializeToString(), options)

    with np.load(folder / "int8.npz") as released:
        np.testing.assert_allclose(session.run(None, {"x": released["x"]})[0], released["y"], atol=1e-3)


def test_part_with_the_id_type_of_its_own_file_is_not_reused() -> None:
    part = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.table({"id": [1, 2], "y": [0.5, 0.25]}), part)

    assert has_id_types({"id": pyarrow.int64()}, part)
    assert not has_id_types({"id": pyarrow.string()}, part)
