"""Finds the estimators within scikit-learn's meta-estimators whose results an engine may round differently.

An engine adds the leaves in another order than the library. A mean or a linear model keeps that difference small. A
tree on top does not: the votes of a forest often equal one of its thresholds, and the last bit then selects the leaf.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np


def list_replaceable_calls(model: Any, method: str) -> Iterator[tuple[Any, str]]:
    """Yield the innermost such estimators that a method of `model` calls, each with the name of its own method."""
    calls = _list_inner_calls(model, method)
    if not calls:
        yield model, method
    for estimator, inner_method in calls:
        yield from list_replaceable_calls(estimator, inner_method)


def _list_inner_calls(model: Any, method: str) -> list[tuple[Any, str]]:
    if not type(model).__module__.startswith("sklearn."):  # a subclass may do anything with the results
        return []
    kind = type(model).__name__
    if kind.startswith("Stacking"):
        return _list_stack_calls(model, method)
    if (kind, method) in (("VotingRegressor", "predict"), ("VotingClassifier", "predict_proba")):
        return [(estimator, method) for estimator in model.estimators_]
    if kind == "Pipeline":
        return [(model[-1], method)]
    if kind.endswith("SearchCV") and hasattr(model, "best_estimator_"):
        return [(model.best_estimator_, method)]
    if kind == "TransformedTargetRegressor" and _has_smooth_inverse(model.transformer_):
        return [(model.regressor_, method)]
    # An isotonic calibration is nearly a step function.
    if (kind, method) == ("CalibratedClassifierCV", "predict_proba") and model.method == "sigmoid":
        estimators = [fold.estimator for fold in model.calibrated_classifiers_]
        return [(estimator, method) for estimator in estimators if not hasattr(estimator, "decision_function")]
    return []


def _has_smooth_inverse(transformer: Any) -> bool:
    kind = type(transformer).__name__
    if not type(transformer).__module__.startswith("sklearn."):
        return False
    if kind == "FunctionTransformer":
        return transformer.inverse_func in (None, np.exp, np.expm1, np.square)
    return kind.endswith(("Scaler", "PowerTransformer"))


def _list_stack_calls(stack: Any, method: str) -> list[tuple[Any, str]]:
    final = stack.final_estimator_
    calls = []
    is_linear = type(final).__module__.startswith("sklearn.linear_model.") and hasattr(final, "coef_")
    returns_labels = method == "predict" and hasattr(final, "classes_")
    if is_linear and not returns_labels:
        calls = list(zip(stack.estimators_, stack.stack_method_, strict=True))
    return [*calls, (final, method)]
