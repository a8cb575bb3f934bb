"""The engine for tree models within other scikit-learn estimators, such as stacks, votes and calibrations.

The outer estimator still runs its own code. The models that `backends.trees.composites` finds run in the compiled
kernel. Any other random forest calls its trees in a plain loop, with identical results: the library passes each tree
to joblib, which takes several times longer than the tree needs for a small batch.
"""

from __future__ import annotations

import copy
import logging
from dataclasses import replace
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.backends.trees.lineage import is_from_library
from ensemble_runtime.backends.trees.model import Forest, NestedPart, TabularModel
from ensemble_runtime.engines.base import Candidate, Engine, ModelTarget
from ensemble_runtime.engines.trees.compiled import CompiledForest
from ensemble_runtime.engines.trees.compiler import has_numba
from ensemble_runtime.engines.trees.nodes import Nodes, ThresholdCases, draw_threshold_rows

logger = logging.getLogger(__name__)

_BUILD_COPIES = 3
"""The peak memory of compiling a forest, in multiples of its pickle."""


class NestedForestEngine(Engine[ModelTarget, Model]):
    """Runs a copy of the estimator in which the trees are replaced."""

    max_time_ratio = None  # the other steps of the estimator would blur a timing

    def applies(self, target: ModelTarget) -> bool:
        return isinstance(target.model, TabularModel) and target.model.estimator.nested_forests is not None

    def bind(self, target: ModelTarget) -> Candidate[Model]:
        return replace(super().bind(target), delays_start=False)

    def build(self, target: ModelTarget) -> Model | None:
        assert isinstance(target.model, TabularModel)
        nested = target.model.estimator.nested_forests
        call = target.model.call
        assert nested is not None and call is not None
        replacements = {id(forest): _with_plain_loop(forest) for forest in nested.forests}
        for part in nested.parts:
            compiled = _try_compiling(part, target)
            if compiled is not None:
                replacements[id(part.model)] = compiled
        if not replacements:
            return None
        estimator = copy.deepcopy(call.model, memo=replacements)
        return target.model.with_frame_predictor(replace(call, model=estimator))


def _try_compiling(part: NestedPart, target: ModelTarget) -> Any | None:
    """Return a copy of a part's model whose method runs the kernel."""
    if not has_numba():
        return None
    try:
        target.require_memory(_BUILD_COPIES)
        forest = part.read_compilable_forest()
        if forest is None:
            return None
        method = _CompiledMethod(part, forest)
    except Exception as error:  # the libraries may raise anything, and the other parts still gain
        kind = type(part.model).__name__
        logger.warning("member '%s': its %s is not compiled: %s", target.member.name, kind, summarize_error(error))
        return None
    replacement = copy.copy(part.model)
    setattr(replacement, part.method, method)
    return replacement


class _CompiledMethod:
    """The `predict` or `predict_proba` of a tree model, with the shape and the dtype of the library's result."""

    def __init__(self, part: NestedPart, forest: Forest) -> None:
        """Compile and verify the trees. The synthetic inputs of the whole member would not reach their thresholds.

        Raises:
            ValueError: The trees are unsupported, or the kernel does not reproduce the library.
        """
        assert forest.link is not None
        self.__name__ = part.method  # scikit-learn selects the meaning of a result by it
        self._transform = part.estimator.transform
        self._run_library = getattr(part.model, part.method)
        self._link = forest.link
        self._base = forest.base
        self._is_binary = len(getattr(part.model, "classes_", ())) == 2

        is_float64 = is_from_library(part.model, "lightgbm") or hasattr(part.model, "_predictors")
        nodes = Nodes(forest, part.model.n_features_in_, np.dtype(np.float64 if is_float64 else np.float32))
        self._compiled = CompiledForest(nodes)
        random = np.random.default_rng(0)
        cases = ThresholdCases(draw_threshold_rows(nodes, random), part.estimator.predict, random)
        mismatch = cases.find_mismatch(self._run_kernel)
        if mismatch is not None:
            raise ValueError(mismatch)
        self._dtype = cases.output_dtype
        self._accepts_dense_nan = cases.accepts_missing
        self._accepts_sparse_nan = is_from_library(part.model, "xgboost", "lightgbm")

    def __call__(self, features: Any) -> Any:
        matrix = self._encode(features)
        if matrix is None:
            return self._run_library(features)
        values = self._run_kernel(matrix).astype(self._dtype, copy=False)
        if values.shape[1] > 1:
            return values
        if self._is_binary:
            return np.hstack((1 - values, values))
        return values[:, 0] if self.__name__ == "predict" else values

    def _encode(self, features: Any) -> Array | None:
        """Return the matrix that the trees read, or None for values that the library may reject."""
        try:
            matrix = self._transform(features)
        except (TypeError, ValueError):
            return None
        accepts_nan = self._accepts_sparse_nan if hasattr(features, "tocoo") else self._accepts_dense_nan
        is_unverified = np.isinf(matrix) if accepts_nan else ~np.isfinite(matrix)
        return None if is_unverified.any() else matrix

    def _run_kernel(self, matrix: Array) -> Array:
        return self._link(self._compiled.add_up(matrix) + self._base)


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
