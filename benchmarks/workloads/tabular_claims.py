"""A project of unseen_projects.py: three CatBoost folds with categories, blended with a Tweedie regression."""

from __future__ import annotations

from typing import Any

import joblib
import numpy as np
import pandas as pd
from catboost import CatBoostRegressor
from sklearn.compose import make_column_transformer
from sklearn.linear_model import TweedieRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import KBinsDiscretizer, OneHotEncoder

TRAINING_ROWS = 3000
FOLDS = 3
NUMBERS = ["driver_age", "vehicle_age", "power", "density"]
CATEGORIES = ["region", "brand"]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    random = np.random.default_rng(5)
    table = pd.DataFrame(random.gamma(5, size=(TRAINING_ROWS + 560, len(NUMBERS))).round(1), columns=NUMBERS)
    for name in CATEGORIES:
        table[name] = [f"{name}-{index}" for index in random.integers(12, size=len(table))]
    training = table[:TRAINING_ROWS]
    costs = random.gamma(1 + training["power"] / training["driver_age"] + (training["brand"] == "brand-3"))

    for fold in range(FOLDS):
        rows = np.arange(TRAINING_ROWS) % FOLDS != fold
        model = CatBoostRegressor(200, cat_features=CATEGORIES, verbose=False, allow_writing_files=False)
        model.fit(training[rows], costs[rows]).save_model(f"fold-{fold}.cbm")
    columns = make_column_transformer((KBinsDiscretizer(), NUMBERS), (OneHotEncoder(), CATEGORIES))
    joblib.dump(make_pipeline(columns, TweedieRegressor(power=1.5, alpha=0.1)).fit(training, costs), "glm.joblib")
    return list(table[TRAINING_ROWS:].to_dict("records"))


class Service:
    """Estimates the cost of a policy's claims."""

    def __init__(self) -> None:
        self.folds = [CatBoostRegressor().load_model(f"fold-{fold}.cbm") for fold in range(FOLDS)]
        self.glm = joblib.load("glm.joblib")

    def predict(self, policy: dict[str, Any]) -> dict[str, Any]:
        """Return the blend."""
        table = pd.DataFrame([policy])[NUMBERS + CATEGORIES]
        boosted = np.mean([fold.predict(table)[0] for fold in self.folds])
        return {"premium": float(0.7 * boosted + 0.3 * self.glm.predict(table)[0])}


def load_service() -> Service:
    """Load the models."""
    return Service()
