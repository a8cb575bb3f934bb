"""Assembles all outputs of an ensemble that is not a detector."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config import Predictions
from ensemble_runtime.config.base import OutputKind
from ensemble_runtime.errors import ManifestError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence
from ensemblectl.importing.init.outputs.class_order import find_member_classes
from ensemblectl.importing.init.outputs.labels import (
    build_vote,
    can_derive_labels,
    derive_model_labels,
    derive_output,
    has_class_scores,
    match_model_labels,
    name_classes_for_labels,
)
from ensemblectl.importing.init.outputs.predictions import (
    choose_ensemble_predictions,
    choose_member_predictions,
    declare_output_predictions,
)
from ensemblectl.importing.init.outputs.records import BuiltOutput, InferredOutputs, MemberOutputs
from ensemblectl.importing.init.outputs.report import report_unused_outputs
from ensemblectl.importing.init.outputs.scores import build_scores
from ensemblectl.importing.init.outputs.thresholds import TUNED_LABEL, apply_thresholds, list_tuned_files
from ensemblectl.importing.init.outputs.values import build_values
from ensemblectl.importing.init.samples import MatchedOutput, list_output_names
from ensemblectl.importing.init.tasks import CLASSIFYING_KINDS, DERIVED_KINDS, Task
from ensemblectl.importing.init.tensors import EnsembleTensor, map_names
from ensemblectl.util.messages import format_names


def assemble_outputs(
    outputs: Sequence[MatchedOutput], tasks: Sequence[Task], evidence: Evidence, decisions: Decisions
) -> InferredOutputs:
    """Build the outputs with their decided tasks, and add those that are derived from them.

    Raises:
        ModelInvalidError: The models are incompatible.
        ManifestError: An option does not fit the models.
    """
    assembly = _Assembly(evidence, decisions)
    for output, task in zip(outputs, tasks, strict=True):
        assembly.add_combined(output, task)
    assembly.declare_predictions()
    assembly.add_model_labels()
    assembly.add_requested_outputs()
    assembly.apply_thresholds()
    return assembly.finish()


class _Assembly:
    """The outputs that have been built so far. Combined outputs precede derived ones in the manifest."""

    def __init__(self, evidence: Evidence, decisions: Decisions) -> None:
        self._evidence = evidence
        self._decisions = decisions
        self._combined: list[BuiltOutput] = []
        self._derived: list[EnsembleTensor] = []
        self._replaced: list[MatchedOutput] = []
        """Outputs of the models for which the ensemble returns a derived output."""
        self._unused_options = dict(evidence.options.by_output)
        self._member_predictions: Sequence[Predictions | None] = ()

    def add_combined(self, output: MatchedOutput, task: Task) -> None:
        """Add an output that is combined from the members' outputs."""
        self._unused_options.pop(output.name, None)
        if task.kind is OutputKind.LABEL:
            built = build_vote(output, self._decisions)
        elif task.kind in CLASSIFYING_KINDS:
            built = build_scores(output, task, self._combined, self._evidence, self._decisions)
        else:
            built = build_values(output, task, self._combined, self._evidence, self._decisions)
        self._combined.append(built)

    def declare_predictions(self) -> None:
        """Declare which of the outputs and members return logits."""
        self._member_predictions = choose_member_predictions(self._evidence.models, self._combined)
        default = choose_ensemble_predictions(self._combined)
        self._combined = [declare_output_predictions(output, default) for output in self._combined]

    def add_model_labels(self) -> None:
        """Add the labels that all models return beside their scores: derived if possible, or else voted on."""
        sources = self._find_sources()
        if len(sources) != 1:
            return
        source = sources[0]
        labels = match_model_labels(self._evidence.models, source.tensor)
        if labels is None:
            return
        option = self._unused_options.pop(labels.name, None)
        is_derived = option.kind is OutputKind.LABEL if option else can_derive_labels(labels, source)
        if is_derived:
            self._replace_labels(labels, source)
        elif option is None:
            self._combined.append(build_vote(labels, self._decisions))
            self._decisions.add(
                f"output '{labels.name}' is voted on, and may contradict '{source.tensor.name}'; to derive it from the "
                f"probabilities, pass --task {labels.name}=label --classes A,B,...",
                is_guess=True,
            )
        elif option.kind is not None:
            self.add_combined(labels, option)

    def _replace_labels(self, labels: MatchedOutput, source: BuiltOutput) -> None:
        scores = name_classes_for_labels(labels, source)
        self._combined[self._combined.index(source)] = replace(source, tensor=scores)
        self._derived.append(derive_model_labels(labels, scores, self._decisions))
        self._replaced.append(labels)

    def add_requested_outputs(self) -> None:
        """Add the labels and uncertainty maps that `--task` requests, and reject the options that remain."""
        skippable = {name for model in self._evidence.models for name in list_output_names(model)}
        if list_tuned_files(self._evidence.models):
            skippable.add(TUNED_LABEL)
        sources = self._find_sources()
        for name, task in self._unused_options.items():
            if task.kind is None and name in skippable:
                continue
            if task.kind not in DERIVED_KINDS:
                names = format_names(tensor.name for tensor in self._list_tensors())
                raise ManifestError(f"--task: got output '{name}', expected one of {names}")
            if not sources:
                raise ManifestError(
                    f"--task: '{name}' is derived from class scores, but no output has any; declare its source, e.g. "
                    "--task segmentation"
                )
            self._derived.append(derive_output(name, task, sources[0].tensor, self._decisions))

    def apply_thresholds(self) -> None:
        """Make the label follow the models' tuned decision thresholds, if they have any."""
        self._derived = apply_thresholds(self._combined[0], self._derived, self._evidence, self._decisions)

    def finish(self) -> InferredOutputs:
        """Return the outputs with each member's differences, and report the models' outputs that are left out."""
        models = self._evidence.models
        classes = find_member_classes(self._combined)
        if self._evidence.hints.classes and not classes:
            raise ManifestError(
                "--classes: no output has class scores; declare one with --task, e.g. --task multi-class"
            )
        names = [output.tensor.name for output in self._combined]
        members = []
        used = []
        for index, model in enumerate(models):
            indices = [output.matched.indices[index] for output in self._combined]
            mapping = map_names(names, [sample.name for sample in model.sample.outputs], indices)
            members.append(MemberOutputs(mapping, classes[index] if classes else (), self._member_predictions[index]))
            used.append(indices + [output.indices[index] for output in self._replaced])
        report_unused_outputs(models, used, self._decisions)
        return InferredOutputs(self._list_tensors(), choose_ensemble_predictions(self._combined), members)

    def _find_sources(self) -> list[BuiltOutput]:
        return [output for output in self._combined if has_class_scores(output.tensor)]

    def _list_tensors(self) -> tuple[EnsembleTensor, ...]:
        return (*(output.tensor for output in self._combined), *self._derived)
