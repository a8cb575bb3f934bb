"""Resizes 8-bit images as OpenCV's `INTER_LINEAR` does, which Ultralytics and Albumentations use.

It interpolates between four pixels, whatever the scale. Pillow averages over all pixels that a new one covers, which
gives a detector other inputs, and moves its boxes by several pixels of a large photo.
"""

from __future__ import annotations

import numpy as np

from ensemble_runtime.util.boxes import Array

_ONE = 2048
"""The weight 1. OpenCV computes in fixed point, and the same rounding gives the same pixels."""
_BLOCK_ROWS = 16
"""Rows that are resized at once, so that the intermediate arrays stay in the CPU's cache."""


def resize_linear(image: Array, height: int, width: int, crop: tuple[int, int, int, int] | None = None) -> Array:
    """Resize a uint8 image of shape (height, width, channels). It reads only the rows that it needs.

    With `crop`, only that area of the result is computed: its left, top, right and bottom.
    """
    crop_left, crop_top, crop_right, crop_bottom = crop or (0, 0, width, height)
    old_height, old_width, channels = image.shape
    if (old_height, old_width) == (height, width):
        return image[crop_top:crop_bottom, crop_left:crop_right]
    above, below, lower_weights = _find_neighbors(old_height, height, np.arange(crop_top, crop_bottom))
    left, right, right_weights = _find_neighbors(old_width, width, np.arange(crop_left, crop_right))

    # A row is handled as a flat array of bytes, which keeps numpy's inner loops long.
    left_bytes = (left[:, None] * channels + np.arange(channels)).ravel()
    right_bytes = (right[:, None] * channels + np.arange(channels)).ravel()
    right_weights = right_weights.repeat(channels)
    left_weights = _ONE - right_weights

    def interpolate(row_indices: Array, row_weights: Array) -> Array:
        """Return rows at the new width, multiplied by their weights, with two fractional bits."""
        rows = image[row_indices].reshape(len(row_indices), -1)
        values: Array = rows.take(left_bytes, axis=1) * left_weights
        values += rows.take(right_bytes, axis=1) * right_weights
        values >>= 4
        values *= row_weights[:, None]
        values >>= 16
        return values

    resized = np.empty((len(above), len(left_bytes)), np.uint8)
    for start in range(0, len(above), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        upper = interpolate(above[block], _ONE - lower_weights[block])
        lower = interpolate(below[block], lower_weights[block])
        resized[block] = (upper + lower + 2) >> 2
    return resized.reshape(len(above), len(left), channels)


def _find_neighbors(old_size: int, new_size: int, positions: Array) -> tuple[Array, Array, Array]:
    """Return the old pixels on both sides of each new pixel's center, and the weight of the second."""
    centers = ((positions + 0.5) * (old_size / new_size) - 0.5).astype(np.float32)
    first = np.floor(centers)
    weights = np.rint((centers - first) * _ONE).astype(np.int32)
    indices = first.astype(np.intp)
    return indices.clip(0, old_size - 1), (indices + 1).clip(0, old_size - 1), weights
