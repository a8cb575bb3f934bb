"""Inputs with `paddingOf`, which let members crop their boxes and masks to a letterboxed photo before they combine.

Members of different input sizes then agree on the coordinates: boxes are fractions of the photo's width and height,
and a mask covers exactly the photo.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ensemble_runtime.config.base import Datatype
from ensemble_runtime.config.combining.combination import FieldError
from ensemble_runtime.config.member import Member, TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.spatial import Axes, find_input_axes, find_map_axes


def find_image_axes(spec: TensorSpec) -> Axes:
    """Return the positions of an image's height and width.

    Raises:
        ValueError: The input is not an image with channels.
    """
    if len(spec.shape) != 3:
        raise ValueError(f"input '{spec.name}': got the shape {list(spec.shape)}, expected an image with channels")
    return find_input_axes(ItemSpec.from_tensor(spec), None)


def find_maps(inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]) -> dict[str, Axes]:
    """Return the spatial axes of the outputs that have values for each pixel of the first image.

    Raises:
        ValueError: No input is an image, or a mask does not have two dimensions.
    """
    image = next((spec for spec in inputs if len(spec.shape) == 3), inputs[0])
    size = [image.shape[axis] for axis in find_image_axes(image)]
    maps = {}
    for spec in outputs:
        axes = find_map_axes(spec, outputs, size)
        if axes is not None:
            maps[spec.name] = axes
    return maps


def check_padding(
    inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], members: Sequence[Member]
) -> Iterator[FieldError]:
    """Yield the errors in the use of `paddingOf`."""
    for index, spec in enumerate(outputs):
        if spec.padding_of is not None:
            yield ("outputs", index, "paddingOf"), "only inputs have this field; remove it"
    padded = [spec.padding_of for spec in inputs if spec.padding_of is not None]
    if not padded:
        return
    errors = list(_check_inputs(inputs, padded)) or list(_check_maps(inputs, outputs))
    yield from errors
    for index, member in enumerate(members):
        if not errors and sum(name in padded for name in member.columns or ()) != 1:
            message = f"expected exactly one of the padded inputs ({', '.join(padded)}), so that its padding is removed"
            yield ("members", index, "columns"), message


def _check_inputs(inputs: Sequence[TensorSpec], padded: Sequence[str]) -> Iterator[FieldError]:
    others = {spec.name: spec for spec in inputs if spec.padding_of is None}
    for index, spec in enumerate(inputs):
        if spec.padding_of is None:
            continue
        place = ("inputs", index, "paddingOf")
        if spec.datatype is not Datatype.INT32 or spec.shape != (4,):
            yield place, f"got an input of {spec.datatype} {list(spec.shape)}, expected INT32 [4]"
        elif spec.padding_of not in others or padded.count(spec.padding_of) > 1:
            yield place, f"got '{spec.padding_of}', expected an image input that no other input names"
        else:
            try:
                find_image_axes(others[spec.padding_of])
            except ValueError as error:
                yield place, str(error)


def _check_maps(inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]) -> Iterator[FieldError]:
    try:
        maps = find_maps(inputs, outputs)
    except ValueError as error:
        yield ("inputs", 0), str(error)
        return
    for index, spec in enumerate(outputs):
        if spec.name in maps and not spec.fixed:
            message = f"got {list(spec.shape)}, expected a fixed size, to which the members' masks are resized"
            yield ("outputs", index, "shape"), message
