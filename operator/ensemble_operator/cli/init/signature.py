"""Infers an ensemble's inputs and outputs, and each member's overrides, from the descriptions of its models. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from ensemble_operator.cli.init.classes import align_classes
from ensemble_operator.cli.init.decisions import Decisions
from ensemble_operator.cli.init.evidence import NO_HINTS, Hints, InspectedModel, Names, most_common, require_equal
from ensemble_operator.cli.init.inputs import infer_inputs
from ensemble_operator.cli.init.tasks import (
    CLASSIFYING_KINDS,
    FLAG_EVIDENCE,
    SCORE_NAME,
    Detector,
    Task,
    find_class_axis,
    find_detector,
    find_mean,
    find_predictions,
    find_spread,
    fit_task,
    format_kind,
    guess_task,
    infer_task,
    is_float,
    is_single_value,
    is_value_name,
    parse_task,
    row_shape,
)
from ensemble_operator.cli.init.tensors import EnsembleTensor, map_names, merge_tensors, sanitize_name, with_fields
from ensemble_operator.cli.output import format_names
from ensemble_runtime.config import Datatype, Precision, Predictions, Rule
from ensemble_runtime.config.base import DetectionLayout, OutputKind, Spread
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.model_description import LastOperator, SampleOutput
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemble_runtime.config.rules import LABEL_RULE
from ensemble_runtime.errors import ManifestError, ModelInvalidError

_Kind = OutputKind
_DERIVED_KINDS = (_Kind.LABEL, _Kind.UNCERTAINTY)
_INTERNAL_NAME = re.compile(r"hidden|feature|attention|past|present|pooler|state", re.IGNORECASE)
"""Names of intermediate results, which are left out beside class scores."""
_LABEL_NAME = re.compile(r"label|class|pred|mask|argmax|^$", re.IGNORECASE)
_MAX_BOXES = 300


@dataclass
class MemberOverrides:
    """Fields in which a member differs from the ensemble."""

    inputs: Mapping[str, str] = field(default_factory=dict)
    outputs: Mapping[str, str] = field(default_factory=dict)
    predictions: Predictions | None = None
    precision: Precision = Precision.FP32
    classes: Names = ()
    columns: Names = ()
    detection: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True)
class EnsembleSignature:
    """The common signature of all members, and each member's overrides."""

    inputs: tuple[EnsembleTensor, ...]
    outputs: tuple[EnsembleTensor, ...]
    predictions: Predictions
    overrides: tuple[MemberOverrides, ...]
    decisions: Decisions = field(default_factory=Decisions)


def infer_signature(models: Sequence[InspectedModel], hints: Hints = NO_HINTS) -> EnsembleSignature:
    """Infer the common signature of the models.

    Raises:
        ModelInvalidError: The models are incompatible; the message names a file and the difference.
        ManifestError: An option does not fit the models.
    """
    decisions = Decisions()
    inputs = infer_inputs(models, hints, decisions)
    overrides = tuple(
        MemberOverrides(inputs=names, columns=columns, precision=infer_precision(model))
        for model, names, columns in zip(models, inputs.names, inputs.columns, strict=True)
    )
    builder = _OutputBuilder(models, hints, decisions, overrides, inputs.tensors[0].shape)
    outputs = builder.build()
    return EnsembleSignature(inputs.tensors, outputs, builder.predictions, overrides, decisions)


def infer_precision(model: InspectedModel) -> Precision:
    """Return FP16 for a model whose runtime takes its precision from FP16 inputs or outputs."""
    types = {tensor.datatype for tensor in (*model.signature.inputs, *(model.signature.outputs or ()))}
    half = format_info(model.signature.format).has_fixed_precision and Datatype.FP16 in types
    return Precision.FP16 if half else Precision.FP32


class _OutputBuilder:
    """Matches the outputs of the models, decides their kinds, and fills in the members' overrides."""

    def __init__(
        self,
        models: Sequence[InspectedModel],
        hints: Hints,
        decisions: Decisions,
        overrides: Sequence[MemberOverrides],
        input_shape: tuple[int, ...],
    ) -> None:
        self._models, self._hints, self._decisions = models, hints, decisions
        self._overrides, self._input_shape = overrides, input_shape
        self._flags = {name: parse_task(text) for name, text in hints.tasks.items()}
        self._shared_flag = self._flags.pop("", None)
        if self._shared_flag and self._shared_flag.kind in (None, _Kind.VARIANCE, *_DERIVED_KINDS):
            raise ManifestError(
                f"--task: '{hints.tasks['']}' applies to one output; pass --task OUTPUT={hints.tasks['']}"
            )
        self._indices: dict[str, list[int]] = {}
        """Each model's output index, by the name of the ensemble's output that reads it."""
        self._forms: dict[str, list[Predictions]] = {}
        """Whether each model returns logits or probabilities, by the name of a classifying output."""
        self._has_aligned = False
        self.predictions = Predictions.VALUES
        """The value of `combination.predictions`."""

    def build(self) -> tuple[EnsembleTensor, ...]:
        if detectors := self._find_detectors():
            return (self._build_detections(detectors),)
        self._indices = _match_outputs(self._models, self._flags, self._decisions)
        outputs = [self._build_output(name, task, of) for name, (task, of) in self._decide_tasks().items()]
        outputs = self._assign_predictions(outputs)
        replaced = self._add_labels(outputs)
        self._add_requested(outputs)
        names = [sanitize_name(name) for name in self._indices]
        used = [[indices[i] for indices in self._indices.values()] for i in range(len(self._models))]
        for model, own, indices in zip(self._models, self._overrides, used, strict=True):
            own.outputs = map_names(names, [x.name for x in model.sample.outputs], indices)
        self._report_unused([[*own, *replaced[i : i + 1]] for i, own in enumerate(used)])
        return tuple(outputs)

    def _column(self, name: str) -> list[SampleOutput]:
        return [model.sample.outputs[i] for model, i in zip(self._models, self._indices[name], strict=True)]

    def _decide_tasks(self) -> dict[str, tuple[Task | None, str | None]]:
        """Return each output's task, or None for labels to vote on, and for a variance the name of its mean."""
        names, shared = list(self._indices), self._shared_flag
        flags = {name: flag for name in names if (flag := self._flags.pop(name, None))}
        if shared and shared.kind is _Kind.MEAN_VARIANCE and len(names) > 1:
            variances = [name for name in names if find_spread(name)] or names[1:2]
            flags = {name: replace(shared, kind=_Kind.VARIANCE) for name in variances} | flags
            shared = Task(_Kind.REGRESSION, FLAG_EVIDENCE)
        tasks: dict[str, tuple[Task | None, str | None]] = {}
        for name in names:
            if (variance := self._find_variance(name, flags)) is not None:
                spread_task, mean = tasks[name] = variance
                tasks[mean] = flags.get(mean) or replace(spread_task, kind=_Kind.REGRESSION, spread=None), None
        first = self._column(names[0])
        is_first_logits = not any(x.distributions or is_single_value(x) for x in first)
        is_vote = self._hints.rule in (Rule.SOFT_VOTE, Rule.HARD_VOTE)
        for name in names:
            column, is_primary = self._column(name), name == names[0]
            task = flags.get(name) or (shared if shared and (is_primary or shared.kind is _Kind.REGRESSION) else None)
            holds_labels = all(
                _is_label(x) or (self._hints.rule == LABEL_RULE and x.integral and is_single_value(x)) for x in column
            )
            if name in tasks or (task is None and holds_labels) or (task and task.kind is _Kind.LABEL):
                tasks.setdefault(name, (None, None))
                continue
            task = task or infer_task(self._models, column, name, is_primary=is_primary)
            if task is None and shared and not is_value_name(name):
                task = shared
            may_be_logits = is_first_logits or SCORE_NAME.search(name) is not None
            task = task or guess_task(column, name, expects_classes=is_vote and is_primary, may_be_logits=may_be_logits)
            tasks[name] = task, None
        return {name: tasks[name] for name in names}

    def _find_variance(self, name: str, flags: Mapping[str, Task]) -> tuple[Task, str] | None:
        """Return the task of an output that holds a variance, and the output that holds the mean."""
        flag, spread, column = flags.get(name), find_spread(name), self._column(name)
        if (flag.kind is not _Kind.VARIANCE) if flag else spread is None:
            return None
        candidates = [
            other
            for other in self._indices
            if other != name
            and (flags[other].kind is _Kind.REGRESSION if other in flags else not find_spread(other))
            and [n for n in row_shape(self._column(other)[0]) if n != 1] == [n for n in row_shape(column[0]) if n != 1]
            and not self._column(other)[0].distributions
        ]
        mean = find_mean(name, candidates)
        spread = (flag and flag.spread) or spread or Spread.VARIANCE
        is_negative = spread in (Spread.VARIANCE, Spread.STD_DEV) and any((x.lowest or 0) < 0 for x in column)
        if flag and mean is None:
            raise ManifestError(
                f"--task: '{name}' is a variance, but {len(candidates)} outputs could be its mean; expected one of "
                "the same shape"
            )
        if flag and is_negative:
            raise ManifestError(
                f"--task: '{name}' has negative values; for a logarithm pass --task {name}=variance:log-var or log-std"
            )
        if mean is None or is_negative:
            return None
        task = flag or Task(_Kind.VARIANCE, f"the names '{mean[0]}' and '{name}'", is_guess=not mean[1])
        return replace(task, spread=spread), mean[0]

    def _build_output(self, name: str, task: Task | None, mean: str | None) -> EnsembleTensor:
        column = self._column(name)
        if task is None:
            self._decisions.add(
                f"output '{name}': labels, combined by {LABEL_RULE}; evidence: the models return no scores for them; "
                f"override: --task {name}=regression"
            )
            return replace(merge_tensors(self._models, column, name, is_input=False), rule=LABEL_RULE)
        if task.kind in CLASSIFYING_KINDS:
            return self._build_classifier(name, task, column)
        tensor = merge_tensors(self._models, column, name, is_input=False)
        if task.kind is _Kind.REGRESSION and any(x.classes for x in column):  # named targets
            counts = [row_shape(x)[-1] for x in column]
            tensor = replace(tensor, classes=self._align_classes(name, [x.classes for x in column], counts))
        task = fit_task(task, tensor.shape, column)
        spread = None if task.spread is Spread.VARIANCE else task.spread
        details = {
            _Kind.REGRESSION: "plain values, no softmax",
            _Kind.VARIANCE: f"{task.spread} of '{mean}', combined as a Gaussian mixture",
            _Kind.MEAN_VARIANCE: f"mean and {task.spread or Spread.VARIANCE}, combined as a Gaussian mixture",
            _Kind.QUANTILES: f"levels {','.join(map(str, task.quantiles or ()))}",
            _Kind.EMBEDDING: "a mean requires members that share an embedding space; else use --rule Concatenate",
        }
        if task.kind not in details:
            raise ManifestError(f"--task: output '{name}' of the models cannot be {task.kind}; give it a new name")
        tensor = self._report(tensor, task, details[task.kind])
        return with_fields(
            tensor, of=mean and sanitize_name(mean), axis=task.axis, spread=spread, quantiles=task.quantiles
        )

    def _build_classifier(self, name: str, task: Task, column: Sequence[SampleOutput]) -> EnsembleTensor:
        is_mask = not is_float(column[0])
        is_input_sized = row_shape(column[0]) == self._input_shape[1:]
        if task.kind is _Kind.SEGMENTATION and is_input_sized and not is_mask and not column[0].distributions:
            column = [x.model_copy(update={"shape": (-1, 1, *row_shape(x))}) for x in column]  # a squeezed channel
        axis = find_class_axis(task, column, self._input_shape)
        widths = [(row_shape(x) or (1,))[axis] for x in column]
        has_softmax = [width != 1 and task.kind is not _Kind.MULTI_LABEL for width in widths]
        is_binary = [width == 1 and len(row_shape(x)) < 2 for width, x in zip(widths, column, strict=True)]
        counts = [-1 if is_mask else 2 if binary else width for width, binary in zip(widths, is_binary, strict=True)]
        is_first = not self._forms
        declared = [
            (x.classes if axis == -1 else ()) or (model.classes if is_first and len(model.classes) == count else ())
            for model, x, count in zip(self._models, column, counts, strict=True)
        ]
        classes = self._align_classes(name, declared, counts)
        merged = list(column)
        if {*widths} == {1, 2} and task.kind is not _Kind.MULTI_LABEL and all(len(row_shape(x)) < 2 for x in column):
            merged, task = [x.model_copy(update={"shape": (-1, 2)}) for x in column], replace(task, kind=_Kind.BINARY)
        elif classes and not is_mask and 1 not in widths:
            merged = [_with_width(x, axis, len(classes)) for x in column]
        tensor = merge_tensors(self._models, merged, name, is_input=False)
        task = fit_task(replace(task, axis=axis), tensor.shape, column)
        has_softmax = [softmax and task.kind is not _Kind.MULTI_LABEL for softmax in has_softmax]
        forms = self._forms[name] = [
            find_predictions(task, model, x, has_sigmoid=not softmax)
            for model, x, softmax in zip(self._models, column, has_softmax, strict=True)
        ]
        are_masks = [form is Predictions.VALUES for form in forms]
        require_equal(self._models, are_masks, lambda x: f"returns {'labels' if x else 'scores'}")
        is_mask = any(are_masks)
        detail = "label masks, voted per voxel" if is_mask else "probabilities"
        if logits := [i for i, form in enumerate(forms) if form is Predictions.LOGITS]:
            functions = {"softmax" if has_softmax[i] else "sigmoid" for i in logits}
            members = "each member" if len(logits) == len(forms) else format_names(self._models[i].file for i in logits)
            detail = f"a {' or '.join(sorted(functions))} is applied to the logits of {members}"
        has_axis = len(tensor.shape) > 1 and not is_mask
        tensor = self._report(
            replace(tensor, classes=classes), task, f"{detail}; classes on axis {axis}" if has_axis else detail
        )
        return with_fields(tensor, axis=axis if has_axis and (axis != -1 or task.kind is _Kind.SEGMENTATION) else None)

    def _align_classes(self, name: str, declared: Sequence[Names], counts: Sequence[int]) -> Names:
        """Return an output's classes. Only the first output can be reordered, because a member has one `classes`."""
        if self._has_aligned:
            named = [i for i, names in enumerate(declared) if names]
            if named:
                models, lists = [self._models[i] for i in named], [declared[i] for i in named]
                remedy = f"; export them in one order, or pass --task {name}=skip"
                require_equal(models, lists, lambda names: f"has the classes {format_names(names)} in '{name}'", remedy)
            return ()
        self._has_aligned = True
        classes, own = align_classes(self._models, declared, counts, self._hints, self._decisions)
        for overrides, names in zip(self._overrides, own, strict=True):
            overrides.classes = names
        return classes

    def _report(self, tensor: EnsembleTensor, task: Task, detail: str) -> EnsembleTensor:
        """Record the decision on an output, and return the output with its kind."""
        assert task.kind is not None
        message = f"output '{tensor.name}': {task.kind} ({detail}); evidence: {task.evidence}; "
        option = f"--task {tensor.name}="
        if task.is_guess:
            parameter = task.layout or task.spread or ",".join(map(str, task.quantiles or ()))
            message += f"confirm: {option}{format_kind(task.kind)}{f':{parameter}' if parameter else ''}; "
            tensor = replace(tensor, comment="; ".join(filter(None, ("the kind is a guess", tensor.comment))))
        is_scalar, is_map = tensor.shape in ((), (1,)), len(tensor.shape) > 2
        others = ["segmentation"] if is_map else ["binary"] if is_scalar else ["multi-class", "multi-label"]
        examples = ", ".join(kind for kind in ("regression", *others) if kind != format_kind(task.kind))
        self._decisions.add(
            f"{message}override: {option}KIND" + (f", e.g. {examples}" if task.is_guess else ""), is_guess=task.is_guess
        )
        return with_fields(tensor, kind=task.kind)

    def _assign_predictions(self, outputs: Sequence[EnsembleTensor]) -> list[EnsembleTensor]:
        """Declare logits and probabilities: for the ensemble, then for each output and member that differs."""
        common = {
            name: forms[0] if len(set(forms)) == 1 else Predictions.PROBABILITIES for name, forms in self._forms.items()
        }
        self.predictions = next(iter(common.values()), Predictions.VALUES)
        for i, (model, overrides) in enumerate(zip(self._models, self._overrides, strict=True)):
            if any(forms[i] is not common[name] for name, forms in self._forms.items()):
                if any(forms[i] is not Predictions.LOGITS for forms in self._forms.values()):
                    raise ModelInvalidError(
                        f"incompatible models: {model.file} returns logits where others return probabilities, but not "
                        "for all outputs; export the models alike, or leave an output out with --task OUTPUT=skip"
                    )
                overrides.predictions = Predictions.LOGITS
        own = {
            sanitize_name(name): form
            for name, form in common.items()
            if form is not self.predictions or form is Predictions.VALUES
        }
        return [with_fields(tensor, predictions=own.get(tensor.name)) for tensor in outputs]

    def _add_labels(self, outputs: list[EnsembleTensor]) -> list[int]:
        """Add an output for the labels that all models return beside their scores, and return the labels' indices."""
        sources = _find_label_sources(outputs)
        if len(sources) != 1:
            return []
        source, shape = sources[0], _label_shape(sources[0])
        found = [
            [
                i
                for i, x in enumerate(model.sample.outputs)
                if x.datatype
                and not is_float(x)
                and (_is_label(x) if not shape else [n for n in row_shape(x) if n != 1] == list(shape))
            ]
            for model in self._models
        ]
        if any(len(own) != 1 for own in found):
            return []
        indices = [own[0] for own in found]
        column = [model.sample.outputs[i] for model, i in zip(self._models, indices, strict=True)]
        name = most_common(x.name or "label" for x in column)
        flag = self._flags.pop(name, None)
        if flag and flag.kind is None:
            return []
        count = max(2, (source.shape or (1,))[_class_axis(source)])
        are_labels = all(
            x.operator in (LastOperator.ARGMAX, LastOperator.CLASSIFIER) or _LABEL_NAME.search(x.name or "")
            for x in column
        )
        are_indices = all(x.lowest is not None and 0 <= x.lowest <= (x.highest or 0) < count for x in column)
        named = next((x.classes for x in self._column(next(iter(self._forms))) if x.classes), ())
        if (flag and flag.kind is _Kind.LABEL) or (
            not flag and are_labels and (are_indices or source.classes or named)
        ):
            is_text = any(x.datatype is Datatype.BYTES for x in column)
            if is_text and not source.classes and len(named) == count:
                outputs[outputs.index(source)] = source = replace(source, classes=tuple(map(str, range(count))))
            datatype = (
                Datatype.BYTES if is_text and source.classes else Datatype.INT64 if is_text else column[0].datatype
            )
            label = self._derive(name, Task(_Kind.LABEL, "the models return a label"), source)
            outputs.append(
                replace(label, datatype=datatype or Datatype.INT64, shape=most_common(map(row_shape, column)))
            )
            return indices
        self._indices[name] = indices
        outputs.append(self._build_output(name, flag, None))
        if not flag:
            self._decisions.add(
                f"output '{name}' is voted on, and may contradict '{source.name}'; to derive it from the "
                f"probabilities, pass --task {name}=label --classes A,B,...",
                is_guess=True,
            )
        return []

    def _add_requested(self, outputs: list[EnsembleTensor]) -> None:
        """Add the labels and uncertainty maps that `--task` requests, and reject the options that remain."""
        known = dict.fromkeys(x.name or f"output_{i}" for m in self._models for i, x in enumerate(m.sample.outputs))
        for name, flag in self._flags.items():
            if flag.kind in _DERIVED_KINDS and (sources := _find_label_sources(outputs)):
                outputs.append(self._derive(name, flag, sources[0]))
            elif flag.kind in _DERIVED_KINDS:
                raise ManifestError(
                    f"--task: '{name}' is derived from class scores, but no output has any; declare its source, e.g. "
                    "--task segmentation"
                )
            elif flag.kind is not None or name not in known:
                raise ManifestError(
                    f"--task: got output '{name}', expected one of {format_names(x.name for x in outputs)}"
                )
        if self._hints.classes and not self._has_aligned:
            raise ManifestError(
                "--classes: no output has class scores; declare one with --task, e.g. --task multi-class"
            )

    def _derive(self, name: str, task: Task, source: EnsembleTensor) -> EnsembleTensor:
        """Return a label or an uncertainty map that is computed from the combined probabilities of `source`."""
        shape, datatype = _label_shape(source), Datatype.FP32
        if task.kind is _Kind.LABEL:
            has_names = not all(re.fullmatch(r"-?\d+", name) for name in source.classes)
            is_small = (has_names or not source.classes) and 0 < (source.shape or (1,))[_class_axis(source)] < 255
            datatype = (
                Datatype.BYTES if has_names and not shape else Datatype.UINT8 if shape and is_small else Datatype.INT64
            )
        self._decisions.add(
            f"output '{name}': {task.kind} (derived from the combined '{source.name}'); evidence: {task.evidence}; "
            f"override: --task {name}=skip"
        )
        tensor = EnsembleTensor(sanitize_name(name), datatype, shape, source.max_length if -1 in shape else None)
        return with_fields(tensor, kind=task.kind, of=source.name)

    def _find_detectors(self) -> list[Detector]:
        flags = [flag for flag in (self._shared_flag, *self._flags.values()) if flag and flag.kind]
        flag = next((flag for flag in flags if flag.kind is _Kind.DETECTION), None)
        if flags and flag is None:
            return []
        found = [find_detector(model, flag) for model in self._models]
        are_detectors, remedy = [x is not None for x in found], "; choose a kind with --task"
        require_equal(self._models, are_detectors, lambda x: f"is {'a' if x else 'not a'} detector", remedy)
        return [detector for detector in found if detector]

    def _build_detections(self, detectors: Sequence[Detector]) -> EnsembleTensor:
        first = [
            model.sample.outputs[next(iter(x.indices.values()))]
            for model, x in zip(self._models, detectors, strict=True)
        ]
        name = most_common(
            (x.name if "" in each.indices else None) or "detections" for x, each in zip(first, detectors, strict=True)
        )
        name = sanitize_name(next((key for key, flag in self._flags.items() if flag.kind is _Kind.DETECTION), name))
        layouts = [detector.task.layout for detector in detectors]
        settings: list[dict[str, object]] = [{"layout": layout} for layout in layouts]
        relative = [layout in (DetectionLayout.DETR, DetectionLayout.DEFORMABLE_DETR) for layout in layouts]
        if not all(relative) and len(self._input_shape) == 3 and -1 not in self._input_shape:
            size = self._input_shape[:2] if self._input_shape[2] <= 4 else self._input_shape[1:]
            settings = [own | {"imageSize": size} if x else own for own, x in zip(settings, relative, strict=True)]
        common = settings[layouts.index(most_common(layouts))]
        declared = [model.classes for model in self._models]
        classes = self._align_classes(name, declared, [-1] * len(declared))
        for model, overrides, detector, own in zip(self._models, self._overrides, detectors, settings, strict=True):
            names = [x.name for x in model.sample.outputs]
            keys = {key or name: i for key, i in detector.indices.items()}
            overrides.outputs = {
                key: names[i] or str(i) for key, i in keys.items() if names[i] != key and len(names) > 1
            }
            overrides.detection = {} if own == common else own
        counts = [row_shape(x)[0] for x, layout in zip(first, layouts, strict=True) if layout is DetectionLayout.BOXES]
        shape = max([_MAX_BOXES, *counts]), BOX_COLUMNS
        tensor = EnsembleTensor(name, Datatype.FP32, shape, classes=classes, comment="x1, y1, x2, y2, score, class")
        task = next((x.task for x in detectors if x.task.is_guess), detectors[0].task)
        tensor = self._report(
            tensor, task, f"boxes in the layout {format_names(map(str, dict.fromkeys(layouts)))} are fused"
        )
        self._report_unused([list(detector.indices.values()) for detector in detectors])
        return with_fields(tensor, detection=common)

    def _report_unused(self, used: Sequence[Sequence[int]]) -> None:
        files: dict[str, list[str]] = {}
        for model, indices in zip(self._models, used, strict=True):
            for i, output in enumerate(model.sample.outputs):
                if i not in indices:
                    reason = f" ({output.kind})" if output.kind else ""
                    files.setdefault(f"'{output.name or f'output_{i}'}'{reason}", []).append(model.file)
        for name, owners in files.items():
            source = "the models" if len(owners) == len(self._models) else format_names(owners)
            self._decisions.add(f"left out output {name} of {source}")


def _match_outputs(
    models: Sequence[InspectedModel], flags: Mapping[str, Task], decisions: Decisions
) -> dict[str, list[int]]:
    """Return each model's index of every output that all models have. Outputs are matched by name where possible."""
    selected = [_select_outputs(model, flags) for model in models]
    keys = [tuple(own) for own in selected]
    named = [own for own, model in zip(keys, models, strict=True) if any(x.name for x in model.sample.outputs)]
    names = most_common(named or keys)
    matches = []
    for model, own in zip(models, selected, strict=True):
        by_name = {key.lower(): i for key, i in own.items()} | own
        found = {name: by_name[key] for name in names for key in (name.lower(), name) if key in by_name}
        missing = [name for name in names if name not in found]
        spare = [key for key in own if own[key] not in found.values()]
        if missing and (not found or len(missing) == len(spare) == 1):
            pairs = list(zip(missing, spare, strict=False))
            found |= {name: own[key] for name, key in pairs}
            if len(names) > 1 or len(own) > 1:
                listed = ", ".join(f"'{key}' is taken as '{name}'" for name, key in pairs)
                decisions.add(
                    f"{model.file}: output names differ, so {listed}; to change that, edit the member's `outputs`",
                    is_guess=True,
                )
        matches.append(found)
    indices = {name: [found[name] for found in matches] for name in names if all(name in found for found in matches)}
    if not indices:
        require_equal(models, keys, lambda own: f"returns {', '.join(own)}")
    if not named:
        first, *_ = indices
        column = [model.sample.outputs[i] for model, i in zip(models, indices[first], strict=True)]
        name = first if first in flags or first != "output_0" else _default_output_name(column)
        indices = {name: indices.pop(first), **indices}
    return indices


def _select_outputs(model: InspectedModel, flags: Mapping[str, Task]) -> dict[str, int]:
    """Return the indices of a model's outputs to combine, by name. Class scores come first."""
    outputs = model.sample.outputs
    names = [x.name or f"output_{i}" for i, x in enumerate(outputs)]
    kinds = [flags[name].kind if name in flags else "" for name in names]
    usable = [i for i, x in enumerate(outputs) if x.datatype and x.shape is not None and kinds[i] is not None]
    floats = [i for i in usable if is_float(outputs[i])]
    if not floats:
        if len(usable) == 1 and (
            _is_label(outputs[usable[0]]) or len(row_shape(outputs[usable[0]])) > 1 or kinds[usable[0]]
        ):
            return {names[usable[0]]: usable[0]}
        found = ", ".join(f"'{name}' ({x.kind or x.datatype})" for name, x in zip(names, outputs, strict=True))
        raise ModelInvalidError(
            f"{model.file}: returns {found or 'nothing'}, expected floats, a label or a mask; export it with its "
            "probabilities"
        )
    scores = [i for i in floats if outputs[i].distributions] or [i for i in floats if SCORE_NAME.search(names[i])]
    primary = (scores or floats)[0]

    def is_auxiliary(i: int) -> bool:
        output = outputs[i]
        is_duplicate = outputs[primary].distributions and "logit" in names[i] and output.shape == outputs[primary].shape
        is_map = not output.name and len(row_shape(output)) > max(1, len(row_shape(outputs[primary])))
        return not kinds[i] and (is_duplicate or is_map or bool(scores and _INTERNAL_NAME.search(names[i])))

    return {names[i]: i for i in (primary, *(i for i in floats if i != primary and not is_auxiliary(i)))}


def _default_output_name(column: Sequence[SampleOutput]) -> str:
    if any(output.distributions for output in column):
        return "probabilities"
    return "logits" if guess_task(column, "", expects_classes=False).kind is _Kind.MULTI_CLASS else "output"


def _is_label(output: SampleOutput) -> bool:
    """Return whether an output is one class index or name per row."""
    return output.datatype in (Datatype.INT32, Datatype.INT64, Datatype.BYTES) and is_single_value(output)


def _with_width(output: SampleOutput, axis: int, width: int) -> SampleOutput:
    shape = list(row_shape(output))
    shape[axis] = width
    return output.model_copy(update={"shape": (-1, *shape)})


def _find_label_sources(outputs: Sequence[EnsembleTensor]) -> list[EnsembleTensor]:
    return [
        x
        for x in outputs
        if x.fields.get("kind") in CLASSIFYING_KINDS and x.fields.get("predictions") is not Predictions.VALUES
    ]


def _class_axis(source: EnsembleTensor) -> int:
    axis = source.fields.get("axis")
    return axis if isinstance(axis, int) else -1


def _label_shape(source: EnsembleTensor) -> tuple[int, ...]:
    shape = list(source.shape)
    if shape and source.fields.get("kind") is not _Kind.MULTI_LABEL:
        del shape[_class_axis(source)]
    return tuple(shape)
