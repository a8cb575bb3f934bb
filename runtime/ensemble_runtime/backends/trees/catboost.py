"""CatBoost models in the `.cbm` format. No engine applies to them, since CatBoost's predictor is already vectorized."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.trees.backend import TabularBackend, classify_objective
from ensemble_runtime.backends.trees.model import Estimator, Feature
from ensemble_runtime.config.model_description import LastOperator
from ensemble_runtime.errors import ModelInvalidError

_ONE_LABEL = ("Logloss", "CrossEntropy", "Focal", "MultiClass")
_INDEPENDENT_LABELS = ("MultiClassOneVsAll", "MultiLogloss", "MultiCrossEntropy")
_UNCERTAINTY = "RMSEWithUncertainty"
_PREDICTION_TYPES = {
    **dict.fromkeys((*_ONE_LABEL, *_INDEPENDENT_LABELS), "Probability"),
    **dict.fromkeys(("Poisson", "Tweedie"), "Exponent"),
    _UNCERTAINTY: _UNCERTAINTY,
}
"""The results of `CatBoostClassifier.predict_proba` and `CatBoostRegressor.predict`, unless they are raw scores."""


class CatBoostBackend(TabularBackend):
    """Loads a model. Training with `use_best_model` has already dropped the trees after the best iteration."""

    def parse(self, path: Path, threads: int) -> Estimator:
        import catboost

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
    kind = _PREDICTION_TYPES.get(loss, "RawFormulaVal")
    names, texts = model.feature_names_, {*model.get_cat_feature_indices(), *model.get_text_feature_indices()}
    has_names = names != [str(i) for i in range(len(names))]

    def predict(matrix: Array) -> Array:
        # CatBoost makes its argument read-only, so it gets a view.
        values: Array = catboost.CatBoost.predict(model, matrix.view(), kind, thread_count=threads)
        return values

    operator = classify_objective(is_classifier=loss in _ONE_LABEL, has_independent_labels=loss in _INDEPENDENT_LABELS)
    is_raw = not loss or loss.startswith("Python")  # a sum of models, or a custom loss
    return Estimator(
        [Feature(name if has_names else "", takes_text=i in texts) for i, name in enumerate(names)],
        predict,
        None if loss == _UNCERTAINTY else LastOperator.LINEAR if is_raw else operator,
        loss,
        classes=list(model.classes_) if kind == "Probability" else (),
        output_name="mean_variance" if loss == _UNCERTAINTY else "",
    )
