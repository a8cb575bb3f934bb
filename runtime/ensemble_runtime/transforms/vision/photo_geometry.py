"""Resizes and crops a photo as torchvision, timm and transformers do."""

from __future__ import annotations

from dataclasses import dataclass

from PIL import Image

from ensemble_runtime.config.transforms.photo import CropRounding, Resize
from ensemble_runtime.vision.image_files import Box, Size
from ensemble_runtime.vision.images import ImageLayout

_MAX_WHOLE_PIXELS = 2**20
"""Up to this size, before and after resizing, the whole photo is resized and then cropped."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The place of one input in a photo.

    Attributes:
        resized: The size to which the whole photo is resized.
        left: The crop's offset in the resized photo.
        top: The same vertically.
        size: The size of the crop, which is the input.
    """

    resized: Size
    left: int
    top: int
    size: Size

    @property
    def crop(self) -> tuple[int, int, int, int]:
        """The crop's left, top, right and bottom in the resized photo."""
        width, height = self.size
        return self.left, self.top, self.left + width, self.top + height


def place_input(photo: Size, layout: ImageLayout, resize: Resize) -> Placement:
    """Return the place of an input in a photo of this size."""
    size = layout.fit_size(photo)
    width, height = resize.find_size(photo, layout)
    round_offset = round if resize.crop_rounding is CropRounding.HALF_TO_EVEN else int
    return Placement((width, height), round_offset((width - size[0]) / 2), round_offset((height - size[1]) / 2), size)


def resize_and_crop(image: Image.Image, reduced_area: Box | None, placement: Placement, resize: Resize) -> Image.Image:
    """Return an input's pixels. `reduced_area` is that of `ImageFile.decode_reduced`, or None for a full image."""
    resampling = Image.Resampling[resize.interpolation.name]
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
