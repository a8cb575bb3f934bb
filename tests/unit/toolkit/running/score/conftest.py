"""Runs `ensemblectl score` without a runtime: the ensemble returns its input, so an output shows what was read."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import Datatype
from ensemble_runtime.data.tables.csv import rows as csv_rows
from ensemblectl.cli.commands.score import score_locally
from ensemblectl.cli.output import OutputFormat
from ensemblectl.clients.gateway.inference import InferenceResult, validate_inputs
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.readers import arrow_tables, json_tables
from ensemblectl.running.score import run as scoring_run
from ensemblectl.running.score import tensor_stream
from ensemblectl.running.score.options import ScoreOptions


def echo(model: ServedModel, arrays: Any, **_: object) -> InferenceResult:
    return InferenceResult({"y": np.array(validate_inputs(model, arrays)[0]["x"])}, {})


@pytest.fixture
def score(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., Any]:
    """Return a function that scores the folder `data` into `out`, and returns the summary with `code` and `stderr`."""

    def run(*ids: str, columns: tuple[str, ...] = ("a", "b"), width: int = 2, **options: Any) -> dict[str, Any]:
        server = SimpleNamespace(
            model=ServedModel("", "echo", (TensorMetadata("x", Datatype.FP64, (width,), columns=columns),), 64, None),
            spec=SimpleNamespace(outputs=(), members=(), row_bytes=8 * width),
            plan=SimpleNamespace(throughput=14, matrix=[[1]]),  # batches of 7 rows
            planned_rate=14,
            request_rows=64,
            close=lambda: None,
        )
        monkeypatch.setattr(scoring_run, "OfflineServer", lambda *_, **__: server)
        shard = options.pop("shard", None)
        chosen = ScoreOptions(ids=ids, max_errors=10_000, **options)
        capsys.readouterr()
        code = score_locally(
            Path(), ["data"], "out", options=chosen, profiles=[], shard=shard, output=OutputFormat.JSON
        )
        printed = capsys.readouterr()
        return json.loads(printed.out) | {"code": code, "stderr": printed.err}

    spec = SimpleNamespace(request_signature=SimpleNamespace(inputs=()))
    manifest = SimpleNamespace(ensemble=SimpleNamespace(spec=spec, metadata=SimpleNamespace(name="echo")))
    monkeypatch.setattr(scoring_run, "read_offline_manifest", lambda *_, **__: manifest)
    monkeypatch.setattr(scoring_run, "read_manifest", lambda _: manifest)
    monkeypatch.setattr(scoring_run, "describe_model", lambda *_: ServedModel("", "echo", (), 1, None))
    monkeypatch.setattr(scoring_run, "describe_run", lambda *_: {})
    monkeypatch.setattr(tensor_stream, "predict", echo)
    monkeypatch.setattr(csv_rows, "_BATCH_CELLS", 60)
    monkeypatch.setattr(csv_rows, "_MIN_BATCH_ROWS", 1)
    monkeypatch.setattr(json_tables, "_BATCH_CHARACTERS", 500)
    monkeypatch.setattr(arrow_tables, "_BATCH_ROWS", 10)
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    return run
