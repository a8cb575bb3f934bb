"""Turns a method of a fitted estimator into a function that runs kernels wherever a step has one."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable, Sequence
from copy import copy
from functools import cache, partial
from typing import Any

import numpy as np
from scipy import sparse
from sklearn.feature_selection import SelectorMixin

from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.trees.lineage import is_from_library
from ensemble_runtime.models.backends.trees.model import Estimator, EstimatorCall, identity
from ensemble_runtime.models.engines.pipelines.columns import ColumnTransformer
from ensemble_runtime.models.engines.pipelines.encoders import OneHotEncoder, ValueEncoder
from ensemble_runtime.models.engines.pipelines.numeric import Imputer, Scaler, Selector
from ensemble_runtime.models.engines.pipelines.step import CheckedStep, Step, copy_for_arrays
from ensemble_runtime.models.engines.pipelines.table import Table, from_library, to_library, to_matrix
from ensemble_runtime.models.engines.pipelines.texts import Vectorizer
from ensemble_runtime.models.engines.pipelines.validation import skip_validation
from ensemble_runtime.models.engines.trees.nested import CompiledLabels, CompiledMethod

logger = logging.getLogger(__name__)

_KERNELS: dict[str, Callable[[Any], Step]] = {
    "MaxAbsScaler": Scaler,
    "MinMaxScaler": Scaler,
    "RobustScaler": Scaler,
    "StandardScaler": Scaler,
    "SimpleImputer": Imputer,
    "OneHotEncoder": OneHotEncoder,
    "OrdinalEncoder": ValueEncoder,
    "TargetEncoder": ValueEncoder,
    "CountVectorizer": Vectorizer,
    "TfidfVectorizer": Vectorizer,
}
_CHILDREN = {
    "CalibratedClassifierCV": "calibrated_classifiers_",
    "_CalibratedClassifier": "estimator",
    "FeatureUnion": "transformer_list",
    "FixedThresholdClassifier": "estimator_",
    "HistGradientBoostingClassifier": "_preprocessor",
    "HistGradientBoostingRegressor": "_preprocessor",
    "MultiOutputClassifier": "estimators_",
    "MultiOutputRegressor": "estimators_",
    "OneVsRestClassifier": "estimators_",
    "StackingClassifier": "estimators_",
    "StackingRegressor": "estimators_",
    "TransformedTargetRegressor": "regressor_",
    "TunedThresholdClassifierCV": "estimator_",
    "VotingClassifier": "estimators_",
    "VotingRegressor": "estimators_",
}
"""The meta-estimators that read only the shape of their input, each with the attribute to which it passes the input."""
_NUMERIC_MODULES = (
    "sklearn.cluster.",
    "sklearn.decomposition.",
    "sklearn.discriminant_analysis",
    "sklearn.ensemble._bagging",
    "sklearn.ensemble._gb",
    "sklearn.ensemble._weight_boosting",
    "sklearn.impute._knn",
    "sklearn.kernel_ridge",
    "sklearn.linear_model.",
    "sklearn.naive_bayes",
    "sklearn.neighbors.",
    "sklearn.neural_network.",
    "sklearn.preprocessing._data",
    "sklearn.preprocessing._discretization",
    "sklearn.preprocessing._polynomial",
    "sklearn.svm.",
    "sklearn.tree.",
)
"""Their estimators begin by validating their input as one matrix, which takes most of their time for a few rows."""
_COMMITTEES = ("AdaBoostClassifier", "AdaBoostRegressor", "BaggingClassifier", "BaggingRegressor")
"""They pass that matrix on to their `estimators_`."""
_BOOLEANS_AND_NUMBERS = {np.dtypes.BoolDType, np.dtypes.Int64DType, np.dtypes.Float64DType}
METHODS = ("decision_function", "predict", "predict_proba", "transform")


class Compiler:
    """Compiles the parts of one estimator, each only once."""

    def __init__(self) -> None:
        self.has_kernels = False
        """Whether any step has been replaced so far."""
        self._steps: dict[tuple[int, str], Step] = {}
        self._copies: dict[int, Any] = {}

    def compile(self, estimator: Any, method: str = "transform") -> Step:
        """Return the equivalent of an estimator's method. The estimator must outlive the compiler."""
        key = id(estimator), method
        if key not in self._steps:
            self._steps[key] = self._compile(estimator, method)
        return self._steps[key]

    def replace_children(self, estimator: Any) -> Any | None:
        """Return a copy of a meta-estimator whose inner estimators are compiled, or None for any other estimator."""
        attribute = _CHILDREN.get(type(estimator).__name__, "")
        if not _is_unmodified(estimator) or getattr(estimator, attribute, None) is None:
            return None
        if id(estimator) not in self._copies:
            replacement = copy(estimator)
            setattr(replacement, attribute, self._wrap(getattr(estimator, attribute)))
            if hasattr(estimator, "final_estimator_"):
                replacement.final_estimator_ = self._wrap(estimator.final_estimator_)
            skip_validation(replacement, estimator)
            self._copies[id(estimator)] = replacement
        return self._copies[id(estimator)]

    def _wrap(self, child: Any) -> Any:
        if isinstance(child, list | tuple):
            return type(child)(map(self._wrap, child))
        return child if isinstance(child, str) else _CompiledEstimator(child, self)

    def _compile(self, estimator: Any, method: str) -> Step:
        if estimator is None or isinstance(estimator, str):  # "passthrough"
            return identity
        replaced = getattr(estimator, "__dict__", {}).get(method)
        if isinstance(replaced, CompiledLabels):
            return partial(_predict_labels, replaced, self.compile(estimator, "predict_proba"))
        if isinstance(replaced, CompiledMethod):
            return partial(_predict_trees, replaced)
        if _is_pipeline(estimator):
            transformers, last = split_pipeline(estimator)
            return partial(run_steps, [*map(self.compile, transformers), self.compile(last, method)])
        step = self._compile_builtin(estimator, method) if _is_unmodified(estimator) else None
        return step or partial(run_steps, [to_library, getattr(estimator, method)])

    def _compile_builtin(self, estimator: Any, method: str) -> Step | None:
        kind = type(estimator).__name__
        if kind == "FrozenEstimator":
            return self.compile(estimator.estimator, method)
        if kind.endswith("SearchCV"):
            return self.compile(estimator.best_estimator_, method)
        replacement = self.replace_children(estimator)
        if replacement is not None:
            convert = to_library if _has_passthrough(estimator) else identity
            return partial(run_steps, [convert, getattr(replacement, method)])
        if getattr(estimator, "copy", True) is False:  # other steps may depend on what it writes to its input
            return None
        step = self._compile_transformer(estimator) if method == "transform" else None
        step = step or self._compile_matrix_call(estimator, method)
        if step is not None:
            self.has_kernels = True
        return step

    def _compile_matrix_call(self, estimator: Any, method: str) -> Step | None:
        """Run the library's own method on a matrix, without its validation."""
        if not type(estimator).__module__.startswith(_NUMERIC_MODULES):
            return None
        if id(estimator) not in self._copies:
            unnamed = self._copies[id(estimator)] = copy_for_arrays(estimator)
            if type(estimator).__name__ in _COMMITTEES:
                unnamed.estimators_ = self._wrap(estimator.estimators_)
                unnamed.n_jobs = None  # the compiled steps cannot be sent to another process
            if getattr(estimator, "_fit_method", None) in ("ball_tree", "kd_tree") and hasattr(estimator, "kneighbors"):
                unnamed.kneighbors = partial(_find_neighbors, estimator)
            skip_validation(unnamed, estimator)
        kernel = partial(run_steps, [_to_numeric_input, getattr(self._copies[id(estimator)], method)])
        return CheckedStep(type(estimator).__name__, kernel, getattr(estimator, method), calls_library=True)

    def _compile_transformer(self, transformer: Any) -> Step | None:
        kind = type(transformer).__name__
        if kind == "FunctionTransformer":
            return _compile_function(transformer)
        has_branches = kind == "ColumnTransformer"
        create_kernel = Selector if isinstance(transformer, SelectorMixin) else _KERNELS.get(kind)
        if has_branches:
            create_kernel = partial(ColumnTransformer, compile_step=self.compile)
        if create_kernel is None:
            return None
        try:
            with warnings.catch_warnings(action="ignore"):  # a kernel calls its step with unknown and missing values
                kernel = create_kernel(transformer)
        except Exception as error:  # the library may raise anything, and the other steps still gain
            logger.info("a %s runs in its library: %s", kind, summarize_error(error))
            return None
        return CheckedStep(kind, kernel, transformer.transform, calls_library=has_branches)


class _CompiledEstimator:
    """Takes the place of an estimator within a meta-estimator. Its methods also accept a `Table`."""

    def __init__(self, estimator: Any, compiler: Compiler) -> None:
        self._estimator = estimator
        self._read_tags = cache(lambda: estimator.__sklearn_tags__())
        for name in METHODS:
            if hasattr(estimator, name):
                method: Any = partial(run_steps, [compiler.compile(estimator, name), to_library])
                method.__name__ = name  # scikit-learn selects the meaning of a result by it
                setattr(self, name, method)

    def __sklearn_tags__(self) -> Any:
        return self._read_tags()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._estimator, name)


def has_kernels(estimator: Estimator) -> bool:
    """Return whether any step of a model has a kernel."""
    call = estimator.predict_frame
    if not isinstance(call, EstimatorCall):
        return False
    compiler = Compiler()
    compiler.compile(call.model, call.method)
    return compiler.has_kernels


def run_steps(steps: Sequence[Step], features: Any) -> Any:
    """Pass features through the steps."""
    for step in steps:
        features = step(features)
    return features


def split_pipeline(estimator: Any) -> tuple[list[Any], Any]:
    """Return the steps before a pipeline's last one, and that last one. Any other estimator is its own last step."""
    if not _is_pipeline(estimator):
        return [], estimator
    *steps, last = (step for _, step in estimator.steps)
    # imbalanced-learn runs its samplers only in training.
    return [step for step in steps if not hasattr(step, "fit_resample")], last


def _is_unmodified(estimator: Any) -> bool:
    """Return whether an object runs the library's code: it is of no subclass, and only we have replaced methods."""
    if not is_from_library(estimator, "sklearn", "imblearn"):
        return False
    replaced = [vars(estimator)[name] for name in METHODS if name in vars(estimator)]
    return all(isinstance(method, CompiledLabels | CompiledMethod) for method in replaced)


def _is_pipeline(estimator: Any) -> bool:
    return type(estimator).__name__ == "Pipeline" and _is_unmodified(estimator)


def _has_passthrough(estimator: Any) -> bool:
    """Return whether a stack or a union also reads its input itself."""
    branches = dict(getattr(estimator, "transformer_list", ()))
    return getattr(estimator, "passthrough", False) or "passthrough" in branches.values()


def _to_numeric_input(features: Any) -> Any:
    """Return the matrix that the library's validation would. It reads Booleans beside numbers as floats."""
    if sparse.issparse(features):
        return features
    matrix = to_matrix(features)
    is_mixed = matrix.dtype == object and isinstance(features, Table)
    return matrix.astype(np.float64) if is_mixed and features.dtype_classes <= _BOOLEANS_AND_NUMBERS else matrix


def _find_neighbors(estimator: Any, matrix: Any, return_distance: bool = True) -> Any:
    """Query the library's search tree, which validates the matrix itself. joblib would take longer than the query."""
    return estimator._tree.query(matrix, estimator.n_neighbors, return_distance)


def _predict_labels(labels: CompiledLabels, predict_proba: Step, features: Any) -> Any:
    selected = labels.select(predict_proba(features))
    return labels.run_library(to_library(features)) if selected is None else selected


def _predict_trees(method: CompiledMethod, features: Any) -> Any:
    """Spare the trees a DataFrame of plain numbers."""
    table = from_library(features)
    is_plain = isinstance(table, Table) and table.dtype_classes <= _BOOLEANS_AND_NUMBERS and table.names == method.names
    values = method.try_kernel(to_matrix(table).astype(np.float64)) if is_plain else None
    return method(to_library(features)) if values is None else values


def _compile_function(transformer: Any) -> Step | None:
    """Compile a FunctionTransformer that passes its input through, or applies a function such as `np.log1p`."""
    function = transformer.func
    is_elementwise = function is None or isinstance(function, np.ufunc)
    if not is_elementwise or transformer.validate or transformer.kw_args:
        return None
    kernel = identity if function is None else partial(_apply_ufunc, function)
    return CheckedStep(type(transformer).__name__, kernel, transformer.transform)


def _apply_ufunc(function: np.ufunc, features: Any) -> Any:
    if not isinstance(features, Table):
        return function(to_matrix(features))
    if len(features.dtype_classes) > 1:
        return Table(features.names, list(map(function, features.arrays)))
    return Table(features.names, function(features.to_matrix()))
