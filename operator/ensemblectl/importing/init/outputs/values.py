"""Builds an output of plain values: a regression, a variance, quantiles or an embedding."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config.base import OutputKind, Rule, Spread
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.model_description import TensorSignature
from ensemble_runtime.errors import ManifestError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence
from ensemblectl.importing.init.outputs.built_outputs import BuiltOutput
from ensemblectl.importing.init.outputs.class_order import align_output_classes
from ensemblectl.importing.init.outputs.classes import NO_CLASSES
from ensemblectl.importing.init.outputs.report import declare_kind
from ensemblectl.importing.init.rules.objectives import has_levels_by_member
from ensemblectl.importing.init.samples import MatchedOutput, row_shape
from ensemblectl.importing.init.tasks import OutputTask, format_levels
from ensemblectl.importing.init.tensors import merge_tensors, sanitize_name, with_fields


def build_values(
    output: MatchedOutput, task: OutputTask, earlier: Sequence[BuiltOutput], evidence: Evidence, decisions: Decisions
) -> BuiltOutput:
    """Build an output that does not classify; `earlier` holds the outputs before it.

    Raises:
        EnsembleError: The models are incompatible, or no output of a model can have this kind.
    """
    samples = _pad_embeddings(output.samples, task, evidence.hints.rule)
    tensor = merge_tensors(output.models, samples, output.name, is_input=False)
    targets = NO_CLASSES
    if task.kind is OutputKind.REGRESSION and output.has_class_names:  # the names are those of its targets
        declared = [sample.classes for sample in output.samples]
        counts = [row_shape(sample)[-1] for sample in output.samples]
        targets = align_output_classes(output.name, declared, counts, earlier, evidence, decisions)
    if task.kind is OutputKind.QUANTILES and task.quantiles is None and tensor.shape:
        task = _guess_levels(task, tensor.shape)
    detail = _describe_combination(output.name, task)
    if has_levels_by_member(task, output):
        _require_mean(evidence.hints.rule)
        shape = (*tensor.shape[:-1], len(set(task.quantiles or ())))
        tensor = replace(tensor, shape=shape, rule=Rule.CONCATENATE.value)
        detail += " in the order of the members; only those of one level are averaged"
    tensor = declare_kind(tensor, task, detail, decisions)
    tensor = with_fields(
        replace(tensor, classes=targets.names),
        of=sanitize_name(task.mean) if task.mean else None,
        axis=task.axis,
        spread=None if task.spread is Spread.VARIANCE else task.spread,
        quantiles=task.quantiles,
    )
    return BuiltOutput(tensor, output, member_classes=targets.by_member)


def _require_mean(rule: str) -> None:
    if rule != Rule.CONCATENATE and not rule_traits(rule).linear:
        raise ManifestError(
            f"--rule: {rule} cannot combine models of different quantiles; remove it, or pass --task regression"
        )


def _pad_embeddings(
    samples: Sequence[TensorSignature], task: OutputTask, rule: str | None
) -> Sequence[TensorSignature]:
    """Give all embeddings the width of the widest, if the rule pads the others."""
    pads_members = rule is not None and rule_traits(rule).pads_members
    shapes = [sample.shape for sample in samples if sample.shape and len(sample.shape) > 1]
    if task.kind is not OutputKind.EMBEDDING or not pads_members or len(shapes) < len(samples):
        return samples
    width = max(shape[-1] for shape in shapes)
    pairs = zip(samples, shapes, strict=True)
    return [sample.model_copy(update={"shape": (*shape[:-1], width)}) for sample, shape in pairs]


def _guess_levels(task: OutputTask, shape: tuple[int, ...]) -> OutputTask:
    """Return the task with quantile levels that are evenly spaced from 0.1 to 0.9."""
    axis = -1 if task.axis is None else task.axis
    count = shape[axis % len(shape)]
    levels = [round(0.1 + 0.8 * step / (count - 1), 4) for step in range(count)] if count > 1 else [0.5]
    return replace(task, quantiles=tuple(levels), is_guess=True, reason=f"{task.reason}; the levels are unknown")


def _describe_combination(name: str, task: OutputTask) -> str:
    match task.kind:
        case OutputKind.REGRESSION:
            return "plain values, no softmax"
        case OutputKind.VARIANCE:
            return f"{task.spread} of '{task.mean}', combined as a Gaussian mixture"
        case OutputKind.MEAN_VARIANCE:
            return f"mean and {task.spread or Spread.VARIANCE}, combined as a Gaussian mixture"
        case OutputKind.QUANTILES:
            return f"levels {format_levels(task)}"
        case OutputKind.EMBEDDING:
            return "a mean requires members that share an embedding space; else use --rule Concatenate"
    raise ManifestError(f"--task: output '{name}' of the models cannot be {task.kind}; give it a new name")
