"""CatBoost models in the `.cbm` format. One with categories or texts always keeps CatBoost's own evaluator."""

from __future__ import annotations

import json
import mmap
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, compress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

import numpy as np

from ensemble_runtime.config.model_description import FeatureUse, LastOperator
from ensemble_runtime.data.tables.parsing import NULL_WORDS
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees.backend import TabularBackend, classify_objective, parse_levels
from ensemble_runtime.models.backends.trees.catboost_file import check_ctr_tables, check_tree_indices
from ensemble_runtime.models.backends.trees.features import Feature
from ensemble_runtime.models.backends.trees.model import Estimator, Forest, Transform, Tree, identity, sigmoid, softmax

_ONE_LABEL = ("Logloss", "CrossEntropy", "Focal", "MultiClass")
_INDEPENDENT_LABELS = ("MultiClassOneVsAll", "MultiLogloss", "MultiCrossEntropy")
_UNCERTAINTY = "RMSEWithUncertainty"
_PREDICTION_TYPES = {
    **dict.fromkeys((*_ONE_LABEL, *_INDEPENDENT_LABELS), "Probability"),
    **dict.fromkeys(("Poisson", "Tweedie"), "Exponent"),
    _UNCERTAINTY: _UNCERTAINTY,
}
"""The results of `CatBoostClassifier.predict_proba` and `CatBoostRegressor.predict`, unless they are raw scores."""
_LINKS: dict[str, Transform] = {"RawFormulaVal": identity, "Exponent": np.exp, "Probability": sigmoid}
"""By prediction type. The probabilities of `MultiClass` are a softmax."""
_BOOLEAN_SPELLINGS = (("True", "False"), ("true", "false"), ("TRUE", "FALSE"), ("1", "0"))
"""How a Boolean may have reached CatBoost. It converts a `bool` to the last pair."""
_NULL_SPELLINGS = ("", "nan")
"""CatBoost rejects a missing category. These are the results of `fillna("")` and `astype(str)`."""
_INTEGERS = tuple(map(str, range(6)))
_INTEGRAL_FLOATS = tuple(f"{text}.0" for text in _INTEGERS)
"""What `astype(str)` makes of integers with a missing value."""
_MAX_LEAVES = 2**17
"""An engine stores a split for each leaf, where CatBoost stores one for each level."""
_UNSEEN = "a category that no model has seen"


class CatBoostBackend(TabularBackend):
    """Loads a model. Training with `use_best_model` has already dropped the trees after the best iteration."""

    def parse(self, path: Path, threads: int) -> Estimator:
        import catboost

        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            check_tree_indices(content)
            check_ctr_tables(content)
        return wrap_model(catboost.CatBoost().load_model(str(path)), threads)


def wrap_model(model: Any, threads: int) -> Estimator:
    """Describe a `catboost.CatBoost`, or an instance of a subclass.

    Raises:
        ModelInvalidError: The model has embedding features.
    """
    import catboost

    if model.get_embedding_feature_indices():
        raise ModelInvalidError("has embedding features, which are not supported; train with one column per dimension")
    parameters = json.loads(dict(model.get_metadata()).get("params") or "{}")
    loss = parameters.get("loss_function", {}).get("type", "")
    alpha = parameters.get("loss_function", {}).get("params", {}).get("alpha", "0.5")
    kind = _PREDICTION_TYPES.get(loss, "RawFormulaVal")
    categorical = model.get_cat_feature_indices()
    texts = model.get_text_feature_indices()

    def build_pool(matrix: Array) -> Any:
        # CatBoost makes its argument read-only, so it gets a view.
        return catboost.Pool(matrix.view(), cat_features=categorical, text_features=texts, thread_count=threads)

    def predict(pool: Any) -> Array:
        values: Array = catboost.CatBoost.predict(model, pool, kind, thread_count=threads)
        return values

    operator = classify_objective(is_classifier=loss in _ONE_LABEL, has_independent_labels=loss in _INDEPENDENT_LABELS)
    is_raw = not loss or loss.startswith("Python")  # a sum of models, or a custom loss
    estimator = Estimator(
        _read_features(model),
        predict,
        None if loss == _UNCERTAINTY else LastOperator.LINEAR if is_raw else operator,
        loss,
        classes=list(model.classes_) if kind == "Probability" else (),
        quantiles=parse_levels(alpha) if loss in ("Quantile", "MultiQuantile") else (),
        transform=build_pool,
        transform_key="CatBoost",
        threshold=read_threshold(model) if loss in _ONE_LABEL else None,
        output_name="mean_variance" if loss == _UNCERTAINTY else "",
    )
    link = softmax if loss == "MultiClass" else _LINKS.get(kind)
    if categorical or texts or link is None or not _has_readable_trees(model):
        return estimator
    # For a few rows, building the pool and starting the evaluator take far longer than the trees.
    return replace(
        estimator,
        predict=lambda matrix: predict(build_pool(matrix)),
        transform=partial(np.asarray, dtype=np.float32),
        transform_key="CatBoost's numbers",
        read_forest=partial(_read_forest, model, link),
    )


def _has_readable_trees(model: Any) -> bool:
    """Return whether the trees are symmetric and small, and have no infinity, which CatBoost cannot write as JSON."""
    if not model._object._is_oblivious() or not 0 < model.get_tree_leaf_counts().sum() <= _MAX_LEAVES:
        return False
    numbers = [model.get_leaf_values(), *model.get_borders().values()]
    return all(np.isfinite(part).all() for part in numbers)


def _read_forest(model: Any, link: Transform) -> Forest:
    with NamedTemporaryFile() as file:
        model.save_model(file.name, format="json")
        stored = json.load(file)
    scale, biases = stored["scale_and_bias"]
    features = {feature["feature_index"]: feature for feature in stored["features_info"]["float_features"]}
    trees = [_expand_tree(tree, features, scale) for tree in stored["oblivious_trees"]]
    return Forest(trees, np.zeros(trees[0].value.shape[1]) + (biases or 0), link)


def _expand_tree(stored: Mapping[str, Any], features: Mapping[int, Any], scale: float) -> Tree:
    """Return a symmetric tree in breadth-first order. Its first split is the lowest bit of a leaf's number."""
    splits = (stored["splits"] or [])[::-1]
    used = [features[split["float_feature_index"]] for split in splits]
    leaves = 2 ** len(splits)

    def spread(by_level: Sequence[Any], dtype: type) -> Array:
        """Repeat the value of each level for its nodes, and give the leaves a zero."""
        return np.array([*by_level, 0], dtype).repeat(2 ** np.arange(len(splits) + 1))

    left = np.concatenate((2 * np.arange(leaves - 1) + 1, np.full(leaves, -1)))
    values = scale * np.reshape(stored["leaf_values"], (leaves, -1))
    return Tree(
        left=left,
        right=np.where(left < 0, -1, left + 1),
        feature=spread([feature["flat_feature_index"] for feature in used], np.intp),
        threshold=spread([split["border"] for split in splits], np.float32).astype(np.float64),
        missing_left=spread([feature["nan_value_treatment"] != "AsTrue" for feature in used], bool),
        value=np.vstack((np.zeros_like(values[1:]), values)),
    )


def read_threshold(model: Any) -> float | None:
    """Return the value of `set_probability_threshold`, within the open interval that a label accepts."""
    stored = dict(model.get_metadata()).get("binclass_probability_threshold")
    if stored is None:
        return None
    limits = np.finfo(np.float32)
    return min(max(float(stored), float(limits.tiny)), 1 - float(limits.epsneg))


def _read_features(model: Any) -> list[Feature]:
    names = model.feature_names_
    if names == [str(i) for i in range(len(names))]:
        names = [""] * len(names)
    features = [Feature(name) for name in names]
    for i in model.get_text_feature_indices():
        features[i] = Feature(names[i], FeatureUse.TEXT)
    candidates = [*_NULL_SPELLINGS, *sorted(NULL_WORDS), *chain(*_BOOLEAN_SPELLINGS, _INTEGERS, _INTEGRAL_FLOATS)]
    for i in model.get_cat_feature_indices():
        known = _find_known_values(model, i, candidates)
        features[i] = Feature(
            names[i],
            FeatureUse.HASHED,
            spellings=_choose_spellings(known),
            integer_suffix=_choose_suffix(known),
            hashed_values=sorted(known - set(_NULL_SPELLINGS)),
            find_known=partial(_find_known_values, model, i),
        )
    return features


def _find_known_values(model: Any, feature: int, candidates: Sequence[str]) -> set[str]:
    """Return those of some strings that a categorical feature knows.

    The file holds only hashes. A value is known if it leads to other leaves than an unseen one.
    """
    import catboost

    texts = model.get_text_feature_indices()
    matrix = np.zeros((1 + len(candidates), len(model.feature_names_)), object)
    matrix[:, [*model.get_cat_feature_indices(), *texts]] = _UNSEEN
    matrix[1:, feature] = candidates
    if texts:  # leaf indices are not available with text features
        results = catboost.CatBoost.predict(model, matrix, "RawFormulaVal", thread_count=1)
    else:
        results = model.calc_leaf_indexes(matrix, thread_count=1)
    results = results.reshape(len(matrix), -1)
    return set(compress(candidates, (results[1:] != results[0]).any(axis=1)))


def _choose_spellings(known: set[str]) -> dict[str, str]:
    """Map the other spellings of Booleans and null to those that the model knows."""
    spellings: dict[str, str] = {}
    learned = next((pair for pair in _BOOLEAN_SPELLINGS if known.intersection(pair)), None)
    if learned is not None:
        for pair in _BOOLEAN_SPELLINGS[:-1]:
            if not known.intersection(pair):
                spellings.update(zip(pair, learned, strict=True))
    if "nan" in known and "" not in known:
        spellings[""] = "nan"
    return spellings


def _choose_suffix(known: set[str]) -> str | None:
    """Return how the model knows integers, unless it knows both spellings or neither."""
    knows_floats = bool(known.intersection(_INTEGRAL_FLOATS))
    if knows_floats == bool(known.intersection(_INTEGERS)):
        return None
    return ".0" if knows_floats else ""
