"""scikit-learn estimators and pipelines, saved by skops, or with `allowPickle` by joblib or pickle."""

from __future__ import annotations

import re
import zipfile
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.base import DEFAULT_EXAMPLES
from ensemble_runtime.config.model_description import FeatureUse, LastOperator
from ensemble_runtime.config.pins import format_release, parse_release
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.migrations.names import load_with_joblib
from ensemble_runtime.migrations.tabular import OUTLIER_LABELS_OUTPUT
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees import catboost, lightgbm, xgboost
from ensemble_runtime.models.backends.trees.backend import TabularBackend, classify_objective
from ensemble_runtime.models.backends.trees.booster_steps import (
    can_expose_booster,
    expose_booster,
    has_unplaced_categories,
)
from ensemble_runtime.models.backends.trees.composites import (
    list_argmax_classifiers,
    list_replaceable_calls,
    walk_objects,
)
from ensemble_runtime.models.backends.trees.features import Feature
from ensemble_runtime.models.backends.trees.lineage import find_feature_names, is_from_library, trace_features
from ensemble_runtime.models.backends.trees.model import (
    Average,
    Estimator,
    EstimatorCall,
    Forest,
    NestedForests,
    NestedPart,
    Tree,
    identity,
    sigmoid,
    softmax,
    stack_predictions,
)
from ensemble_runtime.models.backends.value_ranges import MAX_TABULAR_VALUE, is_bounded
from ensemble_runtime.models.devices.estimator_threads import limit_estimator_threads
from ensemble_runtime.util.optional_dependencies import import_library

_TREE = "sklearn.tree._tree.Tree"
_HISTOGRAM_TREE = "sklearn.ensemble._hist_gradient_boosting.predictor.TreePredictor"
_TRUSTED = (
    _TREE,
    _HISTOGRAM_TREE,
    "functools.partial",  # its function is checked separately
    "numpy.dtype",
    "sklearn.calibration._CalibratedClassifier",
    "sklearn.calibration._SigmoidCalibration",
    "sklearn.compose._column_transformer.make_column_selector",
    "sklearn.neural_network._stochastic_optimizers.AdamOptimizer",
    "sklearn.neural_network._stochastic_optimizers.SGDOptimizer",
    "sklearn.utils._bunch.Bunch",
    "sklearn.utils.validation.check_array",
)
"""Types in common estimators that skops does not trust by default. The indices in trees are checked after loading."""
_HEADER_BYTES = 256
_FIRST_MODULE = re.compile(rb"(?s)\x80(?:[\x02\x03]c|[\x04\x05]\x95.{8}\x8c.)(\w+)")
"""The start of a pickled instance, up to the package of its class."""
_OLDEST_FORESTS, _NEWEST_FORESTS = (1, 3), (1, 10)
"""The versions whose private attributes `_read_forest` knows."""
_AVERAGED = ("DecisionTree", "ExtraTree", "RandomForest", "ExtraTrees")
_MAX_PART_FEATURES = 2**15
"""The rows that verify a part are dense, also if it gets the sparse rows of a text vectorizer."""
_THRESHOLD_CLASSIFIERS = ("FixedThresholdClassifier", "TunedThresholdClassifierCV")


class SKLearnBackend(TabularBackend):
    """Serves `predict_proba` of a classifier, its `decision_function` if it has no probabilities, or else `predict`."""

    def detect(self, path: Path) -> bool:
        return super().detect(path) or _is_skops(path) or _is_pickle(path)

    def is_pickled(self, path: Path) -> bool:
        return not is_zip(path)

    def parse(self, path: Path, threads: int) -> Estimator:
        model = load_estimator(path)
        limit_estimator_threads(model, threads)
        return describe_estimator(model, threads)


def describe_estimator(model: Any, threads: int) -> Estimator:
    """Describe a loaded estimator. Its boosters predict with `threads` threads."""
    _reject_collection(model)
    while _is_search(model):
        model = model.best_estimator_
    return _wrap_booster(model, threads) or _wrap_estimator(model, threads)


def is_zip(path: Path) -> bool:
    """Return whether a file is an archive, as skops writes it, and so is never unpickled."""
    with path.open("rb") as file:
        return file.read(2) == b"PK"


def _is_pickle(path: Path) -> bool:
    """Return whether a file is a pickle that joblib has compressed, or one of a class beside it."""
    if path.suffix not in (".pkl", ".pickle"):
        return False
    with path.open("rb") as file:
        start = file.read(_HEADER_BYTES)
    if start[:1] in (b"x", b"\x1f"):  # zlib and gzip
        return True
    module = _FIRST_MODULE.match(start)
    if module is None:
        return False
    package = module[1].decode()
    return path.with_name(f"{package}.py").is_file() or path.with_name(package).is_dir()


def _is_skops(path: Path) -> bool:
    if not zipfile.is_zipfile(path):
        return False
    with zipfile.ZipFile(path) as archive:
        return "schema.json" in archive.namelist()


def load_estimator(path: Path) -> Any:
    """Load a skops file or a pickle. The caller has checked the opt-in for a pickle."""
    if not is_zip(path):
        try:
            return load_with_joblib(path)
        except (ImportError, AttributeError) as error:
            remedy = (
                "install the packages and versions of training, or put your own module beside the pickle, where "
                "`ensemblectl init` finds it and lists it in `model.modules`"
            )
            if "'__main__'" in str(error):
                remedy = "move the definition from the training script to a module beside the pickle, and save again"
            cause = str(error).partition(" from '")[0]
            raise ModelInvalidError(f"the pickle needs code that is not installed: {cause}; {remedy}") from error
    skops_io = import_library("skops.io")
    untrusted = skops_io.get_untrusted_types(file=path)
    if unknown := [name for name in untrusted if name not in _TRUSTED]:
        raise ModelInvalidError(
            f"contains types that skops does not trust: {', '.join(unknown[:5])}; if you trust them, save the model "
            "with joblib, and set `model.allowPickle: true`"
        )
    return skops_io.load(path, trusted=untrusted)


def _type_name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__name__}"


def _reject_collection(model: Any) -> None:
    if isinstance(model, tuple):
        remedy = "save a model with its preprocessing as one Pipeline, or the folds of a model as a list"
    elif isinstance(model, list | dict) or _type_name(model) == "lightgbm.engine.CVBooster":
        remedy = "if it holds the folds of a model, pass this file itself to `ensemblectl init`"
    else:
        return
    raise ModelInvalidError(f"got a {type(model).__name__}, expected one estimator; {remedy}")


def _is_search(model: Any) -> bool:
    """Return whether a model only forwards to its `best_estimator_`. The user's own wrapper may do more."""
    return type(model).__name__.endswith("SearchCV") and hasattr(model, "best_estimator_")


def _wrap_booster(model: Any, threads: int) -> Estimator | None:
    """Describe a pickled model of one of the boosting libraries."""
    library = type(model).__module__.partition(".")[0]
    if library == "xgboost":
        booster = model.get_booster() if hasattr(model, "get_booster") else model
        missing = getattr(model, "missing", None)
        estimator = xgboost.wrap_booster(booster, threads, np.nan if missing is None else missing)
    elif library == "lightgbm":
        estimator = lightgbm.parse_text(getattr(model, "booster_", model).model_to_string(), threads)
    elif library == "catboost":
        return catboost.wrap_model(model, threads)
    else:
        return None
    return replace(estimator, classes=list(getattr(model, "classes_", ())))


def _wrap_estimator(model: Any, threads: int) -> Estimator:
    """Describe any other estimator. It gets a DataFrame, and does all its encoding itself."""
    if hasattr(model, "transform") and not hasattr(model, "predict"):
        remedy = "save it with its model as `make_pipeline(transformer, model)`"
        raise ModelInvalidError(f"got the transformer {type(model).__name__}, expected a fitted estimator; {remedy}")
    if not hasattr(model, "predict") or not _is_fitted(model):
        raise ModelInvalidError(f"got {_type_name(model)}, expected a fitted estimator that takes a table of features")
    parts = list(walk_objects(model, set()))
    _check_trees(parts)
    last = _find_last_step(model)
    method = _choose_method(model, last)
    names = find_feature_names(model)
    features = trace_features(model, names, partial(_read_booster_features, threads=threads))
    convert: Callable[[Any], Any] = np.asarray if _needs_array(features) else identity
    if not names and _takes_texts(getattr(model, method)):
        features = [Feature("", FeatureUse.TEXT)]
        convert = _to_texts

    call = EstimatorCall(model, method, convert)

    # What a pipeline computes from a rounded value cannot be foreseen.
    estimator = Estimator(features, call, None, takes_frame=True, predict_frame=call, needs_float64=True)
    estimator = replace(estimator, ignore_unknown_numbers=partial(_ignore_unknown_numbers, parts))
    estimator = replace(estimator, method=method, describe_method=partial(_describe_method, estimator, call, threads))
    estimator = _describe_output(estimator, model, last, method)
    booster = _try_wrap_booster(last, threads)
    estimator = replace(estimator, quantiles=_read_quantiles(last) if booster is None else booster.quantiles)
    if _is_outlier_detector(last) and method != "predict":
        labels = replace(_describe_method(estimator, call, threads, "predict"), output_name=OUTLIER_LABELS_OUTPUT)
        return replace(estimator, alternative=labels)
    estimator = _expose_trees(estimator, model, booster, method, convert)
    if estimator.read_forest is not None:
        return replace(estimator, bind_last_step=partial(_bind_last_step, estimator, booster, method))
    obstacles = (_explain_unsupported_trees(part) for part in parts if _is_tree_model(part))
    estimator = replace(estimator, kernel_obstacle=next(filter(None, obstacles), None))
    return replace(estimator, nested_forests=find_nested_forests(model, method, threads))


def _describe_method(estimator: Estimator, call: EstimatorCall, threads: int, method: str) -> Estimator:
    if not hasattr(call.model, method):
        raise ModelInvalidError(f"`outputs`: {type(call.model).__name__} has no `{method}`; name one of its methods")
    call = replace(call, method=method)
    nested_forests = find_nested_forests(call.model, method, threads)
    return replace(estimator, predict=call, predict_frame=call, nested_forests=nested_forests, output_name=method)


def _bind_last_step(estimator: Estimator, booster: Estimator | None, method: str, step: Any) -> Callable[[Any], Array]:
    return _expose_trees(estimator, step, booster, method, identity).transform


def _expose_trees(
    estimator: Estimator, model: Any, booster: Estimator | None, method: str, convert: Callable[[Any], Any]
) -> Estimator:
    """Let an engine replace the trees at the end of a model. `booster` describes those of another library."""
    from sklearn.pipeline import Pipeline

    last = _find_last_step(model)
    steps = [step for _, step in model.steps] if isinstance(model, Pipeline) else [model]
    head = model[:-1] if len(steps) > 1 else None
    if _is_forest(steps[-1]):
        return _expose_forest(estimator, head, last, method, convert)
    if booster is not None and last is steps[-1] and can_expose_booster(head, last, booster):
        return expose_booster(estimator, head, last, booster, convert)
    return estimator


def find_nested_forests(model: Any, method: str, threads: int) -> NestedForests | None:
    """Return the tree models that a method of an estimator calls, which may be that estimator itself."""
    forests = list(filter(_is_random_forest, walk_objects(model, set())))
    parts = []
    for inner_model, inner_method in list_replaceable_calls(model, method):
        part = _describe_part(inner_model, inner_method, threads)
        if part is not None:
            parts.append(part)
    if not forests and not parts:
        return None
    return NestedForests(forests, parts, list(list_argmax_classifiers(model, method)))


def _describe_part(model: Any, method: str, threads: int) -> NestedPart | None:
    """Describe an estimator within another, if its trees determine the result of the method."""
    booster = _try_wrap_booster(model, threads)
    is_committee = _is_tree_committee(model)
    if booster is None and not _is_forest(model) and not is_committee:
        return None
    tree_method = "predict_proba" if hasattr(model, "predict_proba") else "predict"
    is_dense = 0 < getattr(model, "n_features_in_", 0) <= _MAX_PART_FEATURES
    if method != tree_method or not is_dense:
        return None
    estimator = Estimator((), getattr(model, method), None)
    if is_committee:
        estimator = _expose_forest(estimator, None, model, method, identity)
        estimator = replace(estimator, read_forest=partial(_read_committee, model))
    else:
        estimator = _expose_trees(estimator, model, booster, method, identity)
    return None if estimator.read_forest is None else NestedPart(model, method, estimator)


def _is_tree_committee(model: Any) -> bool:
    """Return whether AdaBoost or bagging adds up single trees. An AdaBoostRegressor takes their median."""
    kinds = ("AdaBoostClassifier", "BaggingClassifier", "BaggingRegressor")
    if type(model).__name__ not in kinds or not is_from_library(model, "sklearn"):
        return False
    has_single_trees = all(hasattr(tree, "tree_") and _is_forest(tree) for tree in model.estimators_)
    return has_single_trees and getattr(model, "algorithm", None) != "SAMME.R"


def _is_random_forest(model: Any) -> bool:
    """Return whether an object is a fitted forest with one target. A meta-estimator also holds unfitted ones."""
    is_fitted = type(model).__name__.startswith(("RandomForest", "ExtraTrees")) and hasattr(model, "estimators_")
    if not is_fitted or not _is_tree_model(model) or not _is_known_release():
        return False
    return model.n_outputs_ == 1 and not _has_counts_in_leaves(model)


def _read_quantiles(model: Any) -> tuple[float, ...]:
    """Return the level of an estimator that minimizes the quantile loss."""
    has_quantile_loss = getattr(model, "loss", None) == "quantile" or type(model).__name__ == "QuantileRegressor"
    if not has_quantile_loss or not is_from_library(model, "sklearn"):
        return ()
    return (float(model.quantile if hasattr(model, "quantile") else model.alpha),)


def _find_last_step(model: Any) -> Any:
    """Return the estimator at the end of nested pipelines and searches."""
    from sklearn.pipeline import Pipeline

    if isinstance(model, Pipeline):
        return _find_last_step(model[-1])
    if type(model).__name__ == "FrozenEstimator":
        return _find_last_step(model.estimator)
    return _find_last_step(model.best_estimator_) if _is_search(model) else model


def _is_fitted(model: Any) -> bool:
    from sklearn.exceptions import NotFittedError
    from sklearn.utils.validation import check_is_fitted

    last = _find_last_step(model)
    if not is_from_library(last, "sklearn"):  # other classes need not follow the conventions
        return True
    try:
        check_is_fitted(last)
    except NotFittedError:
        return False
    return True


def _check_trees(parts: Sequence[Any]) -> None:
    """Check the indices in all trees, which a damaged or malicious skops file could make point anywhere."""
    widest = max(getattr(part, "n_features_in_", 0) or 0 for part in parts)
    for part in parts:
        if _type_name(part) == _TREE:
            read_tree(part, 1).check(part.n_features)
        elif _type_name(part) == _HISTOGRAM_TREE:
            _read_histogram_tree(part, 0).check(widest)


def _ignore_unknown_numbers(parts: Sequence[Any]) -> None:
    for part in parts:
        if getattr(part, "handle_unknown", None) != "error":
            continue
        columns = [values.tolist() for values in getattr(part, "categories_", ())]
        if any(not any(isinstance(value, str) for value in values) for values in columns):
            part.handle_unknown = "use_encoded_value" if hasattr(part, "unknown_value") else "ignore"
            part.unknown_value = -1


def _try_wrap_booster(step: Any, threads: int) -> Estimator | None:
    try:
        return _wrap_booster(step, threads)
    except ModelInvalidError:  # the library can still run it
        return None


def _read_booster_features(step: Any, threads: int) -> Sequence[Feature] | None:
    if not hasattr(step, "predict"):
        return None
    try:
        booster = _wrap_booster(step, threads)
    except ModelInvalidError:  # the library may still know how to read its columns
        return []
    if booster is None:
        return None
    return [] if has_unplaced_categories(booster) else booster.features


def _is_classifier(model: Any) -> bool:
    from sklearn.base import ClassifierMixin, is_classifier

    last = _find_last_step(model)
    if is_from_library(last, "sklearn"):
        return bool(is_classifier(last))
    # The user's own class need not have scikit-learn's tags.
    return hasattr(last, "predict_proba") or isinstance(last, ClassifierMixin)


def _is_outlier_detector(model: Any) -> bool:
    from sklearn.base import OutlierMixin

    return isinstance(model, OutlierMixin)


def _choose_method(model: Any, last: Any) -> str:
    """Return the name of the method that is served."""
    if _is_outlier_detector(last) and hasattr(model, "decision_function"):
        return "decision_function"
    if not _is_classifier(model):
        return "predict"
    for method in ("predict_proba", "decision_function"):
        if hasattr(model, method):
            return method
    raise ModelInvalidError(f"{type(last).__name__} returns only labels; use a classifier with `predict_proba`")


def _takes_texts(predict: Callable[[Any], Any]) -> bool:
    """Return whether a model predicts from a list of texts. Such a model records no features."""
    import pandas

    texts = pandas.Series(DEFAULT_EXAMPLES[ColumnType.STRING])
    try:
        return len(stack_predictions(predict(texts))) == len(texts)
    except Exception:  # the user's code may raise anything
        return False


def _to_texts(frame: Any) -> Any:
    return frame.iloc[:, 0]


def _needs_array(features: Sequence[Feature]) -> bool:
    """Return whether a model was trained without names. Only a DataFrame has the dtype `category`, though."""
    return bool(features) and not features[0].name and all(x.use is not FeatureUse.CODE for x in features)


def _describe_output(estimator: Estimator, model: Any, last: Any, method: str) -> Estimator:
    """Add the meaning of the predictions."""
    if _is_outlier_detector(last) and method != "predict":
        note = "an outlier detector; its `scores` are those of `decision_function`, which are negative for anomalies"
        return replace(estimator, operator=LastOperator.REGRESSOR, output_name="scores", notes=[note])
    classes = getattr(model, "classes_", ())
    has_several_targets = isinstance(classes, list) and any(np.ndim(own) for own in classes)
    if has_several_targets and any(len(own) != 2 for own in classes):
        raise ModelInvalidError("predicts several multi-class targets; save one estimator for each")
    has_labels = (
        has_several_targets
        or getattr(last, "multilabel_", False)
        or (getattr(last, "out_activation_", "") == "logistic" and last.n_outputs_ > 1)
    )
    estimator = replace(estimator, classes=() if has_labels else list(classes))
    if type(last).__name__ in _THRESHOLD_CLASSIFIERS:
        estimator = _add_threshold(estimator, last, method)
    elif method != "predict":
        estimator = _add_stored_threshold(estimator, last)
    if method == "decision_function":
        return replace(estimator, operator=LastOperator.LINEAR, output_name="logits")
    operator = classify_objective(is_classifier=_is_classifier(model), has_independent_labels=has_labels)
    return replace(estimator, operator=operator)


def _add_stored_threshold(estimator: Estimator, model: Any) -> Estimator:
    """Add the threshold of a CatBoost step, or report one that only the `predict` of another class may apply."""
    if is_from_library(model, "sklearn", "xgboost", "lightgbm"):
        return estimator
    if is_from_library(model, "catboost"):
        return replace(estimator, threshold=catboost.read_threshold(model))
    for name, value in getattr(model, "__dict__", {}).items():
        if re.search("thresh|cutoff", name) and isinstance(value, float | np.floating):
            remedy = "use scikit-learn's FixedThresholdClassifier, or set the label's `threshold`"
            return replace(estimator, guesses=[f"its `{name}` of {value:g} is not applied to labels; {remedy}"])
    return estimator


def _add_threshold(estimator: Estimator, model: Any, method: str) -> Estimator:
    """Add the threshold of a classifier that has its own, in the form that a manifest's label takes."""
    cutoff = model.best_threshold_ if hasattr(model, "best_threshold_") else model.threshold
    if cutoff == "auto":
        return estimator
    if model.response_method not in ("auto", method):
        guess = f"its threshold of {cutoff:g} applies to `{model.response_method}`, so the labels do not use it"
        return replace(estimator, guesses=[f"{guess}; tune it on `{method}`"])
    probability = float(sigmoid(np.array(cutoff, float))) if method == "decision_function" else float(cutoff)
    scorer = getattr(model, "_curve_scorer", None)
    positive = getattr(model, "pos_label", None) if scorer is None else scorer._get_pos_label()
    if positive is not None and positive == model.classes_[0]:
        threshold = np.float32(1 - probability)
    else:
        # scikit-learn tests `>=`, and a label tests `>`. The votes of a forest often equal the threshold.
        threshold = np.nextafter(np.float32(probability), np.float32(0))
    limits = np.finfo(np.float32)
    return replace(estimator, threshold=float(str(np.clip(threshold, limits.tiny, 1 - limits.epsneg))))


def _expose_forest(estimator: Estimator, head: Any, last: Any, method: str, convert: Callable[[Any], Any]) -> Estimator:
    """Split a model into the steps before its trees and the trees, which an engine can replace."""
    import pandas

    if getattr(last, "is_categorical_", None) is not None:
        return _expose_categorical_booster(estimator, head, last, method, convert)
    names = getattr(last, "feature_names_in_", None)
    is_float64 = hasattr(last, "_predictors")  # the other forests convert to FP32 themselves

    def transform(features: Any) -> Array:
        matrix = features if head is None else head.transform(convert(features))
        matrix = matrix.toarray() if hasattr(matrix, "toarray") else matrix
        matrix = np.ascontiguousarray(matrix, np.float64 if is_float64 else np.float32)
        if is_float64 or is_bounded(matrix, MAX_TABULAR_VALUE):
            return matrix
        # An engine would accept all of these values.
        if np.isinf(matrix).any():
            raise ValueError(f"{type(last).__name__} does not accept infinity, or a value beyond float32")
        if not accepts_missing():
            raise ValueError(f"{type(last).__name__} does not accept missing values; fill them in")
        return matrix

    @cache
    def accepts_missing() -> bool:
        """That depends on the release, and on settings such as the criterion."""
        try:
            predict(np.full((1, last.n_features_in_), np.nan, np.float32))
        except ValueError:
            return False
        return True

    def predict(matrix: Array) -> Array:
        return stack_predictions(
            getattr(last, method)(matrix if names is None else pandas.DataFrame(matrix, columns=names))
        )

    estimator = replace(estimator, predict=predict, transform=transform, read_forest=partial(_read_forest, last))
    if head is not None:
        return estimator
    key = _type_name(last)
    return replace(estimator, takes_frame=False, predict_frame=None, needs_float64=None, transform_key=key)


def _expose_categorical_booster(
    estimator: Estimator, head: Any, last: Any, method: str, convert: Callable[[Any], Any]
) -> Estimator:
    """Split a HistGradientBoosting model after its built-in encoder, which puts the categorical features first."""
    without_encoder = copy(last)
    without_encoder._preprocessor = None
    vars(without_encoder).pop("feature_names_in_", None)
    # The library casts codes to one byte. Only the rows that verify an engine have larger or negative ones.
    is_categorical = last._is_categorical_remapped
    limits = np.where(is_categorical, np.iinfo(np.uint8).max, np.inf)

    def transform(frame: Any) -> Array:
        features = convert(frame) if head is None else head.transform(convert(frame))
        return np.ascontiguousarray(last._preprocess_X(features, reset=False), np.float64)

    def predict(matrix: Array) -> Array:
        codes = np.where(is_categorical & (matrix < 0), np.nan, np.minimum(matrix, limits))
        return stack_predictions(getattr(without_encoder, method)(codes))

    return replace(estimator, predict=predict, transform=transform, read_forest=partial(_read_forest, last))


def _read_release() -> tuple[int, ...]:
    import sklearn

    return parse_release(sklearn.__version__)[:2]


def _is_known_release() -> bool:
    return _OLDEST_FORESTS <= _read_release() <= _NEWEST_FORESTS


def _has_counts_in_leaves(model: Any) -> bool:
    return hasattr(model, "classes_") and _read_release() < (1, 4)


def _is_forest(model: Any) -> bool:
    """Return whether `_read_forest` supports an estimator."""
    return _is_tree_model(model) and _explain_unsupported_trees(model) is None


def _is_tree_model(model: Any) -> bool:
    """Return whether an object is an estimator of scikit-learn that predicts a sum of trees."""
    kind = type(model).__name__.removesuffix("Classifier").removesuffix("Regressor")
    if not _type_name(model).startswith("sklearn."):
        return False
    if kind == "HistGradientBoosting":
        return True
    if kind == "GradientBoosting":
        return model.init is None and model.loss != "exponential"
    return kind in _AVERAGED and (not hasattr(model, "classes_") or model.n_outputs_ == 1)


def _explain_unsupported_trees(model: Any) -> str | None:
    """Return why `_read_forest` cannot read a tree model, and the remedy."""
    if not _is_known_release():
        oldest, newest = format_release(_OLDEST_FORESTS), format_release(_NEWEST_FORESTS)
        return (
            f"the compiled kernel reads the trees of scikit-learn {oldest} to {newest}, and this is "
            f"{format_release(_read_release())}; train with one of those, or upgrade ensemblectl"
        )
    # Only HistGradientBoosting has this attribute, since 1.4. The forests of 1.10 split categories in other ways.
    has_known_splits = hasattr(model, "_is_categorical_remapped")
    if getattr(model, "is_categorical_", None) is not None and not has_known_splits:
        return (
            f"the compiled kernel does not support the `categorical_features` of this {type(model).__name__}; "
            "encode those columns in a pipeline instead"
        )
    return None


def _read_forest(model: Any) -> Forest:
    if not hasattr(model, "learning_rate"):
        members = getattr(model, "estimators_", [model])
        trees = [read_tree(member.tree_, 1) for member in members]
        if _has_counts_in_leaves(model):
            for tree in trees:
                tree.value[:] /= tree.value.sum(axis=1, keepdims=True)
        return Forest(trees, np.zeros(trees[0].value.shape[1]), Average(len(trees)))
    if hasattr(model, "_predictors"):
        trees = []
        for stage in model._predictors:
            for target, predictor in enumerate(stage):
                trees.append(_add_categorical_splits(_read_histogram_tree(predictor, target), predictor, model))
        base = model._baseline_prediction.ravel()
    else:
        trees = [read_tree(x.tree_, model.learning_rate, k) for row in model.estimators_ for k, x in enumerate(row)]
        base = model._raw_predict_init(np.zeros((1, model.n_features_in_), np.float32)).ravel()
    if hasattr(model, "classes_"):
        return Forest(trees, base, softmax if len(base) > 1 else sigmoid, np.floor)
    return Forest(trees, base, np.exp if model.loss in ("poisson", "gamma") else identity, np.floor)


def _read_committee(model: Any) -> Forest:
    if hasattr(model, "estimator_weights_"):
        return _read_adaboost(model)
    scores = getattr(model, "n_classes_", 1)
    trees = []
    for member, features in zip(model.estimators_, model.estimators_features_, strict=True):
        tree = read_tree(member.tree_, 1)
        values = tree.value
        if hasattr(member, "classes_"):  # its sample may have lacked some
            values = np.zeros((len(tree.value), scores))
            values[:, member.classes_] = tree.value
        trees.append(replace(tree, feature=features[np.maximum(tree.feature, 0)], value=values))
    return Forest(trees, np.zeros(scores), Average(len(trees)))


def _read_adaboost(model: Any) -> Forest:
    """Each tree adds its weight to the score of its class, and takes as much from the other classes together."""
    others = model.n_classes_ - 1
    weights = model.estimator_weights_ / model.estimator_weights_.sum()
    trees = []
    for member, weight in zip(model.estimators_, weights, strict=False):  # the training may have stopped early
        tree = read_tree(member.tree_, 1)
        is_chosen = member.classes_[tree.value.argmax(axis=1), np.newaxis] == model.classes_
        trees.append(replace(tree, value=np.where(is_chosen, weight, -weight / others) / others))
    return Forest(trees, np.zeros(model.n_classes_), softmax)


def read_tree(tree: Any, weight: float, target: int = 0) -> Tree:
    """Convert an estimator's `tree_`, and multiply its values by `weight`."""
    values, missing_left = weight * tree.value.reshape(tree.node_count, -1), tree.missing_go_to_left > 0
    return Tree(tree.children_left, tree.children_right, tree.feature, tree.threshold, missing_left, values, target)


def _read_histogram_tree(tree: Any, target: int) -> Tree:
    nodes = tree.nodes
    left, right = (np.where(nodes["is_leaf"], -1, nodes[side].astype(int)) for side in ("left", "right"))
    thresholds, missing_left = nodes["num_threshold"], nodes["missing_go_to_left"] > 0
    return Tree(left, right, nodes["feature_idx"], thresholds, missing_left, nodes["value"][:, None], target)


def _add_categorical_splits(tree: Tree, predictor: Any, model: Any) -> Tree:
    """Add the categories of a histogram tree, in which unknown ones take the side of missing values."""
    left, right, missing_left = tree.left.copy(), tree.right.copy(), tree.missing_left.copy()
    categories = {}
    for node in np.flatnonzero((predictor.nodes["is_categorical"] > 0) & (left >= 0)).tolist():
        bitset = predictor.raw_left_cat_bitsets[predictor.nodes["bitset_idx"][node]]
        codes = np.flatnonzero(np.unpackbits(bitset.astype("<u4").view(np.uint8), bitorder="little"))
        if missing_left[node]:  # a `Tree` sends unknown categories right, so the children change sides
            known_codes = model._bin_mapper.bin_thresholds_[tree.feature[node]].astype(int)
            codes = np.setdiff1d(known_codes, codes)
            left[node], right[node] = right[node], left[node]
            missing_left[node] = False
        categories[node] = codes.tolist()
    return replace(tree, left=left, right=right, missing_left=missing_left, categories=categories)
