"""The ensembles that release a490328a imported, verified and scored still load, and give the same results.

Each folder has the manifest, the members' files, the samples of `verify --write`, and the output of `score`. The tests
use only commands, so they must pass unchanged when code moves to other modules.
"""

from __future__ import annotations

import json
import sys
import urllib.request
from pathlib import Path

import numpy as np
import pytest

from support.main_job import serve
from support.nnunet.folders import provide_nnunet
from support.nnunet.volumes import decode_volume
from support.stored_scores import assert_same_scores, copy_folder, resume_scoring

BIN = Path(sys.executable).parent


@pytest.fixture(autouse=True)
def _use_empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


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
