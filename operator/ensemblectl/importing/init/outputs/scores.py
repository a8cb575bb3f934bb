"""Builds an output that classifies: its class axis, its classes, and whether members return logits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ensemble_runtime.config import Predictions
from ensemble_runtime.config.base import OutputKind
from ensemble_runtime.config.model_description import LastOperator, SampleOutput
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence, InspectedModel, Names, require_equal
from ensemblectl.importing.init.outputs.built_outputs import BuiltOutput
from ensemblectl.importing.init.outputs.class_order import align_output_classes
from ensemblectl.importing.init.outputs.report import declare_kind
from ensemblectl.importing.init.samples import (
    MatchedOutput,
    is_distribution,
    is_float,
    is_in_unit_range,
    row_shape,
    with_row_shape,
)
from ensemblectl.importing.init.tasks import TASK_OPTION, OutputTask, format_kind
from ensemblectl.importing.init.tensors import EnsembleTensor, merge_tensors, with_fields
from ensemblectl.util.messages import format_names


@dataclass(frozen=True)
class _MemberScores:
    """One member's class scores."""

    model: InspectedModel
    sample: SampleOutput
    axis: int
    """The position of the classes in a row; -1 is the last."""
    is_mask: bool
    """Whether the output holds class indices, which do not show the number of classes."""

    @property
    def width(self) -> int:
        """The number of scores along the class axis."""
        shape = row_shape(self.sample) or (1,)
        return shape[self.axis]

    @property
    def is_flat(self) -> bool:
        """Whether a row is one prediction, and not one for each token or pixel."""
        return len(row_shape(self.sample)) < 2

    @property
    def class_count(self) -> int:
        """The number of classes; a single score stands for two, and -1 is unknown."""
        if self.is_mask:
            return -1
        return 2 if self.is_flat and self.width == 1 else self.width

    def find_class_names(self, *, use_metadata: bool) -> Names:
        """Return the class names in the model file, or else those in the metadata if their number fits."""
        if self.sample.classes and self.axis == -1:
            return self.sample.classes
        if use_metadata and len(self.model.classes) == self.class_count:
            return self.model.classes
        return ()

    def resize(self, width: int) -> SampleOutput:
        """Return the sample with another number of classes."""
        shape = list(row_shape(self.sample))
        shape[self.axis] = width
        return with_row_shape(self.sample, shape)


def build_scores(
    output: MatchedOutput, task: OutputTask, earlier: Sequence[BuiltOutput], evidence: Evidence, decisions: Decisions
) -> BuiltOutput:
    """Build an output whose task is one of `CLASSIFYING_KINDS`; `earlier` holds the outputs before it.

    Raises:
        EnsembleError: The models are incompatible, or an option does not fit them.
    """
    # 1. Find the class axis.
    samples = _restore_channel_axis(output.samples, task, evidence.input_shape)
    axis = _find_class_axis(samples, task, evidence.input_shape)
    is_mask = not output.is_float
    members = [
        _MemberScores(model, sample, axis, is_mask) for model, sample in zip(output.models, samples, strict=True)
    ]

    # 2. Align the classes. The names in the metadata describe only the first classifier.
    is_first = not any(built.member_predictions for built in earlier)
    declared = [member.find_class_names(use_metadata=is_first) for member in members]
    counts = [member.class_count for member in members]
    classes = align_output_classes(output.name, declared, counts, earlier, evidence, decisions)

    # 3. Merge the shapes as they are after the runtime has aligned each member's scores.
    is_multi_label = task.kind is OutputKind.MULTI_LABEL
    if not is_multi_label and _has_both_binary_encodings(members):
        samples = [with_row_shape(sample, (2,)) for sample in samples]
        task = replace(task, kind=OutputKind.BINARY)
    else:
        samples = _resize_to_classes(members, classes.names)
    tensor = merge_tensors(output.models, samples, output.name, is_input=False)
    task = replace(task, kind=_refine_kind(task, members, tensor.shape))

    # 4. Find out which members need a softmax or a sigmoid.
    are_exclusive = not is_multi_label and task.kind is not OutputKind.MULTI_LABEL
    activations = [_choose_activation(member, are_exclusive=are_exclusive) for member in members]
    predictions = [_find_predictions(*pair, task) for pair in zip(members, activations, strict=True)]
    contents = ["labels" if own is Predictions.VALUES else "scores" for own in predictions]
    require_equal(output.models, contents, lambda content: f"returns {content}")

    # 5. Report the result.
    tensor = replace(tensor, classes=classes.names)
    if Predictions.VALUES in predictions:
        tensor = declare_kind(tensor, task, "label masks, voted per voxel", decisions)
    else:
        detail = _describe_activations(output.models, predictions, activations)
        tensor = _declare_scores(tensor, task, axis, detail, decisions)
    return BuiltOutput(tensor, output, predictions, classes.by_member)


def _restore_channel_axis(
    samples: list[SampleOutput], task: OutputTask, input_shape: tuple[int, ...]
) -> list[SampleOutput]:
    """Add the channel axis to a segmentation that has one score for each pixel of the input, and no such axis."""
    first = samples[0]
    has_one_score_per_pixel = is_float(first) and not first.distributions and row_shape(first) == input_shape[1:]
    if task.kind is OutputKind.SEGMENTATION and has_one_score_per_pixel:
        return [with_row_shape(sample, (1, *row_shape(sample))) for sample in samples]
    return samples


def _find_class_axis(samples: Sequence[SampleOutput], task: OutputTask, input_shape: tuple[int, ...]) -> int:
    """Return the position of the classes in a row: from `--task`, from the values, or else from the shape."""
    shape = row_shape(samples[0])
    if task.axis is not None:
        if not -len(shape) <= task.axis < len(shape):
            raise ManifestError(f"--task: got axis={task.axis}, expected a position in the shape {list(shape)}")
        return task.axis
    for sample in samples:
        if is_distribution(sample):
            return sample.axis
    if len(shape) >= 3:
        return -1 if _is_channels_last(shape, input_shape) else 0
    is_segmented_signal = task.kind is OutputKind.SEGMENTATION and len(shape) == 2 and shape[0] != -1
    return 0 if is_segmented_signal else -1


def _is_channels_last(shape: tuple[int, ...], input_shape: tuple[int, ...]) -> bool:
    """Return whether the scores of an image or a volume have their classes last, judging by the input's size."""
    fits_channels_first = shape[1:] == input_shape[1:]
    fits_channels_last = shape[:-1] == input_shape[:-1]
    if fits_channels_first != fits_channels_last:
        return fits_channels_last
    if shape[0] == -1:  # the number of classes is fixed
        return True
    return fits_channels_last and 0 < shape[-1] < shape[0]


def _has_both_binary_encodings(members: Sequence[_MemberScores]) -> bool:
    """Return whether some members score only the positive class, and the others both classes."""
    widths = {member.width for member in members}
    return widths == {1, 2} and all(member.is_flat for member in members)


def _resize_to_classes(members: Sequence[_MemberScores], classes: Names) -> list[SampleOutput]:
    """Return the members' samples with a score for each of the ensemble's classes, where they have one per class."""
    has_score_per_class = all(not member.is_mask and member.width != 1 for member in members)
    if classes and has_score_per_class:
        return [member.resize(len(classes)) for member in members]
    return [member.sample for member in members]


def _refine_kind(task: OutputTask, members: Sequence[_MemberScores], shape: tuple[int, ...]) -> OutputKind | None:
    """Return the kind that fits the merged shape: two classes are Binary, and classes per pixel are Segmentation."""
    first = members[0]
    if first.is_mask:
        return task.kind
    is_inferred_multi_class = task.kind is OutputKind.MULTI_CLASS and task.reason != TASK_OPTION
    if shape in ((), (1,)) or (shape == (2,) and is_inferred_multi_class):
        return OutputKind.BINARY
    if len(shape) < 3 and task.kind is not OutputKind.SEGMENTATION:
        return task.kind
    ends_in_sigmoid = any(member.sample.operator is LastOperator.SIGMOID for member in members)
    are_independent = task.kind is OutputKind.MULTI_LABEL or ends_in_sigmoid
    channels = shape[first.axis % len(shape)]
    return OutputKind.MULTI_LABEL if are_independent and channels != 1 else OutputKind.SEGMENTATION


def _choose_activation(member: _MemberScores, *, are_exclusive: bool) -> str:
    """Return the function that turns a member's logits into probabilities."""
    return "softmax" if are_exclusive and member.width != 1 else "sigmoid"


def _find_predictions(member: _MemberScores, activation: str, task: OutputTask) -> Predictions:
    """Return whether a member returns logits, probabilities or a label mask.

    Raises:
        ModelInvalidError: The member's scores are neither logits nor a distribution, which the task requires.
    """
    sample = member.sample
    if task.predictions is not None:
        return task.predictions
    if sample.distributions:
        return Predictions.PROBABILITIES
    has_class_indices = sample.integral and sample.operator in (None, LastOperator.ARGMAX)
    if not is_float(sample) or (task.kind is OutputKind.SEGMENTATION and has_class_indices):
        return Predictions.VALUES
    if sample.operator is LastOperator.LINEAR or not is_in_unit_range(sample):
        return Predictions.LOGITS
    if activation == "sigmoid":
        return Predictions.PROBABILITIES
    kind = format_kind(task.kind or OutputKind.MULTI_CLASS)
    raise ModelInvalidError(
        f"{member.model.file}: '{sample.name or 'output'}' has values from 0 to 1 that do not sum to 1, but the output "
        f"is {task.kind} ({task.reason}); pass --task multi-label, or --task {kind}:logits"
    )


def _describe_activations(
    models: Sequence[InspectedModel], predictions: Sequence[Predictions], activations: Sequence[str]
) -> str:
    with_logits = [index for index, own in enumerate(predictions) if own is Predictions.LOGITS]
    if not with_logits:
        return "probabilities"
    functions = sorted({activations[index] for index in with_logits})
    files = [models[index].file for index in with_logits]
    members = "each member" if len(files) == len(models) else format_names(files)
    return f"a {' or '.join(functions)} is applied to the logits of {members}"


def _declare_scores(
    tensor: EnsembleTensor, task: OutputTask, axis: int, detail: str, decisions: Decisions
) -> EnsembleTensor:
    """Declare the kind of an output, and its class axis if it has several axes."""
    if len(tensor.shape) <= 1:
        return declare_kind(tensor, task, detail, decisions)
    tensor = declare_kind(tensor, task, f"{detail}; classes on axis {axis}", decisions)
    is_default_axis = axis == -1 and task.kind is not OutputKind.SEGMENTATION
    return tensor if is_default_axis else with_fields(tensor, axis=axis)
