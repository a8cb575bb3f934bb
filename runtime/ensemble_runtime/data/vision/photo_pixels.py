"""Resizes and crops a photo as torchvision, timm, transformers and OpenCV do."""

from __future__ import annotations

import numpy as np
from PIL import Image

from ensemble_runtime.data.vision.linear_resize import resize_linear
from ensemble_runtime.util.boxes import Array
from ensemble_runtime.util.images.image_files import Box
from ensemble_runtime.util.images.photo_geometry import PhotoCrop

_STRIP_PIXELS = 2**20
_MAX_WHOLE_PIXELS = 2**20
"""Up to this size, before and after resizing, the whole photo is resized and then cropped."""


def resize_and_crop(image: Image.Image, reduced_area: Box | None, placement: PhotoCrop, interpolation: str) -> Array:
    """Return an input's pixels, (height, width, 3) or (height, width).

    Args:
        reduced_area: That of `ImageFile.decode_reduced`, or None for a full image, which OpenCV's filter requires.
        interpolation: The name of one of Pillow's filters, or OPENCV_LINEAR.
    """
    if placement.size == placement.resized == image.size:
        return _copy_pixels(image)
    if interpolation != "OPENCV_LINEAR":
        return _copy_pixels(_resize_with_pillow(image, reduced_area, placement, Image.Resampling[interpolation]))
    width, height = placement.resized
    pixels = resize_linear(np.atleast_3d(_copy_pixels(image)), height, width, placement.crop)
    return pixels if image.mode == "RGB" else pixels[..., 0]


def _resize_with_pillow(
    image: Image.Image, reduced_area: Box | None, placement: PhotoCrop, resampling: Image.Resampling
) -> Image.Image:
    width, height = placement.resized
    is_small = max(width * height, image.width * image.height) <= _MAX_WHOLE_PIXELS
    is_whole_resized = is_small or placement.size == placement.resized
    if reduced_area is None and is_whole_resized:  # the libraries' own calls, which give their pixels exactly
        return image.resize(placement.resized, resampling).crop(placement.crop)
    # Computing only the crop changes the rounding of a few pixels. It halves the work for a 16:9 photo, and a line of
    # 1024 x 1 pixels would otherwise grow to 262,144 x 256.
    area_left, area_top, area_right, area_bottom = reduced_area or (0, 0, *image.size)
    left, top, right, bottom = placement.crop
    # Multiplying before dividing keeps the box within the image, where Pillow requires it.
    box = (
        area_left + left * (area_right - area_left) / width,
        area_top + top * (area_bottom - area_top) / height,
        area_left + right * (area_right - area_left) / width,
        area_top + bottom * (area_bottom - area_top) / height,
    )
    return image.resize(placement.size, resampling, box)


def _copy_pixels(image: Image.Image) -> Array:
    """Return an image as an array. `np.asarray` alone makes two full copies, and holds the GIL for one of them."""
    strip_height = max(1, _STRIP_PIXELS // image.width)
    if image.height <= strip_height:
        return np.asarray(image)
    shape = (image.height, image.width, 3) if image.mode == "RGB" else (image.height, image.width)
    pixels = np.empty(shape, np.uint8)
    for top in range(0, image.height, strip_height):
        bottom = min(top + strip_height, image.height)
        pixels[top:bottom] = np.asarray(image.crop((0, top, image.width, bottom)))
    return pixels
