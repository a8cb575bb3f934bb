"""Assembles all outputs of an ensemble that is not a detector.

Each output is built from its own task, but two things concern several of them. Logits or probabilities are declared
once for the ensemble, and again for each output and member that differs. And the tuned decision thresholds of binary
classifiers apply to the ensemble's label.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from ensemble_runtime.config import Predictions
from ensemble_runtime.config.base import OutputKind
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence, InspectedModel
from ensemblectl.importing.init.outputs.built_outputs import BuiltOutput, InferredOutputs, MemberOutputFields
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
from ensemblectl.importing.init.outputs.report import report_unused_outputs
from ensemblectl.importing.init.outputs.scores import build_scores
from ensemblectl.importing.init.outputs.values import build_values
from ensemblectl.importing.init.samples import MatchedOutput, list_output_names
from ensemblectl.importing.init.tasks import CLASSIFYING_KINDS, DERIVED_KINDS, OutputTask
from ensemblectl.importing.init.tensors import EnsembleTensor, map_names, with_fields
from ensemblectl.util.messages import format_names

TUNED_LABEL = "label"
"""The name of the output that is added for a threshold if the ensemble has no label."""
_DEFAULT_THRESHOLD = 0.5


def assemble_outputs(
    outputs: Sequence[MatchedOutput], tasks: Sequence[OutputTask], evidence: Evidence, decisions: Decisions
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

    def add_combined(self, output: MatchedOutput, task: OutputTask) -> None:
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
        self._member_predictions = _choose_member_predictions(self._evidence.models, self._combined)
        default = _choose_ensemble_predictions(self._combined)
        self._combined = [_declare_output_predictions(output, default) for output in self._combined]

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
        if _list_tuned_files(self._evidence.models):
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
            members.append(
                MemberOutputFields(mapping, classes[index] if classes else (), self._member_predictions[index])
            )
            used.append(indices + [output.indices[index] for output in self._replaced])
        report_unused_outputs(models, used, self._decisions)
        return InferredOutputs(self._list_tensors(), _choose_ensemble_predictions(self._combined), members)

    def _find_sources(self) -> list[BuiltOutput]:
        return [output for output in self._combined if has_class_scores(output.tensor)]

    def _list_tensors(self) -> tuple[EnsembleTensor, ...]:
        return (*(output.tensor for output in self._combined), *self._derived)


def _choose_ensemble_predictions(outputs: Sequence[BuiltOutput]) -> Predictions:
    """Return `combination.predictions`, which follows the first output that classifies."""
    for output in outputs:
        if output.member_predictions:
            return _common_predictions(output)
    return Predictions.VALUES


def _declare_output_predictions(output: BuiltOutput, default: Predictions) -> BuiltOutput:
    """Return an output with its own `predictions` if it differs from the ensemble's `default`, or is a mask."""
    if not output.member_predictions:
        return output
    predictions = _common_predictions(output)
    if predictions is default and predictions is not Predictions.VALUES:
        return output
    return replace(output, tensor=with_fields(output.tensor, predictions=predictions))


def _choose_member_predictions(
    models: Sequence[InspectedModel], outputs: Sequence[BuiltOutput]
) -> list[Predictions | None]:
    """Return each member's `predictions`; None if it returns what the outputs declare.

    Raises:
        ModelInvalidError: A member differs in only some outputs, which its one field cannot express.
    """
    classifiers = [output for output in outputs if output.member_predictions]
    declared = [_common_predictions(output) for output in classifiers]
    overrides: list[Predictions | None] = []
    for index, model in enumerate(models):
        returned = [output.member_predictions[index] for output in classifiers]
        if returned == declared:
            overrides.append(None)
        elif set(returned) == {Predictions.LOGITS}:
            overrides.append(Predictions.LOGITS)
        else:
            raise ModelInvalidError(
                f"incompatible models: {model.file} returns logits where others return probabilities, but not "
                "for all outputs; export the models alike, or leave an output out with --task OUTPUT=skip"
            )
    return overrides


def _common_predictions(output: BuiltOutput) -> Predictions:
    """Return what all members return for an output, or probabilities if they differ."""
    if len(set(output.member_predictions)) == 1:
        return output.member_predictions[0]
    return Predictions.PROBABILITIES


def _list_tuned_files(models: Sequence[InspectedModel]) -> list[str]:
    """Return the files of the models that have a decision threshold."""
    return [model.file for model in models if _read_threshold(model) is not None]


def apply_thresholds(
    main: BuiltOutput, derived: Sequence[EnsembleTensor], evidence: Evidence, decisions: Decisions
) -> list[EnsembleTensor]:
    """Return the derived outputs with the models' threshold on each label of `main`; add a label if there is none."""
    outputs = list(derived)
    files = _list_tuned_files(evidence.models)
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
        task = OutputTask(OutputKind.LABEL, "the models have a decision threshold")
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
