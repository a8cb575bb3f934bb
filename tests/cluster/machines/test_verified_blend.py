"""A blend goes from `init --data` through `verify --write` and `push` to real nodes, without an edited field."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from support import gapminder_blend, messy_blend
from support.main_job import Workspace, read_cells
from support.stores import RunningStore
from support.testbed.cluster import Cluster
from support.testbed.pushed import Pushed, Release

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture
def workspace(tmp_path: Path) -> Workspace:
    return Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path)


def write_manifest(workspace: Workspace, *init_arguments: str) -> None:
    manifest = workspace.run("init", *init_arguments, "--data", "rows.csv", "--no-verify").stdout
    (workspace.folder / "ensemble.yaml").write_text(manifest)
    workspace.run("verify", "ensemble.yaml", "--data", "rows.csv", "--write")


def read_records(workspace: Workspace) -> list[dict[str, Any]]:
    rows = pd.read_csv(workspace.folder / "rows.csv", dtype={"city": str})
    return json.loads(rows.to_json(orient="records"))


def compare_with(expected: np.ndarray) -> Callable[[Any], bool]:
    return lambda predictions: np.allclose(predictions, expected, rtol=0, atol=1e-6)


def train_life_blend(workspace: Workspace, first_year: int) -> Callable[[Any], bool]:
    """Overwrite the models, the manifest and the samples, and return the check of their predictions."""
    probabilities = gapminder_blend.write_blend(workspace.folder, first_year)
    write_manifest(workspace, *gapminder_blend.MODEL_FILES, "--name", "life", "--labels", gapminder_blend.LABEL)
    return compare_with(np.mean(list(probabilities.values()), axis=0))


def test_blend_is_pushed_retrained_and_rolled_back_under_load(
    cluster: Cluster, room: str, workspace: Workspace, bucket: RunningStore, registry: RunningStore
) -> None:
    with Pushed(cluster, room, "life", workspace) as blend:
        is_first = train_life_blend(workspace, 1952)
        first = Release(blend.push(bucket), is_first)
        records = read_records(workspace)
        blend.deploy(first, records)

        is_second = train_life_blend(workspace, 1962)
        blend.push(bucket)  # the files have the same names, and the rollback still needs the first ones
        second = Release(blend.push(registry), is_second)
        blend.update_and_roll_back(first, second, records)

        cells = {cell["member"]: cell for cell in read_cells(blend.url, "life")}
        assert [cells[member]["verification"] for member in ("xgb", "lgb", "cat", "forest")] == ["Verified"] * 4
        for member in gapminder_blend.TUNED_MEMBERS:
            assert any(engine.startswith("trees.cpu.") for engine in cells[member]["engines"]), cells[member]


@pytest.mark.slow
def test_every_cell_verifies_itself_and_serves_the_libraries_results(
    cluster: Cluster, room: str, workspace: Workspace, bucket: RunningStore
) -> None:
    """This blend has dates, free text, and a pickle that needs the user's module."""
    expected = messy_blend.write_blend(workspace.folder)
    write_manifest(workspace, *messy_blend.MODEL_FILES, "--name", "churn", "--allow-pickle", "--labels", "churn")

    with Pushed(cluster, room, "churn", workspace) as blend:
        blend.deploy(Release(blend.push(bucket), compare_with(expected)), read_records(workspace))

        assert {cell["verification"] for cell in read_cells(blend.url, "churn")} == {"Verified"}
