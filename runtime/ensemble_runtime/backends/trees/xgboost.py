"""XGBoost models in JSON or UBJSON, as `save_model` writes them."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.trees.backend import MAX_FEATURES, TabularBackend, classify_objective, parse_levels
from ensemble_runtime.backends.trees.features import Feature
from ensemble_runtime.backends.trees.model import (
    Estimator,
    Forest,
    Transform,
    Tree,
    identity,
    sigmoid,
    softmax,
)
from ensemble_runtime.config.model_description import FeatureUse, LastOperator
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.tables.columns import format_names
from ensemble_runtime.tables.xgboost_categories import read_stand_ins

_LINKS: dict[str, Transform | None] = {
    **dict.fromkeys(("binary:logistic", "reg:logistic"), sigmoid),
    **dict.fromkeys(("multi:softprob", "multi:softmax"), softmax),
    **dict.fromkeys(("count:poisson", "reg:gamma", "reg:tweedie", "survival:cox", "survival:aft"), np.exp),
    "binary:hinge": None,
}
"""The link function of each objective whose link is not the identity."""
_CATEGORY_DTYPES = {9: "i1", 10: "u1", 11: "i2", 12: "u2", 13: "i4", 14: "u4", 15: "i8", 16: "u8"}
"""The dtype of integer categories, by its number in the file."""
_OWN_ATTRIBUTES = ("best_iteration", "best_score", "best_ntree_limit", "best_msg", "scikit_learn")
_VECTOR_INTERCEPT = re.compile(rb'base_score("\s*:\s*"|SL.{8})\[', re.DOTALL)
"""The form of the intercept since XGBoost 3.1, in JSON or UBJSON."""


class XGBoostBackend(TabularBackend):
    """Loads a booster, and predicts with the trees up to its best iteration, as `XGBClassifier` does."""

    def parse(self, path: Path, threads: int) -> Estimator:
        import xgboost

        content = bytearray(path.read_bytes())
        version = tuple(map(int, xgboost.__version__.split(".")[:2]))
        if version < (3, 1) and _VECTOR_INTERCEPT.search(content):
            raise ModelInvalidError(
                f"saved by XGBoost 3.1 or newer, whose intercept XGBoost {xgboost.__version__} misreads; upgrade it"
            )
        booster = xgboost.Booster(params={"nthread": threads})
        booster.load_model(content)
        return wrap_booster(booster, threads)


def wrap_booster(booster: Any, threads: int, missing: float = np.nan) -> Estimator:
    """Describe an `xgboost.Booster`; `missing` is a further value that stands for a missing one."""
    import xgboost

    booster.set_param({"nthread": threads, "device": "cpu"})
    config = json.loads(booster.save_config())["learner"]
    objective, is_linear = config["objective"]["name"], config["gradient_booster"]["name"] == "gblinear"
    best = None if is_linear else booster.attr("best_iteration")
    rounds = 0 if best is None else int(best) + 1
    features = _read_features(booster)
    wants_margin = objective == "multi:softmax"  # its predictions are labels
    kind = "margin" if wants_margin else "value"

    def predict(matrix: Array) -> Array:
        values: Array
        if is_linear:
            values = booster.predict(xgboost.DMatrix(matrix), output_margin=wants_margin, validate_features=False)
        else:
            values = booster.inplace_predict(
                matrix, iteration_range=(0, rounds), predict_type=kind, validate_features=False
            )
        return softmax(values) if wants_margin else values

    def predict_frame(frame: Any) -> Array:
        # `XGBModel.predict` does the same. Unlike a DMatrix, this accepts infinity.
        values: Array = booster.inplace_predict(
            frame, iteration_range=(0, rounds), predict_type=kind, missing=missing, validate_features=False
        )
        return softmax(values) if wants_margin else values

    def transform(matrix: Array) -> Array:
        matrix = matrix.astype(np.float32, copy=False)
        return matrix if np.isnan(missing) else np.where(matrix == missing, np.float32(np.nan), matrix)

    has_targets = int(config["learner_model_param"].get("num_target", 1)) > 1
    operator = classify_objective(
        is_classifier=objective.startswith(("binary:", "multi:")),
        has_independent_labels=objective.startswith("binary:") and has_targets,
    )
    return Estimator(
        features,
        predict,
        LastOperator.LINEAR if objective == "binary:logitraw" else operator,
        objective,
        quantiles=parse_levels(config["objective"].get("quantile_loss_param", {}).get("quantile_alpha", "")),
        transform=transform,
        transform_key=("XGBoost", repr(missing)),
        predict_frame=predict_frame if any(feature.use is FeatureUse.CODE for feature in features) else None,
        read_forest=None if is_linear else lambda: _read_forest(booster, rounds),
        notes=_list_notes(booster, rounds),
    )


def _list_notes(booster: Any, rounds: int) -> list[str]:
    notes = []
    if 0 < rounds < booster.num_boosted_rounds():
        notes.append(f"uses {rounds} of {booster.num_boosted_rounds()} rounds, up to its best iteration")
    attributes = [name for name in booster.attributes() if name not in _OWN_ATTRIBUTES]
    if attributes:
        notes.append(f"its attributes {format_names(attributes)} are not applied")
    return notes


def _read_model(booster: Any) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return the learner in a booster's JSON form, and the part with its trees."""
    learner = json.loads(booster.save_raw("json"))["learner"]
    outer = learner["gradient_booster"]
    return learner, outer.get("gbtree", outer)["model"]


def _read_features(booster: Any) -> list[Feature]:
    names = booster.feature_names or [""] * min(booster.num_features(), MAX_FEATURES + 1)
    features = [Feature(name) for name in names]
    categorical = [i for i, kind in enumerate(booster.feature_types or ()) if kind == "c"]
    if not categorical:
        return features
    _, model = _read_model(booster)
    encodings = model.get("cats", {}).get("enc", ())  # XGBoost stores the categories since 3.1
    for i in categorical:
        features[i] = _read_categorical(names[i], encodings[i] if encodings else {"values": []})
    if not encodings:
        for i, count in _count_categories(model).items():
            features[i] = replace(features[i], min_categories=count)
    return features


def _count_categories(model: Mapping[str, Any]) -> dict[int, int]:
    """Return, by feature, one more than the highest code in any split."""
    counts: dict[int, int] = {}
    for stored in model.get("trees", ()):
        tree = _read_tree(stored, 0, 1)
        for node, codes in tree.categories.items():
            feature = int(tree.feature[node])
            counts[feature] = max(counts.get(feature, 0), max(codes, default=0) + 1)
    return counts


def _read_categorical(name: str, encoding: Mapping[str, Any]) -> Feature:
    values: list[int] = encoding["values"]
    if "offsets" not in encoding:
        return Feature(name, FeatureUse.CODE, values, _CATEGORY_DTYPES.get(encoding.get("type", 0)))
    content = bytes(value % 256 for value in values)
    names = read_stand_ins(content, encoding["offsets"])
    if content.isascii():
        return Feature(name, FeatureUse.CODE, names)
    return Feature(name, FeatureUse.CODE, damaged_categories=names)


def _read_forest(booster: Any, rounds: int) -> Forest:
    learner, model = _read_model(booster)
    count = model["iteration_indptr"][rounds] if rounds else len(model["trees"])
    weights = learner["gradient_booster"].get("weight_drop") or [1] * count  # DART scales its trees
    trees = list(map(_read_tree, model["trees"][:count], model["tree_info"], weights))
    settings = learner["learner_model_param"]
    scores = max(int(settings["num_class"]), int(settings.get("num_target", 1)))
    for tree in trees:
        tree.check(int(settings["num_feature"]))
        if not 0 <= tree.target < scores:
            raise ValueError("a tree belongs to a class that does not exist")
    link = _LINKS.get(learner["objective"]["name"], identity)
    base = np.resize(np.array(settings["base_score"].strip("[]").split(","), float), scores)
    with np.errstate(all="ignore"):
        base = np.log(base / (1 - base)) if link is sigmoid else np.log(base) if link is np.exp else base
    has_vector_leaves = any(int(tree["tree_param"]["size_leaf_vector"]) > 1 for tree in model["trees"])
    return Forest(trees, base, None if has_vector_leaves else link, np.floor)


def _read_tree(tree: Mapping[str, Any], target: int, weight: float) -> Tree:
    left, right = np.array(tree["left_children"]), np.array(tree["right_children"])
    conditions, missing_left = np.array(tree["split_conditions"], np.float32), np.array(tree["default_left"], bool)
    parts = zip(tree["categories_nodes"], tree["categories_segments"], tree["categories_sizes"], strict=True)
    categories = {node: tree["categories"][start : start + size] for node, start, size in parts if left[node] >= 0}
    nodes = list(categories)  # their listed categories go right
    left[nodes], right[nodes], missing_left[nodes] = right[nodes], left[nodes], ~missing_left[nodes]
    thresholds = np.nextafter(conditions, np.float32(-np.inf)).astype(float)  # XGBoost tests `<`
    values = weight * conditions.astype(float)[:, None]
    return Tree(left, right, np.array(tree["split_indices"]), thresholds, missing_left, values, target, categories)
