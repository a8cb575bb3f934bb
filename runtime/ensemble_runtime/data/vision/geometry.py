"""Moves boxes and masks between the coordinates of two images."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.util.boxes import SCORE, Array, sort_boxes

Crop = tuple[float, float, float, float]
"""Left, top, right and bottom, as fractions of the width and the height."""

_WHOLE = (0.0, 0.0, 1.0, 1.0)


def map_boxes(boxes: Array, scale: Sequence[float], offset: Sequence[float], size: Sequence[float]) -> Array:
    """Return detections at `coordinate * scale + offset`, clipped to an image.

    Args:
        boxes: (n, 6), padded with zeros. The result is too; boxes outside the image are dropped.
        scale: The factors of x and y.
        offset: The shifts of x and y.
        size: The width and height of the image.
    """
    if np.isnan(boxes).any():  # a member has failed, which must not look like an image without objects
        return np.full_like(boxes, np.nan)
    moved = boxes.astype(np.float64)
    corners = moved[:, :SCORE] * np.tile(scale, 2) + np.tile(offset, 2)
    moved[:, :SCORE] = corners.clip(0, np.tile(size, 2))
    return pad_boxes(sort_boxes(moved), len(boxes)).astype(boxes.dtype)


def pad_boxes(boxes: Array, count: int) -> Array:
    """Return the first `count` boxes, padded with zeros."""
    kept = boxes[:count]
    return np.pad(kept, ((0, count - len(kept)), (0, 0)))


def resize_map(
    values: Array, axes: Sequence[int], shape: Sequence[int], *, nearest: bool = False, crop: Crop = _WHOLE
) -> Array:
    """Resize a mask or another dense output in 2-D.

    Args:
        values: The output of one image, or of a batch.
        axes: The positions of its height and its width.
        shape: The new height and width.
        nearest: Copy the nearest element, as labels require. By default, interpolate bilinearly in FP32.
        crop: The area to resize.
    """
    from PIL import Image

    height, width = shape
    planes = np.moveaxis(values, axes, (-2, -1))
    old_height, old_width = planes.shape[-2:]
    if (old_height, old_width) == (height, width) and crop == _WHOLE:
        return values
    left, top, right, bottom = np.multiply(crop, (old_width, old_height, old_width, old_height)).tolist()
    if nearest:
        rows = _find_nearest_indices(top, bottom, height)
        columns = _find_nearest_indices(left, right, width)
        resized = planes.take(rows, axis=-2).take(columns, axis=-1)
    else:
        resized = np.empty((*planes.shape[:-2], height, width), np.float32)
        for channel in np.ndindex(planes.shape[:-2]):
            plane = Image.fromarray(planes[channel].astype(np.float32, copy=False))
            resized[channel] = plane.resize((width, height), Image.Resampling.BILINEAR, (left, top, right, bottom))
    return np.moveaxis(resized, (-2, -1), axes)


def _find_nearest_indices(start: float, stop: float, count: int) -> Array:
    """Return the element under the center of each of `count` equal cells from `start` to `stop`."""
    centers = start + (np.arange(count) + 0.5) * (stop - start) / count
    return centers.astype(np.intp)
