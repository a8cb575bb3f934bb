"""A project of tabular_projects.py: a separate ColumnTransformer, and three XGBoost models."""

from __future__ import annotations

from typing import Any

import joblib
import numpy as np
import pandas as pd
from sklearn.compose import ColumnTransformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from xgboost import XGBRegressor

TRAINING_ROWS = 2000
NUMBERS = [f"amount_{index}" for index in range(12)]
CATEGORIES = ["region", "kind", "condition", "seller", "fuel", "season"]

QUANTILES = {"low": 0.1, "price": 0.5, "high": 0.9}


def generate_table(count: int) -> tuple[pd.DataFrame, Any]:
    """Return numbers and categories, and a score that depends on both."""
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.lognormal(size=(count, len(NUMBERS))).round(2), columns=NUMBERS)
    scores = np.log1p(table.to_numpy()) @ random.normal(size=len(NUMBERS))
    for name in CATEGORIES:
        codes = random.integers(0, 6, count)
        table[name] = [f"{name}_{code}" for code in codes]
        scores += random.normal(size=6)[codes]
    return table, scores


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    table, prices = generate_table(TRAINING_ROWS + 560)
    numbers = make_pipeline(SimpleImputer(strategy="median"), StandardScaler())
    categories = make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder(handle_unknown="ignore"))
    columns = ColumnTransformer([("numbers", numbers, [*NUMBERS, "total", "ratio"]), ("texts", categories, CATEGORIES)])
    features = columns.fit_transform(add_features(table[:TRAINING_ROWS]))
    joblib.dump(columns, "columns.joblib")
    for name, level in QUANTILES.items():
        model = XGBRegressor(n_estimators=200, objective="reg:quantileerror", quantile_alpha=level)
        model.fit(features, prices[:TRAINING_ROWS]).save_model(f"{name}.json")
    return list(table[TRAINING_ROWS:].to_dict("records"))


def add_features(table: pd.DataFrame) -> pd.DataFrame:
    """Clean the columns one by one, and add two."""
    table = table.copy()
    for name in NUMBERS:
        table[name] = pd.to_numeric(table[name], errors="coerce")
    for name in CATEGORIES:
        table[name] = table[name].str.strip().str.lower()
    table["total"] = table[NUMBERS].sum(axis=1)
    table["ratio"] = table["amount_0"] / (table["amount_1"] + 1)
    return table


class Service:
    """Estimates the price of a used car."""

    def __init__(self) -> None:
        self.columns = joblib.load("columns.joblib")
        self.models = {name: XGBRegressor() for name in QUANTILES}
        for name, model in self.models.items():
            model.load_model(f"{name}.json")

    def predict(self, car: dict[str, Any]) -> dict[str, Any]:
        """Return the price with its interval."""
        features = self.columns.transform(add_features(pd.DataFrame([car])))
        return {name: float(model.predict(features)[0]) for name, model in self.models.items()}


def load_service() -> Service:
    """Load the models."""
    return Service()
