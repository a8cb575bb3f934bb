"""scikit-learn estimators, and the pickled models of the boosting libraries."""

from __future__ import annotations

import sys
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from ensemble_runtime.util.optional_dependencies import import_library
from ensemble_runtime.verification.libraries.base import Array, NoReferenceError, Outputs, spell_classes
from ensemble_runtime.verification.libraries.boosters import TableModel, wrap_catboost, wrap_lightgbm, wrap_xgboost

_BOOSTERS = {"xgboost": wrap_xgboost, "lightgbm": wrap_lightgbm, "catboost": wrap_catboost}


def load_estimator(path: Path, *, allow_pickle: bool) -> Any:
    """Load a pickle, or a skops file whose types the server has accepted.

    Raises:
        NoReferenceError: The file is a pickle, and the manifest does not allow that.
    """
    if zipfile.is_zipfile(path):
        skops_io = import_library("skops.io")
        return skops_io.load(path, trusted=skops_io.get_untrusted_types(file=path))
    if not allow_pickle:
        raise NoReferenceError("the file is a pickle, which needs `allowPickle`")
    import joblib

    with _importing_from(path.parent):
        return joblib.load(path)


@contextmanager
def _importing_from(folder: Path) -> Iterator[None]:
    """Make the user's modules beside a pickle importable, and forget them afterwards: each member has its own."""
    loaded = set(sys.modules)
    sys.path.append(str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        for name in sys.modules.keys() - loaded:
            file = Path(getattr(sys.modules[name], "__file__", None) or "/")
            top_level = name.partition(".")[0]
            if file == folder / f"{top_level}.py" or file.is_relative_to(folder / top_level):
                del sys.modules[name]


def takes_texts(model: Any) -> bool:
    """Return whether an estimator was fitted on a list of texts, which have no features to count."""
    return _find_library(model) not in _BOOSTERS and not hasattr(model, "n_features_in_")


def wrap_estimator(model: Any) -> TableModel:
    """Describe a loaded estimator."""
    if _find_library(model) in _BOOSTERS:
        return _BOOSTERS[_find_library(model)](model)
    import sklearn

    names = list(getattr(model, "feature_names_in_", ()))
    classes = getattr(model, "classes_", ())
    has_one_target = not isinstance(classes, list)
    has_threshold = type(model).__name__ in ("FixedThresholdClassifier", "TunedThresholdClassifierCV")

    def to_table(frame: Any) -> Any:
        if takes_texts(model):
            return frame.iloc[:, 0].reset_index(drop=True)
        return frame.set_axis(names, axis=1) if names else frame.to_numpy()

    def predict_labels(frame: Any) -> Array:
        return np.asarray(np.searchsorted(classes, model.predict(to_table(frame))))

    return TableModel(
        f"scikit-learn {sklearn.__version__}",
        lambda frame: _predict(model, to_table(frame)),
        names,
        set(_find_string_categories(model, set())),
        classes=spell_classes(classes) if has_one_target else (),
        returns_logits=not hasattr(model, "predict_proba"),
        predict_labels=predict_labels if has_threshold else None,
    )


def _find_library(model: Any) -> str:
    return type(model).__module__.partition(".")[0]


def _predict(model: Any, table: Any) -> Outputs:
    if hasattr(model, "predict_proba"):
        probabilities = model.predict_proba(table)
        if isinstance(probabilities, list):  # a multi-label classifier returns both probabilities of each label
            probabilities = np.stack([label[:, -1] for label in probabilities], axis=1)
        return {"probabilities": probabilities}
    if hasattr(model, "decision_function"):
        return {"scores": model.decision_function(table)}
    return {"prediction": np.asarray(model.predict(table))}


def _find_string_categories(value: Any, visited: set[int]) -> Iterator[str]:
    """Yield the strings that the encoders and LightGBM boosters within an estimator have learned as categories."""
    if id(value) in visited or isinstance(value, type | ModuleType):
        return
    visited.add(id(value))
    attributes = getattr(value, "__dict__", {})
    category_lists = attributes.get("categories_", attributes.get("pandas_categorical"))
    for categories in category_lists if isinstance(category_lists, list) else ():
        yield from (category for category in categories if isinstance(category, str))
    if isinstance(value, list | tuple):
        children = list(value)
    else:
        children = list((value if isinstance(value, dict) else attributes).values())
    for child in children:
        yield from _find_string_categories(child, visited)
