"""Derives the outputs of an ensemble from a predictor's problem type, classes, calibration and threshold."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.integrations.autogluon.conversion.folds import Targets
from ensemblectl.integrations.autogluon.conversion.graph import ModelGraph

_PROBLEM_TYPES = ("binary", "multiclass", "regression", "quantile")
_THRESHOLD_MARGIN = 1e-30
"""A manifest's threshold lies strictly between 0 and 1."""


def read_targets(predictor: Any) -> Targets:
    """Return how the predictions of a predictor's models relate to its own.

    Raises:
        ModelInvalidError: The problem type is not supported.
    """
    problem_type = predictor.problem_type
    if problem_type not in _PROBLEM_TYPES:
        raise ModelInvalidError(f"got the problem type {problem_type}, expected one of {', '.join(_PROBLEM_TYPES)}")
    if problem_type == "regression":
        return Targets(1, is_scalar=True)
    if problem_type == "quantile":
        return Targets(len(predictor.quantile_levels))
    if problem_type == "binary":
        return Targets(2, [0, 1], is_scalar=True)

    # AutoGluon drops rare classes before it trains. If two remain, its models are binary.
    cleaner = predictor._learner.label_cleaner
    is_binary = predictor._trainer.problem_type == "binary"
    certain = np.array([0.0, 1.0]) if is_binary else np.eye(cleaner.num_classes)
    positions = np.asarray(cleaner.inverse_transform_proba(certain)).argmax(axis=1)
    return Targets(len(predictor.class_labels), positions.tolist(), is_scalar=is_binary)


def build_outputs(predictor: Any, graph: ModelGraph) -> list[dict[str, Any]]:
    """Return `spec.outputs`."""
    prediction = {"name": "prediction", "datatype": "FP32", "kind": "Regression"}
    if predictor.problem_type == "regression":
        return [prediction | {"shape": [1]}]
    if predictor.problem_type == "quantile":
        # The kind Quantiles would sort crossing quantiles, which AutoGluon does not do.
        levels = [str(level) for level in predictor.quantile_levels]
        return [_drop_unset(prediction | {"shape": [len(levels)], "classes": levels, "offsets": graph.offsets})]

    labels = list(predictor.class_labels)
    is_binary = predictor.problem_type == "binary"
    probabilities = {
        "name": "probabilities",
        "datatype": "FP32",
        "shape": [len(labels)],
        "kind": "Binary" if is_binary else "MultiClass",
        "classes": [str(label) for label in labels],
        "temperature": graph.temperature,
    }
    label = {
        "name": "label",
        "datatype": _choose_label_type(labels),
        "shape": [],
        "kind": "Label",
        "of": "probabilities",
    }
    threshold = _limit_threshold(predictor.decision_threshold) if is_binary else None
    return [_drop_unset(probabilities), _drop_unset(label | {"threshold": threshold})]


def _choose_label_type(labels: Sequence[Any]) -> str:
    are_booleans = all(isinstance(label, bool | np.bool_) for label in labels)
    if are_booleans:
        return "BYTES" if labels[0] else "BOOL"  # a BOOL label is the index of its class
    return "INT64" if all(isinstance(label, int | np.integer) for label in labels) else "BYTES"


def _limit_threshold(threshold: float) -> float:
    return float(np.clip(threshold, _THRESHOLD_MARGIN, np.nextafter(1.0, 0.0)))


def _drop_unset(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}
