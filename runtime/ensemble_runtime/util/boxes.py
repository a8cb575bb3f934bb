"""Geometry of detections, which are rows of x1, y1, x2, y2, score and class."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
Indices = NDArray[np.intp]

SCORE, CLASS = 4, 5
_MIN_SCORE = 1e-7
"""Lower scores mark padding, or the boxes of a member of weight 0."""
_MAX_CELLS_PER_BOX = 8


def sort_boxes(boxes: Array) -> Array:
    """Return the boxes that have a score and an area, by descending score."""
    x1, y1, x2, y2, scores, _ = boxes.T
    valid = ((scores > _MIN_SCORE) & (x2 > x1) & (y2 > y1)).nonzero()[0]
    ordered: Array = boxes.take(valid[np.argsort(-scores[valid], kind="stable")], axis=0)
    return ordered


def compute_iou(first: Array, second: Array) -> Array:
    """Return the IoU of each pair of boxes, (len(first), len(second)). It is 0 for boxes without an area."""
    near = np.maximum(first[:, None, :2], second[None, :, :2])
    far = np.minimum(first[:, None, 2:SCORE], second[None, :, 2:SCORE])
    intersections = np.maximum(far - near, 0).prod(axis=-1)
    first_areas = (first[:, 2:SCORE] - first[:, :2]).prod(axis=-1)
    second_areas = (second[:, 2:SCORE] - second[:, :2]).prod(axis=-1)
    unions = first_areas[:, None] + second_areas[None, :] - intersections
    overlaps: Array = intersections / np.maximum(unions, np.finfo(np.float64).tiny)
    return overlaps


def suppress_overlaps(boxes: Array, threshold: float) -> Array:
    """Apply greedy NMS per class to the result of `sort_boxes`."""
    if not len(boxes):
        return boxes
    index = BoxIndex(boxes)
    better, worse, _ = index.find_overlaps(np.arange(len(boxes)), index.corners, threshold)
    kept = np.ones(len(boxes), np.bool_)
    while True:  # each round settles at least one more box, in score order
        found = np.ones(len(boxes), np.bool_)
        found[worse[kept[better]]] = False
        if np.array_equal(found, kept):
            return boxes[kept]
        kept = found


class BoxIndex:
    """A grid of box centres for each class, which finds overlapping boxes without comparing all pairs."""

    def __init__(self, boxes: Array) -> None:
        """Index a non-empty result of `sort_boxes`."""
        self.corners: Array = np.ascontiguousarray(boxes[:, :SCORE].T, np.float32)
        """The coordinates, (4, n)."""
        classes, self._classes = np.unique(boxes[:, CLASS], return_inverse=True)
        centres = (self.corners[:2] + self.corners[2:]) / 2
        largest_class = int(np.bincount(self._classes).max())
        cells_per_class = min(2 * largest_class, _MAX_CELLS_PER_BOX * len(boxes) // len(classes))
        self._side = side = math.isqrt(cells_per_class)
        self._origin = centres.min(axis=1, keepdims=True)
        self._scale = side / np.maximum(centres.max(axis=1, keepdims=True) - self._origin, 1e-9)
        x, y = self._to_cells(centres)
        cells = (self._classes * side + y) * side + x
        self._order = np.argsort(cells).astype(np.int32)
        self._starts = np.bincount(cells + 1, minlength=len(classes) * side * side + 1).cumsum()

    def find_overlaps(
        self, owners: Indices, corners: Array, threshold: float, until: Indices | None = None
    ) -> tuple[Indices, Indices, Array]:
        """Find the indexed boxes whose IoU with some query boxes is above a threshold.

        Args:
            owners: For each query, an indexed box. Only later boxes of the same class are compared.
            corners: The queries' coordinates, (4, k).
            threshold: The IoU threshold, above 0.
            until: For each query, the last box to compare.

        Returns:
            The owner, the overlapping box and the IoU of each pair.
        """
        # An IoU above t implies that the centres are less than (1/t - 1) / 2 times the query's size apart.
        corners = corners.astype(np.float32, copy=False)
        centres, sizes = (corners[:2] + corners[2:]) / 2, corners[2:] - corners[:2]
        reach = sizes * ((1 / threshold - 1) / 2)
        (left, top), (right, bottom) = self._to_cells(centres - reach), self._to_cells(centres + reach)
        heights = bottom - top + 1
        lines = _concatenate_ranges(self._classes[owners] * self._side + top, heights) * self._side
        begin = self._starts.take(lines + left.repeat(heights))
        lengths = self._starts.take(lines + (right + 1).repeat(heights)) - begin
        others = self._order.take(_concatenate_ranges(begin, lengths))
        counts = np.add.reduceat(lengths, heights.cumsum() - heights)
        is_visible = others > owners.astype(np.int32).repeat(counts)
        if until is not None:
            is_visible &= others <= until.astype(np.int32).repeat(counts)
        visible = is_visible.nonzero()[0]
        queries, others = np.arange(len(owners)).repeat(counts).take(visible), others.take(visible).astype(np.intp)
        a, b = corners.take(queries, axis=1), self.corners.take(others, axis=1)
        width, height = np.maximum(np.minimum(a[2:], b[2:]) - np.maximum(a[:2], b[:2]), 0)
        shared = width * height
        overlaps = shared / ((sizes[0] * sizes[1])[queries] + (b[2] - b[0]) * (b[3] - b[1]) - shared)
        above = (overlaps > threshold).nonzero()[0]
        return owners[queries[above]], others[above], overlaps[above]

    def _to_cells(self, points: Array) -> Indices:
        cells: Indices = ((points - self._origin) * self._scale).clip(0, self._side - 1).astype(np.intp)
        return cells


def _concatenate_ranges(starts: Indices, lengths: Indices) -> Indices:
    """Return the integers of several ranges, one range after the other."""
    integers: Indices = (starts + lengths - lengths.cumsum()).repeat(lengths)
    integers += np.arange(len(integers))
    return integers
