"""Letterboxing fits a photo into each input, and returns boxes and masks in the pixels of the photo."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config.transforms.letterbox import Canvas
from ensemble_runtime.data.vision.linear_resize import resize_linear
from ensemble_runtime.data.vision.padded_image import PaddedImage
from ensemble_runtime.programs.transforms.base import ItemTooLargeError
from ensemble_runtime.programs.transforms.vision.letterbox import fit_photo
from support.vision import BOXES, SCORES, build_chain, declare_image, declare_mask, detect_colors
from support.yolo.local import load_ensemble
from support.yolo.red_box import SCORE, draw_red_box, save_detector, save_segmenter

SIDES = st.integers(1, 200)
SIZES = [(64, 64), (96, 128)]
PHOTOS = [(400, 200, (100, 50, 300, 150)), (150, 500, (0, 100, 100, 500)), (40, 30, (10, 5, 40, 20))]
RAW_BOXES = {**BOXES, "name": "output0", "detection": {"layout": "YOLOv8"}}


@given(SIDES, SIDES, SIDES, SIDES)
def test_resize_is_bilinear_without_antialiasing(old_height: int, old_width: int, height: int, width: int) -> None:
    image = np.random.default_rng(0).integers(0, 256, (old_height, old_width, 3), np.uint8)
    planes = torch.tensor(image).permute(2, 0, 1)[None].double()
    expected = torch.nn.functional.interpolate(planes, (height, width), mode="bilinear")[0].permute(1, 2, 0)
    np.testing.assert_allclose(resize_linear(image, height, width), expected.numpy(), atol=1)


@given(st.integers(1, 65535), st.integers(1, 65535), st.sampled_from(SIZES), st.sampled_from([None, 32]))
def test_photo_is_centered_and_undistorted(height: int, width: int, size: tuple[int, int], stride: int | None) -> None:
    image = fit_photo(height, width, Canvas(size=size, stride=stride))
    assert image.photo_height == size[0] or image.photo_width == size[1]
    assert abs(image.photo_height * width - image.photo_width * height) <= max(height, width)
    left, top, right, bottom = image.padding
    assert min(left, top) >= 0
    assert {right - left, bottom - top} <= {0, 1}
    assert PaddedImage.from_padding(image.height, image.width, image.padding) == image
    if stride is None:
        assert (image.height, image.width) == size
    else:
        assert image.height % stride == image.width % stride == 0
        assert max(left + right, top + bottom) < stride


def test_float_input_has_channels_first_and_gray_borders() -> None:
    chain = build_chain({"Letterbox": {}}, [declare_image(3, 8, 8, datatype="FP32")], [SCORES])
    seen = []

    def predict(rows: Any) -> Any:
        seen.append(rows["image"][0])
        return {"scores": np.ones((1, 3), np.float32)}

    chain.run({"image": draw_red_box(8, 4, (0, 0, 8, 4))}, predict)
    expected = np.full((3, 8, 8), 114 / 255)
    expected[:, 2:6] = [[[1]], [[0]], [[0]]]
    np.testing.assert_allclose(seen[0], expected, atol=1e-6)


@pytest.mark.parametrize("transforms", [["Letterbox"], ["Photo", "Letterbox", "Flips"], ["Flips", "Letterbox"]])
def test_boxes_are_in_the_pixels_of_the_photo(transforms: list[str]) -> None:
    chain = build_chain({name: {} for name in transforms}, [declare_image(100, 100, 3)], [BOXES])
    boxes = chain.run({"image": draw_red_box(200, 400, (20, 100, 120, 300))}, detect_colors)["boxes"]
    np.testing.assert_allclose(boxes[0], [20, 100, 120, 300, 0.9, 0], atol=1e-3)
    assert not boxes[1:].any()


def declare_ensemble(files: Sequence[Path], outputs: Sequence[Any], *, padding: bool = True) -> dict[str, Any]:
    """Return a spec whose members have the input sizes `SIZES`."""
    inputs = []
    members = []
    for index, file in enumerate(files):
        name = f"image{index}"
        inputs.append(declare_image(3, *SIZES[index], name=name, datatype="FP32"))
        if padding:
            inputs.append({"name": f"padding{index}", "datatype": "INT32", "shape": [4], "paddingOf": name})
        members.append({"name": f"net{index}", "model": {"uri": file.as_uri(), "format": "ONNX"}, "columns": [name]})
    transforms = [{"type": "Photo"}, {"type": "Letterbox"}]
    return {"transforms": transforms, "inputs": inputs, "outputs": outputs, "members": members}


def test_boxes_of_two_input_sizes_fuse_into_one(tmp_path: Path) -> None:
    files = [save_detector(tmp_path / f"{size[0]}.onnx", size) for size in SIZES]
    predict = load_ensemble(EnsembleSpec.model_validate(declare_ensemble(files, [RAW_BOXES])))
    for width, height, box in PHOTOS:
        boxes = predict(draw_red_box(width, height, box))["output0"]
        np.testing.assert_allclose(boxes[0, :4], box, atol=max(width, height) / 128)
        assert boxes[0, 4] == pytest.approx(SCORE)  # it would be halved if only one member had found the box
        assert not boxes[1:].any()


@pytest.mark.parametrize("count", [1, 2])
def test_masks_cover_the_photo(tmp_path: Path, count: int) -> None:
    files = [save_segmenter(tmp_path / f"{size[0]}.onnx", size) for size in SIZES[:count]]
    spec = declare_ensemble(files, declare_mask(2, 64, 64), padding=count > 1)
    predict = load_ensemble(EnsembleSpec.model_validate(spec))
    for width, height, box in PHOTOS:
        photo = draw_red_box(width, height, box)
        results = predict(photo, ["mask", "probabilities"])
        assert results["probabilities"].shape == (2, height, width)
        assert np.mean(results["mask"] == (photo[..., 0] > 0)) > 0.97
        np.testing.assert_array_equal(predict(photo)["mask"], results["probabilities"].argmax(axis=0))


def test_masks_beyond_the_limit_are_rejected() -> None:
    chain = build_chain({"Letterbox": {"maxOutputElements": 99}}, [declare_image(8, 8, 3)], declare_mask(2, 8, 8))
    with pytest.raises(ItemTooLargeError, match="maxOutputElements"):
        chain.start({"image": np.zeros((10, 10, 3), np.uint8)})


def without_padding(spec: dict[str, Any]) -> None:
    del spec["inputs"][1::2]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (without_padding, "different inputs.*paddingOf"),
        (lambda spec: spec["members"][1].pop("columns"), "exactly one of the padded inputs"),
        (lambda spec: spec["transforms"].append({"type": "Flips"}), "got Flips, expected Letterbox last"),
        (lambda spec: spec["inputs"][1].update(shape=[2]), r"expected INT32 \[4\]"),
        (lambda spec: spec["inputs"][1].update(paddingOf="other"), "got 'other'"),
        (lambda spec: spec["inputs"][0].update(shape=[3, -1, -1]), "variableInputs"),
        (lambda spec: spec["inputs"][0].update(shape=[1, 64, 64]), "3 channels"),
        (lambda spec: spec.update(outputs=declare_mask(2, -1, -1)), "expected a fixed size"),
    ],
)
def test_manifest_that_would_misplace_outputs_is_rejected(change: Any, message: str) -> None:
    spec = declare_ensemble([Path("/a.onnx"), Path("/b.onnx")], [RAW_BOXES])
    EnsembleSpec.model_validate(spec)
    change(spec)
    with pytest.raises(ValidationError, match=message):
        EnsembleSpec.model_validate(spec)


@pytest.mark.parametrize("transforms", [["Photo"], ["Letterbox"], ["Photo", "Letterbox", "Flips"], ["Photo", "Flips"]])
@pytest.mark.parametrize("shape", [(4,), (2, 3)])
def test_other_inputs_reach_the_members_unchanged(transforms: list[str], shape: tuple[int, ...]) -> None:
    metadata = {"name": "details", "datatype": "FP32", "shape": shape}
    chain = build_chain({name: {} for name in transforms}, [metadata, declare_image(8, 8, 3)], [SCORES])
    details = np.arange(np.prod(shape), dtype=np.float32).reshape(shape)
    seen = []

    def predict(rows: Any) -> Any:
        seen.extend(rows["details"].tolist())
        return {"scores": np.ones((len(rows["details"]), 3), np.float32)}

    chain.run({"image": draw_red_box(8, 4, (0, 0, 8, 4)), "details": details}, predict)
    assert seen == [details.tolist()] * (2 if "Flips" in transforms else 1)
    assert chain.transforms[0].make_example().keys() == {"image", "details"}
