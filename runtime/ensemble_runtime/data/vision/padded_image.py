"""Removes the padding of a letterboxed photo from boxes and masks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

from ensemble_runtime.data.vision.geometry import map_boxes, resize_map
from ensemble_runtime.util.boxes import Array


@dataclass(frozen=True, slots=True)
class PaddedImage:
    """The size of an image, and the area in it that shows the photo, in pixels."""

    height: int
    width: int
    top: int
    left: int
    photo_height: int
    photo_width: int

    @classmethod
    def from_padding(cls, height: int, width: int, padding: Sequence[int]) -> Self:
        """Return the image with this padding: left, top, right and bottom. At least one pixel remains for the photo."""
        left, top, right, bottom = (max(0, side) for side in padding)
        left = min(left, width - 1)
        top = min(top, height - 1)
        return cls(height, width, top, left, max(1, height - top - bottom), max(1, width - left - right))

    @property
    def padding(self) -> tuple[int, int, int, int]:
        """The widths of the left, top, right and bottom border."""
        right = self.width - self.left - self.photo_width
        bottom = self.height - self.top - self.photo_height
        return self.left, self.top, right, bottom

    def crop_boxes(self, boxes: Array, frame: Sequence[int] | None, size: Sequence[int]) -> Array:
        """Return detections in the coordinates of the photo, and clipped to it.

        Args:
            boxes: (n, 6), padded with zeros.
            frame: The height and width that the coordinates span over the whole image; None for its pixels.
            size: The height and width that the coordinates are to span over the photo.
        """
        height, width = size
        to_pixels = np.ones(2) if frame is None else np.divide((self.width, self.height), frame[::-1])
        to_photo = np.divide((width, height), (self.photo_width, self.photo_height))
        offset = -to_photo * (self.left, self.top)
        return map_boxes(boxes, (to_pixels * to_photo).tolist(), offset.tolist(), (width, height))

    def crop_map(self, values: Array, axes: Sequence[int], size: Sequence[int], *, nearest: bool) -> Array:
        """Return the part of a mask that covers the photo, at this height and width; see `resize_map`."""
        right = self.left + self.photo_width
        bottom = self.top + self.photo_height
        crop = (self.left / self.width, self.top / self.height, right / self.width, bottom / self.height)
        return resize_map(values, axes, size, nearest=nearest, crop=crop)
