"""The folders that `save` wrote in release 0.6.0 still serve, and give the results of plain Python.

Their pickles and their generated `model.py` name classes of the runtime. `train.py` beside the folders shows
what was saved.
"""

from __future__ import annotations

import hashlib
import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml

from ensemble_operator.manifests.transforms import build_profile_request
from ensemble_runtime.commands.profiling.transforms import _read_stored_requests
from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
from ensemblectl.checking.verify.stored.saved import read_saved_results
from ensemblectl.util.manifests.files import read_manifest
from support.fixed_profiles import add_fixed_profiles
from support.main_job import Workspace, read_json

pytestmark = pytest.mark.timeout(900)
SAVED = Path(__file__).parents[1] / "unit" / "stored" / "f7ceee30" / "saved"
FOLDERS = ("batched", "records", "rule", "python-member")


def open_folder(programs: Path, name: str, tmp_path: Path) -> Workspace:
    """Copy a folder, and spare it profiling and autotuning."""
    folder = shutil.copytree(SAVED / name, tmp_path / name)
    manifest = folder / "ensemble.yaml"
    ensemble = yaml.safe_load(manifest.read_text())
    ensemble["spec"]["disableEngines"] = True
    manifest.write_text(yaml.safe_dump(ensemble))
    add_fixed_profiles(manifest)
    return Workspace(programs / "ensemblectl", folder)


@pytest.mark.parametrize("name", FOLDERS)
def test_new_records_get_the_results_of_plain_python(old_programs: Path, name: str, tmp_path: Path) -> None:
    records = json.loads((SAVED / "records.json").read_text())
    expected = json.loads((SAVED / name / "expected.json").read_text())

    with open_folder(old_programs, name, tmp_path).serve("ensemble.yaml") as url:
        response = read_json(f"{url}/v1/models/{name}:predict", {"instances": records})

    predictions = pd.DataFrame(response["predictions"])
    pd.testing.assert_frame_equal(predictions, pd.DataFrame(expected), rtol=1e-6)


@pytest.mark.parametrize("name", FOLDERS)
def test_stored_results_still_apply_and_match(old_programs: Path, name: str, tmp_path: Path) -> None:
    """Results whose fingerprint has changed would be ignored, and the folder would serve unverified."""
    verified = open_folder(old_programs, name, tmp_path).run("verify", "ensemble.yaml", "-o", "json")

    comparisons = json.loads(verified.stdout)["saved"]
    assert comparisons
    for comparison in comparisons:
        assert comparison["rows"] >= 40
        assert not comparison["isMismatch"]


def test_verify_finds_a_difference_from_the_stored_results(old_programs: Path, tmp_path: Path) -> None:
    """A replica cannot check these results, because they lack the values between the steps."""
    workspace = open_folder(old_programs, "rule", tmp_path)
    file = workspace.folder / "results.npz"
    old_digest = hashlib.sha256(file.read_bytes()).hexdigest()
    with np.load(file) as stored:
        doubled = {key: stored[key] * 2 if "/results/" in key else stored[key] for key in stored}
    np.savez(file, **doubled)
    manifest = workspace.folder / "ensemble.yaml"
    manifest.write_text(manifest.read_text().replace(old_digest, hashlib.sha256(file.read_bytes()).hexdigest()))

    verified = workspace.try_run("verify", "ensemble.yaml", "-o", "json")

    assert [comparison["isMismatch"] for comparison in json.loads(verified.stdout)["saved"]] == [True]


def test_stored_results_do_not_apply_to_other_weights(old_programs: Path, tmp_path: Path) -> None:
    manifest = open_folder(old_programs, "rule", tmp_path).folder / "ensemble.yaml"
    assert read_saved_results(read_manifest(manifest).ensemble.spec).is_current

    manifest.write_text(manifest.read_text().replace("weight: 3.0", "weight: 2.0"))

    assert not read_saved_results(read_manifest(manifest).ensemble.spec).is_current


def test_transforms_are_profiled_on_a_stored_record(old_programs: Path, tmp_path: Path) -> None:
    """The user's functions may fail on a synthetic one."""
    spec = read_manifest(open_folder(old_programs, "records", tmp_path).folder / "ensemble.yaml").ensemble.spec
    request = TransformProfileRequest.model_validate_json(json.dumps(build_profile_request(spec)))

    (first, *_), _ = _read_stored_requests(request, tmp_path / "cache")

    with np.load(SAVED / "records" / "results.npz") as stored:
        np.testing.assert_array_equal(first.inputs["numbers"], stored["0/inputs/numbers"])
