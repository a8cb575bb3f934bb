"""The labels that a request can ask for beside a classifier's probabilities, whether or not the manifest has one.

A label that the manifest does not declare is in no metadata and in no default response, so it changes nothing for
clients that do not request it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from ensemble_runtime.config.base import Datatype, OutputKind, Predictions
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.config.transforms.spec import Transformable, derive_request_signature, keeps_outputs

LABEL_PARAMETER = "return_label"
"""The request parameter that adds the labels to a response."""

_LABEL_NAME = "label"
_MAX_SCORE_DIMENSIONS = 2
"""Scores with more dimensions are a mask, and not the classes of a row or of its tokens."""
_INT64_NAME = re.compile(r"0|-?[1-9][0-9]{0,17}")
"""A class name that INT64 holds without a loss. `007` is text."""


def list_labels(config: Transformable) -> list[TensorSpec]:
    """Return the label of each output that classifies: the manifest's own if it has one, and otherwise a new one."""
    outputs = derive_request_signature(config).outputs
    sources = [spec for spec in outputs if _has_class_probabilities(spec, config)]
    taken_names = {spec.name for spec in outputs}
    labels = []
    for source in sources:
        declared = _find_declared_label(source, outputs, is_only_source=len(sources) == 1)
        can_use_short_name = len(sources) == 1 and _LABEL_NAME not in taken_names
        name = _LABEL_NAME if can_use_short_name else f"{source.name}.{_LABEL_NAME}"
        labels.append(declared or _build_label(name, source))
    return labels


def list_optional_labels(config: Transformable) -> list[TensorSpec]:
    """Return the labels that are not among the outputs."""
    taken_names = {spec.name for spec in derive_request_signature(config).outputs}
    return [label for label in list_labels(config) if label.name not in taken_names]


def _has_class_probabilities(spec: TensorSpec, config: Transformable) -> bool:
    combination = config.combination.of(spec)
    if rule_traits(combination.rule).output_shape is not None:  # the rule returns something other than the scores
        return False
    if spec.kind is not None:
        is_mask = spec.kind is OutputKind.SEGMENTATION or len(spec.shape) > _MAX_SCORE_DIMENSIONS
        return spec.has_probabilities and not is_mask
    # Without a kind, `combination.predictions` describes the output, unless a transform has replaced it.
    is_vector = spec.scores and len(spec.shape) == 1
    return is_vector and combination.predictions is not Predictions.VALUES and keeps_outputs(config)


def _find_declared_label(
    source: TensorSpec, outputs: Sequence[TensorSpec], *, is_only_source: bool
) -> TensorSpec | None:
    """Return the manifest's label for `source`. It may have a threshold or a vote, which no other should contradict."""
    for spec in outputs:
        if spec.kind is OutputKind.LABEL and spec.of == source.name:
            return spec
    for spec in outputs:
        is_voted_label = spec.kind is None and spec.labels and spec.name == _LABEL_NAME
        if is_voted_label and is_only_source:
            return spec
    return None


def _build_label(name: str, source: TensorSpec) -> TensorSpec:
    """Return a label that holds class names, or else integers: numeric names, indices, or multi-label indicators."""
    is_multi_label = source.kind is OutputKind.MULTI_LABEL
    shape = list(source.shape)
    if shape and not is_multi_label:
        del shape[source.axis_index]
    has_text_names = not all(_INT64_NAME.fullmatch(class_name) for class_name in source.classes)
    is_text = has_text_names and not is_multi_label
    # Validation would reject the name if the source's is as long as a manifest allows.
    return TensorSpec.model_construct(
        name=name,
        datatype=Datatype.BYTES if is_text else Datatype.INT64,
        shape=tuple(shape),
        max_length=source.max_length,
        max_bytes=max(len(class_name.encode()) for class_name in source.classes) if is_text else None,
        kind=OutputKind.LABEL,
        of=source.name,
    )
