"""Converts one of AutoGluon's fitted models to an encoder and a bare booster, forest or MLP.

Categories are not interpreted: the model's own preprocessing runs on each of them, and the results become lookup
tables. The caller verifies each conversion against the model, so an option that is not handled here is detected.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ensemble_runtime.integrations.autogluon.encoders import CategoricalColumns, NumericColumns
from ensemble_runtime.integrations.autogluon.features import Dtypes, is_categorical, to_frame, to_matrix
from ensemble_runtime.models.backends.base import Array

_PROBE_ROWS = 512
"""Categories that are tabulated in one call. With n-grams, a row may have 10,000 features."""


class UnsupportedModelError(Exception):
    """A model has no fast path."""


@dataclass(frozen=True)
class FastPath:
    """A model without its pandas code."""

    kind: str
    """A key of `predictors.LOADERS`."""
    fields: dict[str, Any]
    """The argument of that loader."""
    encode: Callable[[Any], Array]
    """The model's own preprocessing, from a DataFrame to the matrix that its trees or layers read."""
    owners: Sequence[str]
    """For each column of that matrix, the feature that it is computed from."""
    dtype: str = "float32"
    is_zero_missing: bool = False
    steps: Sequence[tuple[Sequence[str], dict[str, Any]]] = field(default_factory=list)
    """Numeric features that are not copied unchanged, and their fields of `NumericColumns`."""


def find_fast_path(model: Any, sample: Any) -> FastPath:
    """Convert a model. `sample` is a DataFrame with its features.

    Raises:
        UnsupportedModelError: Its type or one of its options has no fast path.
    """
    # A subclass may override anything, so only the exact classes count.
    is_built_in = type(model).__module__.startswith("autogluon.tabular.models.")
    convert = _CONVERTERS.get(type(model).__name__) if is_built_in else None
    if convert is None:
        raise UnsupportedModelError(f"{type(model).__name__} has no fast path")
    if getattr(model, "_model_specific_feature_generators", None) is not None:
        raise UnsupportedModelError("it has a feature generator of its own")
    return convert(model, sample)


def _convert_lightgbm(model: Any, sample: Any) -> FastPath:
    import pandas

    by_quantile = getattr(model.model, "model_dict", None)
    boosters = list(by_quantile.values()) if by_quantile else [model.model]

    def encode(frame: Any) -> Array:
        frame = model.preprocess(frame)
        dtypes = frame.dtypes.to_dict()
        names = [name for name, dtype in dtypes.items() if is_categorical(dtype)]
        dtypes.update(zip(names, map(pandas.CategoricalDtype, boosters[0].pandas_categorical or ()), strict=True))
        return to_matrix(frame, dtypes)

    # The encoder supplies the codes, so the boosters need no names of categories.
    texts = [booster.model_to_string().partition("\npandas_categorical:")[0] for booster in boosters]
    # AutoGluon renames the features that LightGBM would reject, and then also reorders them.
    originals = {new: old for old, new in (model._features_internal_map or {}).items()}
    owners = [originals.get(name, name) for name in model.preprocess(sample).columns]
    return FastPath("LightGBM", {"texts": texts}, encode, owners, dtype="float64")


def _convert_xgboost(model: Any, sample: Any) -> FastPath:
    fields = {"booster": bytes(model.model.get_booster().save_raw("ubj"))}
    if not model._ohe:
        return FastPath("XGBoost", fields, lambda frame: _read_codes(model.preprocess(frame)), model.features)
    one_hot = model._ohe_generator
    widths = {name: len(one_hot.labels[name]) for name in one_hot.cat_cols}
    owners = [name for name, width in widths.items() for _ in range(width)] + one_hot.other_cols
    # The matrix is sparse, and XGBoost reads an absent entry as missing.
    return FastPath("XGBoost", fields, lambda frame: model.preprocess(frame).toarray(), owners, is_zero_missing=True)


def _read_codes(frame: Any) -> Array:
    return to_matrix(frame, frame.dtypes.to_dict())


def _convert_catboost(model: Any, sample: Any) -> FastPath:
    is_classifier = model.problem_type in ("binary", "multiclass")
    mappings = (model._category_mapping or {}).values()
    fields = {
        "model": model.model,
        "prediction_type": "Probability" if is_classifier else "RawFormulaVal",
        "code_count": 1 + max(map(len, mappings), default=0),  # the last one is for unseen categories
    }
    return FastPath("CatBoost", fields, lambda frame: model.preprocess(frame).to_numpy(np.float64), model.features)


def _convert_forest(model: Any, sample: Any) -> FastPath:
    forest = model.model
    if not type(forest).__module__.startswith("sklearn."):
        raise UnsupportedModelError(f"{type(forest).__name__} has no fast path")
    numeric = [name for name in model.features if not is_categorical(sample[name].dtype)]
    steps = [(numeric, {"dtype": "float32", "fill": np.zeros(len(numeric), np.float32)})]
    fields = {"trees": [tree.tree_ for tree in forest.estimators_]}
    return FastPath("Forest", fields, model.preprocess, model.features, steps=steps)


def _convert_network(model: Any, sample: Any) -> FastPath:
    network = model.model
    if not hasattr(network, "main_block"):
        raise UnsupportedModelError("it is compiled")
    columns = model.feature_arraycol_map
    vectors = [name for name, kind in model.feature_type_map.items() if kind == "vector"]
    embedded = [name for name, kind in model.feature_type_map.items() if kind == "embed"]
    tables = {name: _to_array(network.embed_blocks[i].weight) for i, name in enumerate(embedded)}

    def encode(frame: Any) -> Array:
        values = model.processor.transform(model.preprocess(frame).drop(columns=model.features_to_drop or []))
        parts = [values[:, columns[name]] for name in vectors]
        parts += [table[values[:, columns[name][0]].astype(int)] for name, table in tables.items()]
        return np.concatenate(parts, axis=1).astype(np.float32)

    owners = [name for name in vectors for _ in columns[name]]
    owners += [name for name, table in tables.items() for _ in range(table.shape[1])]
    return FastPath("MLP", {"layers": _list_layers(network)}, encode, owners, steps=_list_scalings(model, sample))


def _list_scalings(model: Any, sample: Any) -> list[tuple[Sequence[str], dict[str, Any]]]:
    """Return `FastPath.steps` for an MLP."""
    return [
        (names, _describe_scaling(pipeline, sample[names]))
        for step, pipeline, names in model.processor.transformers_
        if step in ("continuous", "skewed")
    ]


def _describe_scaling(pipeline: Any, sample: Any) -> dict[str, Any]:
    """Return the fields of `NumericColumns` for an imputer, and a standard scaler or a quantile transformer."""
    imputer, scaler = (step for _, step in pipeline.steps)
    dtype = imputer.transform(sample).dtype
    fields = {"dtype": dtype.name, "fill": imputer.statistics_.astype(dtype)}
    if hasattr(scaler, "quantiles_"):
        return fields | {"quantiles": scaler.quantiles_.T.copy(), "levels": scaler.references_}
    return fields | {"mean": scaler.mean_.astype(dtype), "scale": scaler.scale_.astype(dtype)}


def _to_array(tensor: Any) -> Array:
    return np.array(tensor.detach().cpu().numpy(), np.float32)


def _list_layers(network: Any) -> list[tuple[Any, ...]]:
    """Return the name and the parameters of each operator; see `predictors.load_network`."""
    layers: list[tuple[Any, ...]] = []
    for module in network.main_block:
        kind = type(module).__name__
        if kind == "Linear":
            layers.append(("linear", _to_array(module.weight).T.copy(), _to_array(module.bias)))
        elif kind == "BatchNorm1d":
            scale = _to_array(module.weight / (module.running_var + module.eps).sqrt())
            layers.append(("affine", scale, _to_array(module.bias) - _to_array(module.running_mean) * scale))
        elif kind in ("ReLU", "ELU", "Tanh"):
            layers.append((kind.lower(),))
        elif kind not in ("Dropout", "Identity"):
            raise UnsupportedModelError(f"its layer {kind} has no fast path")
    if network.problem_type in ("binary", "multiclass"):
        return [*layers, ("softmax",)]
    layers += _list_constraint_layers(network)
    return [*layers, ("sort",)] if network.problem_type == "quantile" else layers


def _list_constraint_layers(network: Any) -> list[tuple[Any, ...]]:
    """Return the operators that keep a regression within the range of its target."""
    if network.y_constraint is None:
        return []
    if network.y_constraint == "nonnegative":
        return [("abs",), ("affine", 1.0, float(network.y_lower))]
    if network.y_constraint == "nonpositive":
        return [("abs",), ("affine", -1.0, float(network.y_upper))]
    return [("sigmoid",), ("affine", float(network.y_span), float(network.y_lower))]


_CONVERTERS: Mapping[str, Callable[[Any, Any], FastPath]] = {
    "LGBModel": _convert_lightgbm,
    "XGBoostModel": _convert_xgboost,
    "CatBoostModel": _convert_catboost,
    "RFModel": _convert_forest,
    "XTModel": _convert_forest,
    "TabularNeuralNetTorchModel": _convert_network,
}


def describe_encoder(path: FastPath, dtypes: Dtypes, row: Array) -> dict[str, Any]:
    """Return the fields of the `Encoder` that replaces `path.encode`.

    Args:
        dtypes: All features that the member receives.
        row: Valid values of these features.
    """
    sources = {name: position for position, name in enumerate(dtypes)}
    targets: dict[str, list[int]] = {}
    for position, name in enumerate(path.owners):
        targets.setdefault(name, []).append(position)
    categorical = {name: own for name, own in targets.items() if is_categorical(dtypes[name])}

    handled = {*categorical, *(name for names, _ in path.steps for name in names)}
    copied = [name for name in targets if name not in handled]
    numeric = []
    for names, fields in (*path.steps, (copied, {})):
        if names:
            own_sources = np.array([sources[name] for name in names])
            own_targets = np.array([targets[name][0] for name in names])
            numeric.append(vars(NumericColumns(own_sources, own_targets, **fields)))
    return {
        "numeric": numeric,
        "categorical": vars(_tabulate_categories(path, categorical, dtypes, row)) if categorical else None,
        "dtype": path.dtype,
        "is_zero_missing": path.is_zero_missing,
    }


def _tabulate_categories(
    path: FastPath, targets: Mapping[str, list[int]], dtypes: Dtypes, row: Array
) -> CategoricalColumns:
    """Run the model's preprocessing on every category and on a missing value. `targets` are each feature's columns."""
    names = list(dtypes)
    sources = np.array([names.index(name) for name in targets])
    counts = np.array([len(dtypes[name].categories) for name in targets])
    all_targets = np.concatenate(list(targets.values()))
    owners = np.repeat(np.arange(len(targets)), [len(own) for own in targets.values()])

    # In row i, every feature has the code i. It counts as missing from the feature's own count on.
    blocks = []
    for first in range(0, counts.max() + 1, _PROBE_ROWS):
        codes = np.arange(first, min(first + _PROBE_ROWS, counts.max() + 1))
        probe = np.tile(row, (len(codes), 1))
        probe[:, sources] = codes[:, None]
        blocks.append(path.encode(to_frame(probe, dtypes))[:, all_targets].astype(path.dtype))
    encoded = np.concatenate(blocks)

    variants = []
    columns = []
    for feature, count in enumerate(counts):
        distinct, inverse = np.unique(encoded[: count + 1, owners == feature], axis=0, return_inverse=True)
        variants.append(inverse.ravel())
        columns += list(distinct.T)
    return CategoricalColumns(
        sources=sources,
        counts=counts,
        variant_starts=_list_starts(variants),
        variants=np.concatenate(variants),
        targets=all_targets,
        owners=owners,
        value_starts=_list_starts(columns),
        values=np.concatenate(columns),
    )


def _list_starts(parts: Sequence[Array]) -> Array:
    return np.cumsum([0, *map(len, parts[:-1])])
