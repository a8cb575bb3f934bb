"""Finds the spatial axes of inputs and outputs, for the transforms of images and volumes."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config.base import Choice, Datatype, OutputKind
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.config.outputs import source_index
from ensemble_runtime.config.transforms.base import ItemSpec

Axes = tuple[int, ...]
"""Positions in a tensor's `shape`."""

MAX_SIDE = 65535
"""The longest side of an image or a volume, which is also JPEG's limit."""
DEFAULT_MAX_OUTPUT_ELEMENTS = 2**28
MAP_ELEMENT_BYTES = 4
"""Maps are resized and blended in FP32."""

_MAX_COLOR_CHANNELS = 4
_MIN_GRAY_SIDE = 16
"""Beside an image, a smaller vector or matrix is metadata, although 4 or 9 numbers would fill a square."""
_PLAIN_KINDS = (None, OutputKind.REGRESSION, OutputKind.VARIANCE)


class Channels(Choice):
    """The position of the channels in an image or a volume."""

    FIRST = "First"
    LAST = "Last"


def find_input_axes(spec: ItemSpec, channels: Channels | None) -> Axes:
    """Return the spatial axes of an image, with or without channels, or of a volume with channels.

    Raises:
        ValueError: The input is neither, or the position of its channels is not evident.
    """
    rank = len(spec.shape)
    if spec.media_types:
        raise ValueError(f"input '{spec.name}' may be a file; list this transform after the one that decodes it")
    if spec.text or rank not in (2, 3, 4):
        raise ValueError(f"input '{spec.name}': got {spec.datatype} {list(spec.shape)}, expected an image or a volume")
    if rank == 2:
        return (0, 1)
    if (channels or _infer_channels(spec)) is Channels.FIRST:
        return tuple(range(1, rank))
    return tuple(range(rank - 1))


def is_metadata(spec: TensorSpec) -> bool:
    """Return whether an input beside an image holds other data, and is no grayscale image without a channel axis."""
    if spec.text or spec.columns:
        return True
    if len(spec.shape) == 1:
        return spec.shape[0] < _MIN_GRAY_SIDE**2
    if len(spec.shape) == 2:
        return any(0 < side < _MIN_GRAY_SIDE for side in spec.shape)
    return not spec.shape


def add_passed_inputs(image: ItemSpec, passed: Sequence[ItemSpec]) -> tuple[ItemSpec, ...]:
    """Return the inputs of an item: its image, and then those that reach the members unchanged.

    Raises:
        ValueError: One of those has the image's name.
    """
    if any(spec.name == image.name for spec in passed):
        raise ValueError(f"input '{image.name}' is not an image, but requests send the image by this name; rename it")
    return (image, *passed)


def _infer_channels(spec: TensorSpec) -> Channels:
    first, *others = spec.shape
    if 0 < first <= _MAX_COLOR_CHANNELS:
        return Channels.FIRST
    if 0 < others[-1] <= _MAX_COLOR_CHANNELS:
        return Channels.LAST
    if first > 0 and all(size == -1 or size > first for size in others):
        return Channels.FIRST
    raise ValueError(f"input '{spec.name}': cannot find the channels in {list(spec.shape)}; set the option `channels`")


def find_map_axes(spec: TensorSpec, outputs: Sequence[TensorSpec], input_size: Sequence[int]) -> Axes | None:
    """Return the spatial axes of a map, which has values for each pixel or voxel, or None for another output.

    Args:
        spec: One of the outputs.
        outputs: All outputs.
        input_size: The declared spatial shape of the input. Plain numbers are a map only if they have this shape.

    Raises:
        ValueError: The output is a mask with another number of dimensions.
    """
    dimensions = len(input_size)
    if spec.is_derived:
        source_axes = find_map_axes(outputs[source_index(spec, outputs)], outputs, input_size)
        axes = _drop_unit_axes(spec, dimensions)
        return axes if source_axes is not None and len(axes) == dimensions else source_axes
    if spec.kind in _PLAIN_KINDS:
        return _match_axes(spec.shape, tuple(input_size))
    if spec.has_probabilities:
        axes = tuple(axis for axis in range(len(spec.shape)) if axis != spec.class_axis)
    elif spec.kind is OutputKind.SEGMENTATION:
        axes = _drop_unit_axes(spec, dimensions)
    else:
        return None
    if len(axes) == dimensions and any(spec.shape[axis] != 1 for axis in axes):
        return axes
    if spec.kind is OutputKind.SEGMENTATION:
        raise ValueError(f"output '{spec.name}': got {list(spec.shape)}, expected a mask of {dimensions} dimensions")
    return None


def _drop_unit_axes(spec: TensorSpec, count: int) -> Axes:
    """Return all axes, without those of size 1 as long as more than `count` remain."""
    axes = list(range(len(spec.shape)))
    for axis, size in enumerate(spec.shape):
        if size == 1 and len(axes) > count:
            axes.remove(axis)
    return tuple(axes)


def _match_axes(shape: tuple[int, ...], size: tuple[int, ...]) -> Axes | None:
    if shape[-len(size) :] == size:
        return tuple(range(len(shape) - len(size), len(shape)))
    if shape[:-1] == size:
        return tuple(range(len(size)))
    return None


def with_variable_size(spec: ItemSpec, axes: Axes) -> ItemSpec:
    """Return a spec whose spatial axes may have any size."""
    shape = tuple(-1 if axis in axes else size for axis, size in enumerate(spec.shape))
    return spec.model_copy(update={"shape": shape, "max_length": MAX_SIDE})


def with_pixel_boxes(spec: ItemSpec) -> ItemSpec:
    """Return a Detection output whose boxes are in the item's pixels, which FP16 would round."""
    return spec.model_copy(update={"datatype": Datatype.FP32, "detection": None})


def get_box_frame(spec: TensorSpec) -> tuple[int, ...] | None:
    """Return the height and width that the coordinates of a Detection output span; None for the input's pixels."""
    if spec.detection is None:
        return None
    return (1, 1) if spec.detection.is_relative else spec.detection.image_size


def check_averageable(spec: TensorSpec) -> None:
    """Raise a `ValueError` unless several predictions of this output can be merged into one."""
    if spec.is_derived and spec.rule is not None:
        raise ValueError(f"output '{spec.name}' is voted on, and votes cannot be averaged; remove its `rule`")
    if spec.labels and not spec.is_derived:
        raise ValueError(f"output '{spec.name}' holds labels, which cannot be averaged; export the models' scores")
    if spec.kind in (OutputKind.VARIANCE, OutputKind.MEAN_VARIANCE):
        raise ValueError(f"output '{spec.name}': kind {spec.kind} is not supported; remove the output")
