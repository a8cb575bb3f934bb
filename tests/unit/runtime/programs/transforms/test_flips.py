"""The transform Flips, against `torch.flip` and ensemble-boxes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from ensemble_boxes import weighted_boxes_fusion

from support.vision import BOXES, SCORES, build_chain, declare_image, declare_mask, detect_colors


@pytest.mark.parametrize(("shape", "axis"), [((3, 6, 8), 2), ((6, 8, 3), 1), ((6, 8), 1)])
def test_class_scores_are_the_mean_of_an_image_and_its_mirror_image(shape: tuple[int, ...], axis: int) -> None:
    random = np.random.default_rng(0)
    image = random.normal(size=shape).astype(np.float32)
    weights = random.normal(size=(image.size, 3)).astype(np.float32) / 10

    def predict(rows: Any) -> dict[str, np.ndarray]:
        return {"scores": torch.tensor(rows["image"].reshape(-1, image.size) @ weights).softmax(1).numpy()}

    label = {"name": "label", "datatype": "BYTES", "shape": [], "kind": "Label", "of": "scores"}
    outputs = [{**SCORES, "classes": ["a", "b", "c"]}, label]
    chain = build_chain({"Flips": {}}, [declare_image(*shape, datatype="FP32")], outputs)
    expected = predict({"image": np.stack((image, np.flip(image, axis)))})["scores"].mean(0)
    np.testing.assert_allclose(chain.run({"image": image}, predict)["scores"], expected, atol=1e-6)
    assert chain.run({"image": image}, predict, ["label"])["label"] == "abc"[expected.argmax()].encode()


@pytest.mark.parametrize("rule", ["Mean", "GeometricMean"])
@pytest.mark.parametrize("classes", [1, 3])
def test_masks_of_a_volume_are_flipped_back(rule: str, classes: int) -> None:
    torch.manual_seed(0)
    network = torch.nn.Conv3d(2, classes, 3, padding=1).requires_grad_(False)
    activate = torch.nn.Sigmoid() if classes == 1 else torch.nn.Softmax(1)
    volume = torch.randn(1, 2, 5, 6, 7)
    flips = [(), (2,), (3,), (4,), (2, 3), (2, 4), (3, 4), (2, 3, 4)]
    logits = [network(volume.flip(axes)).flip(axes) for axes in flips]
    expected = activate(sum(logits) / 8) if rule == "GeometricMean" else sum(map(activate, logits)) / 8

    inputs = [declare_image(2, 5, 6, 7, datatype="FP32")]
    chain = build_chain({"Flips": {"axes": [0, 1, 2]}}, inputs, declare_mask(classes, 5, 6, 7), rule=rule)
    result = chain.run(
        {"image": volume[0].numpy()},
        lambda rows: {"probabilities": activate(network(torch.tensor(rows["image"]))).numpy()},
    )
    np.testing.assert_allclose(result["probabilities"], expected[0], atol=1e-5)
    np.testing.assert_array_equal(result["mask"], expected[0, 0] > 0.5 if classes == 1 else expected[0].argmax(0))


@pytest.mark.parametrize("rule", ["WeightedBoxesFusion", "NMS"])
@pytest.mark.parametrize("is_relative", [False, True])
def test_boxes_of_all_flips_coincide(rule: str, is_relative: bool) -> None:
    image = np.zeros((40, 64, 3), np.uint8)
    image[3:11, 5:20, 0] = image[20:38, 50:60, 1] = 255
    scale = np.array([64, 40, 64, 40, 1, 1]) if is_relative else 1

    def predict(rows: Any) -> dict[str, np.ndarray]:
        return {"boxes": detect_colors(rows)["boxes"] / scale}

    boxes = {**BOXES, "detection": {"layout": "DETR" if is_relative else "Boxes"}}
    chain = build_chain({"Flips": {"axes": [0, 1]}}, [declare_image(-1, -1, 3)], [boxes], rule=rule)
    expected = predict({"image": image[None]})["boxes"][0]
    np.testing.assert_allclose(chain.run({"image": image}, predict)["boxes"], expected, atol=1e-5)


def test_boxes_are_fused_as_by_ensemble_boxes() -> None:
    boxes = np.zeros((2, 20, 6), np.float32)
    boxes[0, :2] = [[10, 10, 40, 50, 0.9, 1], [60, 60, 80, 90, 0.4, 0]]
    boxes[1, 0] = [58, 12, 88, 50, 0.6, 1]
    chain = build_chain({"Flips": {}}, [declare_image(100, 100, 3)], [BOXES])
    actual = chain.run({"image": np.zeros((100, 100, 3), np.uint8)}, lambda _: {"boxes": boxes})["boxes"]
    corners, scores, classes = weighted_boxes_fusion(
        [boxes[0, :2, :4] / 100, [[0.12, 0.12, 0.42, 0.5]]], [[0.9, 0.4], [0.6]], [[1, 0], [1]]
    )
    np.testing.assert_allclose(actual[:2], np.column_stack((100 * corners, scores, classes)), atol=1e-4)
    assert not actual[2:].any()


@pytest.mark.parametrize(
    ("options", "output", "message"),
    [
        ({"axes": [2]}, SCORES, "`axes`"),
        ({"axes": [1, -1]}, SCORES, "`axes`"),
        ({}, {"name": "keypoints", "datatype": "FP32", "shape": [17, 2], "kind": "Regression"}, "cannot flip"),
        ({}, {"name": "label", "datatype": "INT64", "shape": []}, "holds labels"),
        ({}, {"name": "y", "datatype": "FP32", "shape": [2], "kind": "MeanVariance"}, "not supported"),
    ],
)
def test_invalid_manifests(options: Any, output: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        build_chain({"Flips": options}, [declare_image(8, 8, 3)], [output])
