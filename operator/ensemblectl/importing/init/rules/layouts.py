"""The rules that recognize an object detector. `LAYOUT_RULES`, at the end, lists them in order. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from ensemble_runtime.config.base import DetectionLayout, OutputKind
from ensemble_runtime.config.model_description import SampleOutput
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.init.evidence import Evidence, InspectedModel, require_equal
from ensemblectl.importing.init.names import is_score_name
from ensemblectl.importing.init.rules import apply_rules
from ensemblectl.importing.init.rules.metadata import read_declared_task
from ensemblectl.importing.init.samples import is_float, is_in_unit_range, row_shape
from ensemblectl.importing.init.tasks import OutputTask

SINGLE_TENSOR = ""
"""The key in `Detector.indices` for a layout that has all values in one tensor."""
_COORDINATES = 4


@dataclass(frozen=True)
class DetectorDecision:
    """A decision on a model: its detection task, and the outputs that hold the detections."""

    task: OutputTask
    indices: Mapping[str, int]
    """The model's output indices, by the names that the layout has for them."""


@dataclass(frozen=True)
class DetectorEvidence:
    """The evidence about one model."""

    model: InspectedModel
    is_declared: bool
    """Whether `--task` or the metadata declares the model a detector."""

    @property
    def samples(self) -> Sequence[SampleOutput]:
        return self.model.sample.outputs

    @property
    def matrices(self) -> list[int]:
        """The outputs that can have a row of floats for each box."""
        can_hold_floats = [index for index, sample in enumerate(self.samples) if is_float(sample) or sample.kind]
        return [index for index in can_hold_floats if len(row_shape(self.samples[index])) == 2]

    def find_named(self, pattern: str) -> list[int]:
        """Return the outputs whose name contains the pattern, in any case."""
        names = [sample.name or "" for sample in self.samples]
        return [index for index, name in enumerate(names) if re.search(pattern, name, re.IGNORECASE)]

    def find_peers(self, boxes: int) -> list[int]:
        """Return the other outputs that have an entry for each box of the output `boxes`."""
        lengths = [row_shape(sample)[:1] for sample in self.samples]
        return [index for index, length in enumerate(lengths) if index != boxes and length == lengths[boxes]]


def decide_detectors(evidence: Evidence) -> list[DetectorDecision]:
    """Return the detection layout of each model; empty if the models are not detectors.

    Raises:
        ModelInvalidError: Only some of the models are detectors, or a detector has no supported layout.
    """
    options = evidence.options
    if options.tasks and options.detection is None:
        return []
    detectors = [_decide_detector(model, options.detection) for model in evidence.models]
    require_equal(
        evidence.models,
        ["a detector" if detector else "not a detector" for detector in detectors],
        lambda description: f"is {description}",
        "; choose a kind with --task",
    )
    return list(filter(None, detectors))


def _decide_detector(model: InspectedModel, option: OutputTask | None) -> DetectorDecision | None:
    declared = _find_declared_detection(model, option)
    detector = apply_rules(LAYOUT_RULES, DetectorEvidence(model, is_declared=declared is not None))
    if detector is None:
        if declared or any(map(_is_named_like_boxes, model.sample.outputs)):
            raise _unknown_layout_error(model)
        return None
    if declared is None:
        return detector
    return replace(detector, task=_confirm_task(detector.task, declared))


def _find_declared_detection(model: InspectedModel, option: OutputTask | None) -> OutputTask | None:
    """Return the detection task of `--task` or else of the metadata, with the layout that either gives."""
    metadata = read_declared_task(model)
    if metadata is None or metadata.kind is not OutputKind.DETECTION:
        return option
    if option is None:
        return metadata
    return replace(option, layout=option.layout or metadata.layout)


def _confirm_task(recognized: OutputTask, declared: OutputTask) -> OutputTask:
    """Return a declared task with its layout. The declaration settles all but which variant of DETR it is."""
    if declared.layout is not None:
        return declared
    if recognized.layout is DetectionLayout.DETR and recognized.is_guess:
        return replace(recognized, reason=f"{declared.reason}, and {recognized.reason}")
    return replace(declared, layout=recognized.layout)


def _is_named_like_boxes(sample: SampleOutput) -> bool:
    shape = row_shape(sample)
    has_several_boxes = len(shape) == 2 and shape[0] != 1
    return has_several_boxes and re.search("box|^dets?$|detection", sample.name or "") is not None


def _unknown_layout_error(model: InspectedModel) -> ModelInvalidError:
    shapes = [
        f"'{sample.name or index}' {list(row_shape(sample))}" for index, sample in enumerate(model.sample.outputs)
    ]
    return ModelInvalidError(
        f"{model.file}: returns {', '.join(shapes)}, expected a detection layout: [N, 6] after NMS, a raw YOLO head, "
        "`logits` and `pred_boxes`, or `boxes`, `labels` and `scores`; to average the values instead, pass --task "
        "regression"
    )


def match_ultralytics_head(evidence: DetectorEvidence) -> DetectorDecision | None:
    """An Ultralytics export's metadata states whether it returns a raw head or finished boxes."""
    model = evidence.model
    export = model.ultralytics
    if export is None or export.task != "detect" or len(evidence.samples) != 1:
        return None
    if export.is_transformer:
        raise ModelInvalidError(
            f"{model.file}: an RT-DETR of Ultralytics, whose relative boxes `init` does not decode; export a YOLO "
            "model, or export it from transformers"
        )
    shape = row_shape(evidence.samples[0])
    if export.selects_boxes and shape[1:] == (BOX_COLUMNS,):
        layout = DetectionLayout.BOXES
    elif len(shape) == 2 and shape[0] == _COORDINATES + len(model.classes):
        layout = DetectionLayout.YOLO_V8
    else:
        return None
    return _detect(layout, "the metadata of Ultralytics", {SINGLE_TENSOR: 0}, is_guess=False)


def match_torchvision_names(evidence: DetectorEvidence) -> DetectorDecision | None:
    """Outputs named boxes, labels and scores are those of a torchvision detector."""
    indices = {}
    for key, pattern in {"boxes": "box", "labels": "label|class", "scores": "score"}.items():
        matches = evidence.find_named(pattern)
        if len(matches) != 1:
            return None
        indices[key] = matches[0]
    if row_shape(evidence.samples[indices["boxes"]]) == (_COORDINATES,):
        return None  # one box per row is a regression
    return _detect(DetectionLayout.TORCHVISION, "outputs named boxes, labels and scores", indices, is_guess=False)


def match_separate_boxes(evidence: DetectorEvidence) -> DetectorDecision | None:
    """An output of shape [N, 4] holds boxes, if other outputs hold their labels and scores, or their logits."""
    candidates = [index for index in evidence.matrices if row_shape(evidence.samples[index])[1] == _COORDINATES]
    named = evidence.find_named("box")
    for boxes in sorted(candidates, key=lambda index: index not in named):
        detector = _find_labels_and_scores(evidence, boxes) or _find_query_logits(evidence, boxes)
        if detector:
            return detector
    return None


def match_single_tensor(evidence: DetectorEvidence) -> DetectorDecision | None:
    """One output holds boxes and scores, as in YOLO, if its values or its shape show that."""
    for index in evidence.matrices:
        detector = _read_box_values(evidence, index) or _guess_from_shape(evidence, index)
        if detector:
            return detector
    return None


def _find_labels_and_scores(evidence: DetectorEvidence, boxes: int) -> DetectorDecision | None:
    samples = evidence.samples
    vectors = [index for index in evidence.find_peers(boxes) if len(row_shape(samples[index])) == 1]
    if len(vectors) != 2:
        return None
    labels, scores = sorted(vectors, key=lambda index: not samples[index].integral)
    if not samples[labels].integral or not is_in_unit_range(samples[scores]):
        return None
    indices = {"boxes": boxes, "labels": labels, "scores": scores}
    reason = "the shapes of three outputs"
    return _detect(DetectionLayout.TORCHVISION, reason, indices, is_guess=not evidence.is_declared)


def _find_query_logits(evidence: DetectorEvidence, boxes: int) -> DetectorDecision | None:
    samples = evidence.samples
    are_boxes = evidence.is_declared or boxes in evidence.find_named("box") or is_in_unit_range(samples[boxes])
    peers = [index for index in evidence.find_peers(boxes) if index in evidence.matrices]
    candidates = [index for index in peers if not is_in_unit_range(samples[index])]
    if not are_boxes or not candidates:
        return None
    logits = next((index for index in candidates if is_score_name(samples[index].name or "")), candidates[0])
    # DETR has a column for "no object", and Deformable DETR has none.
    extra_columns = row_shape(samples[logits])[1] - len(evidence.model.classes)
    layout = DetectionLayout.DEFORMABLE_DETR if extra_columns == 0 else DetectionLayout.DETR
    indices = {"logits": logits, "pred_boxes": boxes}
    return _detect(layout, "logits and a box for each query", indices, is_guess=extra_columns not in (0, 1))


def _read_box_values(evidence: DetectorEvidence, index: int) -> DetectorDecision | None:
    sample = evidence.samples[index]
    if sample.box_layout is None:
        return None
    layout = DetectionLayout(sample.box_layout)
    is_certain = layout is DetectionLayout.BOXES and bool(sample.highest)
    reason = "the sample outputs look like boxes with scores"
    return _detect(layout, reason, {SINGLE_TENSOR: index}, is_guess=not is_certain)


def _guess_from_shape(evidence: DetectorEvidence, index: int) -> DetectorDecision | None:
    sample = evidence.samples[index]
    rows, columns = row_shape(sample)
    # After NMS, a detector usually returns no boxes for synthetic images.
    is_empty_box_list = (rows, columns) == (-1, BOX_COLUMNS) and sample.highest is None
    if not evidence.is_declared and not is_empty_box_list:
        return None
    if columns == BOX_COLUMNS:
        layout = DetectionLayout.BOXES
    elif columns == -1 or 0 < rows < columns:  # a raw head has more anchors than values for each
        layout = DetectionLayout.YOLO_V8
    else:
        layout = DetectionLayout.YOLO_V5
    return _detect(layout, "the shape of the output", {SINGLE_TENSOR: index}, is_guess=True)


def _detect(layout: DetectionLayout, reason: str, indices: Mapping[str, int], *, is_guess: bool) -> DetectorDecision:
    return DetectorDecision(OutputTask(OutputKind.DETECTION, reason, is_guess, layout=layout), indices)


LAYOUT_RULES: Sequence[Callable[[DetectorEvidence], DetectorDecision | None]] = (
    match_ultralytics_head,
    match_torchvision_names,
    match_separate_boxes,
    match_single_tensor,
)
