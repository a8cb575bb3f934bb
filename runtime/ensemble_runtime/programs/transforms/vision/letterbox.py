"""Fits an image into the members' inputs without distortion, and maps boxes and masks back to its pixels."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.config import OutputKind
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.letterbox import Canvas, LetterboxOptions, has_padding_inputs, list_images
from ensemble_runtime.config.transforms.padding import find_image_axes, find_maps
from ensemble_runtime.config.transforms.spatial import get_box_frame
from ensemble_runtime.data.vision.geometry import map_boxes
from ensemble_runtime.data.vision.linear_resize import resize_linear
from ensemble_runtime.data.vision.padded_image import PaddedImage
from ensemble_runtime.programs.transforms.base import (
    Array,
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

_EXAMPLE_SHAPE = (1080, 1920, 3)


def fit_photo(height: int, width: int, canvas: Canvas) -> PaddedImage:
    """Scale a photo until it touches two sides of the canvas, and center it. An odd pixel goes right or down."""
    canvas_height, canvas_width = canvas.size
    scale = min(canvas_height / height, canvas_width / width)
    photo_height = max(1, round(height * scale))
    photo_width = max(1, round(width * scale))
    vertical = canvas_height - photo_height
    horizontal = canvas_width - photo_width
    if canvas.stride is not None:
        vertical %= canvas.stride
        horizontal %= canvas.stride
    return PaddedImage(
        height=photo_height + vertical,
        width=photo_width + horizontal,
        top=vertical // 2,
        left=horizontal // 2,
        photo_height=photo_height,
        photo_width=photo_width,
    )


class Letterbox(Transform[LetterboxOptions]):
    """Turns an image into one part, with a letterboxed copy for each image input. Other inputs pass through."""

    def __init__(self, options: LetterboxOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self._name = context.items.inputs[0].name
        self._images = list_images(context.parts)
        self._canvases = {spec.name: options.find_canvas(spec) for spec in self._images}
        self._are_outputs_cropped = has_padding_inputs(context.parts)
        self._map_axes = find_maps(context.parts.inputs, context.parts.outputs)
        self._photo_outputs = PhotoOutputs(context)

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """See `Transform.select_part_outputs`."""
        return self._photo_outputs.select_part_outputs(wanted)

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`."""
        photo = item[self._name]
        height, width, _ = photo.shape
        self._check_limits(height, width, wanted)
        fitted = {name: fit_photo(height, width, canvas) for name, canvas in self._canvases.items()}
        part = {name: values for name, values in item.items() if name != self._name}
        part |= {spec.name: self._fill_input(spec, photo, fitted[spec.name]) for spec in self._images}
        for spec in self.context.parts.inputs:
            if spec.padding_of is not None:
                part[spec.name] = np.array(fitted[spec.padding_of].padding, np.int32)
        image = fitted[self._images[0].name]
        return PostprocessedPart(part, lambda outputs: self.restore(outputs, image, (height, width), wanted))

    def make_example(self) -> Tensors:
        """Return a full HD image."""
        random = np.random.default_rng(0)
        image = random.integers(0, 256, _EXAMPLE_SHAPE, np.uint8)
        return {self._name: image, **make_synthetic_inputs(self.context.items.inputs[1:], random)}

    def restore(self, outputs: Tensors, image: PaddedImage, size: tuple[int, int], wanted: frozenset[str]) -> Tensors:
        """Return the wanted outputs in the pixels of a photo of this height and width, which `image` shows."""
        height, width = size
        cropped = dict(outputs)
        needed = self.select_part_outputs(wanted)
        for spec in self.context.parts.outputs:
            if spec.name not in needed:
                continue
            if spec.kind is OutputKind.DETECTION:
                cropped[spec.name] = self._restore_boxes(spec, outputs[spec.name].astype(np.float32), image, size)
            elif spec.name in self._map_axes and not self._are_outputs_cropped:
                is_discrete = spec.labels or not spec.datatype.fractions
                shown = (image.photo_height, image.photo_width)
                axes = self._map_axes[spec.name]
                cropped[spec.name] = image.crop_map(outputs[spec.name], axes, shown, nearest=is_discrete)
        return self._photo_outputs.resize_maps(cropped, (width, height), wanted)

    def _restore_boxes(self, spec: ItemSpec, boxes: Array, image: PaddedImage, size: tuple[int, int]) -> Array:
        if not self._are_outputs_cropped:
            return image.crop_boxes(boxes, get_box_frame(spec), size)
        height, width = size
        return map_boxes(boxes, (width, height), (0, 0), (width, height))

    def _check_limits(self, height: int, width: int, wanted: frozenset[str]) -> None:
        if min(height, width) < 1:
            raise InvalidItemError(f"{self._name}: got {width} x {height} pixels, expected at least 1 x 1")
        elements = self._photo_outputs.count_map_elements((width, height), wanted)
        if elements > self.options.max_output_elements:
            raise ItemTooLargeError(
                f"{self._name}: the outputs for {width} x {height} pixels have {elements} values, expected at most "
                f"{self.options.max_output_elements}; request only the labels, or raise Letterbox's `maxOutputElements`"
            )

    def _fill_input(self, spec: ItemSpec, photo: Array, image: PaddedImage) -> Array:
        """Return the letterboxed photo in an input's axis order. Floats range from 0 to 1."""
        pixels = np.full((image.height, image.width, 3), self.options.fill, np.uint8)
        rows = slice(image.top, image.top + image.photo_height)
        columns = slice(image.left, image.left + image.photo_width)
        pixels[rows, columns] = resize_linear(photo, image.photo_height, image.photo_width)
        arranged = np.moveaxis(pixels, (0, 1), find_image_axes(spec))
        if not spec.datatype.fractions:
            return arranged
        values: Array = arranged.astype(np.float32, order="C")
        values /= 255
        return values
