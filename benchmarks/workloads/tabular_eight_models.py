"""A project of tabular_projects.py: eight models of different kinds, and a table of their results."""

from __future__ import annotations

from typing import Any

import joblib
import pandas as pd
from sklearn.datasets import make_classification
from sklearn.ensemble import AdaBoostClassifier, RandomForestClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.naive_bayes import GaussianNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.neural_network import MLPClassifier
from sklearn.preprocessing import StandardScaler
from sklearn.tree import DecisionTreeClassifier
from xgboost import XGBClassifier

TRAINING_ROWS = 2000
FEATURES = [f"signal_{index}" for index in range(12)]

NAMES = ["logistic", "bayes", "neighbors", "tree", "forest", "adaboost", "network", "xgboost"]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    values, labels = make_classification(TRAINING_ROWS + 560, len(FEATURES), n_informative=8, random_state=0)
    table = pd.DataFrame(values.round(3), columns=FEATURES)
    train_models(table[:TRAINING_ROWS], labels[:TRAINING_ROWS])
    return list(table[TRAINING_ROWS:].to_dict("records"))


def train_models(table: pd.DataFrame, labels: Any) -> None:
    """Write the scaler, and a file for each model."""
    table = add_features(table)
    scaler = StandardScaler().fit(table)
    joblib.dump(scaler, "scaler.joblib")
    models = [
        LogisticRegression(),
        GaussianNB(),
        KNeighborsClassifier(),
        DecisionTreeClassifier(max_depth=6, random_state=0),
        RandomForestClassifier(random_state=0),
        AdaBoostClassifier(random_state=0),
        MLPClassifier(early_stopping=True, random_state=0),
        XGBClassifier(),
    ]
    for name, model in zip(NAMES, models, strict=True):
        joblib.dump(model.fit(scaler.transform(table), labels), f"{name}.joblib")


def add_features(table: pd.DataFrame) -> pd.DataFrame:
    """Return the signals with their aggregates."""
    table = table[FEATURES].fillna(0).clip(-10, 10)
    table["mean"] = table[FEATURES].mean(axis=1)
    table["deviation"] = table[FEATURES].std(axis=1)
    table["range"] = table[FEATURES].max(axis=1) - table[FEATURES].min(axis=1)
    table["ratio"] = table["signal_0"] / (table["signal_1"].abs() + 1)
    return table


class Service:
    """Predicts the failure of a machine."""

    def __init__(self) -> None:
        self.scaler = joblib.load("scaler.joblib")
        self.models = {name: joblib.load(f"{name}.joblib") for name in NAMES}
        self.primary = joblib.load("xgboost.joblib")  # a second time

    def predict(self, machine: dict[str, Any]) -> dict[str, Any]:
        """Return the primary model's decision, and the probabilities of all."""
        features = self.scaler.transform(add_features(pd.DataFrame([machine])))
        results = pd.Series({name: float(model.predict_proba(features)[0, 1]) for name, model in self.models.items()})
        return {
            "fails": bool(self.primary.predict(features)[0]),
            "mean": float(results.mean()),
            "models": results.to_dict(),
        }


def load_service() -> Service:
    """Load the models."""
    return Service()
