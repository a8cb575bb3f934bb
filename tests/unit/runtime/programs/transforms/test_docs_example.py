"""The class and the manifest of the how-to guide work together."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.programs.transforms.base import InvalidItemError
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from support.manual.editing import read_listing
from support.manual.pages import Page

GUIDE = Page("docs/lifecycle/extend/transforms.md")


def test_the_example_finds_the_highest_score_of_any_clip(tmp_path: Path) -> None:
    (tmp_path / "clips.py").write_text(read_listing(GUIDE, "class Clips"))
    spec = load_manifest(read_listing(GUIDE, "InferenceEnsemble"), folder=str(tmp_path)).ensemble.spec
    chain = load_chain(spec, fetch_transform_files(spec, tmp_path / "cache"))

    def predict(rows: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        return {"scores": rows["clip"][:, [0, 1, -1]]}

    recording = np.arange(3500, dtype=np.float32)
    assert chain.run({"recording": recording}, predict)["scores"].tolist() == [2500, 2501, 3499]
    with pytest.raises(InvalidItemError, match="recording"):
        chain.run({"recording": recording[:10]}, predict)
