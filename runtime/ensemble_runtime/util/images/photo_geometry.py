"""The part of a photo that an input shows."""

from __future__ import annotations

from dataclasses import dataclass

from ensemble_runtime.util.images.image_files import Size


@dataclass(frozen=True, slots=True)
class PhotoCrop:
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
