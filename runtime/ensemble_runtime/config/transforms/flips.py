"""The options of test-time augmentation by flips."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from ensemble_runtime.config.base import OutputKind
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.config.transforms.spatial import (
    Axes,
    Channels,
    check_averageable,
    find_input_axes,
    find_map_axes,
    is_metadata,
)


class FlipOptions(TransformOptions):
    """Predicts an image or a volume and its mirror images, flips the outputs back, and averages them."""

    type_name = "Flips"
    implementation = "ensemble_runtime.programs.transforms.vision.flips:Flips"

    axes: tuple[Annotated[int, Field(ge=-3, le=2)], ...] = Field(
        (-1,),
        min_length=1,
        max_length=3,
        description="The spatial axes to flip, in all combinations. The default flips left and right.",
    )
    channels: Channels | None = Field(None, description="The position of the channels. Default: from the shape.")

    def find_image_axes(self, parts: ItemSignature) -> dict[str, Axes]:
        """Return the spatial axes of the inputs that are flipped. Vectors, scalars and other metadata are not."""
        arrays = [spec for spec in parts.inputs if len(spec.shape) > 1]
        images = [spec for spec in arrays if not is_metadata(spec)] or arrays or parts.inputs
        return {spec.name: find_input_axes(spec, self.channels) for spec in images}

    def find_input_size(self, parts: ItemSignature) -> tuple[int, ...]:
        """Return the declared spatial shape of the first input that is flipped."""
        name, axes = next(iter(self.find_image_axes(parts).items()))
        shape = next(spec.shape for spec in parts.inputs if spec.name == name)
        return tuple(shape[axis] for axis in axes)

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        size = self.find_input_size(parts)
        dimensions = len(size)
        if any(len(axes) != dimensions for axes in self.find_image_axes(parts).values()):
            raise ValueError("the inputs differ in their number of spatial axes; expected only images or only volumes")
        valid_axes = {axis % dimensions for axis in self.axes if -dimensions <= axis < dimensions}
        if len(valid_axes) < len(self.axes):
            raise ValueError(f"`axes`: got {list(self.axes)}, expected distinct axes from 0 to {dimensions - 1}")
        for spec in parts.outputs:
            check_averageable(spec)
            if find_map_axes(spec, parts.outputs, size) is None:
                _check_other_output(spec, dimensions)
        return parts

    def returns_members(self, parts: ItemSignature) -> bool:
        """See `TransformOptions.returns_members`."""
        return True


def _check_other_output(spec: ItemSpec, dimensions: int) -> None:
    """Reject an output that is not a map, but may depend on positions, such as keypoints or a smaller feature map."""
    if spec.kind is OutputKind.DETECTION:
        if dimensions != 2:
            raise ValueError(f"output '{spec.name}' holds 2-D boxes, and the input is a volume")
    elif spec.kind is not OutputKind.QUANTILES and sum(size != 1 for size in spec.shape) > 1:
        raise ValueError(
            f"output '{spec.name}': cannot flip {list(spec.shape)} back; expected a vector, a map of the input's size, "
            "or `kind` Segmentation or Detection"
        )
