"""Splits a scikit-learn pipeline before its XGBoost or LightGBM step, so that an engine can replace the trees."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees.features import Feature
from ensemble_runtime.models.backends.trees.lineage import is_from_library
from ensemble_runtime.models.backends.trees.model import Estimator

MAX_DENSE_FEATURES = 4096
"""An engine reads a dense matrix. A wider one, such as that of a text vectorizer, stays sparse in its library."""


def has_unplaced_categories(booster: Estimator) -> bool:
    """Return whether a LightGBM model does not show which of its columns have categories."""
    return booster.category_lists is not None and booster.category_lists.default is None


def can_expose_booster(head: Any, step: Any, booster: Estimator) -> bool:
    """Return whether the matrix that a pipeline's last step reads can be built without its library."""
    if booster.read_forest is None or len(booster.features) > MAX_DENSE_FEATURES:
        return False
    if is_from_library(step, "catboost"):  # it matches the columns of a DataFrame by their names
        return False
    has_unnamed_categories = any(x.use is FeatureUse.CODE and not x.categories for x in booster.features)
    if has_unnamed_categories or has_unplaced_categories(booster):
        return False
    # With a custom objective, `predict_proba` returns raw scores or applies a function of its own.
    has_custom_objective = callable(getattr(step, "objective", None))
    can_transform = head is None or hasattr(head, "transform")  # a sampler of imbalanced-learn cannot
    return can_transform and not has_custom_objective


def expose_booster(
    pipeline: Estimator, head: Any, step: Any, booster: Estimator, convert: Callable[[Any], Any]
) -> Estimator:
    """Return a pipeline whose `transform` runs `head`, the steps before the booster, and converts as `step` does."""
    is_xgboost = is_from_library(step, "xgboost")

    def transform(frame: Any) -> Array:
        features = convert(frame) if head is None else head.transform(convert(frame))
        if hasattr(features, "tocoo"):
            matrix = _to_dense(features, absent=np.nan if is_xgboost else 0)
        elif hasattr(features, "iloc"):
            matrix = _encode_frame(features, booster.features, rejects_unknown=is_xgboost)
        else:
            matrix = np.asarray(features)
            matrix = matrix.astype(np.float32) if matrix.dtype.kind in "iu" else matrix  # as both libraries do
        return booster.transform(np.ascontiguousarray(matrix, np.float64))

    return replace(pipeline, predict=booster.predict, transform=transform, read_forest=booster.read_forest)


def _to_dense(sparse: Any, absent: float) -> Array:
    """Fill in the entries that a sparse matrix omits: XGBoost takes them for missing values, and LightGBM for 0."""
    entries = sparse.tocoo()
    entries.sum_duplicates()
    matrix = np.full(entries.shape, absent, np.float64)
    matrix[entries.row, entries.col] = entries.data
    return matrix


def _encode_frame(frame: Any, features: Sequence[Feature], *, rejects_unknown: bool) -> Array:
    """Return the numbers of a DataFrame, with the codes of training for its categories."""
    import pandas

    coded = {i: feature.categories for i, feature in enumerate(features) if feature.categories}
    numeric = [i for i in range(len(features)) if i not in coded]
    matrix = np.empty((len(frame), len(features)))
    matrix[:, numeric] = (frame.iloc[:, numeric] if coded else frame).to_numpy(np.float64, na_value=np.nan)
    for i, categories in coded.items():
        column = frame.iloc[:, i]
        codes = pandas.Index(categories).get_indexer(column.to_numpy(object))
        if rejects_unknown and (column.notna().to_numpy() & (codes < 0)).any():
            raise ValueError(f"column '{column.name}' has a category that XGBoost has not seen in training")
        matrix[:, i] = np.where(codes < 0, np.nan, codes)
    return matrix
