"""scikit-learn estimators, and the pickled models of the boosting libraries."""

from __future__ import annotations

import sys
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from ensemble_runtime.data.model_files import MLFLOW_CODE
from ensemble_runtime.data.storage.external_data import external_data_folder
from ensemble_runtime.migrations.names import load_with_joblib
from ensemble_runtime.util.optional_dependencies import import_library
from ensemblectl.checking.verify.references.libraries.base import Outputs, ReferenceFailedError, spell_classes
from ensemblectl.checking.verify.references.libraries.boosters import (
    TableModel,
    make_label_predictor,
    wrap_catboost,
    wrap_lightgbm,
    wrap_xgboost,
)

_BOOSTERS = {"xgboost": wrap_xgboost, "lightgbm": wrap_lightgbm, "catboost": wrap_catboost}


def load_estimator(path: Path, *, allow_pickle: bool) -> Any:
    """Load a pickle, or a skops file whose types the server has accepted.

    Raises:
        ReferenceFailedError: The file is a pickle, and the manifest does not allow that.
    """
    if zipfile.is_zipfile(path):
        skops_io = import_library("skops.io")
        return skops_io.load(path, trusted=skops_io.get_untrusted_types(file=path))
    if not allow_pickle:
        raise ReferenceFailedError("the file is a pickle, which needs `allowPickle`")
    with _importing_from(external_data_folder(path)), _importing_from(external_data_folder(path) / MLFLOW_CODE):
        return load_with_joblib(path)


@contextmanager
def _importing_from(folder: Path) -> Iterator[None]:
    """Make the user's modules beside a pickle importable, and forget them afterwards: each member has its own."""
    loaded = set(sys.modules)
    sys.path.append(str(folder))
    try:
        yield
    finally:
        own_modules = [name for name in sys.modules.keys() - loaded if _is_in_folder(name, folder)]
        sys.path.remove(str(folder))
        for name in own_modules:
            del sys.modules[name]


def _is_in_folder(module: str, folder: Path) -> bool:
    top_level = module.partition(".")[0]
    spec = getattr(sys.modules.get(top_level), "__spec__", None)
    if spec is None:
        return False
    # A package without `__init__.py` has no origin.
    is_own_package = str(folder / top_level) in (spec.submodule_search_locations or ())
    return is_own_package or spec.origin == str(folder / f"{top_level}.py")


def may_take_texts(model: Any) -> bool:
    """Return whether an estimator may have been fitted on a list of texts, which have no features to count."""
    return _find_library(model) not in _BOOSTERS and not hasattr(model, "n_features_in_")


def wrap_estimator(model: Any, *, takes_texts: bool, outputs: Iterable[str] = ()) -> TableModel:
    """Describe a loaded estimator. The values of its member's `outputs` may name the method to call."""
    if _find_library(model) in _BOOSTERS:
        return _BOOSTERS[_find_library(model)](model)
    import sklearn

    names = _read_list(model, "feature_names_in_")
    classes = _read_list(model, "classes_")
    has_one_target = not any(map(np.ndim, classes))

    def to_table(frame: Any) -> Any:
        if takes_texts:
            return frame.iloc[:, 0].reset_index(drop=True)
        if names:
            return frame.set_axis(names, axis=1)
        # A first step of the user's own records no features, and may select columns by name.
        return frame.to_numpy() if hasattr(model, "n_features_in_") else frame

    library = f"scikit-learn {sklearn.__version__}"
    categories = set(_find_string_categories(model, set()))
    method = next((name for name in outputs if name != "predict_proba" and hasattr(model, name)), None)
    if method is not None:
        return TableModel(library, lambda frame: {method: getattr(model, method)(to_table(frame))}, names, categories)
    return TableModel(
        library,
        lambda frame: _predict(model, to_table(frame)),
        names,
        categories,
        classes=spell_classes(classes) if has_one_target else (),
        returns_logits=not hasattr(model, "predict_proba"),
        predict_labels=make_label_predictor(model, to_table),
        feature_count=getattr(model, "n_features_in_", None),
    )


def _read_list(model: Any, attribute: str) -> list[Any]:
    values = getattr(model, attribute, None)
    return [] if values is None else list(values)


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
    if isinstance(category_lists, list):
        for categories in category_lists:
            yield from (category for category in categories if isinstance(category, str))
    if isinstance(value, list | tuple):
        children = list(value)
    else:
        children = list((value if isinstance(value, dict) else attributes).values())
    for child in children:
        yield from _find_string_categories(child, visited)
