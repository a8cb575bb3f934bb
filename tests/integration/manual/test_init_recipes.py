"""Follows the tutorials that start from model files."""

from __future__ import annotations

import json
import re
import sys

import numpy as np
import pytest

from support.autogluon_predictors import provide_autogluon
from support.manual.pages import Page
from support.manual.reader import Reader, find_output
from support.nnunet.folders import ONE_THREAD, provide_nnunet
from support.nnunet.volumes import decode_volume

pytestmark = pytest.mark.timeout(1800)
TABLE_OF_SCORES = r"^Scores.*\n\n(.+\n)+"


@pytest.mark.slow
def test_model_files_tutorial(reader: Reader) -> None:
    printed = reader.follow(Page("docs/start/model-files.md"))
    predicted = np.load(reader.folder / "predictions.npz")["probabilities"].argmax(axis=1)
    assert (predicted == np.load(reader.folder / "held-out.npz")["digit"]).mean() > 0.95
    assert "bottleneck" in find_output(printed, "ensemblectl plan")


@pytest.mark.slow
def test_tabular_blend_tutorial(reader: Reader) -> None:
    printed = reader.follow(Page("docs/recipes/tabular-blend.md"), keep={"ensemblectl evaluate": TABLE_OF_SCORES})
    assert "it matches --expected" in find_output(printed, "--expected")
    assert {"xgb", "lgb", "cat", "net"} <= set(re.findall(r"\w+", find_output(printed, "evaluate")))
    (command,) = (command for command in printed if "evaluate" in command)
    report = json.loads(reader.run(f"{command} -o json 2> log"))
    assert report["ensemble"]["score"] > max(member["score"] for member in report["members"]) + 0.004


@pytest.mark.slow
def test_autogluon_tutorial(reader: Reader) -> None:
    reader.activate(provide_autogluon())
    printed = reader.follow(Page("docs/recipes/autogluon.md"))
    assert re.search(r"(\d+) of \1 members match AutoGluon", find_output(printed, "ensemblectl verify"))
    assert "accuracy" in find_output(printed, "evaluate")
    assert len((reader.folder / "predictions.csv").read_text().splitlines()) == 301


@pytest.mark.hub
def test_hugging_face_tutorial(reader: Reader) -> None:
    reader.environment["VIRTUAL_ENV"] = sys.prefix
    printed = reader.follow(Page("docs/recipes/hugging-face.md"))
    assert re.search(r"china\.jpg.*(palace|monastery|stupa).*flower\.jpg", find_output(printed, "--data photos/"), re.S)


@pytest.mark.slow
def test_nnunet_tutorial(reader: Reader) -> None:
    reader.environment.update(ONE_THREAD)
    reader.activate(provide_nnunet())
    printed = reader.follow(Page("docs/recipes/nnunet.md"))
    requested = decode_volume((reader.folder / "mask.nii.gz").read_bytes()).voxels
    scored = decode_volume((reader.folder / "masks" / "scan_0.nii.gz").read_bytes()).voxels
    assert set(np.unique(requested)) == {0, 1, 2}
    assert np.mean(requested == scored) >= 0.9999
    assert "nnUNetPredictor" in find_output(printed, "verify")
    assert re.search(r"Dice *\n.*against *\n.*labels", find_output(printed, "--labels"))  # the heading is wrapped
