"""Crops a member's boxes and masks to the letterboxed photo; see `config.transforms.padding`."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import Member, OutputKind, TensorSpec
from ensemble_runtime.config.transforms.padding import find_image_axes, find_maps
from ensemble_runtime.config.transforms.spatial import get_box_frame
from ensemble_runtime.data.vision.padded_image import PaddedImage
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.members.postprocess import read_outputs

_FRACTIONS = (1, 1)


class PaddingCropper:
    """Removes the padding of one member's image from its outputs."""

    def __init__(self, member: Member, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], index: int) -> None:
        """`index` is the position of the input that holds the padding of the member's image."""
        self._member = member
        self._padding_index = index
        self._image_index = [spec.name for spec in inputs].index(str(inputs[index].padding_of))
        self._image_axes = find_image_axes(inputs[self._image_index])
        self._outputs = read_outputs(outputs)
        self._map_axes = find_maps(inputs, outputs)

    @staticmethod
    def find(member: Member, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]) -> PaddingCropper | None:
        """Return a member's cropper, or None if no input holds the padding of its image."""
        for index, spec in enumerate(inputs):
            if spec.padding_of in (member.columns or ()):
                return PaddingCropper(member, inputs, outputs, index)
        return None

    def allow_any_size(self, outputs: Sequence[TensorSpec]) -> tuple[TensorSpec, ...]:
        """Return the tensors to read from the model, whose masks may have a size of their own."""
        specs = []
        for spec in outputs:
            axes = self._map_axes.get(spec.name, ())
            shape = tuple(-1 if axis in axes else size for axis, size in enumerate(spec.shape))
            specs.append(spec.model_copy(update={"shape": shape}))
        return tuple(specs)

    def wrap(self, model: Model) -> Model:
        """Wrap a model that takes all inputs of the manifest, and returns decoded boxes."""
        return _CroppingModel(model, self)

    def crop(self, inputs: Sequence[Array], results: Sequence[Array]) -> list[Array]:
        """Return the results of a batch with boxes as fractions of the photo, and masks that cover only the photo."""
        height, width = (inputs[self._image_index].shape[1 + axis] for axis in self._image_axes)
        paddings = inputs[self._padding_index].tolist()
        images = [PaddedImage.from_padding(height, width, padding) for padding in paddings]
        return [self._crop_output(spec, values, images) for spec, values in zip(self._outputs, results, strict=True)]

    def _crop_output(self, spec: TensorSpec, values: Array, images: Sequence[PaddedImage]) -> Array:
        rows = zip(images, values, strict=True)
        if spec.kind is OutputKind.DETECTION:
            frame = get_box_frame(spec.model_copy(update={"detection": self._member.detection or spec.detection}))
            return np.stack([image.crop_boxes(boxes, frame, _FRACTIONS) for image, boxes in rows])
        axes = self._map_axes.get(spec.name)
        if axes is None:
            return values
        if values.ndim != 1 + len(spec.shape):
            raise ModelInvalidError(
                f"output '{spec.name}' has shape {list(values.shape)} (batch first), expected a mask with the axes of "
                f"{list(spec.shape)}; change its `shape`"
            )
        size = [spec.shape[axis] for axis in axes]
        is_discrete = spec.labels or not spec.datatype.fractions
        masks = [image.crop_map(mask, axes, size, nearest=is_discrete) for image, mask in rows]
        return np.stack(masks).astype(values.dtype, copy=False)


class _CroppingModel:
    def __init__(self, model: Model, cropper: PaddingCropper) -> None:
        self._model = model
        self._cropper = cropper

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self._cropper.crop(inputs, self._model.predict(inputs))
