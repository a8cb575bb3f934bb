"""The report of `evaluate` for a photo classifier with 1,000 classes, in a real browser."""

from __future__ import annotations

import csv
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import onnx
import pytest
import yaml
from PIL import ExifTags, Image

from support.browser import Browser, find_chromium
from support.fixed_profiles import pin_plan
from support.vision import declare_image

pytestmark = pytest.mark.browser

MARKUP = '"><img src=x>'
CLASSES = [f"{MARKUP} cat", "dog " + "o" * 200, *(f"breed {index}" for index in range(2, 1000))]
RIGHT_PHOTOS = 30
WORST = f"trip/{MARKUP}.jpg"
CLASSIFIER = """
<ir_version: 9, opset_import: ["" : 17]>
net (uint8[N, 8, 8, 3] image) => (float[N, 1000] logits)
<int64[1] red = {0}, float start = {0.0}, float end = {8000.0}, float step = {8.0}>
{
    pixels = Cast<to = 1>(image)
    means = ReduceMean<axes = [1, 2], keepdims = 0>(pixels)
    shade = Gather<axis = 1>(means, red)
    centres = Range(start, end, step)
    offsets = Sub(shade, centres)
    distances = Abs(offsets)
    logits = Neg(distances)
}"""
"""Class i has the red value 8 i."""


def write_photos(folder: Path) -> None:
    """Write photos with their labels. The first has no label, and the last two have wrong ones."""
    (folder / "photos/trip").mkdir(parents=True)
    labels = {"0-unlabelled.png": ""}
    Image.new("RGB", (8, 8)).save(folder / "photos/0-unlabelled.png")
    for index in range(RIGHT_PHOTOS):
        Image.new("RGB", (40, 30), (8 * index, 0, 0)).save(folder / f"photos/right-{index}.png")
        labels[f"right-{index}.png"] = CLASSES[index]
    Image.new("RGB", (40, 30), (8, 200, 0)).save(folder / "photos/slightly-wrong.png")
    labels["slightly-wrong.png"] = CLASSES[2]
    # This photo is stored sideways.
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    Image.new("RGB", (1600, 800), (160, 160, 160)).save(folder / "photos" / WORST, exif=exif)
    labels[WORST] = CLASSES[0]
    with (folder / "labels.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("file", "label"), *labels.items()])


def write_manifest(folder: Path) -> Path:
    model = folder / "net.onnx"
    onnx.save(onnx.parser.parse_model(CLASSIFIER), model)
    source = {"uri": model.as_uri(), "format": "ONNX", "sha256": sha256(model.read_bytes()).hexdigest()}
    output = {"name": "logits", "datatype": "FP32", "shape": [1000], "kind": "MultiClass", "predictions": "Logits"}
    spec = {
        "transforms": [{"type": "Photo"}],
        "members": [{"name": "net", "model": source}],
        "inputs": [declare_image(8, 8, 3)],
        "outputs": [output | {"classes": CLASSES}],
    }
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "pets"}}
    (folder / "pets.yaml").write_text(yaml.safe_dump(head | {"spec": spec}))
    return pin_plan(folder / "pets.yaml")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of `report.html` and `report.json`."""
    folder = tmp_path_factory.mktemp("report")
    write_photos(folder)
    command = [sys.executable, "-m", "ensemblectl", "evaluate", str(write_manifest(folder))]
    command += ["--data", "photos", "--labels", "labels.csv", "--html", "report.html", "-o", "json"]
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache")}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=folder, timeout=200)
    assert done.returncode == 0, done.stderr
    (folder / "report.json").write_text(done.stdout)
    return folder


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(find_chromium(), tmp_path_factory.mktemp("browser")) as opened:
        yield opened


def open_report(browser: Browser, folder: Path, width: int = 1000) -> str:
    browser.open(f"{(folder / 'report.html').as_uri()}?{width}", width)
    return browser.shows("Worst photos", "Calibration")


def read_all(browser: Browser, selector: str, expression: str) -> Any:
    return browser.run(f"Promise.all([...document.querySelectorAll('{selector}')].map(async x => {expression}))")


def test_json_names_the_worst_files_despite_a_skipped_row(folder: Path) -> None:
    report = json.loads((folder / "report.json").read_text())
    worst = [(entry["file"], entry["label"], entry["prediction"]) for entry in report["worstFiles"]]
    assert worst == [(WORST, [CLASSES[0]], [CLASSES[20]]), ("slightly-wrong.png", [CLASSES[2]], [CLASSES[1]])]
    assert [entry["name"] for entry in report["classes"]] == CLASSES[:RIGHT_PHOTOS]


def test_worst_photos_are_upright_thumbnails_whose_names_stay_text(browser: Browser, folder: Path) -> None:
    open_report(browser, folder)
    sizes = read_all(browser, "img", "(await x.decode(), [x.naturalWidth, x.naturalHeight])")
    assert sizes == [[96, 192], [40, 30]]
    caption = read_all(browser, "figcaption", "x.innerText")[0]
    assert caption.splitlines()[:3] == [WORST, f"label: {CLASSES[0]}", "prediction: breed 20"]


def test_worst_classes_are_shown_and_the_others_are_collapsed(browser: Browser, folder: Path) -> None:
    shown = open_report(browser, folder)
    assert "The 20 worst of 30 classes" in shown and "breed 29" not in shown
    first_row = read_all(browser, "tr:has(.name)", "[...x.cells].map(cell => cell.innerText)")[0]
    assert first_row == [CLASSES[0], "0.667", "1.000", "0.500", "2", "breed 20 (1)"]
    browser.run("document.querySelector('summary').click()")
    browser.shows("breed 29")


@pytest.mark.parametrize("width", [360, 1600])
def test_report_fits_the_window(browser: Browser, folder: Path, width: int) -> None:
    open_report(browser, folder, width)
    assert browser.run("document.documentElement.scrollWidth") <= width
    assert max(read_all(browser, "th:has(.name)", "x.offsetWidth")) < width / 2
