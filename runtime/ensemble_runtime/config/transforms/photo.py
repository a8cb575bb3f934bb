"""The options of the transform that decodes, resizes and crops photos."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Literal

from pydantic import Field

from ensemble_runtime.config.base import Choice, Datatype, OutputKind, Schema, TensorName
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.config.transforms.spatial import (
    DEFAULT_MAX_OUTPUT_ELEMENTS,
    MAP_ELEMENT_BYTES,
    MAX_SIDE,
    Axes,
    add_passed_inputs,
    find_map_axes,
    get_box_frame,
    is_metadata,
    with_pixel_boxes,
    with_variable_size,
)
from ensemble_runtime.config.transforms.spec import TransformSpec
from ensemble_runtime.util.images.image_files import ImageFile, Size
from ensemble_runtime.util.images.image_formats import IMAGE_FORMATS
from ensemble_runtime.util.images.layouts import ImageLayout, infer_layout
from ensemble_runtime.util.images.photo_geometry import PhotoCrop

PHOTO_INPUT = "image"
"""The name of a request's input, if the members have several."""
MEDIA_TYPES = tuple(image_format.media_type for image_format in IMAGE_FORMATS)

_REDUCING_GAP = 2
"""A reduced JPEG is at least this many times as large as needed, so that the resize filter still shapes the result."""
_DECODING_BYTES_PER_PIXEL = 8
"""Pillow stores a pixel in 4 bytes, and a rotation or a conversion copies it."""
_FLOAT_BYTES_PER_PIXEL = 12

_Side = Annotated[int, Field(ge=1, le=8192)]


class Interpolation(Choice):
    """A resampling filter of Pillow or OpenCV. All but Nearest and OpenCVLinear apply antialiasing."""

    BILINEAR = "Bilinear"
    BICUBIC = "Bicubic"
    LANCZOS = "Lanczos"
    NEAREST = "Nearest"
    OPENCV_LINEAR = "OpenCVLinear"
    """The default of `cv2.resize` and of Albumentations."""


class CropRounding(Choice):
    """The rounding of a center crop's offset, if the margins are odd."""

    HALF_TO_EVEN = "HalfToEven"
    """As torchvision and timm round."""
    DOWN = "Down"
    """As transformers rounds."""


class Resize(Schema):
    """How a photo becomes one input of a fixed size: a resize, and then a center crop to the input's size."""

    input: TensorName | None = Field(None, description="The input. Default: each one that no other entry names.")
    size: tuple[_Side, ...] | None = Field(
        None,
        min_length=1,
        max_length=2,
        description="As in torchvision: the shorter side, or the height and the width. Default: the input's size.",
    )
    interpolation: Interpolation = Interpolation.BILINEAR
    crop_rounding: CropRounding = CropRounding.HALF_TO_EVEN

    def find_size(self, photo: Size, layout: ImageLayout) -> Size:
        """Return the size to which a photo is resized for an input, before the crop."""
        if self.size is None:
            return layout.fit_size(photo)
        if len(self.size) == 1 and self.interpolation is Interpolation.OPENCV_LINEAR:
            scale = self.size[0] / min(photo)
            width, height = (round(side * scale) for side in photo)  # as Albumentations' SmallestMaxSize rounds
        elif len(self.size) == 1:
            width, height = (side * self.size[0] // min(photo) for side in photo)
        else:
            height, width = self.size
        return width, height

    def place_input(self, photo: Size, layout: ImageLayout) -> PhotoCrop:
        """Return the place of an input in a photo of this size."""
        size = layout.fit_size(photo)
        width, height = self.find_size(photo, layout)
        round_offset = round if self.crop_rounding is CropRounding.HALF_TO_EVEN else int
        left = round_offset((width - size[0]) / 2)
        top = round_offset((height - size[1]) / 2)
        return PhotoCrop((width, height), left, top, size)

    def crops(self, layout: ImageLayout) -> bool:
        """Return whether a part of some photos is cut off."""
        return self.size not in (None, (layout.height, layout.width))


class PhotoOptions(TransformOptions):
    """Accepts image files and RGB pixels of any size, and returns boxes and masks in the photo's pixels."""

    type_name = "Photo"
    implementation = "ensemble_runtime.programs.transforms.vision.photo:Photo"

    resize: tuple[Resize, ...] = Field((), max_length=64, description="The resizing for inputs of a fixed size.")
    longest_side: _Side | None = Field(
        None, description="For an input of variable size, larger photos are shrunk to this. By default none are."
    )
    pixels: Literal["0-255", "0-1", "imagenet"] | None = Field(None, description="The value range of float inputs.")
    channel_order: Literal["RGB", "BGR"] = Field("RGB", description="BGR is the order of `cv2.imread`.")
    reduced_decoding: bool = Field(
        False, description="Decode large JPEGs at a reduced size. `verify` checks the effect."
    )
    max_pixels: int = Field(64_000_000, ge=1, le=2**27, description="The limit on a photo's width times its height.")
    max_output_elements: int = Field(
        DEFAULT_MAX_OUTPUT_ELEMENTS, ge=1, le=2**36, description="The limit on the values in the masks of one photo."
    )

    def estimate_item_bytes(self, parts: ItemSignature) -> int:
        """See `TransformOptions.estimate_item_bytes`."""
        parts = keep_photo_inputs(parts)
        decoding_bytes = _DECODING_BYTES_PER_PIXEL * self.max_pixels
        is_resized = parts.inputs[0].fixed or self.longest_side is not None
        if not is_resized:
            float_inputs = sum(spec.datatype.fractions for spec in parts.inputs)
            return decoding_bytes + float_inputs * _FLOAT_BYTES_PER_PIXEL * self.max_pixels
        map_bytes = MAP_ELEMENT_BYTES * self.max_output_elements if find_photo_maps(parts) else 0
        return decoding_bytes + map_bytes

    def get_resize(self, name: str) -> Resize:
        """Return the resizing for an input."""
        by_input = {resize.input: resize for resize in self.resize}
        return by_input.get(name) or by_input.get(None) or Resize()

    def get_layout(self, spec: ItemSpec) -> ImageLayout:
        """Return the layout of an input, limited to `longest_side`."""
        return replace(get_photo_layout(spec), max_side=self.longest_side, is_bgr=self.channel_order == "BGR")

    def find_reduced_size(self, file: ImageFile, parts: ItemSignature) -> Size | None:
        """Return the least size at which a file may be decoded, or None if it is decoded in full."""
        if not self.reduced_decoding or not file.is_jpeg:
            return None
        images = keep_photo_inputs(parts).inputs
        sizes = [self.get_resize(spec.name).find_size(file.size, self.get_layout(spec)) for spec in images]
        width = _REDUCING_GAP * max(width for width, _ in sizes)
        height = _REDUCING_GAP * max(height for _, height in sizes)
        can_halve = 2 * width <= file.size[0] and 2 * height <= file.size[1]
        return (width, height) if can_halve else None

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        all_inputs = parts.inputs
        parts = keep_photo_inputs(parts)
        passed = [spec for spec in all_inputs if spec not in parts.inputs]
        self._check_resize_names(parts)
        uses_opencv = any(resize.interpolation is Interpolation.OPENCV_LINEAR for resize in self.resize)
        if uses_opencv and self.reduced_decoding:
            raise ValueError("`reducedDecoding`: it smooths a photo, which OpenCVLinear must not; remove it")
        for spec in parts.inputs:
            self._check_input(spec)
        photo = ItemSpec(
            name=parts.inputs[0].name if len(parts.inputs) == 1 else PHOTO_INPUT,
            datatype=Datatype.UINT8,
            shape=(-1, -1, 3),
            max_length=MAX_SIDE,
            media_types=MEDIA_TYPES,
        )
        outputs = tuple(self._derive_output(spec, parts) for spec in parts.outputs)
        return ItemSignature(add_passed_inputs(photo, passed), outputs)

    def keeps_outputs(self, parts: ItemSignature) -> bool:
        """See `TransformOptions.keeps_outputs`."""
        has_boxes = any(spec.kind is OutputKind.DETECTION for spec in parts.outputs)
        return not has_boxes and not find_photo_maps(parts)

    def _check_resize_names(self, parts: ItemSignature) -> None:
        names = [resize.input for resize in self.resize]
        if len(set(names)) < len(names):
            raise ValueError("`resize`: an input has two entries; expected at most one for each")
        inputs = [spec.name for spec in parts.inputs]
        for name in names:
            if name is not None and name not in inputs:
                raise ValueError(f"`resize`: got the input '{name}', expected one of {', '.join(inputs)}")

    def _check_input(self, spec: ItemSpec) -> None:
        layout = get_photo_layout(spec)
        if spec.datatype.fractions and self.pixels is None:
            raise ValueError(f"`pixels`: missing; input '{spec.name}' is float, so state 0-255, 0-1 or imagenet")
        if not spec.datatype.fractions and self.pixels not in (None, "0-255"):
            raise ValueError(f"`pixels`: got {self.pixels}, and input '{spec.name}' is UINT8; remove it")
        if self.pixels == "imagenet" and layout.mode != "RGB":
            raise ValueError(f"`pixels`: imagenet requires 3 channels, and input '{spec.name}' has 1")
        size = self.get_resize(spec.name).size
        if spec.fixed and self.longest_side is not None:
            raise ValueError(f"`longestSide`: input '{spec.name}' has a fixed size; use `resize` instead")
        if size is None:
            return
        if not spec.fixed:
            raise ValueError(f"`resize`: input '{spec.name}' has a variable size; use `longestSide` instead")
        if size[0] < layout.height or size[-1] < layout.width:
            crop = [layout.height, layout.width]
            raise ValueError(f"`resize`: got the size {list(size)}, expected at least {crop} for input '{spec.name}'")

    def _derive_output(self, spec: ItemSpec, parts: ItemSignature) -> ItemSpec:
        crops = any(self.get_resize(image.name).crops(get_photo_layout(image)) for image in parts.inputs)
        if spec.kind is OutputKind.DETECTION:
            if len(parts.inputs) > 1 and (crops or get_box_frame(spec) is None):
                raise ValueError(f"output '{spec.name}': the members' boxes refer to different inputs; add a Letterbox")
            return with_pixel_boxes(spec)
        axes = find_photo_maps(parts).get(spec.name)
        if axes is None:
            return spec
        if crops:
            raise ValueError(f"output '{spec.name}' would not cover a cropped photo; remove `size` from `resize`")
        resized = with_variable_size(spec, axes)
        has_label = any(other.kind is OutputKind.LABEL and other.of == spec.name for other in parts.outputs)
        # At a photo's size, the probabilities are many times as large as their labels.
        return resized.model_copy(update={"on_request": True}) if has_label else resized


def get_photo_layout(spec: ItemSpec) -> ImageLayout:
    """Return the layout of an input that a photo fills.

    Raises:
        ValueError: The input cannot hold a photo.
    """
    layout = infer_layout(spec.shape, None)
    if layout is None or not _can_hold_photo(spec):
        raise ValueError(
            f"input '{spec.name}': got {spec.datatype} {list(spec.shape)}, expected UINT8 or floats with 1 or 3 "
            "channels, and a fixed or a variable height and width"
        )
    return layout


def _can_hold_photo(spec: ItemSpec) -> bool:
    layout = infer_layout(spec.shape, None)
    holds_pixels = spec.datatype is Datatype.UINT8 or spec.datatype.fractions
    if layout is None or not holds_pixels or spec.media_types:
        return False
    return (layout.height == -1) == (layout.width == -1)


def keep_photo_inputs(parts: ItemSignature) -> ItemSignature:
    """Return the signature with only the inputs that a photo fills. Clients send the others beside it.

    An input with a channel axis is an image. So is a large square vector or matrix of the main image's element type.
    If no input can hold a photo, all are kept, so that `get_photo_layout` reports why.
    """
    candidates = list(filter(_can_hold_photo, parts.inputs))
    if not candidates:
        return parts
    main = max(candidates, key=lambda spec: (len(spec.shape), not is_metadata(spec)))
    images = []
    for spec in candidates:
        has_channels = len(spec.shape) == 3
        is_grayscale = not is_metadata(spec) and spec.datatype.fractions == main.datatype.fractions
        if spec is main or has_channels or is_grayscale:
            images.append(spec)
    return replace(parts, inputs=tuple(images))


def find_photo_maps(parts: ItemSignature) -> dict[str, Axes]:
    """Return the spatial axes of the outputs that are resized to the photo."""
    layout = get_photo_layout(keep_photo_inputs(parts).inputs[0])
    maps = {}
    for spec in parts.outputs:
        axes = find_map_axes(spec, parts.outputs, (layout.height, layout.width))
        if axes is not None:
            maps[spec.name] = axes
    return maps


def set_reduced_decoding(transforms: Sequence[TransformSpec], *, is_enabled: bool) -> tuple[TransformSpec, ...]:
    """Return the transforms with reduced decoding turned on or off."""
    changed = []
    for transform in transforms:
        if transform.type != PhotoOptions.type_name:
            changed.append(transform)
            continue
        options = {key: value for key, value in (transform.options or {}).items() if key != "reduced_decoding"}
        changed.append(transform.model_copy(update={"options": {**options, "reducedDecoding": is_enabled}}))
    return tuple(changed)
