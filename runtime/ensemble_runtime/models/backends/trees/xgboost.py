"""XGBoost models in JSON or UBJSON, as `save_model` writes them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config.model_description import FeatureUse, LastOperator
from ensemble_runtime.config.pins import IMAGE_REMEDY, format_release, parse_release
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.data.tables.xgboost_categories import read_stand_ins
from ensemble_runtime.data.versions.xgboost_files import (
    FIRST_WITH_BYTE_OFFSETS,
    NEWEST_KNOWN_RELEASE,
    Release,
    explain_misreading,
    read_writer_release,
)
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees.backend import (
    MAX_FEATURES,
    TabularBackend,
    classify_objective,
    parse_levels,
)
from ensemble_runtime.models.backends.trees.features import Feature
from ensemble_runtime.models.backends.trees.model import (
    Estimator,
    Forest,
    Transform,
    Tree,
    identity,
    sigmoid,
    softmax,
)
from ensemble_runtime.util.installation import is_image

_LINKS: dict[str, Transform | None] = {
    **dict.fromkeys(("binary:logistic", "reg:logistic"), sigmoid),
    **dict.fromkeys(("multi:softprob", "multi:softmax"), softmax),
    **dict.fromkeys(("count:poisson", "reg:gamma", "reg:tweedie", "survival:cox", "survival:aft"), np.exp),
    **dict.fromkeys(("binary:hinge", "reg:expectileerror"), None),
}
"""The link function of each objective whose link is not the identity."""
_CATEGORY_DTYPES = {9: "i1", 10: "u1", 11: "i2", 12: "u2", 13: "i4", 14: "u4", 15: "i8", 16: "u8"}
"""The dtype of integer categories, by its number in the file."""
_OWN_ATTRIBUTES = ("best_iteration", "best_score", "best_ntree_limit", "best_msg", "scikit_learn")
_LAYOUT_ERRORS = (AttributeError, KeyError, TypeError)
"""Reading a loaded model raises these if its library has renamed a field. Damaged trees raise a ValueError."""
_FIRST_WITH_SORTED_QUANTILES = (3, 4)


class XGBoostBackend(TabularBackend):
    """Loads a booster, and predicts with the trees up to its best iteration, as `XGBClassifier` does."""

    def parse(self, path: Path, threads: int) -> Estimator:
        import xgboost

        content = path.read_bytes()
        installed = parse_release(xgboost.__version__)
        if cause := explain_misreading(content, installed):
            raise ModelInvalidError(f"{cause}; {IMAGE_REMEDY if is_image() else 'upgrade it'}")
        booster = xgboost.Booster(params={"nthread": threads})
        booster.load_model(bytearray(content))
        return wrap_booster(booster, threads, writer=read_writer_release(content))


def wrap_booster(booster: Any, threads: int, missing: float = np.nan, writer: Release = ()) -> Estimator:
    """Describe an `xgboost.Booster`.

    Args:
        missing: A further value that stands for a missing one.
        writer: The release that has saved it; by default, the installed one.
    """
    import xgboost

    installed = parse_release(xgboost.__version__)
    booster.set_param({"nthread": threads, "device": "cpu"})
    config = json.loads(booster.save_config())["learner"]
    objective, is_linear = config["objective"]["name"], config["gradient_booster"]["name"] == "gblinear"
    best = None if is_linear else booster.attr("best_iteration")
    rounds = 0 if best is None else int(best) + 1
    features, feature_notes = _read_features(booster, writer or installed)
    obstacle = None if is_linear else _explain_unreadable_trees(booster, installed)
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
        predict_frame=predict_frame if _can_encode_frames(features, installed) else None,
        read_forest=None if is_linear or obstacle else lambda: _read_forest(booster, rounds, installed),
        kernel_obstacle=obstacle,
        notes=[*_list_notes(booster, rounds), *feature_notes],
    )


def _can_encode_frames(features: list[Feature], installed: Release) -> bool:
    """Return whether the library finds the categories of a DataFrame. Newer releases do not match cut names."""
    if installed >= FIRST_WITH_BYTE_OFFSETS and any(feature.damaged_categories for feature in features):
        return False
    return any(feature.use is FeatureUse.CODE for feature in features)


def _explain_unreadable_trees(booster: Any, installed: Release) -> str | None:
    """Return why a future release's trees stay in their library, or None if they still have the known fields."""
    if installed[:2] <= NEWEST_KNOWN_RELEASE:
        return None
    try:
        _read_forest(booster, 0, installed)
    except _LAYOUT_ERRORS:
        return (
            f"the trees of XGBoost {format_release(installed)} have an unknown layout; upgrade ensemblectl, or use "
            f"XGBoost {format_release(NEWEST_KNOWN_RELEASE)}"
        )
    return None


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


def _read_features(booster: Any, writer: Release) -> tuple[list[Feature], list[str]]:
    """Return the features, and a note if their categories cannot be read. The manifest must then list those."""
    names = booster.feature_names or [""] * min(booster.num_features(), MAX_FEATURES + 1)
    features = [Feature(name) for name in names]
    categorical = [i for i, kind in enumerate(booster.feature_types or ()) if kind == "c"]
    if not categorical:
        return features, []
    for i in categorical:
        features[i] = Feature(names[i], FeatureUse.CODE)
    try:
        _, model = _read_model(booster)
        encodings = model.get("cats", {}).get("enc", ())  # XGBoost stores the categories since 3.1
        if encodings:
            for i in categorical:
                features[i] = _read_categorical(names[i], encodings[i], writer)
        else:
            for i, count in _count_categories(model).items():
                features[i] = replace(features[i], min_categories=count)
    except _LAYOUT_ERRORS:
        return features, ["its categories have an unknown layout; upgrade ensemblectl, or list them in `categories`"]
    return features, []


def _count_categories(model: Mapping[str, Any]) -> dict[int, int]:
    """Return, by feature, one more than the highest code in any split."""
    counts: dict[int, int] = {}
    for stored in model.get("trees", ()):
        tree = _read_tree(stored, 0, 1)
        for node, codes in tree.categories.items():
            feature = int(tree.feature[node])
            counts[feature] = max(counts.get(feature, 0), max(codes, default=0) + 1)
    return counts


def _read_categorical(name: str, encoding: Mapping[str, Any], writer: Release) -> Feature:
    values: list[int] = encoding["utf8_bytes" if "utf8_bytes" in encoding else "values"]  # renamed in 3.5
    if "offsets" not in encoding:
        return Feature(name, FeatureUse.CODE, values, _CATEGORY_DTYPES.get(encoding.get("type", 0)))
    content = bytes(value % 256 for value in values)
    if writer >= FIRST_WITH_BYTE_OFFSETS:
        with suppress(UnicodeDecodeError):  # An earlier release may have trained the model.
            names = [content[start:end].decode() for start, end in pairwise(encoding["offsets"])]
            return Feature(name, FeatureUse.CODE, names)
    names = read_stand_ins(content, encoding["offsets"])
    if content.isascii():
        return Feature(name, FeatureUse.CODE, names)
    return Feature(name, FeatureUse.CODE, damaged_categories=names)


def _read_forest(booster: Any, rounds: int, installed: Release) -> Forest:
    learner, model = _read_model(booster)
    count = model["iteration_indptr"][rounds] if rounds else len(model["trees"])
    # DART scales its trees. Release 3.4 has moved the weights into the model.
    weights = model.get("weight_drop") or learner["gradient_booster"].get("weight_drop") or [1] * count
    trees = list(map(_read_tree, model["trees"][:count], model["tree_info"], weights))
    settings = learner["learner_model_param"]
    scores = max(int(settings["num_class"]), int(settings.get("num_target", 1)))
    for tree in trees:
        tree.check(int(settings["num_feature"]))
        if not 0 <= tree.target < scores:
            raise ValueError("a tree belongs to a class that does not exist")
    objective = learner["objective"]["name"]
    link = _LINKS.get(objective, identity)
    if objective == "reg:quantileerror" and installed >= _FIRST_WITH_SORTED_QUANTILES:
        link = np.sort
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
