"""Decodes, resizes and crops photos of any size."""

from __future__ import annotations

from collections.abc import Mapping
from io import BytesIO

import numpy as np
from PIL import Image

from ensemble_runtime.config.transforms.photo import PhotoOptions, keep_photo_inputs
from ensemble_runtime.config.transforms.spatial import MAX_SIDE
from ensemble_runtime.data.vision.photo_pixels import resize_and_crop
from ensemble_runtime.errors import DataError
from ensemble_runtime.programs.transforms.base import (
    InvalidItemError,
    ItemTooLargeError,
    PostprocessedPart,
    Split,
    Tensors,
    Transform,
    TransformContext,
)
from ensemble_runtime.programs.transforms.examples import make_synthetic_inputs
from ensemble_runtime.programs.transforms.vision.photo_outputs import PhotoOutputs
from ensemble_runtime.util.images.image_files import Box, ImageFile, Size
from ensemble_runtime.util.images.image_formats import open_request_image
from ensemble_runtime.util.images.photo_geometry import PhotoCrop

_EXAMPLE_QUALITY = 90
_EXAMPLE_NOISE = 4
"""The standard deviation of the example's grain. Its JPEG then has about 2 bits per pixel, as photos do."""


class Photo(Transform[PhotoOptions]):
    """Turns a photo into one part, with an image for each input that is one. Other inputs pass through."""

    default_example_shape = (1080, 1920)

    def __init__(self, options: PhotoOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self._name = context.items.inputs[0].name
        self._layouts = {spec.name: options.get_layout(spec) for spec in keep_photo_inputs(context.parts).inputs}
        self._resizes = {name: options.get_resize(name) for name in self._layouts}
        self._outputs = PhotoOutputs(context)

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """See `Transform.select_part_outputs`."""
        return self._outputs.select_part_outputs(wanted)

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`. The limits are checked before any pixel is decoded."""
        content = item[self._name]
        passed = {name: values for name, values in item.items() if name != self._name}
        if content.ndim > 1:
            height, width, _ = content.shape
            placements = self._place_inputs((width, height), wanted)
            part = self._fill_inputs(Image.fromarray(content), None, placements)
            return self._make_split({**passed, **part}, (width, height), placements, wanted)
        try:
            with open_request_image(content.tobytes(), self._name) as file:
                placements = self._place_inputs(file.size, wanted)
                image, reduced_area = self._decode(file)
                part = self._fill_inputs(image, reduced_area, placements)
                return self._make_split({**passed, **part}, file.size, placements, wanted)
        except DataError as error:
            if isinstance(error.__cause__, Image.DecompressionBombError):
                raise ItemTooLargeError(self._format_pixel_error("too many")) from None
            raise InvalidItemError(error.message) from None

    def make_example(self) -> Tensors:
        """Return a JPEG of the typical size, with smooth colors and some grain."""
        shape = self.context.example_shape or self.default_example_shape
        height = shape[0]
        width = shape[1] if len(shape) > 1 else height
        random = np.random.default_rng(0)
        colors = Image.fromarray(random.integers(32, 224, (height // 32 + 1, width // 32 + 1, 3), np.uint8))
        smooth = np.asarray(colors.resize((width, height), Image.Resampling.BILINEAR))
        grain = _EXAMPLE_NOISE * random.standard_normal((height, width, 1), np.float32)
        file = BytesIO()
        Image.fromarray((smooth + grain).clip(0, 255).astype(np.uint8)).save(file, "JPEG", quality=_EXAMPLE_QUALITY)
        passed = make_synthetic_inputs(self.context.items.inputs[1:], random)
        return {self._name: np.frombuffer(file.getvalue(), np.uint8), **passed}

    def _make_split(self, part: Tensors, size: Size, placements: dict[str, PhotoCrop], wanted: frozenset[str]) -> Split:
        placement = next(iter(placements.values()))
        return PostprocessedPart(part, lambda outputs: self._outputs.restore(outputs, size, placement, wanted))

    def _place_inputs(self, size: Size, wanted: frozenset[str]) -> dict[str, PhotoCrop]:
        self._check_limits(size, wanted)
        return {name: self._resizes[name].place_input(size, layout) for name, layout in self._layouts.items()}

    def _check_limits(self, size: Size, wanted: frozenset[str]) -> None:
        width, height = size
        if min(size) < 1:
            raise InvalidItemError(f"{self._name}: got {width} x {height} pixels, expected at least 1 x 1")
        if width * height > self.options.max_pixels:
            raise ItemTooLargeError(self._format_pixel_error(f"{width} x {height}"))
        if max(size) > MAX_SIDE:
            raise ItemTooLargeError(
                f"{self._name}: got {width} x {height} pixels, expected sides of at most {MAX_SIDE}; resize it"
            )
        elements = self._outputs.count_map_elements(size, wanted)
        if elements > self.options.max_output_elements:
            raise ItemTooLargeError(
                f"{self._name}: the outputs for {width} x {height} pixels have {elements} values, expected at most "
                f"{self.options.max_output_elements}; request only the labels, or raise `maxOutputElements`"
            )

    def _format_pixel_error(self, got: str) -> str:
        limit = self.options.max_pixels
        return f"{self._name}: got {got} pixels, expected at most {limit}; resize it, or raise `maxPixels`"

    def _decode(self, file: ImageFile) -> tuple[Image.Image, Box | None]:
        minimum = self.options.find_reduced_size(file, self.context.parts)
        if minimum is None:
            return file.decode(), None
        return file.decode_reduced(minimum)

    def _fill_inputs(
        self, image: Image.Image, reduced_area: Box | None, placements: Mapping[str, PhotoCrop]
    ) -> Tensors:
        part = {}
        for name, placement in placements.items():
            layout = self._layouts[name]
            converted = image if image.mode == layout.mode else image.convert(layout.mode)
            pixels = resize_and_crop(converted, reduced_area, placement, self._resizes[name].interpolation.name)
            part[name] = layout.to_row(pixels, self.options.pixels or "0-255")
        return part
