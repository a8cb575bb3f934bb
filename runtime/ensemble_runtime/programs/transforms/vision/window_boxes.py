"""Merges the boxes that a detector found in overlapping windows of one image.

A window's border cuts objects, so two boxes of one object can have a low IoU, and NMS would keep both. Two windows
see the same pixels only in the area that they share. Their boxes are therefore compared within that area, and those
that match become one box that encloses them. This also joins the pieces of an object that is larger than a window.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemble_runtime.programs.transforms.base import Array
from ensemble_runtime.programs.transforms.vision.window_grid import WindowGrid
from ensemble_runtime.util.boxes import CLASS, SCORE, compute_iou, sort_boxes

_Box = tuple[int, int]
"""The index of a window, and of a box among those of that window."""


def merge_window_boxes(grid: WindowGrid, detections: Mapping[int, Array], threshold: float) -> Array:
    """Return the boxes of a whole image in its pixels, (n, 6), by descending score.

    Args:
        grid: The windows, in 2-D.
        detections: For the index of each window, its boxes in its own pixels, (k, 6).
        threshold: The IoU within the shared area above which two boxes show one object.
    """
    areas = {}
    boxes = {}
    for window in sorted(detections):
        (rows, columns), _ = grid.get_regions(window)
        area = np.array([columns.start, rows.start, columns.stop, rows.stop])
        top, left = grid.get_origin(window)
        moved = detections[window].astype(np.float64)
        moved[:, :SCORE] = _clip_corners(moved[:, :SCORE] + (left, top, left, top), area)
        visible = sort_boxes(moved)
        if len(visible):
            areas[window] = area
            boxes[window] = visible

    parents: dict[_Box, _Box] = {}
    for first, second, shared in _find_neighbors(areas):
        for i, j in _match_boxes(boxes[first], boxes[second], shared, threshold):
            parents[_find_root(parents, (second, j))] = _find_root(parents, (first, i))

    merged: dict[_Box, Array] = {}
    for window, window_boxes in boxes.items():
        for i, box in enumerate(window_boxes):
            enclosing = merged.setdefault(_find_root(parents, (window, i)), box)
            enclosing[:2] = np.minimum(enclosing[:2], box[:2])
            enclosing[2:CLASS] = np.maximum(enclosing[2:CLASS], box[2:CLASS])  # the far corner, and the score
    return sort_boxes(np.array(list(merged.values())).reshape(-1, BOX_COLUMNS))


def _clip_corners(corners: Array, area: Array) -> Array:
    clipped: Array = corners.clip(np.tile(area[:2], 2), np.tile(area[2:], 2))
    return clipped


def _find_neighbors(areas: Mapping[int, Array]) -> Iterator[tuple[int, int, Array]]:
    """Yield each pair of windows that overlap, with the corners of the area that they share."""
    windows = list(areas)
    corners = np.array(list(areas.values()))
    for position, window in enumerate(windows):
        later = position + 1
        near = np.maximum(corners[later:, :2], corners[position, :2])
        far = np.minimum(corners[later:, 2:], corners[position, 2:])
        for offset in (far > near).all(axis=1).nonzero()[0]:
            yield window, windows[later + offset], np.concatenate((near[offset], far[offset]))


def _match_boxes(first: Array, second: Array, shared: Array, threshold: float) -> Iterator[tuple[int, int]]:
    """Yield the indices of the boxes of two windows that show one object. Each box has at most one match."""
    overlaps = compute_iou(_clip_corners(first[:, :SCORE], shared), _clip_corners(second[:, :SCORE], shared))
    is_same_class = first[:, None, CLASS] == second[None, :, CLASS]
    pairs = np.argwhere(is_same_class & (overlaps > threshold)).tolist()
    pairs.sort(key=lambda pair: -overlaps[pair[0], pair[1]])
    matched_first = set()
    matched_second = set()
    for i, j in pairs:
        if i not in matched_first and j not in matched_second:
            matched_first.add(i)
            matched_second.add(j)
            yield i, j


def _find_root(parents: dict[_Box, _Box], box: _Box) -> _Box:
    """Return the box that stands for all boxes of an object, as in a union-find structure."""
    root = box
    while parents.get(root, root) != root:
        root = parents[root]
    parents[box] = root
    return root
