"""Builds labels and uncertainty maps: voted on, or derived from the combined probabilities of another output."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config import Datatype, Predictions
from ensemble_runtime.config.base import OutputKind
from ensemble_runtime.config.combining.rules import LABEL_RULE
from ensemble_runtime.config.model_description import LastOperator, SampleOutput
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import InspectedModel, most_common
from ensemblectl.importing.init.names import is_label_name
from ensemblectl.importing.init.outputs.built_outputs import BuiltOutput
from ensemblectl.importing.init.samples import MatchedOutput, is_float, is_label, row_shape
from ensemblectl.importing.init.tasks import CLASSIFYING_KINDS, OutputTask
from ensemblectl.importing.init.tensors import EnsembleTensor, merge_tensors, sanitize_name, squeeze, with_fields

_MAX_UINT8_CLASSES = 254


def build_vote(output: MatchedOutput, decisions: Decisions) -> BuiltOutput:
    """Build an output of labels that the members vote on."""
    decisions.add(
        f"output '{output.name}': labels, combined by {LABEL_RULE}; evidence: the models return no scores for them; "
        f"override: --task {output.name}=regression"
    )
    tensor = merge_tensors(output.models, output.samples, output.name, is_input=False)
    return BuiltOutput(replace(tensor, rule=LABEL_RULE), output)


def has_class_scores(tensor: EnsembleTensor) -> bool:
    """Return whether labels can be derived from an output. A voted mask classifies, but has no scores."""
    return tensor.fields.get("kind") in CLASSIFYING_KINDS and tensor.fields.get("predictions") is not Predictions.VALUES


def match_model_labels(models: Sequence[InspectedModel], source: EnsembleTensor) -> MatchedOutput | None:
    """Return the labels that the models return beside the scores `source`, if each has exactly one such output."""
    shape = _label_shape(source)
    indices = []
    for model in models:
        candidates = [index for index, sample in enumerate(model.sample.outputs) if _can_be_label(sample, shape)]
        if len(candidates) != 1:
            return None
        indices.append(candidates[0])
    names = [model.sample.outputs[index].name or "label" for model, index in zip(models, indices, strict=True)]
    return MatchedOutput(most_common(names), models, indices)


def _can_be_label(sample: SampleOutput, shape: tuple[int, ...]) -> bool:
    if not shape:
        return is_label(sample)
    return sample.datatype is not None and not is_float(sample) and squeeze(row_shape(sample)) == shape


def can_derive_labels(labels: MatchedOutput, source: BuiltOutput) -> bool:
    """Return whether the models' labels are evidently the classes with the highest scores in `source`."""
    if not all(map(_is_predicted_class, labels.samples)):
        return False
    if source.tensor.classes or source.matched.has_class_names:
        return True
    count = _count_classes(source.tensor)
    return all(_has_class_indices(sample, count) for sample in labels.samples)


def _is_predicted_class(sample: SampleOutput) -> bool:
    if sample.operator in (LastOperator.ARGMAX, LastOperator.CLASSIFIER):
        return True
    return not sample.name or is_label_name(sample.name)


def _has_class_indices(sample: SampleOutput, count: int) -> bool:
    return sample.lowest is not None and 0 <= sample.lowest <= (sample.highest or 0) < count


def name_classes_for_labels(labels: MatchedOutput, source: BuiltOutput) -> EnsembleTensor:
    """Return the tensor of `source` with the class names that text labels need.

    The names "0", "1" and so on are otherwise left out of the manifest, because they equal the indices.
    """
    tensor = source.tensor
    count = _count_classes(tensor)
    declared = next((sample.classes for sample in source.matched.samples if sample.classes), ())
    if _is_text(labels) and not tensor.classes and len(declared) == count:
        return replace(tensor, classes=tuple(map(str, range(count))))
    return tensor


def derive_model_labels(labels: MatchedOutput, source: EnsembleTensor, decisions: Decisions) -> EnsembleTensor:
    """Return a label that is derived from `source`, with the datatype and shape that the models give it."""
    tensor = derive_output(labels.name, OutputTask(OutputKind.LABEL, "the models return a label"), source, decisions)
    datatype = labels.samples[0].datatype or Datatype.INT64
    if _is_text(labels):
        datatype = Datatype.BYTES if source.classes else Datatype.INT64
    return replace(tensor, datatype=datatype, shape=most_common(map(row_shape, labels.samples)))


def _is_text(labels: MatchedOutput) -> bool:
    return any(sample.datatype is Datatype.BYTES for sample in labels.samples)


def derive_output(name: str, task: OutputTask, source: EnsembleTensor, decisions: Decisions) -> EnsembleTensor:
    """Return a label or an uncertainty map that is computed from the combined probabilities of `source`."""
    decisions.add_detail(
        f"output '{name}': {task.kind} (derived from the combined '{source.name}'); evidence: {task.reason}; "
        f"override: --task {name}=skip"
    )
    shape = _label_shape(source)
    datatype = _choose_label_datatype(source) if task.kind is OutputKind.LABEL else Datatype.FP32
    max_length = source.max_length if -1 in shape else None
    tensor = EnsembleTensor(sanitize_name(name), datatype, shape, max_length)
    return with_fields(tensor, kind=task.kind, of=source.name)


def _choose_label_datatype(source: EnsembleTensor) -> Datatype:
    """Return BYTES for one class name per row, UINT8 for a mask of few class indices, and INT64 otherwise."""
    has_text_names = not all(re.fullmatch(r"-?\d+", name) for name in source.classes)
    if not _label_shape(source):
        return Datatype.BYTES if has_text_names else Datatype.INT64
    holds_indices = has_text_names or not source.classes  # numeric names are returned as the numbers that they are
    if holds_indices and 0 < _count_scores(source) <= _MAX_UINT8_CLASSES:
        return Datatype.UINT8
    return Datatype.INT64


def _class_axis(source: EnsembleTensor) -> int:
    axis = source.fields.get("axis")
    return axis if isinstance(axis, int) else -1


def _count_scores(source: EnsembleTensor) -> int:
    return source.shape[_class_axis(source)] if source.shape else 1


def _count_classes(source: EnsembleTensor) -> int:
    """Return the number of classes; a single score stands for two."""
    return max(2, _count_scores(source))


def _label_shape(source: EnsembleTensor) -> tuple[int, ...]:
    """Return the shape of the scores without the class axis. A multi-label output has a label for each class."""
    shape = list(source.shape)
    if shape and source.fields.get("kind") is not OutputKind.MULTI_LABEL:
        del shape[_class_axis(source)]
    return tuple(shape)
