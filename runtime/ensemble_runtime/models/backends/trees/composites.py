"""Finds the estimators within scikit-learn's meta-estimators, and those whose results an engine may round differently.

An engine adds the leaves in another order than the library. A mean or a linear model keeps that difference small. A
tree on top does not: the votes of a forest often equal one of its thresholds, and the last bit then selects the leaf.
A label does not depend on that bit unless two classes are nearly tied.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import numpy as np

_LIBRARIES = frozenset(("lightgbm", "sklearn", "xgboost"))
_CODE_PACKAGES = _LIBRARIES | {"builtins", "numpy", "pandas", "scipy"}
# fmt: off
_ARGMAX_CLASSIFIERS = frozenset((
    "AdaBoostClassifier", "BaggingClassifier", "CalibratedClassifierCV", "ExtraTreesClassifier",
    "GradientBoostingClassifier", "HistGradientBoostingClassifier", "RandomForestClassifier",
))
# fmt: on
_ARGMAX_OBJECTIVES = (None, "binary", "multiclass", "binary:logistic", "multi:softprob")


def walk_objects(value: Any, seen: set[int]) -> Iterator[Any]:
    """Yield an object and all objects within it, depth first."""
    if id(value) in seen or isinstance(value, str | int | float | type | np.generic):
        return
    seen.add(id(value))
    if isinstance(value, np.ndarray):
        children = list(value.flat) if value.dtype == object else []
    elif isinstance(value, list | tuple | dict):
        children = list(value.values() if isinstance(value, dict) else value)
    else:
        yield value
        children = list(getattr(value, "__dict__", {}).values()) if hasattr(value, "get_params") else []
        children += [value.estimator] if type(value).__name__ == "_CalibratedClassifier" else []
    for child in children:
        yield from walk_objects(child, seen)


def list_outermost_estimators(objects: Iterable[Any], is_taken: Callable[[Any], bool]) -> list[Any]:
    """Return the estimators that run only library code, except those within another one, or in one that is taken."""
    base = sys.modules["sklearn.base"].BaseEstimator
    estimators = [value for value in objects if base in type(value).__mro__]
    plain = []
    inner: set[int] = set()
    for estimator in estimators:
        if id(estimator) in inner:
            continue
        _, *parts = walk_objects(estimator, set())
        if is_taken(estimator):
            inner.update(map(id, parts))
        elif all(_get_package(part) in _CODE_PACKAGES for part in (estimator, *parts)):
            plain.append(estimator)
            inner.update(map(id, parts))
    return [estimator for estimator in plain if id(estimator) not in inner]


def _get_package(value: Any) -> str:
    """Return the package of an object's class, or of a function."""
    while isinstance(value, partial):
        value = value.func
    owner = value if isinstance(value, FunctionType | MethodType) else type(value)
    return str(owner.__module__).partition(".")[0]


def list_argmax_classifiers(model: Any, method: str) -> Iterator[Any]:
    """Yield the classifiers whose labels a method needs, and whose probabilities determine those."""
    if method == "predict" and _is_argmax_classifier(model):
        yield model
    for estimator, inner_method in _list_inner_calls(model, method):
        yield from list_argmax_classifiers(estimator, inner_method)


def _is_argmax_classifier(model: Any) -> bool:
    kind = type(model).__name__
    has_one_target = isinstance(getattr(model, "classes_", None), np.ndarray) and len(model.classes_) > 1
    if _get_package(model) not in _LIBRARIES or not has_one_target:
        return False
    if kind in ("LGBMClassifier", "XGBClassifier"):
        return model.objective in _ARGMAX_OBJECTIVES
    if kind == "StackingClassifier":
        return type(model.final_estimator_).__name__.startswith("LogisticRegression")
    return kind in _ARGMAX_CLASSIFIERS or (kind == "VotingClassifier" and model.voting == "soft")


def list_replaceable_calls(model: Any, method: str) -> Iterator[tuple[Any, str]]:
    """Yield the innermost such estimators that a method of `model` calls, each with the name of its own method."""
    calls = _list_inner_calls(model, method)
    if not calls:
        yield model, method
    for estimator, inner_method in calls:
        yield from list_replaceable_calls(estimator, inner_method)


def _list_inner_calls(model: Any, method: str) -> list[tuple[Any, str]]:
    if method == "predict" and _is_argmax_classifier(model):
        return [(model, "predict_proba")]
    is_subclass = not type(model).__module__.startswith("sklearn.")  # it may do anything with the results
    return [] if is_subclass else _list_meta_calls(model, method)


def _list_meta_calls(model: Any, method: str) -> list[tuple[Any, str]]:
    kind = type(model).__name__
    if kind.startswith("Stacking"):
        return _list_stack_calls(model, method)
    if kind.startswith("Voting") and method in ("predict", "predict_proba"):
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
