"""Real exports of Ultralytics, served with the manifest of `init --strict`, give Ultralytics' own results.

The models are tiny, and briefly trained on synthetic shapes.
"""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.request
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas
import pytest

from ensemble_runtime.errors import ModelInvalidError, VerificationError
from support.detections import fuse_with_reference
from support.fixed_profiles import OPENVINO, pin_plan
from support.main_job import assert_engine_serves, serve
from support.yolo.local import generate_spec, load_ensemble
from support.yolo.models import provide_exports, provide_folds

pytestmark = pytest.mark.timeout(900)

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
FOLDS = ["fold0.onnx", "fold1.onnx", "fold2.onnx"]
LONGEST_SIDE = 1920


@pytest.fixture(scope="module")
def exports() -> Path:
    return provide_exports()


def read_expected(exports: Path, files: Sequence[str]) -> dict[Path, list[np.ndarray]]:
    """Return Ultralytics' result of each file, by photo."""
    results = json.loads((exports / "expected.json").read_text())
    photos = sorted((exports / "photos").iterdir())
    return {photo: [np.array(results[file][photo.name]) for file in files] for photo in photos}


def combine_boxes(members: Sequence[np.ndarray]) -> np.ndarray:
    """Return a single member's boxes, or their fusion by ensemble-boxes. Boxes in the padding have no area."""
    lists = [boxes.reshape(-1, 6) for boxes in members]
    visible = [boxes[(boxes[:, 2:4] > boxes[:, :2]).all(axis=1)] for boxes in lists]
    return visible[0] if len(visible) == 1 else fuse_with_reference(visible, size=LONGEST_SIDE)


def assert_within_one_pixel(padded: np.ndarray, expected: np.ndarray, score_tolerance: float = 1e-3) -> None:
    found = padded[padded[:, 4] > 0]
    assert len(found) == len(expected) > 0
    distances = np.abs(found[:, None] - expected[None]) / [1, 1, 1, 1, score_tolerance, 0.5]
    nearest = distances.max(axis=2)
    assert nearest.min(axis=0).max() <= 1
    assert nearest.min(axis=1).max() <= 1


def assert_served_boxes_match(manifest: Path, exports: Path, files: Sequence[str], engine: str | None = None) -> None:
    with serve(ENSEMBLECTL, manifest) as url:
        for photo, members in read_expected(exports, files).items():
            with urllib.request.urlopen(f"{url}/v2/models/yolo/infer", photo.read_bytes()) as response:
                (output,) = json.load(response)["outputs"]
            assert_within_one_pixel(np.reshape(output["data"], (-1, 6)), combine_boxes(members))
        if engine is not None:
            assert_engine_serves(url, "yolo", engine)


@pytest.fixture(autouse=True)
def empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.mark.extended
@pytest.mark.readme("docs/lifecycle/import/yolo.md")
def test_served_folds_match_ultralytics(tmp_path: Path) -> None:
    folds = provide_folds()
    generate_spec(tmp_path, *(folds / file for file in FOLDS))
    assert_served_boxes_match(pin_plan(tmp_path / "ensemble.yaml", engine=OPENVINO), folds, FOLDS, OPENVINO)


@pytest.mark.slow
@pytest.mark.parametrize("file", ["fold1.onnx", "dynamic.onnx"])
def test_served_detector_matches_ultralytics(exports: Path, tmp_path: Path, file: str) -> None:
    generate_spec(tmp_path, exports / file)
    assert_served_boxes_match(tmp_path / "ensemble.yaml", exports, [file])


@pytest.mark.slow
def test_evaluate_compares_subsets_of_folds(exports: Path, tmp_path: Path) -> None:
    generate_spec(tmp_path, *(exports / file for file in FOLDS))
    data = ["--data", exports / "photos", "--labels", exports / "labels"]
    command = [ENSEMBLECTL, "evaluate", tmp_path / "ensemble.yaml", *data]
    report = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert "mAP" in report
    assert "No subsets" not in report


@pytest.mark.slow
def test_score_writes_the_boxes_of_each_photo(exports: Path, tmp_path: Path) -> None:
    generate_spec(tmp_path, *(exports / file for file in FOLDS))
    command = [ENSEMBLECTL, "score", "ensemble.yaml", "--data", exports / "photos", "--out", "boxes"]
    subprocess.run(command, cwd=tmp_path, check=True)
    scored = pandas.read_parquet(tmp_path / "boxes").set_index("file")["output0"]
    for photo, members in read_expected(exports, FOLDS).items():
        assert_within_one_pixel(np.stack(scored[photo.name]), combine_boxes(members))


@pytest.mark.slow
def test_verify_finds_the_one_photo_whose_boxes_differ(exports: Path, tmp_path: Path) -> None:
    generate_spec(tmp_path, *(exports / file for file in FOLDS))
    results = read_expected(exports, FOLDS)
    expected = np.zeros((len(results), 20, 6))
    for rows, members in zip(expected, results.values(), strict=True):
        boxes = combine_boxes(members)
        rows[: len(boxes)] = boxes[::-1]
    expected[0, 0, 5] += 1
    np.savez(tmp_path / "expected.npz", output0=expected, filename=[photo.name for photo in results])

    command = [ENSEMBLECTL, "verify", "ensemble.yaml", "--data", exports / "photos", "--expected", "expected.npz"]
    verified = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
    report = " ".join(verified.stdout.split())
    assert verified.returncode == VerificationError.exit_code
    assert "in 1 of 4 rows (1920x1080.jpg)" in report
    assert "install the package ultralytics" in report


@pytest.mark.slow
@pytest.mark.parametrize(
    "files",
    [
        ["wide.onnx"],
        ["nms.onnx"],
        ["nms-dynamic.onnx"],
        ["end-to-end.onnx"],
        ["half.onnx"],
        ["script.torchscript"],
        ["fold0.onnx", "large.onnx", "wide.onnx", "dynamic.onnx", "end-to-end.onnx"],
    ],
    ids="+".join,
)
def test_boxes_match(exports: Path, tmp_path: Path, files: list[str]) -> None:
    predict = load_ensemble(generate_spec(tmp_path, *(exports / file for file in files)))
    for photo, members in read_expected(exports, files).items():
        (boxes,) = predict(np.fromfile(photo, np.uint8)).values()
        assert_within_one_pixel(boxes, combine_boxes(members))


@pytest.mark.slow
@pytest.mark.parametrize(
    "files",
    [["classify0.onnx"], ["classify0.onnx", "classify1.onnx", "classify-dynamic.onnx", "classify-wide.onnx"]],
    ids="+".join,
)
def test_probabilities_match(exports: Path, tmp_path: Path, files: list[str]) -> None:
    spec = generate_spec(tmp_path, *(exports / file for file in files))
    assert spec.outputs[0].classes == ("red box", "green disc", "blue box")
    predict = load_ensemble(spec)
    for photo, members in read_expected(exports, files).items():
        found = predict(np.fromfile(photo, np.uint8))["output0"]
        assert found.max() < 0.99
        np.testing.assert_allclose(found, np.mean(members, axis=0), atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "name"),
    [("obb", "rotated boxes"), ("pose", "poses"), ("segment", "instance masks"), ("queries", "RT-DETR")],
)
def test_unsupported_export_is_rejected_by_name(exports: Path, tmp_path: Path, file: str, name: str) -> None:
    with pytest.raises(ModelInvalidError, match=name):
        generate_spec(tmp_path, exports / "fold0.onnx", exports / f"{file}.onnx", strict=False)
