"""Reports the kind of an output with the option that overrides it, and the outputs that are left out."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace

from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import InspectedModel
from ensemblectl.importing.init.samples import list_output_names
from ensemblectl.importing.init.tasks import TASK_OPTION, OutputTask, format_kind, format_levels
from ensemblectl.importing.init.tensors import EnsembleTensor, with_fields
from ensemblectl.util.messages import format_names


def declare_kind(tensor: EnsembleTensor, task: OutputTask, detail: str, decisions: Decisions) -> EnsembleTensor:
    """Report the decision on an output, and return the output with its kind, and with a comment if that is a guess."""
    assert task.kind is not None
    summary = f"output '{tensor.name}': {task.kind} ({detail}); evidence: {task.reason}"
    option = f"--task {tensor.name}="
    tensor = with_fields(tensor, kind=task.kind)
    if not task.is_guess:
        is_declared = task.reason == TASK_OPTION
        decisions.add(summary if is_declared else f"{summary}; override: {option}KIND")
        return tensor
    kind = format_kind(task.kind)
    parameter = task.layout or task.spread or format_levels(task)
    confirmation = f"{kind}:{parameter}" if parameter else kind
    alternatives = ", ".join(other for other in _list_plausible_kinds(tensor.shape) if other != kind)
    decisions.add(
        f"{summary}; confirm: {option}{confirmation}; override: {option}KIND, e.g. {alternatives}", is_guess=True
    )
    comments = filter(None, ("the kind is a guess", tensor.comment))
    return replace(tensor, comment="; ".join(comments))


def _list_plausible_kinds(shape: tuple[int, ...]) -> list[str]:
    if len(shape) > 2:
        return ["regression", "segmentation"]
    if shape in ((), (1,)):
        return ["regression", "binary"]
    return ["regression", "multi-class", "multi-label"]


def report_unused_outputs(
    models: Sequence[InspectedModel], used: Sequence[Collection[int]], decisions: Decisions
) -> None:
    """Report every output of a model whose index is not among that model's `used` indices."""
    files_by_output = defaultdict(list)
    for model, indices in zip(models, used, strict=True):
        for index, name in enumerate(list_output_names(model)):
            if index in indices:
                continue
            unsupported_type = model.sample.outputs[index].kind
            description = f"'{name}' ({unsupported_type})" if unsupported_type else f"'{name}'"
            files_by_output[description].append(model.file)
    for description, files in files_by_output.items():
        owners = "the models" if len(files) == len(models) else format_names(files)
        decisions.add(f"left out output {description} of {owners}")
