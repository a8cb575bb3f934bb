"""Applies the tuned decision thresholds of binary classifiers to the ensemble's label."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from ensemble_runtime.config.base import OutputKind
from ensemble_runtime.config.rules import rule_traits
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence, InspectedModel
from ensemblectl.importing.init.outputs.labels import derive_output
from ensemblectl.importing.init.outputs.records import BuiltOutput
from ensemblectl.importing.init.tasks import Task
from ensemblectl.importing.init.tensors import EnsembleTensor, with_fields
from ensemblectl.util.messages import format_names

TUNED_LABEL = "label"
"""The name of the output that is added for a threshold if the ensemble has no label."""
_DEFAULT_THRESHOLD = 0.5


def list_tuned_files(models: Sequence[InspectedModel]) -> list[str]:
    """Return the files of the models that have a decision threshold."""
    return [model.file for model in models if _read_threshold(model) is not None]


def apply_thresholds(
    main: BuiltOutput, derived: Sequence[EnsembleTensor], evidence: Evidence, decisions: Decisions
) -> list[EnsembleTensor]:
    """Return the derived outputs with the models' threshold on each label of `main`; add a label if there is none."""
    outputs = list(derived)
    files = list_tuned_files(evidence.models)
    if not files:
        return outputs
    obstacle = _find_obstacle(main, evidence.hints.rule)
    if obstacle:
        decisions.add(
            f"the decision threshold of {format_names(files)} is not applied, because {obstacle}", is_guess=True
        )
        return outputs
    has_label = any(_is_label_of(output, main) for output in outputs)
    if not has_label and evidence.options.is_skipped(TUNED_LABEL):
        decisions.add(f"the decision threshold of {format_names(files)} is not applied, because the label is skipped")
        return outputs
    if not has_label:
        task = Task(OutputKind.LABEL, "the models have a decision threshold")
        outputs.append(derive_output(TUNED_LABEL, task, main.tensor, decisions))
    threshold = _choose_threshold(main, decisions)
    return [with_fields(output, threshold=threshold) if _is_label_of(output, main) else output for output in outputs]


def _read_threshold(model: InspectedModel) -> float | None:
    outputs = model.signature.outputs
    return outputs[0].threshold if outputs else None


def _find_obstacle(main: BuiltOutput, rule: str) -> str | None:
    """Return why a threshold cannot apply to the combined output, if it cannot."""
    if main.tensor.fields.get("kind") is not OutputKind.BINARY:
        return f"output '{main.tensor.name}' is not Binary; to apply it, pass --task binary"
    if rule_traits(rule).votes:
        return f"with {rule} each member votes for its most probable class; to apply it, pass --rule SoftVote"
    return None


def _is_label_of(output: EnsembleTensor, source: BuiltOutput) -> bool:
    return output.fields.get("kind") is OutputKind.LABEL and output.fields.get("of") == source.tensor.name


def _choose_threshold(main: BuiltOutput, decisions: Decisions) -> float:
    """Return the threshold for the ensemble's second class: the members' own if they agree, or else their mean."""
    thresholds = []
    for index, model in enumerate(main.matched.models):
        threshold = _read_threshold(model) or _DEFAULT_THRESHOLD
        own_classes = main.member_classes[index]
        has_reversed_classes = bool(own_classes) and own_classes[-1] != main.tensor.classes[-1]
        thresholds.append(1 - threshold if has_reversed_classes else threshold)
    remedy = "to change that, edit the label's `threshold`"
    if len(set(thresholds)) == 1:
        decisions.add(f"the label uses the models' decision threshold, {thresholds[0]:.4g}; {remedy}")
        return thresholds[0]
    mean = fmean(thresholds)
    listed = format_names(f"{threshold:.4g}" for threshold in thresholds)
    decisions.add(
        f"the models' decision thresholds differ ({listed}), so the label uses their mean, {mean:.4g}; {remedy}",
        is_guess=True,
    )
    return mean
