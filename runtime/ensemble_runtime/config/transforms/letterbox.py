"""The options of the transform that fits an image into the members' inputs, and pads the rest."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from ensemble_runtime.config.base import Datatype, OutputKind, Schema, TensorName
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.config.transforms.padding import find_image_axes, find_maps
from ensemble_runtime.config.transforms.photo import PHOTO_INPUT
from ensemble_runtime.config.transforms.spatial import (
    DEFAULT_MAX_OUTPUT_ELEMENTS,
    MAP_ELEMENT_BYTES,
    MAX_SIDE,
    add_passed_inputs,
    with_pixel_boxes,
    with_variable_size,
)

_CHANNELS = 3
_Side = Annotated[int, Field(ge=1, le=2**14)]


class Canvas(Schema):
    """The area into which an image is fitted."""

    size: tuple[_Side, _Side] = Field(description="The largest height and width.")
    stride: _Side | None = Field(None, description="Pad only up to a multiple of this. Default: up to `size`.")


class LetterboxOptions(TransformOptions):
    """Resizes an image without distortion, centers it between borders, and maps boxes and masks back to its pixels."""

    type_name = "Letterbox"
    implementation = "ensemble_runtime.programs.transforms.vision.letterbox:Letterbox"

    fill: int = Field(114, ge=0, le=255, description="The gray level of the padding.")
    variable_inputs: dict[TensorName, Canvas] = Field(
        {}, max_length=64, description="The `size` and `stride` of each input whose height and width are variable."
    )
    max_output_elements: int = Field(
        DEFAULT_MAX_OUTPUT_ELEMENTS, ge=1, le=2**36, description="The limit on the values in the masks of one image."
    )

    def find_canvas(self, spec: ItemSpec) -> Canvas:
        """Return the area of an image input.

        Raises:
            ValueError: The input cannot hold an RGB image, or its entry in `variableInputs` does not fit it.
        """
        axes = find_image_axes(spec)
        height, width = (spec.shape[axis] for axis in axes)
        (channels,) = (size for axis, size in enumerate(spec.shape) if axis not in axes)
        holds_pixels = spec.datatype is Datatype.UINT8 or spec.datatype.fractions
        if channels != _CHANNELS or not holds_pixels or (height == -1) != (width == -1):
            raise ValueError(
                f"input '{spec.name}': got {spec.datatype} {list(spec.shape)}, expected UINT8 or floats with 3 "
                "channels, and a fixed or a variable height and width"
            )
        if spec.fixed:
            return Canvas(size=(height, width))
        canvas = self.variable_inputs.get(spec.name)
        if canvas is None:
            raise ValueError(f"`variableInputs`: expected the `size` of input '{spec.name}', whose shape is variable")
        if any(side > spec.max_length or side % (canvas.stride or 1) for side in canvas.size):
            raise ValueError(
                f"`variableInputs`: got the size {list(canvas.size)}, expected multiples of `stride` up to the "
                f"`maxLength` of input '{spec.name}', {spec.max_length}"
            )
        return canvas

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        images = list_images(parts)
        for spec in images:
            self.find_canvas(spec)
        variable_names = [spec.name for spec in images if not spec.fixed]
        for name in self.variable_inputs:
            if name not in variable_names:
                raise ValueError(f"`variableInputs`: got '{name}', expected an input of variable size; remove it")
        if len(images) > 1 and not has_padding_inputs(parts) and not self.keeps_outputs(parts):
            raise ValueError(
                "the members' boxes or masks would refer to different inputs; for each image, add an input such as "
                f"{{name: padding, datatype: INT32, shape: [4], paddingOf: {images[0].name}}}"
            )

        name = images[0].name if len(images) == 1 else PHOTO_INPUT
        image = ItemSpec(name=name, datatype=Datatype.UINT8, shape=(-1, -1, _CHANNELS), max_length=MAX_SIDE)
        maps = find_maps(parts.inputs, parts.outputs)
        outputs = []
        for spec in parts.outputs:
            if spec.kind is OutputKind.DETECTION:
                outputs.append(with_pixel_boxes(spec))
            else:
                outputs.append(with_variable_size(spec, maps[spec.name]) if spec.name in maps else spec)
        return ItemSignature(add_passed_inputs(image, _list_passed_inputs(parts)), tuple(outputs))

    def estimate_item_bytes(self, parts: ItemSignature) -> int:
        """See `TransformOptions.estimate_item_bytes`."""
        return MAP_ELEMENT_BYTES * self.max_output_elements if find_maps(parts.inputs, parts.outputs) else 0

    def keeps_outputs(self, parts: ItemSignature) -> bool:
        """See `TransformOptions.keeps_outputs`."""
        has_boxes = any(spec.kind is OutputKind.DETECTION for spec in parts.outputs)
        return not has_boxes and not find_maps(parts.inputs, parts.outputs)


def list_images(parts: ItemSignature) -> list[ItemSpec]:
    """Return the inputs that receive the image. If none has three axes, all do, so that the error names one."""
    inputs = [spec for spec in parts.inputs if spec.padding_of is None]
    return [spec for spec in inputs if len(spec.shape) == 3] or inputs


def _list_passed_inputs(parts: ItemSignature) -> list[ItemSpec]:
    images = list_images(parts)
    return [spec for spec in parts.inputs if spec.padding_of is None and spec not in images]


def has_padding_inputs(parts: ItemSignature) -> bool:
    """Return whether the members remove the padding from their outputs themselves."""
    return any(spec.padding_of is not None for spec in parts.inputs)
