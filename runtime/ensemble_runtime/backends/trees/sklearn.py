"""scikit-learn estimators and pipelines, saved by skops, or with `allowPickle` by joblib or pickle."""

from __future__ import annotations

import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.trees import catboost, lightgbm, xgboost
from ensemble_runtime.backends.trees.backend import TabularBackend, classify_objective
from ensemble_runtime.backends.trees.model import Estimator, Feature, Forest, Tree, identity, sigmoid, softmax
from ensemble_runtime.config.model_description import LastOperator
from ensemble_runtime.errors import ModelInvalidError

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
_AVERAGED = ("DecisionTree", "ExtraTree", "RandomForest", "ExtraTrees")


class SKLearnBackend(TabularBackend):
    """Serves `predict_proba` of a classifier, its `decision_function` if it has no probabilities, or else `predict`."""

    def detect(self, path: Path) -> bool:
        return super().detect(path) or _is_skops(path) or _is_compressed_pickle(path)

    def is_pickled(self, path: Path) -> bool:
        return not _is_zip(path)

    def parse(self, path: Path, threads: int) -> Estimator:
        model = _load(path)
        model = getattr(model, "best_estimator_", model)
        return _wrap_booster(model, threads) or _wrap_estimator(model, threads)


def _is_zip(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(2) == b"PK"


def _is_compressed_pickle(path: Path) -> bool:
    with path.open("rb") as file:
        return path.suffix in (".pkl", ".pickle") and file.read(1) in (b"x", b"\x1f")  # zlib and gzip, by joblib


def _is_skops(path: Path) -> bool:
    if not zipfile.is_zipfile(path):
        return False
    with zipfile.ZipFile(path) as archive:
        return "schema.json" in archive.namelist()


def _load(path: Path) -> Any:
    if not _is_zip(path):
        import joblib

        try:
            return joblib.load(path)
        except (ImportError, AttributeError) as error:
            raise ModelInvalidError(
                f"the pickle needs code that is not installed: {error}; install the packages and versions of training"
            ) from error
    import skops.io

    untrusted = skops.io.get_untrusted_types(file=path)
    if unknown := [name for name in untrusted if name not in _TRUSTED]:
        raise ModelInvalidError(
            f"contains types that skops does not trust: {', '.join(unknown[:5])}; if you trust them, save the model "
            "with joblib, and set `model.allowPickle: true`"
        )
    return skops.io.load(path, trusted=untrusted)


def _type_name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__name__}"


def _wrap_booster(model: Any, threads: int) -> Estimator | None:
    """Describe a pickled model of one of the boosting libraries."""
    library = type(model).__module__.partition(".")[0]
    if library == "xgboost":
        booster = model.get_booster() if hasattr(model, "get_booster") else model
        estimator = xgboost.wrap_booster(booster, threads, getattr(model, "missing", np.nan))
    elif library == "lightgbm":
        estimator = lightgbm.parse_text(getattr(model, "booster_", model).model_to_string(), threads)
    elif library == "catboost":
        return catboost.wrap_model(model, threads)
    else:
        return None
    return replace(estimator, classes=list(getattr(model, "classes_", ())))


def _wrap_estimator(model: Any, threads: int) -> Estimator:
    import pandas
    from sklearn.base import is_classifier
    from sklearn.pipeline import Pipeline

    if not hasattr(model, "predict") or not hasattr(model, "n_features_in_"):
        raise ModelInvalidError(f"got {_type_name(model)}, expected a fitted estimator that takes a table of features")
    parts = list(_walk(model, set()))
    for part in parts:
        if _type_name(part) == _TREE:
            _read_tree(part, 1).check(part.n_features)
        elif _type_name(part) == _HISTOGRAM_TREE:
            _read_histogram_tree(part, 0).check(max(getattr(x, "n_features_in_", 0) for x in parts))
        elif "n_jobs" in getattr(part, "__dict__", ()):
            part.n_jobs = threads if _type_name(part).startswith(("lightgbm.", "xgboost.")) else None
    features, numeric = _find_features(model, parts)
    head, last = (model[:-1], model[-1]) if isinstance(model, Pipeline) and len(model) > 1 else (None, model)
    is_forest = _is_forest(last)
    final = last if is_forest else model
    method = next(filter(partial(hasattr, final), ("predict_proba", "decision_function")), "predict")
    method = method if is_classifier(model) else "predict"
    if is_classifier(model) and method == "predict":
        raise ModelInvalidError(f"{type(last).__name__} returns only labels; use a classifier with `predict_proba`")
    numbers = {feature.name or i: float for i, feature in enumerate(features) if not feature.takes_text}

    def name_columns(estimator: Any, matrix: Array) -> Any:
        names = getattr(estimator, "feature_names_in_", None)
        if matrix.dtype != object:
            return matrix if names is None else pandas.DataFrame(matrix, columns=names)
        return matrix if names is None else pandas.DataFrame(matrix, columns=names, dtype=object).astype(numbers)

    def transform(matrix: Array) -> Array:
        if head is not None:
            result = head.transform(name_columns(head, matrix))
            matrix = result.toarray() if hasattr(result, "toarray") else result
        matrix = np.ascontiguousarray(matrix, np.float64 if hasattr(last, "_predictors") else np.float32)
        if hasattr(last, "init_") and np.isnan(matrix).any():  # an engine would accept them
            raise ValueError(f"{type(last).__name__} does not accept missing values; fill them in")
        return matrix

    def predict(matrix: Array) -> Array:
        values = getattr(final, method)(name_columns(final, matrix))
        # A multi-label classifier returns both probabilities of each label.
        return np.stack([x[:, -1] for x in values], axis=1) if isinstance(values, list) else np.asarray(values)

    classes = getattr(model, "classes_", ())
    has_labels = (
        isinstance(classes, list)
        or getattr(last, "multilabel_", False)
        or (getattr(last, "out_activation_", "") == "logistic" and last.n_outputs_ > 1)
    )
    if isinstance(classes, list) and any(len(own) != 2 for own in classes):
        raise ModelInvalidError("predicts several multi-class targets; save one estimator for each")
    operator = classify_objective(is_classifier=is_classifier(model), has_independent_labels=has_labels)
    is_rounded = any(float(np.float32(value)) != value for value in numeric if value == value)
    return Estimator(
        features,
        predict,
        LastOperator.LINEAR if method == "decision_function" else operator,
        classes=() if has_labels else list(classes),
        transform=transform if is_forest else identity,
        read_forest=partial(_read_forest, last) if is_forest else None,
        # Only a bare forest shows whether FP32 suffices. Trees after a transformer split between FP64 values.
        needs_float64=is_rounded or (None if is_forest and head is None else any(map(_is_tree, parts))),
        notes=["unknown values of numeric categories are ignored, not rejected"] if numeric else (),
        output_name="logits" if method == "decision_function" else "",
    )


def _is_tree(value: object) -> bool:
    return _type_name(value) in (_TREE, _HISTOGRAM_TREE) or _type_name(value).startswith(("lightgbm.", "xgboost."))


def _walk(value: Any, seen: set[int]) -> Iterator[Any]:
    """Yield an object and all objects within it, depth first."""
    if id(value) in seen or isinstance(value, str | int | float | type):
        return
    seen.add(id(value))
    if isinstance(value, np.ndarray):
        children = list(value.flat) if value.dtype == object else []
    elif isinstance(value, list | tuple | dict):
        children = list(value.values() if isinstance(value, dict) else value)
    else:
        yield value
        children = list(getattr(value, "__dict__", {}).values()) if hasattr(value, "get_params") else []
        children += [value.estimator] if _type_name(value).endswith("._CalibratedClassifier") else []
    for child in children:
        yield from _walk(child, seen)


def _find_features(model: Any, parts: Sequence[Any]) -> tuple[list[Feature], list[float]]:
    """Return the features, which are text if an encoder has string categories for them, and the numeric categories.

    Encoders of numeric categories are set to accept unknown values, since they would reject all synthetic inputs.
    """
    names = list(getattr(model, "feature_names_in_", [""] * model.n_features_in_))
    features, numeric = [Feature(name) for name in names], []
    readers: list[tuple[Any, Sequence[int]]] = []
    for part in parts:
        if hasattr(part, "_transformer_to_input_indices"):  # a ColumnTransformer
            own = list(getattr(part, "feature_names_in_", [""] * part.n_features_in_))
            for name, step, _ in part.transformers_ if own == names else ():
                readers.append((step, part._transformer_to_input_indices[name]))
    for step, columns in readers or [(model, range(len(names)))]:
        for part in _walk(step, set()):
            if hasattr(part, "vocabulary_") and len(columns) == 1:
                features[columns[0]] = Feature(names[columns[0]], takes_text=True)
            elif len(getattr(part, "categories_", ())) == len(columns) > 0:
                for i, values in zip(columns, part.categories_, strict=True):
                    if texts := [value for value in values.tolist() if isinstance(value, str)]:
                        features[i] = Feature(names[i], texts, takes_text=True)
                    elif getattr(part, "handle_unknown", "") == "error":
                        numeric += values.tolist()
                        is_ordinal = hasattr(part, "unknown_value")
                        part.handle_unknown, part.unknown_value = "use_encoded_value" if is_ordinal else "ignore", -1
    return features, numeric


def _is_forest(model: Any) -> bool:
    """Return whether `_read_forest` supports an estimator."""
    kind = type(model).__name__.removesuffix("Classifier").removesuffix("Regressor")
    if not _type_name(model).startswith("sklearn."):
        return False
    if kind == "HistGradientBoosting":
        return model.is_categorical_ is None
    if kind == "GradientBoosting":
        return model.init is None and model.loss != "exponential"
    return kind in _AVERAGED and (model.n_outputs_ == 1 or not hasattr(model, "classes_"))


def _read_forest(model: Any) -> Forest:
    if not hasattr(model, "learning_rate"):
        members = getattr(model, "estimators_", [model])
        trees = [_read_tree(member.tree_, 1 / len(members)) for member in members]
        return Forest(trees, np.zeros(trees[0].value.shape[1]), identity)
    if hasattr(model, "_predictors"):
        trees = [_read_histogram_tree(tree, k) for stage in model._predictors for k, tree in enumerate(stage)]
        base = model._baseline_prediction.ravel()
    else:
        trees = [_read_tree(x.tree_, model.learning_rate, k) for row in model.estimators_ for k, x in enumerate(row)]
        base = model._raw_predict_init(np.zeros((1, model.n_features_in_), np.float32)).ravel()
    if hasattr(model, "classes_"):
        return Forest(trees, base, softmax if len(base) > 1 else sigmoid)
    return Forest(trees, base, np.exp if model.loss in ("poisson", "gamma") else identity)


def _read_tree(tree: Any, weight: float, target: int = 0) -> Tree:
    values, missing_left = weight * tree.value.reshape(tree.node_count, -1), tree.missing_go_to_left > 0
    return Tree(tree.children_left, tree.children_right, tree.feature, tree.threshold, missing_left, values, target)


def _read_histogram_tree(tree: Any, target: int) -> Tree:
    nodes = tree.nodes
    left, right = (np.where(nodes["is_leaf"], -1, nodes[side].astype(int)) for side in ("left", "right"))
    thresholds, missing_left = nodes["num_threshold"], nodes["missing_go_to_left"] > 0
    return Tree(left, right, nodes["feature_idx"], thresholds, missing_left, nodes["value"][:, None], target)
