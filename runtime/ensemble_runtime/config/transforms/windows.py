"""The options of sliding windows."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from ensemble_runtime.config.base import Choice, OutputKind
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.config.transforms.spatial import (
    DEFAULT_MAX_OUTPUT_ELEMENTS,
    MAP_ELEMENT_BYTES,
    Axes,
    Channels,
    check_averageable,
    find_input_axes,
    find_map_axes,
    with_pixel_boxes,
    with_variable_size,
)


class Blending(Choice):
    """The weight of each element of a window where windows overlap."""

    GAUSSIAN = "Gaussian"
    CONSTANT = "Constant"


class WindowConvention(Choice):
    """The library whose window positions and Gaussian are reproduced."""

    MONAI = "MONAI"
    """A fixed step, with the last window moved back to end at the border."""
    NNUNET = "nnUNet"
    """Windows that are spread evenly from border to border."""


class WindowOptions(TransformOptions):
    """Tiles an image or a volume of any size, blends the windows' masks, and merges their boxes."""

    type_name = "SlidingWindows"
    implementation = "ensemble_runtime.programs.transforms.vision.windows:SlidingWindows"

    size: tuple[Annotated[int, Field(ge=1, le=8192)], ...] | None = Field(
        None, min_length=2, max_length=3, description="The spatial shape of a window. Default: that of the input."
    )
    overlap: float = Field(0.25, ge=0, lt=1, description="The fraction of a side that neighboring windows share.")
    blending: Blending = Field(Blending.GAUSSIAN, description="The weights of overlapping masks.")
    convention: WindowConvention = Field(WindowConvention.MONAI, description="The positions and the Gaussian.")
    slices: bool = Field(False, description="The item is a volume, and 2-D windows tile each of its slices.")
    channels: Channels | None = Field(None, description="The position of the channels. Default: from the shape.")
    iou_threshold: float = Field(
        0.5, gt=0, lt=1, description="Boxes of two windows are merged above this IoU within the area that both see."
    )
    max_boxes: int = Field(1000, ge=1, le=100_000, description="The number of boxes in a result, by score.")
    max_windows: int = Field(2**14, ge=1, le=2**20, description="The limit on the windows of one item.")
    max_output_elements: int = Field(
        DEFAULT_MAX_OUTPUT_ELEMENTS, ge=1, le=2**36, description="The limit on the blended values of one item."
    )

    def find_input_size(self, parts: ItemSignature) -> tuple[int, ...]:
        """Return the declared spatial shape of the parts, which may be variable."""
        image = parts.inputs[0]
        return tuple(image.shape[axis] for axis in find_input_axes(image, self.channels))

    def find_window(self, parts: ItemSignature) -> tuple[int, ...]:
        """Return the spatial shape of a window."""
        declared = self.find_input_size(parts)
        window = self.size or declared
        if -1 in window:
            raise ValueError("`size`: missing; the input has a variable size, so state that of a window")
        is_same_rank = len(window) == len(declared)
        if not is_same_rank or any(limit not in (-1, size) for size, limit in zip(window, declared, strict=True)):
            raise ValueError(f"`size`: got {list(window)}, expected the input's spatial shape, {list(declared)}")
        return window

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        if len(parts.inputs) != 1:
            raise ValueError(f"got {len(parts.inputs)} inputs, expected one image or volume")
        window = self.find_window(parts)
        if self.slices and len(window) != 2:
            raise ValueError("`slices` requires 2-D windows; remove it")
        image = parts.inputs[0]
        item = self._derive_map(image, find_input_axes(image, self.channels))
        return ItemSignature((item,), tuple(self._derive_output(spec, parts, window) for spec in parts.outputs))

    def estimate_item_bytes(self, parts: ItemSignature) -> int:
        """See `TransformOptions.estimate_item_bytes`."""
        has_maps = any(spec.kind is not OutputKind.DETECTION for spec in parts.outputs)
        return MAP_ELEMENT_BYTES * self.max_output_elements if has_maps else 0

    def _derive_output(self, spec: ItemSpec, parts: ItemSignature, window: tuple[int, ...]) -> ItemSpec:
        check_averageable(spec)
        if spec.kind is OutputKind.DETECTION:
            if self.slices or len(window) != 2:
                raise ValueError(f"output '{spec.name}' holds 2-D boxes, and the item is a volume")
            return with_pixel_boxes(spec).model_copy(update={"shape": (self.max_boxes, BOX_COLUMNS)})
        axes = find_map_axes(spec, parts.outputs, self.find_input_size(parts))
        if axes is None or not (spec.datatype.fractions or spec.is_derived):
            raise ValueError(
                f"output '{spec.name}': cannot blend {spec.datatype} {list(spec.shape)}; expected floats of the "
                "input's size, or `kind` Segmentation or Detection"
            )
        is_scaled = any(spec.shape[axis] not in (-1, size) for axis, size in zip(axes, window, strict=True))
        if is_scaled and len(window) != 2:
            raise ValueError(f"output '{spec.name}': got {list(spec.shape)}, expected the size {list(window)}")
        if any(size == -1 for axis, size in enumerate(spec.shape) if axis not in axes):
            raise ValueError(f"output '{spec.name}': got {list(spec.shape)}, expected a fixed number of channels")
        return self._derive_map(spec, axes)

    def _derive_map(self, spec: ItemSpec, axes: Axes) -> ItemSpec:
        """Return the item's tensor for a window's. With `slices`, it has one more axis before the spatial ones."""
        whole = with_variable_size(spec, axes)
        if not self.slices:
            return whole
        shape = (*whole.shape[: axes[0]], -1, *whole.shape[axes[0] :])
        class_axis = spec.class_axis
        if class_axis is not None and class_axis > axes[0]:
            class_axis += 1
        return whole.model_copy(update={"shape": shape, "axis": class_axis})
