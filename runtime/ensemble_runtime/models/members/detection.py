"""Decodes the outputs of detectors into rows of x1, y1, x2, y2, score and class, padded to a fixed number."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import BoxFormat, Datatype, Detection, DetectionLayout, Member, OutputKind, TensorSpec
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.wrappers import FixedBatchModel
from ensemble_runtime.models.members.postprocess import read_outputs, softmax
from ensemble_runtime.util.boxes import CLASS, SCORE, sort_boxes, suppress_overlaps

_Layout = DetectionLayout
_RAW_YOLO, _DETR = (_Layout.YOLO_V5, _Layout.YOLO_V8), (_Layout.DETR, _Layout.DEFORMABLE_DETR)
_SCORE_THRESHOLDS = dict.fromkeys(_RAW_YOLO, 0.25) | dict.fromkeys(_DETR, 0.5)
"""The defaults of Ultralytics and of transformers' `post_process_object_detection`."""
_NMS_THRESHOLD = 0.7
_MAX_NMS_CANDIDATES = 3000
_EXPECTED_SHAPES = {
    _Layout.BOXES: "[boxes, 6]",
    _Layout.YOLO_V5: "[candidates, 5 + classes]",
    _Layout.YOLO_V8: "[4 + classes, candidates]",
    _Layout.DETR: "[queries, classes + 1] and [queries, 4]",
    _Layout.DEFORMABLE_DETR: "[queries, classes] and [queries, 4]",
    _Layout.TORCHVISION: "[boxes, 4], [boxes] and [boxes]",
}


class Detector:
    """Converts one member's detections to the form of a Detection output."""

    def __init__(self, member: Member, outputs: Sequence[TensorSpec], position: int) -> None:
        """`position` is the index of the Detection output among the `outputs` that are read from the model."""
        spec, self._position = outputs[position], position
        self._spec, self._settings = spec, member.detection or spec.detection or Detection()
        self._layout = layout = self._settings.layout or _Layout.BOXES
        is_centred = layout in (*_RAW_YOLO, *_DETR)
        self._format = self._settings.box_format or (BoxFormat.CXCYWH if is_centred else BoxFormat.XYXY)
        threshold = self._settings.score_threshold
        self._threshold = _SCORE_THRESHOLDS.get(layout, 0.0) if threshold is None else threshold
        self._classes = np.array([spec.classes.index(name) for name in member.classes if name in spec.classes])
        ranks = {spec.name: 2}
        if layout in _DETR:
            ranks = {"logits": 2, "pred_boxes": 2}
        elif layout is _Layout.TORCHVISION:
            ranks = {"boxes": 2, "labels": 1, "scores": 1}
        self._ranks = list(ranks.values())
        own = (TensorSpec(name=name, datatype=Datatype.FP32, shape=(-1,) * rank) for name, rank in ranks.items())
        self.model_outputs = (*outputs[:position], *own, *outputs[position + 1 :])
        """The tensors to read from the model."""
        self.is_batched = is_centred
        """Whether the model runs on batches. After NMS the number of boxes may differ between images."""

    @staticmethod
    def find(member: Member, outputs: Sequence[TensorSpec]) -> Detector | None:
        """Return a member's decoder, or None if no output has kind Detection."""
        read = read_outputs(outputs)
        return next((Detector(member, read, i) for i, x in enumerate(read) if x.kind is OutputKind.DETECTION), None)

    def wrap(self, model: Model) -> Model:
        """Wrap a model that returns `model_outputs`, so that it returns decoded boxes in their place."""
        decoding = _DecodingModel(model, self, slice(self._position, self._position + len(self._ranks)))
        return decoding if self.is_batched else FixedBatchModel(decoding, 1)

    def decode(self, results: Sequence[Array]) -> Array:
        """Decode a batch. Results without a batch axis belong to a single image.

        Raises:
            ModelInvalidError: The results do not have the declared layout.
        """
        if results[0].ndim == 2:
            results = [result[None] for result in results]
        if not self._has_layout([result.shape[1:] for result in results]):
            found = " and ".join(str(list(result.shape)) for result in results)
            raise ModelInvalidError(
                f"output '{self._spec.name}': got {found} (batch first), expected {_EXPECTED_SHAPES[self._layout]} "
                f"per image for layout {self._layout}; set `detection.layout`"
            )
        decoded = np.zeros((len(results[0]), *self._spec.shape), self._spec.numpy)
        for out, *tensors in zip(decoded, *results, strict=True):
            if any(np.isnan(tensor).any() for tensor in tensors):
                out[...] = np.nan
            else:
                boxes = self._decode_image(tensors)[: len(out)]
                out[: len(boxes)] = boxes
        return decoded

    def _has_layout(self, shapes: Sequence[tuple[int, ...]]) -> bool:
        if [len(shape) for shape in shapes] != self._ranks:
            return False
        count, width = shapes[0]
        match self._layout:
            case _Layout.BOXES:
                return width == BOX_COLUMNS
            case _Layout.YOLO_V5:
                return width > 5
            case _Layout.YOLO_V8:
                return count > 4
            case _Layout.TORCHVISION:
                return list(shapes) == [(count, 4), (count,), (count,)]
        return shapes[1] == (count, 4)

    def _decode_image(self, tensors: Sequence[Array]) -> Array:
        coordinates, scores, classes = self._find_candidates(tensors)
        boxes = np.column_stack((coordinates, scores, classes))[scores > self._threshold].astype(np.float64)
        if self._format is BoxFormat.CXCYWH:
            boxes[:, :2] -= boxes[:, 2:SCORE] / 2
        if self._format is not BoxFormat.XYXY:
            boxes[:, 2:SCORE] += boxes[:, :2]
        if (size := self._settings.image_size) is not None:
            boxes[:, :SCORE] *= size[::-1] * 2
        boxes = sort_boxes(boxes)
        if self._layout in _RAW_YOLO:
            boxes = suppress_overlaps(boxes[:_MAX_NMS_CANDIDATES], self._settings.nms_threshold or _NMS_THRESHOLD)
        if (boxes[:, CLASS] % 1).any():
            raise ModelInvalidError(
                f"output '{self._spec.name}': column {CLASS + 1} is not a class index; set `detection.layout`"
            )
        if len(self._classes):
            boxes[:, CLASS] = self._classes[boxes[:, CLASS].astype(np.intp)]
        return boxes

    def _find_candidates(self, tensors: Sequence[Array]) -> tuple[Array, Array, Array]:
        """Return the coordinates, scores and classes of one image's candidates."""
        first = tensors[0]
        match self._layout:
            case _Layout.BOXES:
                return first[:, :SCORE], first[:, SCORE], first[:, CLASS]
            case _Layout.TORCHVISION:
                return first, tensors[2], tensors[1]
            case _Layout.YOLO_V5:
                coordinates, scores = first[:, :4], first[:, 5:] * first[:, 4:5]
            case _Layout.YOLO_V8:
                coordinates, scores = first[:4].T, first[4:].T
            case _Layout.DETR:  # the last class is "no object"
                coordinates, scores = tensors[1], softmax(first)[:, :-1]
            case _Layout.DEFORMABLE_DETR:  # a query may report several classes
                scores = np.exp(-np.logaddexp(0, -first))
                queries, classes = (scores > self._threshold).nonzero()
                return tensors[1][queries], scores[queries, classes], classes
        return coordinates, scores.max(axis=1), scores.argmax(axis=1)


class _DecodingModel:
    def __init__(self, model: Model, detector: Detector, tensors: slice) -> None:
        self._model, self._detector, self._tensors = model, detector, tensors

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        results = list(self._model.predict(inputs))
        results[self._tensors] = [self._detector.decode(results[self._tensors])]
        return results
