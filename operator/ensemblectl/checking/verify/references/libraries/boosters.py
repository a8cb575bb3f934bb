"""XGBoost, LightGBM and CatBoost, called through their own Python APIs with a DataFrame."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config.pins import parse_release
from ensemble_runtime.data.versions.xgboost_files import FIRST_WITH_BYTE_OFFSETS, Release, read_writer_release
from ensemblectl.checking.verify.references.libraries.base import Array, Outputs, spell_classes
from ensemblectl.checking.verify.references.libraries.frames import Frame, to_training_dtype

_CATBOOST_CLASSIFIERS = ("Logloss", "CrossEntropy", "Focal", "MultiClass", "MultiLogloss", "MultiCrossEntropy")
_XGBOOST_PROBABILITIES = ("binary:logistic", "reg:logistic", "multi:softprob", "multi:softmax")
_LIGHTGBM_PROBABILITIES = ("binary", "multiclass", "multiclassova", "cross_entropy")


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
    default_calls: Mapping[str, Callable[[Frame], Outputs]] = field(default_factory=dict)
    """See `Reference.default_calls`."""
    feature_count: int | None = None


def make_label_predictor(model: Any, to_table: Callable[[Frame], Any]) -> Callable[[Frame], Array] | None:
    """Return a function that gives the class indices of a classifier's `predict`; None for other models."""
    classes = getattr(model, "classes_", None)
    if classes is None or not len(classes) or np.ndim(classes[0]):
        return None
    indices = {name: index for index, name in enumerate(spell_classes(classes))}
    indices = {"False": 0, "True": 1} | indices  # CatBoost predicts Booleans as strings

    def predict_labels(frame: Frame) -> Array:
        return np.array([indices[name] for name in spell_classes(np.ravel(model.predict(to_table(frame))))])

    return predict_labels


def load_xgboost(path: Path) -> TableModel:
    """Load a file that an estimator or a booster has saved."""
    import xgboost

    content = path.read_bytes()  # a file in the cache has no suffix that names its format
    return wrap_xgboost(xgboost.Booster(model_file=bytearray(content)), read_writer_release(content))


def _read_objective(booster: Any) -> str:
    return str(json.loads(booster.save_config())["learner"]["objective"]["name"])


def _to_estimator(booster: Any) -> Any:
    """Return the scikit-learn estimator that fits a booster's objective."""
    import xgboost

    objective = _read_objective(booster)
    is_classifier = objective.startswith(("binary:", "multi:")) and objective != "binary:logitraw"
    booster = booster.copy()
    booster.set_attr(scikit_learn=None)  # otherwise only the class that saved the file could load it
    model = xgboost.XGBClassifier() if is_classifier else xgboost.XGBRegressor()
    model.load_model(booster.save_raw())
    model.set_params(enable_categorical=True)
    return model


def _list_booster_calls(booster: Any, to_table: Callable[[Frame], Any]) -> dict[str, Callable[[Frame], Outputs]]:
    """Return `Booster.predict`, if the model is from `xgboost.train` and has rounds after its best iteration."""
    import xgboost

    rounds = booster.num_boosted_rounds()
    best = booster.attr("best_iteration")
    if booster.attr("scikit_learn") is not None or best is None or int(best) + 1 >= rounds:
        return {}
    if _read_objective(booster) == "multi:softmax":  # the same model, but with probabilities in place of labels
        booster = booster.copy()
        booster.set_param("objective", "multi:softprob")

    def predict(frame: Frame) -> Outputs:
        return {"prediction": booster.predict(xgboost.DMatrix(to_table(frame), enable_categorical=True))}

    return {f"early stopping: the server uses {int(best) + 1} rounds, and `Booster.predict` all {rounds}": predict}


def wrap_xgboost(model: Any, writer: Release = ()) -> TableModel:
    """Describe an estimator or a booster. `writer` is the release that has saved it; by default, the installed one."""
    import xgboost

    is_booster = isinstance(model, xgboost.Booster)
    booster = model if is_booster else model.get_booster()
    estimator = _to_estimator(booster) if is_booster else model
    categories = _read_xgboost_categories(booster, writer or parse_release(xgboost.__version__))
    categorical = [i for i, kind in enumerate(booster.feature_types or ()) if kind == "c"]

    def to_table(frame: Frame) -> Any:
        frame = frame.copy()
        for i in categorical:
            # XGBoost rejects a category that it has not seen, so users keep the dtype of training.
            column = frame.iloc[:, i]
            frame.isetitem(
                i, to_training_dtype(column, categories[i]) if i in categories else column.astype("category")
            )
        return frame.set_axis(booster.feature_names, axis=1) if booster.feature_names else frame.to_numpy(float)

    returns_probabilities = _read_objective(booster) in _XGBOOST_PROBABILITIES
    return TableModel(
        f"xgboost {xgboost.__version__}",
        partial(_call_estimator, estimator, to_table),
        booster.feature_names or (),
        _collect_strings(categories.values()),
        features_without_categories=[i for i in categorical if i not in categories],
        classes=spell_classes(getattr(estimator, "classes_", ())),
        returns_logits=False if returns_probabilities else None,
        predict_labels=make_label_predictor(estimator, to_table),
        default_calls=_list_booster_calls(booster, to_table) if is_booster else {},
        feature_count=booster.num_features(),
    )


def _read_xgboost_categories(booster: Any, writer: Release) -> dict[int, list[Any]]:
    """Return the categories by feature, as far as the library can export them."""
    try:
        exported = booster.get_categories(export_to_arrow=True).to_arrow()
    except (AttributeError, ImportError, ValueError):  # XGBoost before 3.1, no pyarrow, or no categories
        return {}
    categories = {}
    for i, (_, values) in enumerate(exported or ()):
        if values is not None and _is_intact(values, writer):
            categories[i] = values.to_pylist()
    return categories


def _is_intact(categories: Any, writer: Release) -> bool:
    try:
        names = categories.to_pylist()
    except ValueError:  # a name was cut within a character
        return False
    return writer >= FIRST_WITH_BYTE_OFFSETS or all(str(name).isascii() for name in names)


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

    def to_table(frame: Frame) -> Any:
        frame = frame.set_axis(names, axis=1)
        columns = _find_category_columns(frame, category_lists, declared)
        for name, categories in zip(columns, category_lists, strict=True):
            frame[name] = to_training_dtype(frame[name], categories)
        # pandas reads a Boolean column with gaps as objects, which LightGBM rejects.
        return frame.astype(dict.fromkeys(frame.columns[frame.dtypes == "object"], float))

    returns_probabilities = booster.params.get("objective") in _LIGHTGBM_PROBABILITIES
    has_names = names != [f"Column_{i}" for i in range(len(names))]
    return TableModel(
        f"lightgbm {lightgbm.__version__}",
        partial(_call_estimator, model, to_table),
        names if has_names else (),
        _collect_strings(category_lists),
        classes=spell_classes(getattr(model, "classes_", ())),
        returns_logits=False if returns_probabilities else None,
        predict_labels=make_label_predictor(model, to_table) if returns_probabilities else None,
        feature_count=len(names),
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

    def to_table(frame: Frame) -> Any:
        frame = frame.set_axis(names, axis=1)
        for i in categorical:
            # One gap in the file turns integers into floats, and Booleans into objects.
            column = frame.iloc[:, i].astype(object).infer_objects()
            is_integral = column.dtype.kind == "f" and (column % 1 == 0).all()
            frame.isetitem(i, column.astype(np.int64) if is_integral else column)
        return frame

    is_classifier = hasattr(model, "predict_proba")
    has_names = names != [str(i) for i in range(len(names))]
    return TableModel(
        f"catboost {catboost.__version__}",
        partial(_call_estimator, model, to_table),
        names if has_names else (),
        text_features=[*categorical, *model.get_text_feature_indices()],
        classes=spell_classes(model.classes_) if is_classifier else (),
        returns_logits=False if is_classifier else None,
        predict_labels=make_label_predictor(model, to_table) if is_classifier else None,
        feature_count=len(names),
    )


def _call_estimator(model: Any, to_table: Callable[[Frame], Any], frame: Frame) -> Outputs:
    table = to_table(frame)
    if hasattr(model, "predict_proba"):
        return {"probabilities": model.predict_proba(table)}
    return {"prediction": model.predict(table)}


def _collect_strings(category_lists: Any) -> set[str]:
    return {value for values in category_lists for value in values if isinstance(value, str)}
