"""A project of tabular_projects.py: the mean of five tree models."""

from __future__ import annotations

from typing import Any

import joblib
import numpy as np
import pandas as pd
from catboost import CatBoostRegressor
from lightgbm import LGBMRegressor
from sklearn.datasets import make_regression
from sklearn.ensemble import GradientBoostingRegressor, RandomForestRegressor
from xgboost import XGBRegressor

TRAINING_ROWS = 2000
FEATURES = [f"property_{index}" for index in range(18)]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    values, targets = make_regression(TRAINING_ROWS + 560, len(FEATURES), noise=10, random_state=0)
    table = pd.DataFrame(values.round(3), columns=FEATURES)
    train_models(table[:TRAINING_ROWS], targets[:TRAINING_ROWS] / 100)
    return list(table[TRAINING_ROWS:].to_dict("records"))


def train_models(table: pd.DataFrame, targets: Any) -> None:
    """Write the five models."""
    models = {
        "forest": RandomForestRegressor(50, max_depth=10, random_state=0),
        "boosting": GradientBoostingRegressor(random_state=0),
        "xgboost": XGBRegressor(),
        "lightgbm": LGBMRegressor(verbose=-1),
        "catboost": CatBoostRegressor(300, verbose=False, allow_writing_files=False),
    }
    for model in models.values():
        model.fit(table.to_numpy(), targets)
    joblib.dump(models, "models.joblib")


class Service:
    """Estimates the strength of a material."""

    def __init__(self) -> None:
        self.models = joblib.load("models.joblib")

    def predict(self, material: dict[str, Any]) -> dict[str, Any]:
        """Return the mean of the estimates, and their spread."""
        features = np.array([[material[name] for name in FEATURES]])
        estimates = [float(model.predict(features)[0]) for model in self.models.values()]
        return {"strength": float(np.mean(estimates)), "spread": float(np.std(estimates))}


def load_service() -> Service:
    """Load the models."""
    return Service()
