"""Runs the training jobs beside it, and tells the responses of their versions apart."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from support.main_job import run

_MANIFEST = "ensemble.yaml"
BROKEN_WEEK = 3


def train_week(folder: Path, name: str, week: int, **spec: Any) -> str:
    """Run `weekly_training.py` in a new process, and return the report of `save`."""
    script = Path(__file__).with_name("weekly_training.py")
    return run(sys.executable, "-P", script, folder, name, str(week), json.dumps(spec)).stdout


def read_week(folder: Path, week: int) -> dict[str, Any]:
    """Return the `records` that clients send, and their `scores` under one week's models."""
    return json.loads((folder / f"{week}.json").read_text())


class Trainings:
    """The saved versions of the ensemble `price`."""

    def __init__(self, folder: Path, versions: Sequence[str]) -> None:
        folder.mkdir(exist_ok=True)
        run(sys.executable, "-P", Path(__file__).with_name("retraining.py"), folder, *versions)
        self._folder = folder
        self._expected = {file.parent.name: json.loads(file.read_text()) for file in folder.glob("*/expected.json")}
        self.records = json.loads((folder / "records.json").read_text())

    def copy(self, version: str, destination: Path, **spec: Any) -> None:
        """Replace the files in a folder as `save` does, with the manifest last, and add fields to its spec."""
        source = self._folder / version / "price"
        manifest = yaml.safe_load((source / _MANIFEST).read_text())
        manifest["spec"] |= spec
        ignore = shutil.ignore_patterns(_MANIFEST)
        shutil.copytree(source, destination, ignore=ignore, copy_function=_replace_file, dirs_exist_ok=True)
        draft = destination / "draft.yaml"
        draft.write_text(yaml.safe_dump(manifest))
        draft.replace(destination / _MANIFEST)

    def identify(self, predictions: Sequence[dict[str, Any]]) -> str:
        """Return the faultless version whose plain Python gives these results for `records`, or else "none"."""
        prices = [result["price"] for result in predictions]
        bands = [result["band"] for result in predictions]
        for version, expected in self._expected.items():
            if bands == expected["band"] and np.allclose(prices, expected["price"], rtol=1e-6):
                return version
        return "none"


def _replace_file(source: str, destination: str) -> None:
    Path(shutil.copyfile(source, f"{destination}.new")).replace(destination)
