"""Compiles the methods of an estimator for the arguments that the user's code passes, instead of a member's tensors."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas
import sklearn
from scipy import sparse
from sklearn.utils.validation import check_is_fitted

from ensemble_runtime.checks import tolerances
from ensemble_runtime.models.backends.trees.sklearn import find_nested_forests
from ensemble_runtime.models.engines.pipelines.compiler import METHODS, Compiler
from ensemble_runtime.models.engines.pipelines.step import Step, describe_schema, is_equal
from ensemble_runtime.models.engines.pipelines.table import from_library, to_library
from ensemble_runtime.models.engines.trees.nested import ForestReplacer


class DirectMethod:
    """Takes and returns what the library's method does. It may raise anything for an input that it does not support."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._settings = sklearn.get_config()

    def describe_schema(self, features: Any) -> tuple[object, ...] | None:
        """Return all that the library's validation depends on besides the values, or None for any other input."""
        if sklearn.get_config() != self._settings:
            return None
        rows = _count_rows(features)
        if not rows:
            return None
        if type(features) is not pandas.DataFrame:
            return describe_schema(features), rows.bit_length()
        dtypes = tuple(type(values.dtype) for values in features._iter_column_arrays())
        return tuple(features.columns.tolist()), dtypes, rows.bit_length()

    def __call__(self, features: Any) -> Any:
        return to_library(self._step(from_library(features)))

    @staticmethod
    def is_same_output(actual: Any, expected: Any) -> bool:
        """Return whether two results have the same type, names and dtype, and values within the kernel's rounding."""
        if isinstance(expected, list):  # the probabilities of several targets
            has_same_length = isinstance(actual, list) and len(actual) == len(expected)
            return has_same_length and all(map(DirectMethod.is_same_output, actual, expected))
        if isinstance(expected, pandas.DataFrame) and isinstance(actual, pandas.DataFrame):
            has_same_labels = actual.columns.equals(expected.columns) and actual.index.equals(expected.index)
            if not has_same_labels:
                return False
        return is_equal(actual, expected, tolerances.TABULAR.relative)


def _count_rows(features: Any) -> int:
    """Return 0 for any input that only the library reads, such as an iterator."""
    if type(features) in (list, tuple):
        return len(features)
    has_shape = type(features) in (np.ndarray, pandas.DataFrame, pandas.Series) or sparse.issparse(features)
    return int(features.shape[0]) if has_shape and features.shape else 0


def compile_methods(estimator: Any, *, compiles_trees: bool) -> tuple[dict[str, DirectMethod], bool]:
    """Return the methods that have any kernel, and whether there are trees for the compiled one.

    Raises:
        Exception: The estimator is not fitted, or its library has failed.
    """
    check_is_fitted(estimator)
    replacer = ForestReplacer(f"a {type(estimator).__name__}", compiles=compiles_trees)
    methods = {}
    has_trees = False
    for name in filter(lambda name: hasattr(estimator, name), METHODS):
        nested = find_nested_forests(estimator, name, threads=1)
        has_trees |= nested is not None and bool(nested.parts)
        replacement = None if nested is None else replacer.replace_forests(estimator, nested)
        compiler = Compiler()
        step = compiler.compile(estimator if replacement is None else replacement, name)
        if compiler.has_kernels or replacement is not None:
            methods[name] = DirectMethod(step)
    return methods, has_trees
