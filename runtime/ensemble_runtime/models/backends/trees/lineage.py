"""Follows each column through a scikit-learn estimator, to find what the fitted steps record about it.

The result is evidence for `ensemblectl init`, and names the categories against which values are counted as unknown. A
column that reaches the user's own code is UNKNOWN, and what later steps record about it is only a hint.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import compress
from typing import Any, NamedTuple

import numpy as np

from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.models.backends.trees.features import Feature

ReadBooster = Callable[[Any], Sequence[Feature] | None]
"""Returns the features of a model of XGBoost, LightGBM or CatBoost, and None for any other object."""

_PRECEDENCE = (FeatureUse.CODE, FeatureUse.ENCODED, FeatureUse.TEXT, FeatureUse.UNKNOWN)
"""If several steps read a column, the first of these uses describes it."""
_SINGLE_CHILD = ("best_estimator_", "regressor_", "estimator_")
_PASSES_ITS_INPUT = (
    "CalibratedClassifierCV",
    "ClassifierChain",
    "FrozenEstimator",
    "MultiOutput",
    "OneVs",
    "RegressorChain",
    "Stacking",
    "Voting",
    "TransformedTargetRegressor",
    "ThresholdClassifier",
    "SearchCV",
)
"""Parts of the names of the meta-estimators that pass a DataFrame on unchanged."""


class _Source(NamedTuple):
    """The origin of a column inside a pipeline."""

    feature: int
    is_unchanged: bool
    is_imputed: bool = False


_Sources = list[_Source | None]
"""The origin of each column of a step's input; None for a computed one."""


def is_from_library(value: object, *libraries: str) -> bool:
    """Return whether an object's class belongs to one of these packages."""
    return type(value).__module__.partition(".")[0] in libraries


def list_children(model: Any) -> list[Any]:
    """Return the fitted estimators to which a meta-estimator of scikit-learn passes its input."""
    name = type(model).__name__
    if not is_from_library(model, "sklearn") or not any(part in name for part in _PASSES_ITS_INPUT):
        return []
    if name == "FrozenEstimator":  # it forwards all attributes
        return [model.estimator]
    if hasattr(model, "calibrated_classifiers_"):
        return [fold.estimator for fold in model.calibrated_classifiers_]
    if hasattr(model, "estimators_"):
        return list(model.estimators_)
    return [getattr(model, key) for key in _SINGLE_CHILD if hasattr(model, key)][:1] or [model.estimator]


def _list_first_steps(model: Any) -> Iterator[Any]:
    """Yield the estimators that receive the model's input, innermost first."""
    children = list_children(model)
    if is_from_library(model, "sklearn", "imblearn") and hasattr(model, "steps"):
        children = [step for _, step in model.steps if step not in (None, "passthrough")][:1]
    for child in children:
        yield from _list_first_steps(child)
    yield model


def find_feature_names(model: Any) -> list[str]:
    """Return the names of the columns of training; they are empty if only their number is known."""
    steps = list(_list_first_steps(model))
    # LightGBM replaces spaces, and a meta-estimator may have copied its names.
    leaves = [step for step in steps if not list_children(step) and not hasattr(step, "steps")]
    for step in (*(leaf for leaf in leaves if not is_from_library(leaf, "lightgbm")), *steps):
        names = _read_names(step)
        if names:
            return names
    counts = [len(x.feature_names_) if is_from_library(x, "catboost") else _count_features(x) for x in steps]
    return [""] * max(counts)


def _count_features(step: Any) -> int:
    return int(getattr(step, "n_features_in_", 0) or 0)


def _read_names(step: Any) -> list[str]:
    key = "feature_names_" if is_from_library(step, "catboost") else "feature_names_in_"
    recorded = getattr(step, key, None)
    names = [] if recorded is None else [str(name) for name in recorded]
    is_numbered = all(name in (str(i), f"Column_{i}") for i, name in enumerate(names))
    return [] if is_numbered and not is_from_library(step, "sklearn") else names


def trace_features(model: Any, names: Sequence[str], read_booster: ReadBooster) -> list[Feature]:
    """Return what a fitted estimator records about each of its features."""
    tracer = _Tracer(names, read_booster)
    tracer.visit(model, [_Source(i, True) for i in range(len(names))])
    features = []
    for name, uses, hints in zip(names, tracer.uses, tracer.hints, strict=True):
        feature = _merge_uses(uses) if uses else Feature(name, FeatureUse.UNUSED if name else FeatureUse.UNKNOWN)
        hint = _merge_uses(hints) if hints and feature.use is FeatureUse.UNKNOWN else None
        features.append(replace(feature, name=name, hint=hint))
    return features


def _merge_uses(uses: Sequence[Feature]) -> Feature:
    for use in _PRECEDENCE:
        matching = [feature for feature in uses if feature.use is use]
        if matching:
            # Folds have seen different categories. Only an encoder's may be reordered.
            categories = dict.fromkeys(value for feature in matching for value in feature.categories)
            nulls = [feature.null for feature in uses if not isinstance(feature.null, float)]
            return replace(matching[0], categories=list(categories), null=next(iter(nulls), np.nan))
    is_mixed = len({feature.use for feature in uses}) > 1
    return Feature("", FeatureUse.UNKNOWN) if is_mixed else uses[0]


class _Tracer:
    def __init__(self, names: Sequence[str], read_booster: ReadBooster) -> None:
        self._positions = {name: i for i, name in enumerate(names) if name}
        self._read_booster = read_booster
        self.uses: list[list[Feature]] = [[] for _ in names]
        self.hints: list[list[Feature]] = [[] for _ in names]

    def visit(self, step: Any, sources: _Sources) -> _Sources:
        """Record what a step does with its input, and return the origins of its output; empty if it has none."""
        if step is None or isinstance(step, str):
            return [] if step == "drop" else sources
        sources = self._align(step, sources)
        features = self._read_booster(step)
        if features is not None:
            self._record(sources, features)
            return []
        if not is_from_library(step, "sklearn", "imblearn"):
            return self._visit_own_code(sources)
        if hasattr(step, "steps") and not list_children(step):
            for _, child in step.steps:
                sources = self.visit(child, sources)
            return sources
        children = list_children(step) or [child for _, child in getattr(step, "transformer_list", ())]
        for child in children:
            self.visit(child, sources)
        if getattr(step, "passthrough", False):  # a stack's final estimator reads the columns too
            self._visit_own_code(sources)
        return [] if children else self._visit_step(step, sources)

    def _visit_step(self, step: Any, sources: _Sources) -> _Sources:
        kind = type(step).__name__
        if hasattr(step, "_transformer_to_input_indices"):
            return self._visit_column_transformer(step, sources)
        if kind == "FunctionTransformer" and not isinstance(step.func, np.ufunc):
            return sources if step.func is None else self._visit_own_code(sources)
        if kind == "SimpleImputer":
            return self._visit_imputer(step, sources)
        if getattr(step, "_preprocessor", None) is not None:  # HistGradientBoosting with categories
            self._record(self.visit(step._preprocessor, sources), None)
        elif hasattr(step, "categories_"):
            self._record(sources, [_describe_categories(values) for values in step.categories_])
        elif hasattr(step, "build_analyzer"):
            self._record(sources, [Feature("", FeatureUse.TEXT)] * len(sources))
        elif kind.startswith(("Bagging", "Dummy", "DictVectorizer", "FeatureHasher", "MissingIndicator")):
            self._visit_own_code(sources)
        else:
            self._record(sources, None)
        return []

    def _align(self, step: Any, sources: _Sources) -> _Sources:
        """Return the origins of a step's columns. After the user's code, only their names connect them."""
        is_intact = bool(sources) and all(source is None or source.is_unchanged for source in sources)
        names = [] if is_intact else _read_names(step)
        if names:
            positions = [self._positions.get(name, self._positions.get(name.rpartition("__")[2])) for name in names]
            return [None if i is None else _Source(i, False) for i in positions]
        count = 0 if is_from_library(step, "catboost") else _count_features(step)
        return sources if is_intact or count in (0, len(sources)) else [None] * count

    def _visit_own_code(self, sources: _Sources) -> _Sources:
        for source in sources:
            if source is not None and source.is_unchanged:
                self.uses[source.feature].append(Feature("", FeatureUse.UNKNOWN))
        return [source and _Source(source.feature, False) for source in sources]

    def _visit_column_transformer(self, step: Any, sources: _Sources) -> _Sources:
        outputs: _Sources = []
        for name, child, _ in step.transformers_:
            selected = [sources[i] for i in step._transformer_to_input_indices[name] if i < len(sources)]
            if not selected:
                continue
            origins = self.visit(child, selected)
            place = step.output_indices_[name]
            width = place.stop - place.start
            outputs += origins if len(origins) == width else [None] * width
        return outputs

    def _visit_imputer(self, step: Any, sources: _Sources) -> _Sources:
        null = step.missing_values
        has_own_null = null is None or (isinstance(null, str) and not null)
        if has_own_null:
            self._record(sources, [Feature("", null=null)] * len(sources))
        elif step.statistics_.dtype != object:
            self._record(sources, None)
        is_kept = [value == value or step.keep_empty_features for value in step.statistics_.tolist()]
        kept: _Sources = [source and source._replace(is_imputed=True) for source in compress(sources, is_kept)]
        indicators = 0 if step.indicator_ is None else len(step.indicator_.features_)
        return kept + [None] * indicators

    def _record(self, sources: _Sources, features: Sequence[Feature] | None) -> None:
        """Record how a step reads its columns; None stands for numbers."""
        features = [Feature("")] * len(sources) if features is None else features
        if len(features) != len(sources):
            self._visit_own_code(sources)
            return
        for source, feature in zip(sources, features, strict=True):
            if source is None:
                continue
            # These uses spell a null as a string, which would hide it from the imputer.
            if source.is_imputed and feature.use in (FeatureUse.HASHED, FeatureUse.TEXT):
                self._visit_own_code([source])
                self.hints[source.feature].append(feature)
            else:
                (self.uses if source.is_unchanged else self.hints)[source.feature].append(feature)


def _describe_categories(fitted: Any) -> Feature:
    """Describe a column from the categories of an encoder, which include the null of training."""
    if fitted.dtype.kind in "Mm":
        return Feature("", FeatureUse.UNKNOWN)
    values = [value.item() if isinstance(value, np.generic) else value for value in fitted.tolist()]
    categories = [value for value in values if value is not None and value == value]
    are_strings = all(isinstance(value, str) for value in categories)
    if not categories or not (are_strings or all(isinstance(value, int | float) for value in categories)):
        return Feature("", FeatureUse.UNKNOWN)
    return Feature("", FeatureUse.ENCODED, categories, null=_find_null(values))


def _find_null(values: Sequence[Any]) -> Any:
    """Return the value among an encoder's categories that stood for null in training."""
    has_nan = any(value != value for value in values)
    if has_nan:
        return np.nan
    return next((null for null in (None, "") if null in values), np.nan)
