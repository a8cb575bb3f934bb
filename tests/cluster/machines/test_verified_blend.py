"""The manifest that `init --data` and `verify --write` produce for a messy table becomes ready on real nodes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml

from support.messy_blend import MODEL_FILES, write_blend
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def write_verified_manifest(folder: Path, cache: Path) -> str:
    def run(*arguments: str) -> str:
        command = [Path(sys.executable).with_name("ensemblectl"), *arguments, "--data", "rows.csv"]
        environment = os.environ | {"XDG_CACHE_HOME": str(cache)}
        return subprocess.run(
            command, cwd=folder, env=environment, check=True, stdout=subprocess.PIPE, text=True
        ).stdout

    manifest = folder / "ensemble.yaml"
    manifest.write_text(run("init", *MODEL_FILES, "--allow-pickle", "--labels", "churn", "--no-verify"))
    run("verify", manifest.name, "--write")
    return manifest.read_text()


def test_every_cell_verifies_itself_and_serves_the_libraries_results(
    machines: Machines, cluster: Cluster, served: Callable[..., Served], tmp_path: Path
) -> None:
    folder = machines.models.folder / "churn"
    folder.mkdir()
    expected = write_blend(folder)
    blend = served("churn", 1, devices={"kinds": ["CPU"], "max": 1})
    base = blend.manifest["spec"]["members"][0]["model"]["uri"].rpartition("/")[0]
    manifest = write_verified_manifest(folder, tmp_path).replace("file://./", f"{base}/churn/")
    spec = yaml.safe_load(manifest)["spec"]

    del blend.manifest["spec"]["combination"]
    blend.apply(**spec)
    blend.wait(seconds=600)

    url = cluster.url(blend.space.namespace, blend.name)
    records = pd.read_csv(folder / "rows.csv", dtype={"city": str}).to_json(orient="records")
    body = json.dumps({"instances": json.loads(records)}).encode()
    request = urllib.request.Request(f"{url}/v1/models/churn:predict", body, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request) as response:
        np.testing.assert_allclose(json.load(response)["predictions"], expected, atol=1e-6)
    with urllib.request.urlopen(f"{url}/v2/models/churn/stats") as response:
        cells = json.load(response)["model_stats"][0]["cells"]
    assert {cell["verification"] for cell in cells} == {"Verified"}
