"""Runs a step's kernel for the kinds of input on which it has reproduced the library, and the library otherwise."""

from __future__ import annotations

import logging
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas
import sklearn
from scipy import sparse

from ensemble_runtime.checks import tolerances
from ensemble_runtime.models.engines.pipelines.table import Names, Table, from_library, to_library

logger = logging.getLogger(__name__)

Step = Callable[[Any], Any]
"""Maps features to features or predictions. A `Table` may take the place of a DataFrame on both sides."""

CHECKED_BATCHES = 3
"""So many batches of each schema are compared with the library. Loading a member covers its usual schema."""
_MAX_SCHEMAS = 64


@dataclass
class _SchemaState:
    """What the library has shown for inputs with certain names and dtypes."""

    checks_left: int = CHECKED_BATCHES
    has_mismatch: bool = False
    output_names: Names | None = None
    """None unless the library returns a DataFrame."""

    def name_columns(self, result: Any) -> Any:
        """Give a kernel's result the column names of the library's."""
        if self.output_names is None:
            return result
        return Table(self.output_names, result.values if isinstance(result, Table) else result)


class CheckedStep:
    """A kernel, with the library's method as its reference and its fallback."""

    def __init__(self, name: str, kernel: Step, method: Step, *, calls_library: bool = False) -> None:
        """A kernel that `calls_library` may differ in the last bits, because BLAS sums in the order of the memory."""
        self._name = name
        self._kernel = kernel
        self._method = method
        self._tolerance = tolerances.PIPELINE_STEP.relative if calls_library else 0.0
        self._schemas: dict[tuple[object, ...], _SchemaState] = {}

    def __call__(self, features: Any) -> Any:
        table = from_library(features)
        try:
            result = self._kernel(table)
            state = self._find_state(table, result)
        except Exception:  # the library decides whether the input is invalid, and with which error
            state = None
        if state is None or state.has_mismatch:
            return self._method(to_library(features))
        if state.checks_left:
            expected = self._method(table.build_frame() if isinstance(table, Table) else table)
            self._compare(state, result, expected)
            if state.has_mismatch:
                return expected
        return state.name_columns(result)

    def _find_state(self, features: Any, result: Any) -> _SchemaState | None:
        schema = describe_schema(features), describe_schema(result)
        if schema not in self._schemas and len(self._schemas) < _MAX_SCHEMAS:
            self._schemas[schema] = _SchemaState()
        return self._schemas.get(schema)

    def _compare(self, state: _SchemaState, result: Any, expected: Any) -> None:
        state.checks_left -= 1
        if isinstance(expected, pandas.DataFrame) and expected.shape == result.shape:
            state.output_names = tuple(expected.columns)
        if not is_equal(to_library(state.name_columns(result)), expected, self._tolerance):
            state.has_mismatch = True
            logger.info("a %s runs in its library for some dtypes, because its kernel has another result", self._name)


def describe_schema(features: Any) -> tuple[object, ...]:
    """Return the names or the width, and the dtypes. A list or a tuple must not be empty."""
    if isinstance(features, Table):
        return features.names, features.dtype_classes
    if isinstance(features, list | tuple):
        first = features[0]
        return type(features), type(first), len(first) if isinstance(first, list | tuple | np.ndarray) else None
    return type(features), features.shape[1:], features.dtype


def is_equal(actual: Any, expected: Any, tolerance: float) -> bool:
    """Return whether two arrays, DataFrames or sparse matrices have the same type, dtypes and values."""
    if type(actual) is not type(expected) or actual.shape != expected.shape:
        return False
    if isinstance(expected, pandas.DataFrame):
        has_same_dtypes = list(actual.dtypes) == list(expected.dtypes)
        return has_same_dtypes and is_equal(actual.to_numpy(), expected.to_numpy(), tolerance)
    if actual.dtype != expected.dtype:
        return False
    if sparse.issparse(expected):
        return _has_equal_entries(actual.tocsr().sorted_indices(), expected.tocsr().sorted_indices(), tolerance)
    if expected.dtype.kind == "f":
        return bool(np.allclose(actual, expected, rtol=tolerance, atol=tolerance, equal_nan=True))
    return repr(actual.tolist()) == repr(expected.tolist())  # `==` would equate 1 and 1.0, but no two NaNs


def _has_equal_entries(actual: Any, expected: Any, tolerance: float) -> bool:
    has_same_rows = np.array_equal(actual.indptr, expected.indptr)
    has_same_columns = np.array_equal(actual.indices, expected.indices)
    return has_same_rows and has_same_columns and is_equal(actual.data, expected.data, tolerance)


def has_frame_output(transformer: Any) -> bool:
    """Return whether `set_output`, or the library's global setting, makes a transformer return DataFrames."""
    settings = getattr(transformer, "_sklearn_output_config", {})
    return bool(settings.get("transform", sklearn.get_config()["transform_output"]) != "default")


def copy_for_arrays(estimator: Any) -> Any:
    """Return a shallow copy that takes and returns arrays, without a warning about their missing names."""
    unnamed = copy(estimator)
    vars(unnamed).pop("feature_names_in_", None)
    unnamed._sklearn_output_config = {"transform": "default"}
    return unnamed
