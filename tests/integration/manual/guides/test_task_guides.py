"""The guides on output kinds, and those on extending the server."""

from __future__ import annotations

import json
import tomllib

import numpy as np
import pytest

from support.manual import task_models
from support.manual.editing import read_listing
from support.manual.pages import Page
from support.manual.reader import Reader, find_output

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

TABLE_OF_SCORES = r"^Scores.*\n\n(.+\n)+"
WRITE_TRAINING_IMAGES = """
import sys, numpy
sys.path.append("examples/digits")
from digits import split_digits
training, _, _ = split_digits(seed=0)
numpy.savez("training.npz", image=training.pixels, digit=training.digits)
"""


def test_multi_class(digits: Reader) -> None:
    page = Page("docs/lifecycle/combine/classification.md")

    digits.type(page.find("ensemblectl init"))
    digits.type(page.find("ensemblectl up"))
    assert "seven" in digits.type(page.find("ensemblectl predict"))


def test_regression(reader: Reader) -> None:
    task_models.write_regressors(reader.folder)

    outputs = reader.follow(Page("docs/lifecycle/combine/regression.md"))

    combined, *members = json.loads(find_output(outputs, "diabetes:predict")).values()
    assert combined == pytest.approx(np.mean(members))
    low, median, high = json.loads(find_output(outputs, "interval:predict"))["predictions"][0]
    assert low < median < high


def test_uncertainty(reader: Reader) -> None:
    task_models.write_gaussian_networks(reader.folder)

    outputs = reader.follow(Page("docs/lifecycle/combine/uncertainty.md"))

    typical, unusual = map(json.loads, find_output(outputs, "curl").splitlines())
    assert unusual["disagreement.variance"] > 10 * typical["disagreement.variance"]


def test_segmentation(reader: Reader) -> None:
    task_models.write_segmenters(reader.folder)

    outputs = reader.follow(Page("docs/lifecycle/combine/segmentation.md"))

    mask = np.array([json.loads(line) for line in find_output(outputs, "curl").splitlines()])
    assert mask.shape == (8, 8)
    assert set(mask.flat) == {0, 1}


def test_embeddings(reader: Reader) -> None:
    task_models.write_encoders(reader.folder)

    outputs = reader.follow(Page("docs/lifecycle/combine/embeddings.md"))

    (vector,) = json.loads(find_output(outputs, "curl"))["predictions"]
    assert len(vector) == 4
    assert np.linalg.norm(vector) == pytest.approx(1)


def test_python_member(digits: Reader) -> None:
    page = Page("docs/lifecycle/extend/python-members.md")
    (digits.folder / "model.py").write_text(read_listing(page, "class Neighbors"))
    digits.run_cell(WRITE_TRAINING_IMAGES)

    outputs = digits.follow(page)

    assert "allowCode: true" in find_output(outputs, "grep")


def test_transform(reader: Reader) -> None:
    page = Page("docs/lifecycle/extend/transforms.md")
    (reader.folder / "clips.py").write_text(read_listing(page, "class Clips"))
    (reader.folder / "ensemble.yaml").write_text(read_listing(page, "InferenceEnsemble"))
    task_models.write_tone_detector(reader.folder / "fold-0.onnx")

    outputs = reader.follow(page)

    assert "0.98" in find_output(outputs, "Ensemble.load")


def test_plugin(digits: Reader) -> None:
    page = Page("docs/lifecycle/extend/write-a-plugin.md")
    # These are the files that pip would install, outside the tests' shared environment.
    packages = digits.folder / "packages"
    metadata = packages / "my_package-1.dist-info"
    metadata.mkdir(parents=True)
    (packages / "my_package.py").write_text(read_listing(page, "class Midrange"))
    rules = tomllib.loads(read_listing(page, "ensembles.rules"))["project"]["entry-points"]["ensembles.rules"]
    (metadata / "METADATA").write_text("Name: my_package\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(f"[ensembles.rules]\nMidrange = {rules['Midrange']}\n")
    digits.environment["PYTHONPATH"] = str(packages)

    digits.follow(page, keep={"evaluate": TABLE_OF_SCORES})

    assert "rule: Midrange" in (digits.folder / "ensemble.yaml").read_text()
