"""The kernels of the scalers, the simple imputer and the feature selectors."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas
from scipy import sparse

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.base import UnsupportedBatchError
from ensemble_runtime.models.engines.pipelines.step import copy_for_arrays, has_frame_output
from ensemble_runtime.models.engines.pipelines.table import Table, to_floats, to_matrix


def _require_finite(values: Array, *, accepts_nan: bool) -> None:
    if values.dtype.kind == "f":
        is_rejected = np.isinf(values).any() if accepts_nan else not np.isfinite(values).all()
    else:
        is_rejected = not accepts_nan and (values != values).any()
    if is_rejected:
        raise UnsupportedBatchError("a value is not finite")


def _to_validated(features: Any) -> Array:
    """Return the matrix of a step that keeps dtypes. The library converts a DataFrame with Booleans to floats."""
    has_booleans = isinstance(features, Table) and np.dtypes.BoolDType in features.dtype_classes
    return to_floats(features) if has_booleans else to_matrix(features)


class Scaler:
    """Applies the library's operations in the library's order, so that they round alike."""

    def __init__(self, scaler: Any) -> None:
        self._operations = _list_operations(scaler)
        self._limits = getattr(scaler, "feature_range", (-1, 1)) if getattr(scaler, "clip", False) else None
        self._unnamed = copy_for_arrays(scaler)

    def __call__(self, features: Any) -> Any:
        matrix = to_floats(features)
        if matrix.dtype != np.float64:  # the library's versions round their statistics differently for these
            return self._unnamed.transform(matrix)
        _require_finite(matrix, accepts_nan=True)
        scaled = matrix.copy("K")
        for operation, operand in self._operations:
            operation(scaled, operand, out=scaled)
        return scaled if self._limits is None else scaled.clip(*self._limits)


def _list_operations(scaler: Any) -> list[tuple[np.ufunc, Array]]:
    kind = type(scaler).__name__
    if kind == "MinMaxScaler":
        return [(np.multiply, scaler.scale_), (np.add, scaler.min_)]
    operations: list[tuple[np.ufunc, Array]] = []
    if kind == "StandardScaler" and scaler.with_mean:
        operations.append((np.subtract, scaler.mean_))
    if kind == "RobustScaler" and scaler.with_centering:
        operations.append((np.subtract, scaler.center_))
    if scaler.scale_ is not None:
        operations.append((np.divide, scaler.scale_))
    return operations


class Imputer:
    """Fills in the values that a SimpleImputer returns for a row in which everything is missing."""

    def __init__(self, imputer: Any) -> None:
        self._null = imputer.missing_values
        self._is_null_nan = self._null is pandas.NA or self._null != self._null
        self._takes_objects = imputer._fit_dtype.kind == "O"
        self._takes_floats = imputer.strategy not in ("most_frequent", "constant")
        self._has_frame_output = has_frame_output(imputer)
        self._indicated = imputer.indicator_.features_ if imputer.add_indicator else None

        unnamed = copy_for_arrays(imputer)
        unnamed.add_indicator = False
        width = imputer.n_features_in_
        # The imputer drops the columns that were empty in training.
        self._kept = unnamed.get_feature_names_out(np.arange(width).astype(str)).astype(np.intp)
        null = np.nan if self._is_null_nan else self._null
        self._fill_values = unnamed.transform(np.full((1, width), null, object if self._takes_objects else float))

    def __call__(self, features: Any) -> Array:
        matrix = self._convert(features)
        _require_finite(matrix, accepts_nan=self._is_null_nan)
        is_missing = self._find_missing(matrix)
        if len(self._kept) == matrix.shape[1]:
            filled, is_filled = matrix.copy("K"), is_missing
        else:
            filled, is_filled = matrix[:, self._kept], is_missing[:, self._kept]
        np.copyto(filled, self._fill_values, casting="unsafe", where=is_filled)
        if self._has_frame_output and filled.dtype == object and pandas.isna(filled).any():
            raise UnsupportedBatchError("pandas may turn the remaining None into NaN")
        return filled if self._indicated is None else np.hstack((filled, is_missing[:, self._indicated]))

    def _convert(self, features: Any) -> Array:
        if self._takes_objects:
            return to_matrix(features).astype(object, copy=False)
        return to_floats(features) if self._takes_floats else _to_validated(features)

    def _find_missing(self, matrix: Array) -> Array:
        if self._null is pandas.NA:
            return np.asarray(pandas.isna(matrix))
        return np.asarray(matrix != matrix if self._is_null_nan else matrix == self._null)


def _is_accepted(transformer: Any, features: Any) -> bool:
    try:
        transformer.transform(features)
    except ValueError:
        return False
    return True


class Selector:
    """Keeps the columns that a feature selector supports, which the library determines again for each batch."""

    def __init__(self, selector: Any) -> None:
        self._kept = selector.get_support(indices=True).tolist()
        self._has_frame_output = has_frame_output(selector)
        missing = np.full((1, selector.n_features_in_), np.nan)
        unnamed = copy_for_arrays(selector)
        self._accepts_nan = _is_accepted(unnamed, missing)
        # A selector that returns DataFrames validates them in scikit-learn 1.10, but not in older releases.
        self._accepts_any_frame = _is_accepted(unnamed.set_output(transform="pandas"), pandas.DataFrame(missing))

    def __call__(self, features: Any) -> Any:
        if not self._kept:
            raise UnsupportedBatchError("no feature is selected")
        if self._has_frame_output and isinstance(features, Table):
            if not self._accepts_any_frame:
                _require_finite(to_floats(features), accepts_nan=False)
            return features.select(self._kept)
        if sparse.issparse(features):
            _require_finite(features.data, accepts_nan=self._accepts_nan)
            return features.tocsr()[:, self._kept]
        matrix = _to_validated(features)
        _require_finite(matrix, accepts_nan=self._accepts_nan)
        return matrix[:, self._kept]
