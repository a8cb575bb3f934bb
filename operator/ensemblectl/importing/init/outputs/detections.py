"""Builds the one output of an ensemble of object detectors."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config import Datatype, Predictions
from ensemble_runtime.config.base import DetectionLayout, OutputKind
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence, InspectedModel, most_common
from ensemblectl.importing.init.outputs.built_outputs import InferredOutputs, MemberOutputFields
from ensemblectl.importing.init.outputs.classes import align_classes
from ensemblectl.importing.init.outputs.report import declare_kind, report_unused_outputs
from ensemblectl.importing.init.rules.layouts import SINGLE_TENSOR, DetectorDecision
from ensemblectl.importing.init.samples import row_shape
from ensemblectl.importing.init.tensors import EnsembleTensor, sanitize_name, with_fields
from ensemblectl.util.messages import format_names

_DEFAULT_NAME = "detections"
_DEFAULT_MAX_BOXES = 300
_MAX_CHANNELS = 4
_ULTRALYTICS_SCORE_THRESHOLD = 0.25
"""Its default for predictions. An end-to-end head returns its best candidates, however low their scores."""
_ULTRALYTICS_NMS_THRESHOLD = 0.5
_ULTRALYTICS_MAX_BOXES = 1000
_LAST_WITH_FORMER_DEFAULTS = (8, 4, 190)
_FIRST_WITH_CURRENT_DEFAULTS = (8, 4, 255)
"""Between these releases, Ultralytics changed `iou` from 0.7, which is the runtime's default, and `max_det`."""
_RELATIVE_LAYOUTS = (DetectionLayout.DETR, DetectionLayout.DEFORMABLE_DETR)
"""Layouts whose coordinates are fractions of the image size. The others are in pixels."""


def build_detections(
    detectors: Sequence[DetectorDecision], evidence: Evidence, decisions: Decisions
) -> InferredOutputs:
    """Build the output that fuses the boxes of all models; `detectors` has an entry for each.

    Raises:
        EnsembleError: The classes of the models cannot be aligned.
    """
    models = evidence.models
    name = sanitize_name(_choose_name(detectors, evidence))
    declared = [model.classes for model in models]
    classes = align_classes(models, declared, [-1] * len(models), evidence.hints, decisions)

    layouts = [detector.task.layout for detector in detectors]
    settings = _list_settings(models, layouts, evidence.input_shape)
    _report_uncertain_defaults(models, settings, decisions)
    common_settings = settings[layouts.index(most_common(layouts))]
    members = []
    for model, detector, own_classes, own_settings in zip(models, detectors, classes.by_member, settings, strict=True):
        detection = {} if own_settings == common_settings else own_settings
        members.append(MemberOutputFields(_map_outputs(model, detector, name), own_classes, detection=detection))

    shape = (_count_boxes(models, detectors), BOX_COLUMNS)
    tensor = EnsembleTensor(name, Datatype.FP32, shape, classes=classes.names, comment="x1, y1, x2, y2, score, class")
    # A guess about any member makes the whole output a guess.
    task = next((detector.task for detector in detectors if detector.task.is_guess), detectors[0].task)
    detail = f"boxes in the layout {format_names(map(str, dict.fromkeys(layouts)))} are fused"
    tensor = declare_kind(tensor, task, detail, decisions)
    report_unused_outputs(models, [detector.indices.values() for detector in detectors], decisions)
    return InferredOutputs((with_fields(tensor, detection=common_settings),), Predictions.VALUES, members)


def _choose_name(detectors: Sequence[DetectorDecision], evidence: Evidence) -> str:
    """Return the name in `--task NAME=detection`, or else the name that most models give their single tensor."""
    for name, task in evidence.options.by_output.items():
        if task.kind is OutputKind.DETECTION:
            return name
    names = []
    for model, detector in zip(evidence.models, detectors, strict=True):
        index = detector.indices.get(SINGLE_TENSOR)
        own_name = None if index is None else model.sample.outputs[index].name
        names.append(own_name or _DEFAULT_NAME)
    return most_common(names)


def _list_settings(
    models: Sequence[InspectedModel], layouts: Sequence[DetectionLayout | None], input_shape: tuple[int, ...]
) -> list[dict[str, object]]:
    """Return each member's `detection`. Relative boxes need the image size to be fused with boxes in pixels."""
    has_pixel_boxes = any(layout not in _RELATIVE_LAYOUTS for layout in layouts)
    image_size = _find_image_size(input_shape)
    settings: list[dict[str, object]] = []
    for model, layout in zip(models, layouts, strict=True):
        if layout in _RELATIVE_LAYOUTS and has_pixel_boxes and image_size:
            settings.append({"layout": layout, "imageSize": image_size})
        elif layout is DetectionLayout.BOXES and model.ultralytics is not None:
            settings.append({"layout": layout, "scoreThreshold": _ULTRALYTICS_SCORE_THRESHOLD})
        elif layout is DetectionLayout.YOLO_V8 and _has_current_defaults(model):
            settings.append({"layout": layout, "nmsThreshold": _ULTRALYTICS_NMS_THRESHOLD})
        else:
            settings.append({"layout": layout})
    return settings


def _has_current_defaults(model: InspectedModel) -> bool:
    return model.ultralytics is not None and model.ultralytics.release > _LAST_WITH_FORMER_DEFAULTS


def _report_uncertain_defaults(
    models: Sequence[InspectedModel], settings: Sequence[dict[str, object]], decisions: Decisions
) -> None:
    files = []
    for model, own_settings in zip(models, settings, strict=True):
        is_certain = model.ultralytics is not None and model.ultralytics.release >= _FIRST_WITH_CURRENT_DEFAULTS
        if "nmsThreshold" in own_settings and not is_certain:
            files.append(model.file)
    if files:
        decisions.add(
            f"{format_names(files)}: the default `iou` of this release of Ultralytics may still be 0.7; "
            "if `verify` finds a difference, remove `detection.nmsThreshold`"
        )


def _find_image_size(input_shape: tuple[int, ...]) -> tuple[int, ...] | None:
    """Return the height and width of an input that is an image of a fixed size."""
    if len(input_shape) != 3 or -1 in input_shape:
        return None
    is_channels_last = input_shape[2] <= _MAX_CHANNELS
    return input_shape[:2] if is_channels_last else input_shape[1:]


def _map_outputs(model: InspectedModel, detector: DetectorDecision, name: str) -> dict[str, str]:
    """Return a member's `outputs`: its own name or index for each tensor that its layout names differently."""
    samples = model.sample.outputs
    if len(samples) == 1:
        return {}
    mapping = {}
    for key, index in detector.indices.items():
        expected_name = name if key == SINGLE_TENSOR else key
        if samples[index].name != expected_name:
            mapping[expected_name] = samples[index].name or str(index)
    return mapping


def _count_boxes(models: Sequence[InspectedModel], detectors: Sequence[DetectorDecision]) -> int:
    """Return the number of boxes in a response, which is at least what any member returns after its own NMS."""
    count = _DEFAULT_MAX_BOXES
    for model, detector in zip(models, detectors, strict=True):
        if detector.task.layout is DetectionLayout.BOXES:
            first_index = next(iter(detector.indices.values()))
            count = max(count, row_shape(model.sample.outputs[first_index])[0])
        elif _has_current_defaults(model):
            count = max(count, _ULTRALYTICS_MAX_BOXES)
    return count
