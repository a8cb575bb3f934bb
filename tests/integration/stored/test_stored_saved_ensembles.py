"""The folders that `save` wrote in release 0.6.0 still serve, and give the results of plain Python.

Their pickles and their generated `model.py` name classes of the runtime. The tests use only commands and HTTP, so they
must pass unchanged when code moves to other modules. `train.py` beside the folders shows what was saved.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

import pandas as pd
import pytest
import yaml

from support.fixed_profiles import add_fixed_profiles
from support.main_job import Workspace, read_json

pytestmark = pytest.mark.skipif(
    sys.version_info[:2] != (3, 11) and os.environ.get("CI") != "true",
    reason="pickled functions load only on the version of Python that saved them",
)
SAVED = Path(__file__).parents[2] / "unit" / "stored" / "f7ceee30" / "saved"
FOLDERS = ("batched", "records", "rule", "python-member")


def open_folder(name: str, tmp_path: Path) -> Workspace:
    """Copy a folder, and spare it profiling and autotuning."""
    folder = shutil.copytree(SAVED / name, tmp_path / name)
    manifest = folder / "ensemble.yaml"
    ensemble = yaml.safe_load(manifest.read_text())
    ensemble["spec"]["disableEngines"] = True
    manifest.write_text(yaml.safe_dump(ensemble))
    add_fixed_profiles(manifest)
    return Workspace(Path(sys.executable).with_name("ensemblectl"), folder)


@pytest.mark.parametrize("name", FOLDERS)
def test_new_records_get_the_results_of_plain_python(name: str, tmp_path: Path) -> None:
    records = json.loads((SAVED / "records.json").read_text())
    expected = json.loads((SAVED / name / "expected.json").read_text())

    with open_folder(name, tmp_path).serve("ensemble.yaml") as url:
        response = read_json(f"{url}/v1/models/{name}:predict", {"instances": records})

    predictions = pd.DataFrame(response["predictions"])
    pd.testing.assert_frame_equal(predictions, pd.DataFrame(expected), rtol=1e-6)


@pytest.mark.parametrize("name", FOLDERS)
def test_stored_results_still_apply_and_match(name: str, tmp_path: Path) -> None:
    """Results whose fingerprint has changed would be ignored, and the folder would serve unverified."""
    verified = open_folder(name, tmp_path).run("verify", "ensemble.yaml", "-o", "json")

    comparisons = json.loads(verified.stdout)["saved"]
    assert comparisons
    for comparison in comparisons:
        assert comparison["rows"] >= 40
        assert not comparison["isMismatch"]
