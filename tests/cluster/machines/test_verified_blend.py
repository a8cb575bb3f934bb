"""A blend from `init --data` and `verify --write` serves on real nodes, with the operator that Helm installed."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml

from support import gapminder_blend, messy_blend
from support.main_job import Workspace, read_cells, read_json
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(1200)


def deploy_blend(cluster: Cluster, blend: Served, folder: Path, *init_arguments: str) -> str:
    """Generate and verify the manifest of a folder of the model server, apply it, and return the Service's URL."""
    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), folder)
    manifest = folder / "ensemble.yaml"
    manifest.write_text(workspace.run("init", *init_arguments, "--data", "rows.csv", "--no-verify").stdout)
    workspace.run("verify", manifest.name, "--data", "rows.csv", "--write")

    model_server = blend.manifest["spec"]["members"][0]["model"]["uri"].rpartition("/")[0]
    remote_manifest = manifest.read_text().replace("file://./", f"{model_server}/{folder.name}/")
    del blend.manifest["spec"]["combination"]
    blend.apply(**yaml.safe_load(remote_manifest)["spec"])
    blend.wait(seconds=600)
    return cluster.url(blend.space.namespace, blend.name)


def predict_rows(url: str, name: str, rows: pd.DataFrame) -> list[list[float]]:
    records = json.loads(rows.to_json(orient="records"))
    return read_json(f"{url}/v1/models/{name}:predict", {"instances": records})["predictions"]


def test_blend_of_the_smoke_tests_serves_on_autotuned_engines(
    machines: Machines, cluster: Cluster, served: Callable[..., Served]
) -> None:
    folder = machines.models.folder / "life"
    folder.mkdir()
    probabilities = gapminder_blend.write_blend(folder)
    blend = served("life", 1, devices={"kinds": ["CPU"], "max": 1})

    url = deploy_blend(cluster, blend, folder, *gapminder_blend.MODEL_FILES, "--labels", gapminder_blend.LABEL)

    predictions = predict_rows(url, "life", pd.read_csv(folder / "rows.csv"))
    np.testing.assert_allclose(predictions, np.mean(list(probabilities.values()), axis=0), rtol=0, atol=1e-6)
    cells = {cell["member"]: cell for cell in read_cells(url, "life")}
    assert [cells[member]["verification"] for member in probabilities] == ["Verified"] * 4
    for member in gapminder_blend.TUNED_MEMBERS:
        assert any(engine.startswith("trees.cpu.") for engine in cells[member]["engines"]), cells[member]


@pytest.mark.slow
def test_every_cell_verifies_itself_and_serves_the_libraries_results(
    machines: Machines, cluster: Cluster, served: Callable[..., Served]
) -> None:
    """This blend has dates, free text, and a pickle that needs the user's module."""
    folder = machines.models.folder / "churn"
    folder.mkdir()
    expected = messy_blend.write_blend(folder)
    blend = served("churn", 1, devices={"kinds": ["CPU"], "max": 1})

    url = deploy_blend(cluster, blend, folder, *messy_blend.MODEL_FILES, "--allow-pickle", "--labels", "churn")

    predictions = predict_rows(url, "churn", pd.read_csv(folder / "rows.csv", dtype={"city": str}))
    np.testing.assert_allclose(predictions, expected, atol=1e-6)
    assert {cell["verification"] for cell in read_cells(url, "churn")} == {"Verified"}
