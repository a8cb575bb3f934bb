"""The engine for random forests within other scikit-learn estimators, such as stacks, votes and calibrations.

A forest passes each tree to joblib, which takes several times longer than the tree needs for a small batch. This engine
calls the same trees in a plain loop, and adds their results in the same order.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from typing import Any

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.trees.model import TabularModel
from ensemble_runtime.engines.base import Candidate, Engine, ModelTarget


class NestedForestEngine(Engine[ModelTarget, Model]):
    """Runs a copy of the estimator in which only the forests' loops are replaced."""

    max_time_ratio = None  # it only omits work

    def applies(self, target: ModelTarget) -> bool:
        return isinstance(target.model, TabularModel) and target.model.estimator.nested_forests is not None

    def bind(self, target: ModelTarget) -> Candidate[Model]:
        return replace(super().bind(target), delays_start=False)

    def build(self, target: ModelTarget) -> Model:
        assert isinstance(target.model, TabularModel)
        nested = target.model.estimator.nested_forests
        assert nested is not None
        replacements = {id(forest): _with_plain_loop(forest) for forest in nested.forests}
        estimator = copy.deepcopy(nested.estimator, memo=replacements)
        return target.model.with_frame_predictor(nested.bind(estimator))


def _with_plain_loop(forest: Any) -> Any:
    """Return a forest of a subclass, which shares the trees."""
    is_classifier = hasattr(forest, "classes_")
    methods = {"predict_proba": predict_proba} if is_classifier else {"predict": predict}
    replacement = copy.copy(forest)
    replacement.__class__ = type(type(forest).__name__, (type(forest),), methods)
    return replacement


def predict_proba(forest: Any, features: Any) -> Array:
    """Return the mean of the trees' values. scikit-learn selects the meaning of a method's result by its name."""
    matrix = forest._validate_X_predict(features)
    total: Array = sum(tree.tree_.predict(matrix) for tree in forest.estimators_)
    return total / len(forest.estimators_)


def predict(forest: Any, features: Any) -> Array:
    """Return the prediction of a regressor with one target."""
    return predict_proba(forest, features)[:, 0]
