"""Runs `export` and `init` with the runtime's commands in this process, which saves importing torch for each call."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.cli.main import app
from ensemblectl.importing.describe.models import describe
from ensemblectl.importing.export import models as exporter
from ensemblectl.importing.export import run as export_command
from ensemblectl.importing.export.commands import EXPORT_MANY
from ensemblectl.importing.init import generate as init_command


@pytest.fixture(autouse=True)
def run_in_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(command: Any, request: Any) -> Any:
        if command is EXPORT_MANY:
            return exporter.export_many(request)
        return list(describe(request, tmp_path / ".cache"))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(export_command, "run_runtime_command", run)
    monkeypatch.setattr(init_command, "run_runtime_command", run)
    torch.manual_seed(0)


@pytest.fixture
def export() -> Callable[..., str]:
    """Export into the folder `exported`, and return the messages."""

    def run(*arguments: str) -> str:
        result = CliRunner().invoke(app, ["export", "--to", "exported", *arguments], catch_exceptions=False)
        assert result.exit_code == 0, result.stderr
        return " ".join(result.stderr.split())

    return run


@pytest.fixture
def predict(tmp_path: Path) -> Callable[..., dict[str, Any]]:
    """Run `init` on the exported models, and return their outputs as the server's code combines them."""

    def locate(source: Any) -> Any:
        return source and Path(unquote(source.uri.removeprefix("file://")))

    def run(inputs: Any, *options: str) -> dict[str, Any]:
        result = CliRunner().invoke(app, ["init", "exported", *options], catch_exceptions=False)
        assert result.exit_code == 0, result.stderr
        spec, results = load_manifest(result.stdout, folder=str(tmp_path)).ensemble.spec, []
        arrays = [np.asarray(inputs[x.name] if hasattr(inputs, "keys") else inputs) for x in spec.inputs]
        for own in spec.members:
            arguments = spec.inputs, spec.outputs, default_cpu_device(), spec.combination.predictions
            model = load_member(to_runtime_member(own, ""), locate(own.model), *arguments, locate(own.prepare))
            results.append([values.copy() for values in model.predict(arrays)])
        values = [np.stack(column) for column in zip(*results, strict=True)]
        combined = combine_outputs(spec.outputs, spec.combination, [1.0] * len(results), values)
        return dict(zip((x.name for x in spec.outputs), combined, strict=True))

    return run
