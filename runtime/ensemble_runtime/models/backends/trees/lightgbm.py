"""LightGBM models in the text format that `save_model` writes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache, partial
from pathlib import Path

import numpy as np

from ensemble_runtime.config.model_description import LastOperator
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees.backend import TabularBackend, classify_objective, parse_levels
from ensemble_runtime.models.backends.trees.category_lists import CategoryLists
from ensemble_runtime.models.backends.trees.model import (
    Estimator,
    Forest,
    Transform,
    Tree,
    identity,
    sigmoid,
    softmax,
)

_ZERO = float(np.float32(1e-35))
"""LightGBM reads a value of at most this magnitude as 0."""
_CATEGORICAL, _DEFAULT_LEFT, _ZERO_IS_MISSING, _NAN_IS_MISSING = 1, 2, 4, 8
"""The bits of `decision_type`."""
_ENDING = re.compile(r"\nend of (parameters|trees(?!.*\nparameters:).*)\s*(pandas_categorical:[^\n]+\s*)?$", re.DOTALL)


class LightGBMBackend(TabularBackend):
    """Loads a booster. `save_model` has already dropped the trees after the best iteration."""

    def parse(self, path: Path, threads: int) -> Estimator:
        return parse_text(path.read_text("utf-8-sig"), threads)  # also converts CRLF, on which LightGBM aborts


def parse_text(text: str, threads: int) -> Estimator:
    """Load a model from its text."""
    import lightgbm

    if not _ENDING.search(text) or not ("\nparameters:" in text or "\npandas_categorical:" in text):
        raise ValueError("the end of the file is missing")  # it holds the names of the categories
    booster = lightgbm.Booster(model_str=text)
    header = _read_fields(text.partition("\nTree=")[0])
    objective, names = header.get("objective", "custom"), header["feature_names"].split(" ")
    declared = re.search(r"^\[categorical_feature: ([\d,]+)\]", text, re.MULTILINE)
    has_names = names != [f"Column_{i}" for i in range(len(names))]
    lists = CategoryLists(
        names if has_names else [""] * len(names),
        booster.pandas_categorical or (),
        header["feature_infos"].split(" "),
        set(map(int, declared[1].split(","))) if declared else set(),
    )
    name = objective.partition(" ")[0]
    operator = classify_objective(
        is_classifier=name in ("binary", "multiclass", "cross_entropy"), has_independent_labels=name == "multiclassova"
    )
    alpha = re.search(r"^\[alpha: (\S+)\]", text, re.MULTILINE) if name == "quantile" else None
    predict = partial(booster.predict, num_threads=threads)
    return Estimator(
        lists.guess_features(),
        predict,
        LastOperator.LINEAR if name == "custom" else operator,
        objective,
        quantiles=parse_levels(alpha[1]) if alpha else (),
        predict_frame=predict if booster.pandas_categorical else None,
        read_forest=partial(_read_forest, text),
        needs_float64=None,
        category_lists=lists if booster.pandas_categorical else None,
    )


def _read_fields(block: str) -> dict[str, str]:
    return {key: value for key, _, value in (line.partition("=") for line in block.split("\n"))}


def _read_forest(text: str) -> Forest:
    header, *blocks = map(_read_fields, text.partition("\nend of trees")[0].split("\nTree="))
    scores = int(header["num_tree_per_iteration"])
    weight = scores / max(1, len(blocks)) if "average_output" in header else 1
    trees = [_read_tree(block, i % scores, weight) for i, block in enumerate(blocks)]
    for tree in trees:
        tree.check(int(header["max_feature_idx"]) + 1)
    kinds = {int(kind) for block in blocks for kind in set(block["decision_type"].split())}
    has_linear_leaves = any(block.get("is_linear", "0") != "0" for block in blocks)
    is_zero_missing = any(kind & _ZERO_IS_MISSING and not kind & _CATEGORICAL for kind in kinds)
    is_plain = not has_linear_leaves and not is_zero_missing
    return Forest(trees, np.zeros(scores), _find_link(header.get("objective", "custom")) if is_plain else None)


@cache  # folds get the same function
def _find_link(objective: str) -> Transform | None:
    name, *options = objective.split(" ")
    if name in ("binary", "multiclassova", "cross_entropy"):
        slope = next((float(x.partition(":")[2]) for x in options if x.startswith("sigmoid:")), 1.0)
        return sigmoid if slope == 1 else lambda scores: sigmoid(slope * scores)
    if name in ("poisson", "gamma", "tweedie"):
        return np.exp
    return (
        None if "sqrt" in options or name == "cross_entropy_lambda" else softmax if name == "multiclass" else identity
    )


def _read_tree(block: Mapping[str, str], target: int, weight: float) -> Tree:
    """Convert a tree, in which splits and leaves are numbered separately, and `~i` refers to leaf i."""

    def read(key: str, dtype: type = int) -> Array:
        return np.array(block.get(key, "").split(), dtype)

    leaves, kinds, thresholds = read("leaf_value", float), read("decision_type"), read("threshold", float)

    def pad(values: Array, fill: int = 0) -> Array:
        return np.concatenate((values, np.full(len(leaves), fill, values.dtype)))

    left, right = (pad(np.where(x < 0, len(kinds) + ~x, x), -1) for x in (read("left_child"), read("right_child")))
    is_categorical = kinds & _CATEGORICAL > 0
    missing_left = np.where(kinds & _NAN_IS_MISSING, kinds & _DEFAULT_LEFT > 0, thresholds >= 0) & ~is_categorical
    bounds = 32 * read("cat_boundaries")
    bits = np.unpackbits(read("cat_threshold").astype("<u4").view(np.uint8), bitorder="little")
    if (np.diff(bounds, prepend=0, append=len(bits)) < 0).any() or (thresholds[is_categorical] < 0).any():
        raise ValueError("a categorical split refers to categories that do not exist")
    categories = {
        node: np.flatnonzero(bits[bounds[int(thresholds[node])] : bounds[int(thresholds[node]) + 1]]).tolist()
        for node in np.flatnonzero(is_categorical).tolist()
    }
    thresholds[thresholds == -_ZERO] = np.nextafter(-_ZERO, -1)
    values = np.concatenate((np.zeros(len(kinds)), weight * leaves))[:, None]
    return Tree(left, right, pad(read("split_feature")), pad(thresholds), pad(missing_left), values, target, categories)
