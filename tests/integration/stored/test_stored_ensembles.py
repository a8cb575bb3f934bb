"""The ensembles that release a490328a imported, verified and scored still load, and give the same results.

Each folder has the manifest, the members' files, the samples of `verify --write`, and the output of `score`. The tests
use only commands, so they must pass unchanged when code moves to other modules.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import urllib.request
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from support.autogluon_predictors import provide_autogluon
from support.main_job import run, serve
from support.nnunet.folders import ONE_THREAD, provide_nnunet
from support.nnunet.volumes import decode_volume

RELEASE = Path(__file__).parents[2] / "unit" / "stored" / "a490328a"
WRITTEN_AT = 1_790_000_000
"""The modification time of the data when it was scored, which git does not keep."""
BIN = Path(sys.executable).parent


@pytest.fixture(autouse=True)
def _use_empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def copy_folder(name: str, tmp_path: Path) -> Path:
    folder = Path(shutil.copytree(RELEASE / name, tmp_path / name))
    for file in folder.rglob("*"):
        os.utime(file, (WRITTEN_AT, WRITTEN_AT))
    return folder


def resume_scoring(environment: Path, folder: Path, lost_files: list[str], *options: str) -> dict[str, Any]:
    """Delete files of the stored output, let `score` compute them again, and return its summary.

    The command fails if the output belongs to another run, or if a member does not reproduce its samples.
    """
    for name in ("_SUCCESS", *lost_files):
        (folder / "scores" / name).unlink()

    arguments = ["ensemble.yaml", "--profiles", "profiles.yaml", "--out", "scores", "-o", "json", *options]
    scored = run(environment / "ensemblectl", "score", *arguments, cwd=folder, env=os.environ | ONE_THREAD)

    assert "unverified" not in scored.stderr
    return json.loads(scored.stdout)


def assert_same_scores(folder: Path) -> None:
    scores = pd.read_parquet(folder / "scores")
    released = pd.read_parquet(RELEASE / folder.name / "scores")
    pd.testing.assert_frame_equal(scores, released, check_exact=False, atol=1e-5, rtol=0)


def test_cells_reproduce_the_stored_samples(tmp_path: Path) -> None:
    folder = copy_folder("photos", tmp_path)

    with (
        serve(BIN / "ensemblectl", "ensemble.yaml", "--profiles", "profiles.yaml", cwd=folder) as url,
        urllib.request.urlopen(f"{url}/v2/models/pets/stats") as response,
    ):
        (statistics,) = json.load(response)["model_stats"]

    assert [cell["verification"] for cell in statistics["cells"]] == ["Verified", "Verified"]


def test_built_in_and_custom_transforms_give_the_same_scores(tmp_path: Path) -> None:
    folder = copy_folder("photos", tmp_path)

    summary = resume_scoring(BIN, folder, ["part-000000.parquet"], "--data", "photos")

    assert (summary["rows"], summary["resumedRows"]) == (3, 0)
    assert_same_scores(folder)


@pytest.mark.extended
@pytest.mark.image_python  # AutoGluon loads its objects only on the version of Python that trained them
def test_imported_autogluon_predictor_gives_the_same_scores(tmp_path: Path) -> None:
    """The stack has two levels, a fold on each fast path, and folds that run AutoGluon's own code."""
    folder = copy_folder("autogluon", tmp_path)

    summary = resume_scoring(provide_autogluon(), folder, ["part-000000.parquet"], "--data", "rows.csv", "--members")

    assert (summary["rows"], summary["resumedRows"]) == (12, 0)
    assert_same_scores(folder)


@pytest.mark.extended
def test_imported_nnunet_folder_gives_the_same_mask(tmp_path: Path) -> None:
    """The scan is rotated and resampled, and the folder has postprocessing."""
    folder = copy_folder("nnunet", tmp_path)
    mask_file = folder / "scores" / "scan_1.nii.gz"
    released = decode_volume(mask_file.read_bytes())

    summary = resume_scoring(provide_nnunet(), folder, [mask_file.name], "--data", "scans")

    assert (summary["rows"], summary["resumedRows"]) == (2, 1)
    mask = decode_volume(mask_file.read_bytes())
    assert mask.geometry == released.geometry
    # Rounding differs between CPUs, and can move a voxel on a border. `verify` allows ten too.
    assert np.count_nonzero(mask.voxels != released.voxels) <= 10
