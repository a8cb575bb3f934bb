"""Infers an ensemble's inputs and outputs, and each member's overrides, from the descriptions of its models. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ensemble_runtime.config import Datatype, Precision, Predictions
from ensemble_runtime.config.formats import format_info
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import NO_HINTS, Evidence, Hints, InspectedModel, Names
from ensemblectl.importing.init.inputs.assembly import infer_inputs
from ensemblectl.importing.init.matching import match_outputs
from ensemblectl.importing.init.outputs.assembly import assemble_outputs
from ensemblectl.importing.init.outputs.built_outputs import InferredOutputs
from ensemblectl.importing.init.outputs.detections import build_detections
from ensemblectl.importing.init.rules.kinds import decide_tasks
from ensemblectl.importing.init.rules.layouts import decide_detectors
from ensemblectl.importing.init.rules.metadata import reject_unsupported_tasks
from ensemblectl.importing.init.tasks import parse_task_options
from ensemblectl.importing.init.tensors import EnsembleTensor


@dataclass
class MemberOverrides:
    """Fields in which a member differs from the ensemble."""

    inputs: Mapping[str, str] = field(default_factory=dict)
    outputs: Mapping[str, str] = field(default_factory=dict)
    predictions: Predictions | None = None
    precision: Precision = Precision.FP32
    classes: Names = ()
    columns: Names = ()
    categories: Mapping[str, Names] = field(default_factory=dict)
    detection: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True)
class EnsembleSignature:
    """The common signature of all members, and each member's overrides."""

    inputs: tuple[EnsembleTensor, ...]
    outputs: tuple[EnsembleTensor, ...]
    predictions: Predictions
    overrides: tuple[MemberOverrides, ...]
    decisions: Decisions = field(default_factory=Decisions)
    transforms: tuple[Mapping[str, object], ...] = ()
    """The entries of `spec.transforms`."""
    combination: Mapping[str, object] = field(default_factory=dict)
    """Fields of `spec.combination` that follow from the models."""


def infer_signature(models: Sequence[InspectedModel], hints: Hints = NO_HINTS) -> EnsembleSignature:
    """Infer the common signature of the models.

    Raises:
        ModelInvalidError: The models are incompatible; the message names a file and the difference.
        ManifestError: An option does not fit the models.
    """
    decisions = Decisions()
    inputs = infer_inputs(models, hints, decisions)
    evidence = Evidence(models, hints, parse_task_options(hints.tasks), inputs.tensors[0].shape)
    outputs = _infer_outputs(evidence, decisions)
    listed = inputs.categories or [{} for _ in models]
    overrides = tuple(
        MemberOverrides(
            inputs=names,
            outputs=member.names,
            predictions=member.predictions,
            precision=infer_precision(model),
            classes=member.classes,
            columns=columns,
            categories=categories,
            detection=member.detection,
        )
        for model, names, columns, categories, member in zip(
            models, inputs.names, inputs.columns, listed, outputs.members, strict=True
        )
    )
    return EnsembleSignature(inputs.tensors, outputs.tensors, outputs.predictions, overrides, decisions)


def _infer_outputs(evidence: Evidence, decisions: Decisions) -> InferredOutputs:
    """Apply the rules, and build the outputs that they decide on."""
    reject_unsupported_tasks(evidence, decisions)
    detectors = decide_detectors(evidence)
    if detectors:
        return build_detections(detectors, evidence, decisions)
    outputs = match_outputs(evidence, decisions)
    tasks = decide_tasks(outputs, evidence)
    return assemble_outputs(outputs, tasks, evidence, decisions)


def infer_precision(model: InspectedModel) -> Precision:
    """Return FP16 for a model whose runtime takes its precision from FP16 inputs or outputs."""
    types = {tensor.datatype for tensor in (*model.signature.inputs, *(model.signature.outputs or ()))}
    half = format_info(model.signature.format).has_fixed_precision and Datatype.FP16 in types
    return Precision.FP16 if half else Precision.FP32
