"""A project of tabular_projects.py: a stack with AdaBoost and bagging, which returns labels."""

from __future__ import annotations

from typing import Any

import joblib
import numpy as np
import pandas as pd
from sklearn.datasets import make_classification
from sklearn.ensemble import AdaBoostClassifier, BaggingClassifier, GradientBoostingClassifier, StackingClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.neural_network import MLPClassifier

TRAINING_ROWS = 2000
FEATURES = [f"soil_{index}" for index in range(16)]

CROPS = np.array(["maize", "rice", "wheat"])


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    values, labels = make_classification(
        TRAINING_ROWS + 560, len(FEATURES), n_informative=8, random_state=0, n_classes=3
    )
    table = pd.DataFrame(values.round(3), columns=FEATURES)
    train_models(table[:TRAINING_ROWS], labels[:TRAINING_ROWS])
    return list(table[TRAINING_ROWS:].to_dict("records"))


def train_models(table: pd.DataFrame, labels: Any) -> None:
    """Write the stack."""
    models = [
        ("adaboost", AdaBoostClassifier(random_state=0)),
        ("bagging", BaggingClassifier(n_estimators=30, random_state=0)),
        ("boosting", GradientBoostingClassifier(n_estimators=50, random_state=0)),
        ("network", MLPClassifier((32,), early_stopping=True, random_state=0)),
    ]
    stack = StackingClassifier(models, LogisticRegression(), cv=2).fit(table, CROPS[labels])
    joblib.dump(stack, "stack.joblib")


class Service:
    """Recommends a crop."""

    def __init__(self) -> None:
        self.stack = joblib.load("stack.joblib")

    def predict(self, field: dict[str, Any]) -> dict[str, Any]:
        """Return the crop."""
        return {"crop": str(self.stack.predict(pd.DataFrame([field], columns=FEATURES))[0])}


def load_service() -> Service:
    """Load the models."""
    return Service()
