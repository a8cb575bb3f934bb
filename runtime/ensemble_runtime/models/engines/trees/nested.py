"""The engine for tree models within other scikit-learn estimators, such as stacks, votes and calibrations.

The outer estimator still runs its own code. The models that `backends.trees.composites` finds run in the compiled
kernel. Any other random forest calls its trees in a plain loop, with identical results: the library passes each tree
to joblib, which takes several times longer than the tree needs for a small batch.
"""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.trees.composites import walk_objects
from ensemble_runtime.models.backends.trees.lineage import is_from_library
from ensemble_runtime.models.backends.trees.model import Forest, NestedForests, NestedPart, TabularModel
from ensemble_runtime.models.engines.base import Candidate, Engine, ModelTarget
from ensemble_runtime.models.engines.trees.compiled import CompiledForest
from ensemble_runtime.models.engines.trees.compiler import has_numba
from ensemble_runtime.models.engines.trees.nodes import Nodes, ThresholdCases, draw_threshold_rows

logger = logging.getLogger(__name__)

_BUILD_COPIES = 3
"""The peak memory of compiling a forest, in multiples of its pickle."""
_MIN_MARGIN = 1e-4
"""Between the two highest probabilities. It is ten times the rounding that the kernel is verified to."""
_MAX_DENSE_VALUES = 2**22
"""A larger sparse batch stays sparse, in the library."""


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
        replacer = ForestReplacer(f"member '{target.member.name}'", partial(target.require_memory, _BUILD_COPIES))
        estimator = replacer.replace_forests(call.model, nested)
        return None if estimator is None else target.model.with_frame_predictor(replace(call, model=estimator))


class ForestReplacer:
    """Builds the copies of one estimator. Those for its different methods share their compiled trees."""

    def __init__(self, subject: str, require_memory: Callable[[], object] = bool, *, compiles: bool = True) -> None:
        self._subject = subject
        self._require_memory = require_memory
        self._compiles = compiles and has_numba()
        self._methods: dict[int, CompiledMethod | None] = {}

    def replace_forests(self, model: Any, nested: NestedForests) -> Any | None:
        """Return a copy of the estimator, or None if nothing in it is replaced. It shares all other parts."""
        copies = {id(forest): _with_plain_loop(forest) for forest in nested.forests}
        parts = nested.parts if self._compiles else ()
        for part in parts:
            if id(part.model) not in self._methods:
                self._methods[id(part.model)] = self._try_compiling(part)
            if self._methods[id(part.model)] is not None:
                copies[id(part.model)] = copy.copy(part.model)
                setattr(copies[id(part.model)], part.method, self._methods[id(part.model)])
        if not copies:
            return None

        replaced = set(copies)
        for inner in walk_objects(model, set(replaced)):
            if replaced.isdisjoint(map(id, walk_objects(inner, set()))):
                copies[id(inner)] = inner
        estimator = copy.deepcopy(model, memo=copies)
        for classifier in nested.classifiers:
            replacement = copies.get(id(classifier), classifier)
            if replacement is not classifier:
                replacement.predict = CompiledLabels(classifier, replacement.predict_proba)
        return estimator

    def _try_compiling(self, part: NestedPart) -> CompiledMethod | None:
        try:
            self._require_memory()
            forest = part.read_compilable_forest()
            return None if forest is None else CompiledMethod(part, forest)
        except Exception as error:  # the libraries may raise anything, and the other parts still gain
            kind = type(part.model).__name__
            logger.warning("%s: its %s is not compiled: %s", self._subject, kind, summarize_error(error))
            return None


class CompiledLabels:
    """The `predict` of a classifier whose probabilities an engine rounds differently. The library decides near ties."""

    def __init__(self, classifier: Any, predict_proba: Callable[[Any], Array]) -> None:
        self.__name__ = "predict"
        self.run_library = classifier.predict
        self._predict_proba = predict_proba
        self._classes = classifier.classes_

    def __call__(self, features: Any) -> Any:
        labels = self.select(self._predict_proba(features))
        return self.run_library(features) if labels is None else labels

    def select(self, probabilities: Array) -> Any | None:
        """Return the most probable class of each row, or None if that is not certain for all."""
        if np.shape(probabilities)[1:] != self._classes.shape:
            return None
        ordered = np.sort(probabilities)
        is_certain = (ordered[:, -1] - ordered[:, -2]).min() > _MIN_MARGIN
        return self._classes.take(probabilities.argmax(axis=1)) if is_certain else None


class CompiledMethod:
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
        self.names = tuple(getattr(part.model, "feature_names_in_", ())) if _takes_plain_numbers(part.model) else ()
        """The columns of a DataFrame of numbers that `try_kernel` takes as a matrix."""
        self._link = forest.link
        self._base = forest.base
        self._is_binary = len(getattr(part.model, "classes_", ())) == 2

        is_float64 = is_from_library(part.model, "lightgbm") or hasattr(part.model, "_predictors")
        nodes = Nodes(forest, part.model.n_features_in_, np.dtype(np.float64 if is_float64 else np.float32))
        self._width = nodes.width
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
        values = self.try_kernel(features)
        return self._run_library(features) if values is None else values

    def try_kernel(self, features: Any) -> Array | None:
        """Return the method's result, or None if only the library may compute it."""
        matrix = self._encode(features)
        if matrix is None:
            return None
        values = self._run_kernel(matrix).astype(self._dtype, copy=False)
        if values.shape[1] > 1:
            return values
        if self._is_binary:
            return np.hstack((1 - values, values))
        return values[:, 0] if self.__name__ == "predict" else values

    def _encode(self, features: Any) -> Array | None:
        """Return the matrix that the trees read, or None for values that the library may reject."""
        is_sparse = hasattr(features, "tocoo")
        if is_sparse and math.prod(features.shape) > _MAX_DENSE_VALUES:
            return None
        try:
            matrix = self._transform(features)
        except (TypeError, ValueError):
            return None
        if matrix.shape[1:] != (self._width,) or not len(matrix):
            return None
        accepts_nan = self._accepts_sparse_nan if is_sparse else self._accepts_dense_nan
        is_unverified = np.isinf(matrix) if accepts_nan else ~np.isfinite(matrix)
        return None if is_unverified.any() else matrix

    def _run_kernel(self, matrix: Array) -> Array:
        return self._link(self._compiled.add_up(matrix) + self._base)


def _takes_plain_numbers(model: Any) -> bool:
    """Return whether a model reads no column as categories, which it would look up in its own way."""
    if is_from_library(model, "lightgbm"):
        return not model.booster_.pandas_categorical
    return getattr(model, "is_categorical_", None) is None and not getattr(model, "enable_categorical", False)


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
    total = sum(tree.tree_.predict(matrix) for tree in forest.estimators_)
    return np.asarray(total / len(forest.estimators_))


def predict(forest: Any, features: Any) -> Array:
    """Return the prediction of a regressor with one target."""
    return predict_proba(forest, features)[:, 0]
