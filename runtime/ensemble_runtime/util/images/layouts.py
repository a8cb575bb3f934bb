"""Converts an image file to one row of an input. The CLI and the gateway share this code."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.images.image_files import ImageFile, Size

if TYPE_CHECKING:
    from numpy.typing import NDArray

PIXEL_RANGES = ("0-255", "0-1", "imagenet")
"""The value ranges that pixels can be converted to."""
_IMAGENET_MEAN, _IMAGENET_STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


@dataclass(frozen=True, slots=True)
class ImageLayout:
    """The colour mode, size and axis order of an image input.

    Attributes:
        mode: Pillow's mode, RGB or L.
        height: The height in pixels, or -1 if it is variable.
        width: The width in pixels, or -1 if it is variable.
        arrange: Converts Pillow's axis order to the input's.
        max_side: The limit on a variable side.
        is_bgr: Whether the channels are reversed, before any normalization.
    """

    mode: str
    height: int
    width: int
    arrange: Callable[[NDArray[Any]], NDArray[Any]]
    max_side: int | None
    is_bgr: bool = False

    def fit_size(self, size: Size) -> Size:
        """Return the size that an image must have. If both sides are variable, the aspect ratio is kept."""
        wanted = (self.width, self.height)
        longest = max((side for side, fixed in zip(size, wanted, strict=True) if fixed == -1), default=1)
        scale = min(1.0, (self.max_side or longest) / longest)
        width, height = (max(1, round(s * scale)) if w == -1 else w for s, w in zip(size, wanted, strict=True))
        return width, height

    def get_row_shape(self, size: Size) -> tuple[int, ...]:
        import numpy as np

        width, height = self.fit_size(size)
        return self.arrange(np.broadcast_to(np.uint8(0), (height, width, 3)[: 3 if self.mode == "RGB" else 2])).shape

    def check_size(self, size: Size, source: str) -> None:
        """Raise a `DataError` if an image of this size would need resizing."""
        if self.fit_size(size) != size:
            variable = f"at most {self.max_side}" if self.max_side else "any"
            expected = " x ".join(variable if side == -1 else str(side) for side in (self.width, self.height))
            remedy = "resize it or raise the input's `maxLength`" if self.width == self.height == -1 else "resize it"
            raise DataError(f"{source}: got {size[0]} x {size[1]} pixels, expected {expected}; {remedy}", "--resize")

    def convert(self, file: ImageFile, pixels: str) -> NDArray[Any]:
        """Convert an opened image to a row: apply its EXIF orientation, resize it, and scale it to `pixels`."""
        from PIL import Image

        image = file.decode()
        image = image if image.mode == self.mode else image.convert(self.mode)
        if (size := self.fit_size(image.size)) != image.size:
            if self.width == self.height == -1:  # the filter of Pillow's `thumbnail`
                image = image.resize(size, Image.Resampling.BICUBIC, reducing_gap=2.0)
            else:
                image = image.resize(size, Image.Resampling.BILINEAR)
        return self.to_row(image, pixels)

    def to_row(self, image: Any, pixels: str) -> NDArray[Any]:
        """Convert a Pillow image or an array of the right size and mode to a row with the value range `pixels`."""
        import numpy as np

        values: NDArray[Any] = np.asarray(image)
        if self.is_bgr and self.mode == "RGB":
            values = np.ascontiguousarray(values[..., ::-1])
        if pixels != "0-255":
            values = values.astype(np.float32)
            values /= 255  # in place, since a photo may have many megapixels
        if pixels == "imagenet":
            if self.mode != "RGB":
                raise DataError("pixels: imagenet requires an input with 3 colour channels")
            values -= np.array(_IMAGENET_MEAN, np.float32)
            values /= np.array(_IMAGENET_STD, np.float32)
        return self.arrange(values)


def infer_layout(shape: Sequence[int], max_side: int | None) -> ImageLayout | None:
    """Infer the image layout from an input's shape, or return None if the input cannot hold an image."""
    match shape:
        case (3, height, width):
            return ImageLayout("RGB", height, width, lambda x: x.transpose(2, 0, 1), max_side)
        case (height, width, 3):
            return ImageLayout("RGB", height, width, lambda x: x, max_side)
        case (1, height, width):
            return ImageLayout("L", height, width, lambda x: x[None], max_side)
        case (height, width, 1):
            return ImageLayout("L", height, width, lambda x: x[..., None], max_side)
        case (height, width):
            return ImageLayout("L", height, width, lambda x: x, max_side)
        case (size,) if size > 0 and math.isqrt(size) ** 2 == size:
            return ImageLayout("L", math.isqrt(size), math.isqrt(size), lambda x: x.reshape(-1), max_side)
    return None
