"""Loads the model within a fold's file. Each function returns predictions in the form of AutoGluon's trainer.

Only `load_own_code` imports AutoGluon, and none imports torch unless that model needs it.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.integrations.autogluon.features import to_frame
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees import lightgbm, sklearn, xgboost
from ensemble_runtime.models.backends.trees.model import (
    MAX_NODES,
    Average,
    Estimator,
    Forest,
    Transform,
    identity,
    sigmoid,
    softmax,
)
from ensemble_runtime.models.engines.trees.compiler import has_numba
from ensemble_runtime.models.engines.trees.nodes import LARGE_FOREST_NODES

Fields = Mapping[str, Any]


def load_lightgbm(fields: Fields, threads: int) -> Estimator:
    """Load one booster, or one for each quantile."""
    boosters = [lightgbm.parse_text(text, threads) for text in fields["texts"]]
    if len(boosters) == 1:
        return boosters[0]

    def predict(matrix: Array) -> Array:
        return np.stack([booster.predict(matrix) for booster in boosters], axis=1)

    def read_forest() -> Forest:
        forests = [booster.read_forest() for booster in boosters if booster.read_forest is not None]
        trees = [replace(tree, target=i) for i, forest in enumerate(forests) for tree in forest.trees]
        is_plain_sum = all(forest.link is identity for forest in forests)
        return Forest(trees, np.zeros(len(forests)), identity if is_plain_sum else None)

    return Estimator((), predict, None, read_forest=read_forest)


def load_xgboost(fields: Fields, threads: int) -> Estimator:
    """Load a booster."""
    from xgboost import Booster

    booster = Booster(params={"nthread": threads})
    booster.load_model(bytearray(fields["booster"]))
    return xgboost.wrap_booster(booster, threads)


def load_catboost(fields: Fields, threads: int) -> Estimator:
    """Load a model. Its categorical features are integers."""
    import catboost

    model = fields["model"]
    categorical = model.get_cat_feature_indices()
    numeric = [i for i in range(len(model.feature_names_)) if i not in categorical]
    names = np.array(model.feature_names_, object)
    numeric_names = names[numeric].tolist()
    categorical_names = names[categorical].tolist()
    spellings = np.array([str(code).encode() for code in range(fields["code_count"])], object)

    def predict(matrix: Array) -> Array:
        # CatBoost converts the elements of an ordinary matrix with categories one by one.
        data = matrix.astype(np.float32)
        if categorical:
            codes = spellings.take(matrix.take(categorical, axis=1).astype(np.intp))
            data = catboost.FeaturesData(data.take(numeric, axis=1), codes, numeric_names, categorical_names)
        values: Array = catboost.CatBoost.predict(model, data, fields["prediction_type"], thread_count=threads)
        return values

    return Estimator((), predict, None)


def load_forest(fields: Fields, _threads: int) -> Estimator:
    """Load the trees of a scikit-learn forest, whose own `predict` spends milliseconds on joblib."""
    trees = fields["trees"]
    average = Average(len(trees))

    def predict(matrix: Array) -> Array:
        matrix = np.ascontiguousarray(matrix, np.float32)
        total = trees[0].predict(matrix)
        for tree in trees[1:]:
            total += tree.predict(matrix)
        return average(total)

    def read_forest() -> Forest:
        # Dividing last keeps a share of votes exact. The next level may split at exactly that value.
        converted = [sklearn.read_tree(tree, weight=1) for tree in trees]
        return Forest(converted, np.zeros(converted[0].value.shape[1]), average)

    # ONNX Runtime gains little on a large forest.
    max_nodes = MAX_NODES if has_numba() else LARGE_FOREST_NODES
    is_small = sum(tree.node_count for tree in trees) <= max_nodes
    return Estimator((), predict, None, read_forest=read_forest if is_small else None)


def _apply_elu(values: Array) -> Array:
    return np.where(values > 0, values, np.expm1(np.minimum(values, 0)))


_LAYERS: Mapping[str, Callable[..., Array]] = {
    "linear": lambda weight, bias, values: values @ weight + bias,
    "affine": lambda scale, shift, values: values * scale + shift,
    "relu": lambda values: np.maximum(values, 0),
    "elu": _apply_elu,
    "tanh": np.tanh,
    "abs": np.abs,
    "sigmoid": sigmoid,
    "softmax": softmax,
    "sort": lambda values: np.sort(values, axis=1),
}
"""The operators of AutoGluon's torch MLP. Their parameters come before the activations."""


def load_network(fields: Fields, _threads: int) -> Estimator:
    """Load an MLP. Its embeddings are part of the encoder."""
    layers: Sequence[Transform] = [partial(_LAYERS[name], *parameters) for name, *parameters in fields["layers"]]

    def predict(values: Array) -> Array:
        for layer in layers:
            values = layer(values)
        return values

    return Estimator((), predict, None)


def load_own_code(fields: Fields, _threads: int) -> Estimator:
    """Load any model with its class, from a copy of the folder that AutoGluon has saved."""
    with tempfile.TemporaryDirectory() as folder:
        for name, content in fields["files"].items():
            path = Path(folder, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        model = fields["class"].load(path=folder, verbose=False)
        if hasattr(model, "persist_child_models"):
            model.persist_child_models()
    if fields["is_uncalibrated"]:
        remove_calibration(model)

    def predict(features: Array) -> Array:
        frame = to_frame(features.take(fields["sources"], axis=1), fields["dtypes"])
        return np.asarray(model.predict_proba(frame))

    return Estimator((), predict, None)


def get_temperature(model: Any) -> float | None:
    """Return the temperature of one of AutoGluon's models. Older versions keep it among the hyperparameters."""
    if hasattr(model, "temperature_scalar"):
        temperature = model.temperature_scalar
    else:
        temperature = model.params_aux.get("temperature_scalar")
    return None if temperature is None else float(temperature)


def is_calibrated(model: Any) -> bool:
    """Return whether one of AutoGluon's models applies temperature scaling or conformal offsets."""
    return get_temperature(model) is not None or model.conformalize is not None


def remove_calibration(model: Any) -> None:
    """Make one of AutoGluon's models return its predictions without temperature scaling and conformal offsets."""
    if hasattr(model, "temperature_scalar"):
        model.temperature_scalar = None
    else:
        model.params_aux["temperature_scalar"] = None
    model.conformalize = None


LOADERS: Mapping[str, Callable[[Fields, int], Estimator]] = {
    "LightGBM": load_lightgbm,
    "XGBoost": load_xgboost,
    "CatBoost": load_catboost,
    "Forest": load_forest,
    "MLP": load_network,
    "AutoGluon": load_own_code,
}
"""By the `kind` of a fold's file."""
