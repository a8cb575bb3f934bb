"""XGBoost, LightGBM and CatBoost, called through their own Python APIs with a DataFrame."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.verification.libraries.base import Array, Outputs, spell_classes
from ensemble_runtime.verification.libraries.frames import Frame, to_training_dtype

_CATBOOST_CLASSIFIERS = ("Logloss", "CrossEntropy", "Focal", "MultiClass", "MultiLogloss", "MultiCrossEntropy")


@dataclass(frozen=True)
class TableModel:
    """A model that predicts from a DataFrame with its columns in the order of training."""

    library: str
    predict: Callable[[Frame], Outputs]
    feature_names: Sequence[str] = ()
    known_strings: Collection[str] = ()
    """The categories of all features that are strings."""
    text_features: Sequence[int] = ()
    """The features that the library hashes as text, whatever their type."""
    classes: tuple[str, ...] = ()
    returns_logits: bool | None = None
    predict_labels: Callable[[Frame], Array] | None = None
    features_without_categories: Sequence[int] = ()
    """The categorical features whose dtype of training the library cannot provide."""


def load_xgboost(path: Path) -> TableModel:
    """Load a file into the scikit-learn estimator that fits its objective."""
    import xgboost

    content = bytearray(path.read_bytes())  # a file in the cache has no suffix that names its format
    booster = xgboost.Booster(model_file=content)
    objective = json.loads(booster.save_config())["learner"]["objective"]["name"]
    is_classifier = objective.startswith(("binary:", "multi:")) and objective != "binary:logitraw"
    booster.set_attr(scikit_learn=None)  # otherwise only the class that saved the file could load it
    model = xgboost.XGBClassifier() if is_classifier else xgboost.XGBRegressor()
    model.load_model(booster.save_raw())
    model.set_params(enable_categorical=True)
    return wrap_xgboost(model)


def wrap_xgboost(model: Any) -> TableModel:
    """Describe an estimator or a booster."""
    import xgboost

    booster = model.get_booster() if hasattr(model, "get_booster") else model
    categories = _read_xgboost_categories(booster)
    categorical = [i for i, kind in enumerate(booster.feature_types or ()) if kind == "c"]

    def predict(frame: Frame) -> Outputs:
        frame = frame.copy()
        for i in categorical:
            # XGBoost rejects a category that it has not seen, so users keep the dtype of training.
            column = frame.iloc[:, i]
            frame.isetitem(
                i, to_training_dtype(column, categories[i]) if i in categories else column.astype("category")
            )
        table = frame.set_axis(booster.feature_names, axis=1) if booster.feature_names else frame.to_numpy(float)
        if model is booster:
            return {"prediction": booster.predict(xgboost.DMatrix(table, enable_categorical=True))}
        return _call_estimator(model, table)

    return TableModel(
        f"xgboost {xgboost.__version__}",
        predict,
        booster.feature_names or (),
        _collect_strings(categories.values()),
        features_without_categories=[i for i in categorical if i not in categories],
        classes=spell_classes(getattr(model, "classes_", ())),
    )


def _read_xgboost_categories(booster: Any) -> dict[int, list[Any]]:
    """Return the categories by feature, as far as the library can export them."""
    try:
        exported = booster.get_categories(export_to_arrow=True).to_arrow()
    except (AttributeError, ImportError, ValueError):  # XGBoost before 3.1, no pyarrow, or no categories
        return {}
    categories = {}
    for i, (_, values) in enumerate(exported or ()):
        # XGBoost 3.2 cuts strings beyond ASCII at wrong offsets.
        if values is not None and _is_intact(values):
            categories[i] = values.to_pylist()
    return categories


def _is_intact(categories: Any) -> bool:
    try:
        return all(str(value).isascii() for value in categories.to_pylist())
    except ValueError:
        return False


def load_lightgbm(path: Path) -> TableModel:
    """Load a booster."""
    import lightgbm

    return wrap_lightgbm(lightgbm.Booster(model_str=path.read_text("utf-8-sig")))


def wrap_lightgbm(model: Any) -> TableModel:
    """Describe an estimator or a booster."""
    import lightgbm

    booster = getattr(model, "booster_", model)
    category_lists = booster.pandas_categorical or []
    names = booster.feature_name()
    declared = booster.params.get("categorical_feature") or booster.params.get("categorical_column") or ()

    def predict(frame: Frame) -> Outputs:
        frame = frame.set_axis(names, axis=1)
        for name in _find_category_columns(frame, category_lists, declared):
            frame[name] = frame[name].astype("category")
        # pandas reads a Boolean column with gaps as objects, which LightGBM rejects.
        frame = frame.astype(dict.fromkeys(frame.columns[frame.dtypes == "object"], float))
        return _call_estimator(model, frame)

    has_names = names != [f"Column_{i}" for i in range(len(names))]
    return TableModel(
        f"lightgbm {lightgbm.__version__}",
        predict,
        names if has_names else (),
        _collect_strings(category_lists),
        classes=spell_classes(getattr(model, "classes_", ())),
    )


def _find_category_columns(frame: Frame, category_lists: Sequence[Any], declared: Collection[Any]) -> list[str]:
    """Return the columns that had the dtype `category` in training. LightGBM stores only their values, in order."""
    if len(declared) == len(category_lists):
        return [name for i, name in enumerate(frame.columns) if i in declared or name in declared]
    # Ordered categories are not declared, and integer codes have no list, so the values must identify the columns.
    remaining = list(frame.columns)
    columns = []
    for number, values in enumerate(category_lists):
        later_lists = len(category_lists) - number - 1
        candidates = remaining[: len(remaining) - later_lists]
        shares = [frame[name].isin(values).mean() for name in candidates]
        position = int(np.argmax(shares))
        columns.append(remaining[position])
        remaining = remaining[position + 1 :]
    return columns


def load_catboost(path: Path) -> TableModel:
    """Load a file into the estimator that fits its loss function."""
    import catboost

    model = catboost.CatBoost().load_model(str(path))
    parameters = json.loads(dict(model.get_metadata()).get("params") or "{}")
    loss = parameters.get("loss_function", {}).get("type", "")
    if loss.startswith(_CATBOOST_CLASSIFIERS):
        model = catboost.CatBoostClassifier().load_model(str(path))
    elif loss in ("Poisson", "Tweedie", "RMSEWithUncertainty"):  # only the regressor applies their link functions
        model = catboost.CatBoostRegressor().load_model(str(path))
    return wrap_catboost(model)


def wrap_catboost(model: Any) -> TableModel:
    """Describe a `catboost.CatBoost`, or an instance of a subclass."""
    import catboost

    names = model.feature_names_
    categorical = model.get_cat_feature_indices()

    def predict(frame: Frame) -> Outputs:
        frame = frame.set_axis(names, axis=1)
        for i in categorical:
            # One gap in the file turns integers into floats, and Booleans into objects.
            column = frame.iloc[:, i].astype(object).infer_objects()
            is_integral = column.dtype.kind == "f" and (column % 1 == 0).all()
            frame.isetitem(i, column.astype(np.int64) if is_integral else column)
        return _call_estimator(model, frame)

    has_names = names != [str(i) for i in range(len(names))]
    return TableModel(
        f"catboost {catboost.__version__}",
        predict,
        names if has_names else (),
        text_features=[*categorical, *model.get_text_feature_indices()],
        classes=spell_classes(model.classes_) if hasattr(model, "predict_proba") else (),
    )


def _call_estimator(model: Any, table: Any) -> Outputs:
    if hasattr(model, "predict_proba"):
        return {"probabilities": model.predict_proba(table)}
    return {"prediction": model.predict(table)}


def _collect_strings(category_lists: Any) -> set[str]:
    return {value for values in category_lists for value in values if isinstance(value, str)}
