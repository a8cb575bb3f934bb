"""Runs `init` on tabular models, and serves its manifest in this process with the server's own code."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import unquote

import numpy as np
import pandas as pd
from typer.testing import CliRunner

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.config import Engines
from ensemble_runtime.data.tables.columns import map_columns
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.models.backends.base import Model, default_cpu_device
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.models.members.postprocess import read_outputs
from ensemblectl.cli.main import app
from ensemblectl.data.files import TextFormat, find_sources, read_selected
from ensemblectl.importing.describe.commands import RESOLVE, UNPACK
from ensemblectl.importing.describe.models import describe
from ensemblectl.importing.describe.sources import resolve_source
from ensemblectl.importing.describe.unpacking import unpack_ensemble
from ensemblectl.importing.init import generate as init_command
from ensemblectl.importing.init.importers import scikit_learn, unpacking


@dataclass
class ServedTable:
    """A manifest, and what `init` reported about it."""

    spec: EnsembleSpec
    stderr: str = ""
    has_engines: bool = False

    @property
    def types(self) -> dict[str, str]:
        """The type of each column."""
        pairs = (zip(x.columns or (), x.column_types or (), strict=False) for x in self.spec.inputs)
        return {name: str(column_type) for own in pairs for name, column_type in own}

    @cached_property
    def models(self) -> list[Model]:
        """The members, loaded and warmed up as in a worker."""
        spec = self.spec
        models = []
        for own in spec.members:
            member = to_runtime_member(own, "")
            if not self.has_engines:
                member = member.model_copy(update={"engines": Engines(disable=("*",))})
            path = Path(unquote(own.model.uri.removeprefix("file://")))
            model = load_member(
                member, path, spec.inputs, spec.outputs, default_cpu_device(), spec.combination.predictions
            )
            if len(read_outputs(spec.outputs)) == len(spec.outputs):
                warm_up(member.name, model, spec.inputs, spec.outputs, 2)
            models.append(model)
        return models

    def encode(self, rows: pd.DataFrame | Path) -> list[np.ndarray]:
        """Return the inputs that a worker gets for a DataFrame or a file."""
        inputs = self.spec.inputs
        if isinstance(rows, Path):
            columns: Any = read_selected(find_sources(rows), TableSchema(inputs), TextFormat())
        else:
            columns = {name: np.array(column.astype(object).tolist(), object) for name, column in rows.items()}
            if not any(spec.column_types for spec in inputs):
                columns = {name: column.to_numpy() for name, column in rows.items()}
        arrays = map_columns(inputs, columns)
        encode = np.vectorize(lambda text: str(text).encode(), otypes=[object])
        return [(encode(arrays[x.name]) if x.text else np.asarray(arrays[x.name])).astype(x.numpy) for x in inputs]

    def predict_members(self, rows: pd.DataFrame | Path) -> list[np.ndarray]:
        """Return each member's first output."""
        inputs = self.encode(rows)
        return [model.predict(inputs)[0].copy() for model in self.models]

    def predict(self, rows: pd.DataFrame | Path) -> dict[str, np.ndarray]:
        """Return the combined outputs by name."""
        inputs = self.encode(rows)
        results = [[values.copy() for values in model.predict(inputs)] for model in self.models]
        stacked = [np.stack(column) for column in zip(*results, strict=True)]
        weights = [member.weight for member in self.spec.members]
        combined = combine_outputs(self.spec.outputs, self.spec.combination, weights, stacked)
        return {output.name: values for output, values in zip(self.spec.outputs, combined, strict=True)}


def init_table(*arguments: object) -> ServedTable:
    """Run `ensemblectl init` in the working directory, without its verification and without a subprocess."""

    def run_here(command: Any, request: Any, *flags: str) -> list[Any]:
        if command is RESOLVE:
            return [resolve_source(source) for source in flags[1:]]
        if command is UNPACK:
            return [unpack_ensemble(request)]
        return list(describe(request, Path(".cache").absolute()))

    with (
        mock.patch.object(init_command, "run_runtime_command", run_here),
        mock.patch.object(scikit_learn, "run_runtime_command", run_here),
        mock.patch.object(unpacking, "run_runtime_command", run_here),
    ):
        result = CliRunner().invoke(app, ["init", *map(str, arguments), "--no-verify", "-v"], catch_exceptions=False)
    assert result.exit_code == 0, result.stderr
    spec = load_manifest(result.stdout, folder=str(Path.cwd())).ensemble.spec
    return ServedTable(spec, " ".join(result.stderr.split()))
