"""The guides whose commands start the countries ensemble themselves."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from support.manual.editing import apply_listing
from support.manual.pages import Page
from support.manual.reader import Reader

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def test_examples(countries: Reader, digits_folder: Path) -> None:
    """The fixtures run the other steps of this page."""
    page = Page("docs/lifecycle/examples.md")

    assert "long_life" in countries.type(page.find("new.csv"))
    assert len(list(digits_folder.glob("*.onnx"))) == 5


def test_tree_models(countries: Reader) -> None:
    page = Page("docs/lifecycle/import/tree-models.md")

    assert "4 of 4" in countries.type(page.find("ensemblectl init"))
    assert "columnTypes" in countries.type(page.find("sed"))


def test_verify(countries: Reader) -> None:
    page = Page("docs/lifecycle/verify/verify.md")

    assert "4 of 4" in countries.type(page.find("--verbose"))
    countries.type(page.find("notebook-weighted.csv"), exit_code=79, keep=r"^\(ensemble\):[\s\S]*")
    countries.type(page.find("--write"))
    assert "ensemble.samples.npz" in (countries.folder / "ensemble.yaml").read_text()


def test_score(countries: Reader) -> None:
    page = Page("docs/lifecycle/serve/score-a-dataset.md")

    countries.type(page.find("Atlantis"))
    countries.type(page.find("ensemblectl score"), exit_code=3)
    assert "India 2007" in countries.type(page.find("read_parquet"))
    assert json.loads((countries.folder / "scores/_SUCCESS").read_text())["badRows"] == 1
    assert "income" in json.loads(countries.type(page.find("_errors")))["reason"]


def test_prediction_log(countries: Reader) -> None:
    page = Page("docs/lifecycle/monitor/log-predictions.md")
    apply_listing(countries, page, "predictionLog")

    countries.type(page.find("ensemblectl up"))
    countries.type(page.find("ensemblectl predict"))
    countries.stop()
    assert "output_probabilities@xgb" in countries.type(page.find("read_parquet"))
    countries.type(page.find("outcomes"))
    assert "564 rows" in countries.type(page.find("--write"), keep=r"\A[\s\S]*?^ xgb .*|^the weights")
    countries.type(page.find("ensemblectl init"))
    assert "agree" in countries.type(page.find("--baseline"), keep=r"^Compared with.*\n.*")


def test_engines(countries: Reader) -> None:
    page = Page("docs/lifecycle/optimize/engines.md")
    read_statistics = "curl -s http://127.0.0.1:8000/v2/models/stats"

    countries.type(page.find("ensemblectl up"))
    countries.server.wait_until(lambda: '"tuning"' not in countries.run(read_statistics))
    assert "trees." in countries.type(page.find("/metrics"))
    countries.stop()
    assert "trees.cpu" in countries.type(page.find("doctor"), keep=r" xgb on [\s\S]*")
