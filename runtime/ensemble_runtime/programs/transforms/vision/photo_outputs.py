"""Maps the outputs of a resized and cropped photo back to the photo's pixels."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.outputs import source_index
from ensemble_runtime.config.transforms.photo import find_photo_maps, keep_photo_inputs
from ensemble_runtime.config.transforms.spatial import Axes, get_box_frame
from ensemble_runtime.data.vision.geometry import map_boxes, resize_map
from ensemble_runtime.models.members.labels import make_derivation
from ensemble_runtime.programs.transforms.base import Array, Tensors, TransformContext
from ensemble_runtime.util.images.image_files import Size
from ensemble_runtime.util.images.photo_geometry import PhotoCrop

_STRIP_ELEMENTS = 2**22


class PhotoOutputs:
    """The outputs of the transform Photo."""

    def __init__(self, context: TransformContext) -> None:
        self._part_specs = {spec.name: spec for spec in context.parts.outputs}
        self._item_specs = {spec.name: spec for spec in context.items.outputs}
        self._map_axes: Mapping[str, Axes] = find_photo_maps(context.parts)
        self._sources: dict[str, str] = {}
        """The source of each map that is derived again from resized probabilities, which keeps its edges smooth."""
        outputs = context.parts.outputs
        # With an input of variable size, a map is about as large as the photo already.
        is_enlarged = keep_photo_inputs(context.parts).inputs[0].fixed
        for spec in outputs:
            if spec.name in self._map_axes and spec.is_derived and spec.rule is None and (is_enlarged or spec.fixed):
                source = outputs[source_index(spec, outputs)]
                if source.has_probabilities:
                    self._sources[spec.name] = source.name

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """See `Transform.select_part_outputs`."""
        return frozenset(self._sources.get(name, name) for name in wanted)

    def count_map_elements(self, photo: Size, wanted: frozenset[str]) -> int:
        """Return the number of values in the wanted maps of a photo."""
        channels = 0
        for name in wanted & self._map_axes.keys():
            shape = self._part_specs[name].shape
            channels += math.prod(abs(size) for axis, size in enumerate(shape) if axis not in self._map_axes[name])
        return channels * math.prod(photo)

    def restore(self, outputs: Tensors, photo: Size, placement: PhotoCrop, wanted: frozenset[str]) -> Tensors:
        """Return the wanted outputs in the photo's pixels. Boxes refer to the input with this placement."""
        results = self.resize_maps(outputs, photo, wanted)
        for name in wanted:
            spec = self._part_specs[name]
            if spec.kind is OutputKind.DETECTION:
                results[name] = _restore_boxes(spec, outputs[name], photo, placement)
        return results

    def resize_maps(self, outputs: Tensors, photo: Size, wanted: frozenset[str]) -> dict[str, Array]:
        """Return the wanted outputs, with the maps at the photo's size and all others unchanged."""
        width, height = photo
        results = {}
        for name in wanted:
            spec = self._part_specs[name]
            if name in self._sources:
                results[name] = self._derive_in_strips(name, outputs[self._sources[name]], photo)
            elif name in self._map_axes:
                is_discrete = spec.labels or not spec.datatype.fractions
                results[name] = resize_map(outputs[name], self._map_axes[name], (height, width), nearest=is_discrete)
            else:
                results[name] = outputs[name]
        return results

    def _derive_in_strips(self, name: str, probabilities: Array, photo: Size) -> Array:
        """Return a label or uncertainty map. All probabilities of a large photo at once would take gigabytes."""
        width, height = photo
        source = self._item_specs[self._sources[name]]
        derive = make_derivation(self._item_specs[name], source)
        strip_height = max(1, _STRIP_ELEMENTS // (source.shape[source.axis_index] * width))
        strips = []
        for top in range(0, height, strip_height):
            bottom = min(top + strip_height, height)
            crop = (0.0, top / height, 1.0, bottom / height)
            resized = resize_map(probabilities, self._map_axes[source.name], (bottom - top, width), crop=crop)
            strips.append(derive(resized[np.newaxis])[0])
        return np.concatenate(strips, axis=self._map_axes[name][0])


def _restore_boxes(spec: TensorSpec, boxes: Array, photo: Size, placement: PhotoCrop) -> Array:
    frame = get_box_frame(spec)
    to_input = np.ones(2) if frame is None else np.divide(placement.size, frame[::-1])
    to_photo = np.divide(photo, placement.resized)
    offset = to_photo * (placement.left, placement.top)
    return map_boxes(boxes.astype(np.float32), (to_input * to_photo).tolist(), offset.tolist(), photo)
