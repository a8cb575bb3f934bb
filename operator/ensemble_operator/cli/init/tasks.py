"""Decides the kind of an output from options, metadata, last operators and sample values, in that order. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from ensemble_operator.cli.init.evidence import InspectedModel, require_equal
from ensemble_runtime.config import Predictions
from ensemble_runtime.config.base import DetectionLayout, OutputKind, Spread
from ensemble_runtime.config.model_description import LastOperator, SampleOutput
from ensemble_runtime.errors import ManifestError, ModelInvalidError

_Kind = OutputKind
CLASSIFYING_KINDS = (_Kind.MULTI_CLASS, _Kind.BINARY, _Kind.MULTI_LABEL, _Kind.SEGMENTATION)
FLAG_EVIDENCE = "--task"

_KINDS: dict[str, OutputKind | None] = {
    **{kind.lower(): kind for kind in OutputKind},
    "classification": _Kind.MULTI_CLASS,
    "quantile": _Kind.QUANTILES,
    "skip": None,
}
_SPREADS = {spread.lower(): spread for spread in Spread}
_SPREADS |= {"var": Spread.VARIANCE, "std": Spread.STD_DEV, "logvar": Spread.LOG_VARIANCE, "logstd": Spread.LOG_STD_DEV}
_SPREAD_NAME = re.compile(
    r"(?<![a-z])(?P<log>log_?)?"
    r"(?:(?P<variance>variances?|vars?|sigma_?2|sigma_?sq(uared)?)|stds?|std_?dev|sd|sigmas?|scale)(?![a-z])"
)
_MEAN_NAME = re.compile(r"(?<![a-z])(means?|mu|loc)(?![a-z])")
_VALUE_NAME = re.compile(
    r"variable|value|regress|predict(ed|ion)|forecast|embed|feature|hidden|box|mask|depth", re.IGNORECASE
)
"""Output names that indicate plain values, even if the values resemble logits."""
SCORE_NAME = re.compile(r"logit|prob|score", re.IGNORECASE)
_MAX_LOGIT = 100.0


@dataclass(frozen=True)
class Task:
    """The kind of an output with its parameters, and the evidence for it."""

    kind: OutputKind | None
    """None leaves the output out."""
    evidence: str
    is_guess: bool = False
    predictions: Predictions | None = None
    axis: int | None = None
    spread: Spread | None = None
    quantiles: tuple[float, ...] | None = None
    layout: DetectionLayout | None = None


def parse_task(text: str, evidence: str = FLAG_EVIDENCE) -> Task:
    """Parse `KIND[:DETAIL...]`, such as `binary:logits`, `quantiles:0.1,0.5,0.9` or `segmentation:axis=2`.

    Raises:
        ManifestError: The kind is unknown, or a detail does not apply to it.
    """
    name, *details = (re.sub(r"[\s_]|(?<=[a-z])-(?=[a-z])", "", part) for part in text.lower().split(":"))
    name = name.removesuffix("classification") or name
    if name not in _KINDS:
        raise ManifestError(f"--task: got '{text}', expected one of {', '.join(map(format_kind, OutputKind))}, skip")
    task = Task(_KINDS[name], evidence)
    layouts = {layout.lower(): layout for layout in DetectionLayout}
    has_axis = task.kind in (*CLASSIFYING_KINDS, _Kind.MEAN_VARIANCE, _Kind.QUANTILES)
    for detail in details:
        if task.kind in CLASSIFYING_KINDS and detail in ("logits", "probabilities"):
            task = replace(task, predictions=Predictions(detail))
        elif has_axis and re.fullmatch(r"axis=-?\d", detail):
            task = replace(task, axis=int(detail.partition("=")[2]))
        elif task.kind in (_Kind.VARIANCE, _Kind.MEAN_VARIANCE) and detail in _SPREADS:
            task = replace(task, spread=_SPREADS[detail])
        elif task.kind is _Kind.QUANTILES and re.fullmatch(r"0?\.\d+(,0?\.\d+)*", detail):
            task = replace(task, quantiles=tuple(map(float, detail.split(","))))
        elif task.kind is _Kind.DETECTION and detail in layouts:
            task = replace(task, layout=layouts[detail])
        else:
            raise ManifestError(
                f"--task: got '{text}', expected e.g. binary:logits, multi-label:probabilities, segmentation:axis=0, "
                f"variance:log-std, quantiles:0.1,0.5,0.9 or detection:LAYOUT ({', '.join(DetectionLayout)})"
            )
    return task


def format_kind(kind: OutputKind) -> str:
    """Return a kind as `--task` spells it."""
    return _to_snake_case(kind).replace("_", "-")


def row_shape(output: SampleOutput) -> tuple[int, ...]:
    """Return an output's shape without the batch axis."""
    return (output.shape or ())[1:]


def is_single_value(output: SampleOutput) -> bool:
    """Return whether an output has one value per row."""
    return row_shape(output) in ((), (1,))


def is_float(output: SampleOutput) -> bool:
    """Return whether an output is a floating-point tensor."""
    return output.datatype is not None and output.datatype.fractions


def is_in_unit_range(output: SampleOutput) -> bool:
    """Return whether all sample values are between 0 and 1."""
    return output.lowest is not None and output.highest is not None and 0 <= output.lowest <= output.highest <= 1


def infer_task(
    models: Sequence[InspectedModel], column: Sequence[SampleOutput], name: str, *, is_primary: bool
) -> Task | None:
    """Return the task that the metadata, the last operators or the sample values establish, if any.

    Any classifier with one distribution per row gets the kind MultiClass; see `fit_task`.

    Args:
        column: The corresponding output of each member.
        is_primary: Whether this is the main output, which the metadata describes.

    Raises:
        ModelInvalidError: The members contradict each other.
    """
    is_primary = is_primary or name == "end_logits"  # question answering has two equal outputs
    declared = [_from_metadata(model, x) if is_primary else None for model, x in zip(models, column, strict=True)]
    by_operator = [_from_operator(output) for output in column]
    observed = [task or _from_values(output) for task, output in zip(by_operator, column, strict=True)]
    found = [(model, task) for model, task in zip(models, declared if any(declared) else observed, strict=True) if task]
    kinds = {task.kind for _, task in found}
    if len(kinds) > 1 and _Kind.REGRESSION in kinds and all(map(is_single_value, column)):
        return Task(_Kind.REGRESSION, "some members are regressors, and others return a probability", is_guess=True)
    if not found:
        return None
    evidence = {task.kind: task.evidence for _, task in found}
    require_equal(
        [model for model, _ in found],
        [task.kind for _, task in found],
        lambda kind: f"returns {kind} ({evidence[kind]})",
        f"; choose a kind with --task {name}=KIND",
    )
    return next(filter(None, (*declared, *by_operator, *observed)))


def _from_metadata(model: InspectedModel, output: SampleOutput) -> Task | None:
    if model.task is None or not is_float(output) or re.search("embed|hidden", output.name or ""):
        return None
    task = parse_task(model.task.task, model.task.source)
    if task.kind is _Kind.BINARY:  # XGBoost has the same objective for several labels
        return replace(task, kind=_Kind.MULTI_CLASS if row_shape(output) in ((), (1,), (2,)) else _Kind.MULTI_LABEL)
    return None if task.kind is _Kind.DETECTION else task


def _from_operator(output: SampleOutput) -> Task | None:
    operator, evidence = output.operator, f"the graph ends in {output.operator}"
    if not is_float(output):
        return Task(_Kind.SEGMENTATION, evidence) if operator is LastOperator.ARGMAX else None
    if operator is LastOperator.REGRESSOR:
        return None if output.distributions else Task(_Kind.REGRESSION, evidence)
    if operator is LastOperator.SIGMOID and not re.search("box|depth|image", output.name or ""):
        return Task(_Kind.MULTI_CLASS if is_single_value(output) else _Kind.MULTI_LABEL, evidence)
    if operator in (LastOperator.SOFTMAX, LastOperator.LOG_SOFTMAX, LastOperator.CLASSIFIER):
        is_one_column = is_single_value(output) and is_in_unit_range(output)
        if output.distributions or output.log_distributions or is_one_column:
            return Task(_Kind.MULTI_CLASS, evidence)
    return None


def _from_values(output: SampleOutput) -> Task | None:
    if output.distributions:
        return Task(_Kind.MULTI_CLASS, "the sample outputs sum to 1")
    if output.log_distributions:
        return Task(_Kind.MULTI_CLASS, "the sample outputs are log-probabilities")
    return Task(_Kind.EMBEDDING, "the sample outputs have unit length") if output.unit_norm else None


def guess_task(column: Sequence[SampleOutput], name: str, *, expects_classes: bool, may_be_logits: bool = True) -> Task:
    """Return the most plausible task of an output that `infer_task` leaves open.

    Args:
        column: The corresponding output of each member.
        expects_classes: The user chose a voting rule, which suggests class scores.
        may_be_logits: Whether values alone may suggest logits.
    """
    if not is_float(column[0]):
        return Task(_Kind.SEGMENTATION, "the sample outputs are integer masks", is_guess=True)
    lowest, highest = min(x.lowest or 0 for x in column), max(x.highest or 0 for x in column)
    shape = max((row_shape(output) for output in column), key=lambda shape: shape[-1:])
    values = f"sample outputs range from {lowest:.3g} to {highest:.3g}"
    is_logit_range = -_MAX_LOGIT <= lowest < 0 and highest <= _MAX_LOGIT
    is_bounded = all(is_in_unit_range(x) and x.operator is not LastOperator.LINEAR for x in column)

    def guess(kind: OutputKind, evidence: str = f"its name, and {values}") -> Task:
        return Task(kind, evidence, is_guess=True)

    if re.search("embed", name, re.IGNORECASE) and len(shape) == 1 and shape[0] > 1:
        return guess(_Kind.EMBEDDING)
    if re.search("quantile", name, re.IGNORECASE) and shape[-1:] > (1,):
        return guess(_Kind.QUANTILES)
    if shape[-1:] == (2,) and _MEAN_NAME.search(name.lower()) and (spread := find_spread(name)):
        return replace(guess(_Kind.MEAN_VARIANCE), spread=spread)
    classifier = _Kind.MULTI_LABEL if is_bounded and shape not in ((), (1,)) else _Kind.MULTI_CLASS
    if any(output.classes for output in column):
        return guess(classifier, f"the models name classes, and {values}")
    if expects_classes:
        return guess(classifier, f"--rule is a vote, and {values}")
    if len(shape) <= 1 and re.search("prob" if is_bounded else "logit", name, re.IGNORECASE):
        return guess(classifier)
    if may_be_logits and is_logit_range and len(shape) == 1 and shape[0] > 1 and not _VALUE_NAME.search(name):
        return guess(_Kind.MULTI_CLASS, f"{values}, which looks like logits")
    if lowest > _MAX_LOGIT or highest < -_MAX_LOGIT:
        return Task(_Kind.REGRESSION, f"{values}, far from the range of logits")
    return guess(_Kind.REGRESSION, values)


def is_value_name(name: str) -> bool:
    """Return whether a name suggests plain values."""
    return _VALUE_NAME.search(name) is not None


def find_spread(name: str) -> Spread | None:
    """Return the encoding of a variance that a name such as `std` or `price_log_var` indicates."""
    match = _SPREAD_NAME.search(_to_snake_case(name))
    if match is None:
        return None
    if match["log"]:
        return Spread.LOG_VARIANCE if match["variance"] else Spread.LOG_STD_DEV
    return Spread.VARIANCE if match["variance"] else Spread.STD_DEV


def find_mean(name: str, candidates: Sequence[str]) -> tuple[str, bool] | None:
    """Return the output that holds the mean for the variance `name`, and whether the names establish it."""

    def stem(text: str, pattern: re.Pattern[str]) -> str:
        return re.sub(r"[\W_]", "", pattern.sub("", _to_snake_case(text)))

    named = [other for other in candidates if stem(other, _MEAN_NAME) == stem(name, _SPREAD_NAME)]
    found = named or candidates
    return (found[0], bool(named)) if len(found) == 1 else None


def _to_snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()


def fit_task(task: Task, shape: tuple[int, ...], column: Sequence[SampleOutput]) -> Task:
    """Refine a task for the output's shape: two classes are Binary, and classes per pixel are Segmentation."""
    kind = task.kind
    if kind is _Kind.QUANTILES and task.quantiles is None and shape:
        count = shape[(-1 if task.axis is None else task.axis) % len(shape)]
        levels = tuple(round(0.1 + 0.8 * i / (count - 1), 4) for i in range(count)) if count > 1 else (0.5,)
        return replace(task, quantiles=levels, is_guess=True, evidence=f"{task.evidence}; the levels are unknown")
    if kind not in CLASSIFYING_KINDS or not is_float(column[0]):
        return task
    if shape in ((), (1,)) or (shape == (2,) and kind is _Kind.MULTI_CLASS and task.evidence != FLAG_EVIDENCE):
        return replace(task, kind=_Kind.BINARY)
    if len(shape) < 3 and kind is not _Kind.SEGMENTATION:
        return task
    is_one_channel = shape[(task.axis or 0) % len(shape)] == 1
    has_sigmoids = kind is _Kind.MULTI_LABEL or any(output.operator is LastOperator.SIGMOID for output in column)
    return replace(task, kind=_Kind.MULTI_LABEL if has_sigmoids and not is_one_channel else _Kind.SEGMENTATION)


def find_class_axis(task: Task, column: Sequence[SampleOutput], input_shape: tuple[int, ...]) -> int:
    """Return the position of the classes in the rows of an output; -1 is the last."""
    shape = row_shape(column[0])
    if task.axis is not None:
        if not -len(shape) <= task.axis < len(shape):
            raise ManifestError(f"--task: got axis={task.axis}, expected a position in the shape {list(shape)}")
        return task.axis
    for output in column:
        if output.distributions or output.log_distributions:
            return output.axis
    if len(shape) < 3:
        return 0 if task.kind is _Kind.SEGMENTATION and len(shape) == 2 and shape[0] != -1 else -1
    is_first, is_last = shape[1:] == input_shape[1:], shape[:-1] == input_shape[:-1]
    if is_first == is_last:
        is_last = shape[0] == -1 or (is_last and 0 < shape[-1] < shape[0])
    return -1 if is_last else 0


def find_predictions(task: Task, model: InspectedModel, output: SampleOutput, *, has_sigmoid: bool) -> Predictions:
    """Return whether a member returns logits, probabilities or a label mask for a classifying task.

    Raises:
        ModelInvalidError: The member's scores are neither logits nor a distribution, which the task requires.
    """
    if task.predictions is not None:
        return task.predictions
    if output.distributions:
        return Predictions.PROBABILITIES
    if not is_float(output) or (
        task.kind is _Kind.SEGMENTATION and output.integral and output.operator in (None, LastOperator.ARGMAX)
    ):
        return Predictions.VALUES
    if output.operator is LastOperator.LINEAR or not is_in_unit_range(output):
        return Predictions.LOGITS
    if has_sigmoid:
        return Predictions.PROBABILITIES
    raise ModelInvalidError(
        f"{model.file}: '{output.name or 'output'}' has values from 0 to 1 that do not sum to 1, but the output is "
        f"{task.kind} ({task.evidence}); pass --task multi-label, or --task "
        f"{format_kind(task.kind or _Kind.MULTI_CLASS)}:logits"
    )


@dataclass(frozen=True)
class Detector:
    """The outputs of one model that hold its detections."""

    task: Task
    indices: dict[str, int]
    """The model's output indices, by the names that the layout has for them; "" for a single tensor."""


def find_detector(model: InspectedModel, flag: Task | None) -> Detector | None:
    """Recognize the layout of an object detector; `flag` is `--task detection`, if it was given.

    Raises:
        ModelInvalidError: The model is a detector, but its outputs have no supported layout.
    """
    outputs = model.sample.outputs
    declared = parse_task(model.task.task, model.task.source) if model.task else None
    known = flag or (declared if declared and declared.kind is _Kind.DETECTION else None)
    found = _match_layout(model, is_detector=known is not None)
    if found is not None and known is not None:
        if known.layout is None and declared is not None and declared.layout is not None:
            known = replace(known, layout=declared.layout)
        is_open = known.layout is None and found.task.layout is DetectionLayout.DETR and found.task.is_guess
        evidence = f"{known.evidence}, and {found.task.evidence}" if is_open else known.evidence
        return replace(
            found, task=replace(known, layout=known.layout or found.task.layout, is_guess=is_open, evidence=evidence)
        )
    has_boxes = any(
        re.search("box|^dets?$|detection", x.name or "") and len(row_shape(x)) == 2 and row_shape(x)[0] != 1
        for x in outputs
    )
    if found is None and (known or has_boxes):
        shapes = ", ".join(f"'{x.name or i}' {list(row_shape(x))}" for i, x in enumerate(outputs))
        raise ModelInvalidError(
            f"{model.file}: returns {shapes}, expected a detection layout: [N, 6] after NMS, a raw YOLO head, `logits` "
            "and `pred_boxes`, or `boxes`, `labels` and `scores`; to average the values instead, pass --task regression"
        )
    return found


def _match_layout(model: InspectedModel, *, is_detector: bool) -> Detector | None:
    outputs = model.sample.outputs

    def detector(layout: DetectionLayout, evidence: str, indices: dict[str, int], *, is_guess: bool) -> Detector:
        return Detector(Task(_Kind.DETECTION, evidence, is_guess, layout=layout), indices)

    patterns = {"boxes": "box", "labels": "label|class", "scores": "score"}
    named = {
        key: [i for i, x in enumerate(outputs) if re.search(pattern, x.name or "", re.IGNORECASE)]
        for key, pattern in patterns.items()
    }
    # A shape of [4] is one box per row, which is a regression.
    if all(len(found) == 1 for found in named.values()) and row_shape(outputs[named["boxes"][0]]) != (4,):
        indices = {key: found[0] for key, found in named.items()}
        return detector(DetectionLayout.TORCHVISION, "outputs named boxes, labels and scores", indices, is_guess=False)
    tables = [i for i, x in enumerate(outputs) if (is_float(x) or x.kind) and len(row_shape(x)) == 2]
    for box in sorted((i for i in tables if row_shape(outputs[i])[1] == 4), key=lambda i: i not in named["boxes"]):
        peers = [i for i, x in enumerate(outputs) if i != box and row_shape(x)[:1] == row_shape(outputs[box])[:1]]
        vectors = sorted((i for i in peers if len(row_shape(outputs[i])) == 1), key=lambda i: not outputs[i].integral)
        if len(vectors) == 2 and outputs[vectors[0]].integral and is_in_unit_range(outputs[vectors[1]]):
            indices = {"boxes": box, "labels": vectors[0], "scores": vectors[1]}
            evidence = "the shapes of three outputs"
            return detector(DetectionLayout.TORCHVISION, evidence, indices, is_guess=not is_detector)
        logits = [i for i in peers if i in tables and not is_in_unit_range(outputs[i])]
        if logits and (is_detector or box in named["boxes"] or is_in_unit_range(outputs[box])):
            best = next((i for i in logits if SCORE_NAME.search(outputs[i].name or "")), logits[0])
            spare = row_shape(outputs[best])[1] - len(model.classes)  # DETR has a column for "no object"
            layout = DetectionLayout.DEFORMABLE_DETR if spare == 0 else DetectionLayout.DETR
            indices = {"logits": best, "pred_boxes": box}
            return detector(layout, "logits and a box for each query", indices, is_guess=spare not in (0, 1))
    for i in tables:
        output, (first, last) = outputs[i], row_shape(outputs[i])
        if output.box_layout is not None:
            is_certain = output.box_layout == DetectionLayout.BOXES and bool(output.highest)
            evidence = "the sample outputs look like boxes with scores"
            return detector(DetectionLayout(output.box_layout), evidence, {"": i}, is_guess=not is_certain)
        if is_detector or (last == 6 and first == -1 and output.highest is None):  # no boxes for synthetic images
            raw = DetectionLayout.YOLO_V8 if last == -1 or 0 < first < last else DetectionLayout.YOLO_V5
            return detector(
                DetectionLayout.BOXES if last == 6 else raw, "the shape of the output", {"": i}, is_guess=True
            )
    return None
