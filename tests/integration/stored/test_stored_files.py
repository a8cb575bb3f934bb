"""The pushed files, item logs and partial samples that release 0.5.0 wrote still open completely."""

from __future__ import annotations

import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from ensemble_runtime.checks.samples import read_samples
from support import stores
from support.main_job import Workspace, read_cells

RELEASE = Path(__file__).parents[2] / "unit" / "stored" / "5f9acb54"


def open_folder(name: str, tmp_path: Path) -> Workspace:
    return Workspace(Path(sys.executable).with_name("ensemblectl"), shutil.copytree(RELEASE / name, tmp_path / name))


def assert_verified(workspace: Workspace, manifest: str, name: str) -> None:
    with workspace.serve(manifest) as url:
        assert [cell["verification"] for cell in read_cells(url, name)] == ["Verified", "Verified"]


def test_cells_reproduce_partial_samples(tmp_path: Path) -> None:
    (batch,) = read_samples(RELEASE / "maps" / "ensemble.samples.npz").batches
    assert batch.full_shapes == {"y": (2900, 2901)}

    assert_verified(open_folder("maps", tmp_path), "ensemble.yaml", "maps")


def test_item_log_gives_the_same_evaluation_and_its_photos_the_same_results(tmp_path: Path) -> None:
    workspace = open_folder("photos", tmp_path)
    released = json.loads((workspace.folder / "evaluation.json").read_text())
    evaluate = ("evaluate", "logged.yaml", "--log", "predictions", "--labels", "labels.csv", "-o", "json")

    logged = json.loads(workspace.run(*evaluate).stdout)
    repeated = json.loads(workspace.run(*evaluate, "--baseline", "logged.yaml", "--profiles", "profiles.yaml").stdout)

    assert logged.keys() == released.keys()
    for report in (logged, repeated):
        assert report["rows"] == 3
        assert report["ensemble"]["metrics"] == pytest.approx(released["ensemble"]["metrics"], rel=1e-4)


@pytest.mark.extended
@pytest.mark.parametrize("scheme", ["s3", "oci"])
def test_pushed_files_serve_and_are_not_uploaded_again(
    scheme: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    workspace = open_folder("photos", tmp_path)
    shutil.unpack_archive(RELEASE / "pushed" / "registry.tar.gz", tmp_path)
    with (stores.run_s3 if scheme == "s3" else stores.run_registry)(tmp_path) as store:
        if scheme == "s3":
            stores.connect_s3(store).put(str(RELEASE / "pushed" / "bucket" / "pets"), "models/pets", recursive=True)
        for name, value in store.environment.items():
            monkeypatch.setenv(name, value)
        released = re.sub(r"127\.0\.0\.1:\d+", store.host, (RELEASE / "pushed" / f"{scheme}.yaml").read_text())
        profiles = (workspace.folder / "profiles.yaml").read_text()
        (workspace.folder / "pushed.yaml").write_text(f"{released}---\n{profiles}")

        assert_verified(workspace, "pushed.yaml", "pets")
        pushed = workspace.run("push", "ensemble.yaml", f"{store.uri}/pets", "--secret", "reader")

    assert "uploaded 0 of 4 files" in pushed.stderr
    assert pushed.stdout == released
