"""Resumes the runs of `score` that release a490328a has stored."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pandas as pd

from support.main_job import run
from support.nnunet.folders import ONE_THREAD

RELEASE = Path(__file__).parents[1] / "unit" / "stored" / "a490328a"
WRITTEN_AT = 1_790_000_000
"""The modification time of the data when it was scored, which git does not keep."""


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
