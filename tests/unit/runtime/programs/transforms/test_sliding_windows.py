"""The transform SlidingWindows, against MONAI's `sliding_window_inference` and against known boxes."""

from __future__ import annotations

import tracemalloc
from typing import Any

import numpy as np
import pytest
import torch
from scipy.ndimage import gaussian_filter

from ensemble_runtime.config.transforms.windows import Blending, WindowConvention
from ensemble_runtime.programs.transforms.base import ItemTooLargeError
from ensemble_runtime.programs.transforms.chain import Chain
from ensemble_runtime.programs.transforms.vision import window_grid
from ensemble_runtime.programs.transforms.vision.window_grid import compute_weights, place_windows
from ensemble_runtime.programs.transforms.vision.windows import merge_window_boxes
from support.vision import BOXES, SCORES, build_chain, declare_image, declare_mask, detect_colors


def compute_logits(windows: torch.Tensor) -> torch.Tensor:
    """Three channels that depend on the whole window and on the position in it, so that every detail matters."""
    axes = tuple(range(2, windows.ndim))
    ramp = torch.linspace(-1, 1, windows[0, 0].numel()).reshape(windows.shape[2:])
    first = windows[:, :1]
    return torch.cat((first * ramp, windows[:, 1:] - 5 * windows.mean(axes, keepdim=True)[:, 1:], first.flip(-1)), 1)


def predict_logits(rows: Any) -> dict[str, np.ndarray]:
    return {"logits": compute_logits(torch.tensor(rows["image"])).numpy()}


def build_logits_chain(window: tuple[int, ...], **options: Any) -> Chain:
    logits = {"name": "logits", "datatype": "FP32", "shape": (3, *window), "kind": "Regression"}
    image = declare_image(2, *window, datatype="FP32")
    return build_chain({"SlidingWindows": options}, [image], [logits])


@pytest.mark.parametrize("dimensions", [2, 3])
@pytest.mark.parametrize("seed", range(20))
def test_random_shapes_match_monai(dimensions: int, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    from monai.inferers import sliding_window_inference  # at collection, every worker would spend seconds on it

    monkeypatch.setattr(window_grid, "_SLAB_ELEMENTS", 200)
    random = np.random.default_rng([dimensions, seed])
    window = tuple(random.integers(2, 14, dimensions).tolist())
    size = [random.integers(1, 3 * side) for side in window]
    overlap = float(random.choice([0, 0.1, 0.25, 0.5, 0.75]))
    blending = "Gaussian" if seed % 4 else "Constant"
    image = random.normal(size=(2, *size)).astype(np.float32)

    chain = build_logits_chain(window, overlap=overlap, blending=blending)
    actual = chain.run({"image": image}, predict_logits)["logits"]
    expected = sliding_window_inference(torch.tensor(image[None]), window, 8, compute_logits, overlap, blending.lower())
    np.testing.assert_allclose(actual, expected[0], rtol=0, atol=1e-4)


def test_slices_match_monai() -> None:
    from monai.inferers import SliceInferer

    volume = np.random.default_rng(0).normal(size=(2, 3, 19, 5)).astype(np.float32)
    actual = build_logits_chain((8, 6), slices=True).run({"image": volume}, predict_logits)["logits"]
    inferer = SliceInferer(roi_size=(8, 6), overlap=0.25, mode="gaussian")
    np.testing.assert_allclose(actual, inferer(torch.tensor(volume[None]), compute_logits)[0], rtol=0, atol=1e-4)


@pytest.mark.parametrize("rule", ["Mean", "GeometricMean"])
def test_labels_follow_the_blended_probabilities_in_any_order(rule: str) -> None:
    from monai.inferers import sliding_window_inference

    image = np.random.default_rng(0).normal(size=(2, 21, 30)).astype(np.float32)
    inputs = [declare_image(2, 8, 8, datatype="FP32")]
    chain = build_chain({"SlidingWindows": {"overlap": 0.5}}, inputs, declare_mask(3, 8, 8), rule=rule)
    run = chain.start({"image": image})
    for row in reversed(run.take_rows(1000)):
        probabilities = compute_logits(torch.tensor(row.inputs["image"][None])).softmax(1)[0]
        run.add(row.origin, {"probabilities": probabilities.numpy()})

    network = compute_logits if rule == "GeometricMean" else lambda x: compute_logits(x).softmax(1)
    expected = sliding_window_inference(torch.tensor(image[None]), (8, 8), 8, network, 0.5, "gaussian")[0]
    expected = expected.softmax(0) if rule == "GeometricMean" else expected
    np.testing.assert_allclose(run.result["probabilities"], expected, rtol=0, atol=1e-4)
    np.testing.assert_array_equal(run.result["mask"], run.result["probabilities"].argmax(0))


def test_channels_last_and_a_smaller_mask() -> None:
    image = np.zeros((40, 56, 3), np.uint8)
    image[:, :24, 0] = image[:, 24:, 2] = 255
    outputs = [
        {"name": "probabilities", "datatype": "FP32", "shape": (8, 8, 3), "kind": "Segmentation", "axis": -1},
        {"name": "mask", "datatype": "UINT8", "shape": (8, 8), "kind": "Label", "of": "probabilities"},
    ]
    chain = build_chain({"SlidingWindows": {}}, [declare_image(16, 16, 3)], outputs)
    result = chain.run({"image": image}, lambda rows: {"probabilities": rows["image"][:, ::2, ::2] / 255})
    np.testing.assert_array_equal(result["mask"], image.argmax(-1))


def test_positions_and_weights_of_nnunet() -> None:
    grid = place_windows((110, 64, 61), (64, 64, 64), 0.5, WindowConvention.NNUNET)
    assert grid.starts == ([0, 23, 46], [0], [-1])
    window = (16, 21, 24)
    impulse = np.zeros(window)
    impulse[8, 10, 12] = 1
    gaussian = gaussian_filter(impulse, np.divide(window, 8), mode="constant")
    expected = (10 * gaussian / gaussian.max()).astype(np.float16)
    assert (expected == 0).any()
    expected[expected == 0] = expected[expected > 0].min()
    np.testing.assert_array_equal(compute_weights(window, Blending.GAUSSIAN, WindowConvention.NNUNET), expected)


def test_memory_is_one_copy_of_the_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window_grid, "_SLAB_ELEMENTS", 2**16)
    volume = np.zeros((2, 15, 320, 320), np.float32)  # thinner than a window, which must not cause a padded copy
    chain = build_logits_chain((16, 32, 32))
    logits = np.ones((1, 3, 16, 32, 32), np.float32)
    tracemalloc.start()
    result = chain.run({"image": volume}, lambda _: {"logits": logits}, batch_size=1)["logits"]
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1.15 * result.nbytes


@pytest.mark.parametrize("seed", range(20))
def test_each_object_gets_one_box_wherever_the_windows_cut_it(seed: int) -> None:
    random = np.random.default_rng(seed)
    height, width = random.integers(20, 200, 2)
    image = np.zeros((height, width, 3), np.uint8)
    for channel in range(3):
        top, bottom = np.sort(random.choice(height + 1, 2, replace=False))
        left, right = np.sort(random.choice(width + 1, 2, replace=False))
        image[top:bottom, left:right, channel] = 255
    chain = build_chain({"SlidingWindows": {"maxBoxes": 20}}, [declare_image(32, 48, 3)], [BOXES])
    actual = chain.run({"image": image}, detect_colors)["boxes"]
    np.testing.assert_array_equal(actual, detect_colors({"image": image[None]})["boxes"][0])


def test_nested_objects_of_one_class_stay_apart() -> None:
    grid = place_windows((100, 150), (100, 100), 0.5, WindowConvention.MONAI)
    left = np.array([[40, 10, 95, 90, 0.9, 0], [60, 20, 80, 40, 0.5, 0]])
    right = np.array([[0, 10, 45, 90, 0.6, 0], [10, 20, 30, 40, 0.7, 0]])
    merged = merge_window_boxes(grid, {0: left, 1: right}, 0.5)
    np.testing.assert_allclose(merged, [[40, 10, 95, 90, 0.9, 0], [60, 20, 80, 40, 0.7, 0]])


def test_failed_window_is_not_an_empty_one() -> None:
    chain = build_chain({"SlidingWindows": {}}, [declare_image(8, 8, 3)], [BOXES])
    result = chain.run({"image": np.zeros((8, 8, 3), np.uint8)}, lambda _: {"boxes": np.full((1, 20, 6), np.nan)})
    assert np.isnan(result["boxes"]).all()


@pytest.mark.parametrize("option", ["maxWindows", "maxOutputElements"])
def test_item_beyond_a_limit_is_rejected_before_any_window(option: str) -> None:
    chain = build_logits_chain((8, 8), **{option: 100})
    with pytest.raises(ItemTooLargeError, match=option):
        chain.start({"image": np.broadcast_to(np.float32(0), (2, 100, 100))})


@pytest.mark.parametrize(
    ("options", "shape", "output", "message"),
    [
        ({}, (-1, -1, 3), BOXES, "`size`: missing"),
        ({"size": [4, 4]}, (8, 8, 3), BOXES, "`size`: got"),
        ({}, (8, 8, 3), SCORES, "cannot blend"),
        ({}, (8, 8, 3), {"name": "y", "datatype": "UINT8", "shape": (8, 8), "kind": "Segmentation"}, "holds labels"),
        ({}, (1, 8, 8, 8), BOXES, "2-D boxes"),
        ({}, (1, 8, 8, 8), declare_mask(2, 4, 4, 4)[0], "expected the size"),
        ({}, (32, 32, 13), BOXES, "`channels`"),
    ],
)
def test_invalid_manifests(options: Any, shape: tuple[int, ...], output: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        build_chain({"SlidingWindows": options}, [declare_image(*shape)], [output])
