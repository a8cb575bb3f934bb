"""A project of tabular_unseen.py: CatBoost, and XGBoost with a DMatrix."""

from __future__ import annotations

from typing import Any

import numpy as np
import xgboost
from catboost import CatBoostClassifier
from sklearn.datasets import make_classification

TRAINING_ROWS = 2000
FEATURES = [f"reading_{index}" for index in range(14)]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    values, labels = make_classification(TRAINING_ROWS + 560, len(FEATURES), n_informative=8, random_state=1)
    rows, targets = values[:TRAINING_ROWS], labels[:TRAINING_ROWS]
    CatBoostClassifier(400, verbose=False, allow_writing_files=False).fit(rows, targets).save_model("model.cbm")
    matrix = xgboost.DMatrix(rows, targets, feature_names=FEATURES)
    xgboost.train({"objective": "binary:logistic"}, matrix, 200).save_model("model.json")
    return [dict(zip(FEATURES, row, strict=True)) for row in values[TRAINING_ROWS:].round(3).tolist()]


class Service:
    """Estimates the probability of rain."""

    def __init__(self) -> None:
        self.catboost = CatBoostClassifier().load_model("model.cbm")
        self.booster = xgboost.Booster(model_file="model.json")

    def predict(self, weather: dict[str, Any]) -> dict[str, Any]:
        """Return the mean of both probabilities."""
        features = np.array([[weather[name] for name in FEATURES]])
        first = self.catboost.predict_proba(features)[0, 1]
        second = self.booster.predict(xgboost.DMatrix(features, feature_names=FEATURES))[0]
        return {"rain": float(first + second) / 2}


def load_service() -> Service:
    """Load the models."""
    return Service()
