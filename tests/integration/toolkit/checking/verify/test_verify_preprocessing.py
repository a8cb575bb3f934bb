"""After a mismatch with `--expected`, `verify` names the preprocessing of photos that the user's notebook had."""

from __future__ import annotations

import math
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import yaml
from PIL import Image
from scipy.special import softmax

from ensemblectl.checking.verify.photos import alternatives
from ensemblectl.checking.verify.rows import RowSource
from ensemblectl.checking.verify.run import VerifyOptions, verify_manifest
from ensemblectl.data.inputs import DataOptions

Preprocess = Callable[[Path, int], Any]


@pytest.fixture(autouse=True)
def _work_without_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(alternatives, "_MAX_SECONDS", math.inf)


def write_notebook_results(
    preprocess: Preprocess, sides: tuple[int, ...] = (14,), directions: tuple[int, ...] = (1,)
) -> None:
    """Write photos, a linear classifier for each side, and their mean probabilities."""
    random = np.random.default_rng(0)
    Path("photos").mkdir()
    Path("models").mkdir()
    photos = [Path(f"photos/{index}.png") for index in range(3)]
    for path, shape in zip(photos, ((40, 61, 3), (57, 33, 3), (35, 50, 3)), strict=True):
        Image.fromarray(random.integers(0, 256, shape, np.uint8)).save(path)
    probabilities = []
    for side in sides:
        weights = random.normal(0, 0.05, (3 * side * side, 4)).astype(np.float32)
        model = onnx.parser.parse_model(
            f'<ir_version: 8, opset_import: ["" : 17]> net (float[N,3,{side},{side}] x) => (float[N,4] logits)'
            "{ flat = Flatten(x) logits = MatMul(flat, weights) }"
        )
        model.graph.initializer.append(onnx.numpy_helper.from_array(weights, "weights"))
        onnx.save(model, f"models/net{side}.onnx")
        for direction in directions:
            rows = np.array([preprocess(path, side)[:, ::direction].transpose(2, 0, 1).ravel() for path in photos])
            probabilities.append(softmax(rows @ weights, axis=1))
    np.savez("expected.npz", logits=np.mean(probabilities, axis=0))


def init(*options: str) -> Any:
    command = [sys.executable, "-m", "ensemblectl", "init", "models", "--task", "multi-class", *options]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return yaml.safe_load(done.stdout)


def verify(manifest: Any) -> Any:
    file = Path("ensemble.yaml")
    file.write_text(yaml.safe_dump(manifest))
    source = RowSource(Path("photos"), DataOptions(), 8)
    return verify_manifest(file, VerifyOptions(source, "expected.npz", None, write=False)).report


def read_options(cause: str) -> Any:
    return yaml.safe_load(re.search(r"`options: (.*)`", cause)[1])


def read_with_opencv(path: Path, side: int) -> Any:
    import cv2

    return (cv2.resize(cv2.imread(str(path)), (side, side)) / 255 - (0.485, 0.456, 0.406)) / (0.229, 0.224, 0.225)


def crop_with_torchvision(path: Path, side: int) -> Any:
    from torchvision.transforms import functional

    with Image.open(path) as image:
        resized = functional.resize(image, side * 8 // 7, functional.InterpolationMode.BICUBIC)
    return np.asarray(functional.center_crop(resized, side)) / 255


def test_interpolation_channel_order_and_normalization_are_found_together() -> None:
    write_notebook_results(read_with_opencv)
    report = verify(init("--image", "any", "--normalize", "0-1"))
    assert report.is_mismatch and "--normalize imagenet" in report.expected_cause
    assert read_options(report.expected_cause) == {"resize": [{"interpolation": "OpenCVLinear"}], "channelOrder": "BGR"}


@pytest.mark.slow
def test_suggested_flips_pass_verification() -> None:
    def read(path: Path, side: int) -> Any:
        with Image.open(path) as image:
            return np.asarray(image.resize((side, side), Image.Resampling.BILINEAR)) / 255

    write_notebook_results(read, directions=(1, -1))
    manifest = init("--image", "any", "--normalize", "0-1")
    assert "{type: Flips}" in verify(manifest).expected_cause
    manifest["spec"]["transforms"].append({"type": "Flips"})
    assert not verify(manifest).is_mismatch


@pytest.mark.slow
def test_suggested_crops_of_two_sizes_pass_verification() -> None:
    write_notebook_results(crop_with_torchvision, (14, 21))
    manifest = init("--image", "any", "--normalize", "0-1")
    manifest["spec"]["transforms"][0]["options"] = read_options(verify(manifest).expected_cause)
    assert not verify(manifest).is_mismatch


@pytest.mark.slow
def test_suggested_range_of_a_float_input_passes_verification() -> None:
    write_notebook_results(read_with_opencv)
    manifest = init()
    photo = {"type": "Photo", "options": {"pixels": "0-1"}}
    manifest["spec"]["transforms"] = [photo]
    photo["options"] = read_options(verify(manifest).expected_cause)
    assert not verify(manifest).is_mismatch


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "message"), [(0, "not all were tried"), (math.inf, "none of the usual")])
def test_alternative_that_matches_only_some_photos_is_not_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], seconds: float, message: str
) -> None:
    monkeypatch.setattr(alternatives, "_MAX_SECONDS", seconds)
    write_notebook_results(lambda path, side: read_with_opencv(path, side) * (path.stem != "2"))
    report = verify(init("--image", "any", "--normalize", "imagenet"))
    assert report.is_mismatch and report.expected_cause is None
    assert message in capsys.readouterr().err
