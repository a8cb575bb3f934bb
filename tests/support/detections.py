"""Synthetic detections, and their fusion by ensemble-boxes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

IMAGE_SIZE = 640


def make_detections(seed: int, members: int, objects: int, classes: int, jitter: float = 0.05) -> Any:
    """Return (members, objects, 6): every member sees the same objects, with errors of `jitter` times their size."""
    random = np.random.default_rng(seed)
    centres, sizes = random.uniform(90, 550, (objects, 2)), random.uniform(15, 90, (objects, 2))
    corners = np.hstack((centres - sizes / 2, centres + sizes / 2))
    corners = corners + random.normal(0, jitter, (members, objects, 4)) * np.tile(sizes, 2)
    scores = random.uniform(0.05, 1, (members, objects, 1))
    labels = np.broadcast_to(random.integers(0, classes, (objects, 1)), scores.shape)
    corners = np.sort(corners.reshape(members, objects, 2, 2), axis=2).reshape(members, objects, 4)
    return np.concatenate((corners.clip(0, IMAGE_SIZE), scores, labels), axis=-1).astype(np.float32)


def fuse_with_reference(
    members: Sequence[Any], weights: Sequence[float] | None = None, threshold: float = 0.55, size: float = IMAGE_SIZE
) -> Any:
    """Return the rows that `ensemble_boxes.weighted_boxes_fusion` computes from each member's (n, 6) boxes."""
    from ensemble_boxes import weighted_boxes_fusion

    parts = [x[:, :4] / size for x in members], [x[:, 4] for x in members], [x[:, 5] for x in members]
    boxes, scores, classes = weighted_boxes_fusion(*parts, weights=weights, iou_thr=threshold)
    return np.column_stack((boxes * size, scores, classes))


def assert_same_boxes(found: Any, expected: Any, tolerance: float = 1e-2) -> None:
    """Assert that a padded response holds the expected boxes, by descending score."""
    assert (np.diff(found[:, 4]) <= 0).all() and not found[len(expected) :].any()
    distances = np.abs(found[: len(expected), None] - expected[None]) * [1, 1, 1, 1, 100, 1]
    assert distances.max(axis=2).min(axis=0).max() <= tolerance
