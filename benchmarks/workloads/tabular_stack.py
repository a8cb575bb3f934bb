"""A project of tabular_projects.py: a scaler, and a stack of a forest and smaller models."""

from __future__ import annotations

from typing import Any

import joblib
import numpy as np
import pandas as pd
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier, StackingClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.naive_bayes import GaussianNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.preprocessing import StandardScaler
from sklearn.svm import SVC

TRAINING_ROWS = 2000
FEATURES = [f"measurement_{index}" for index in range(13)]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    values, labels = make_classification(TRAINING_ROWS + 560, len(FEATURES), n_informative=8, random_state=0)
    table = pd.DataFrame(values.round(3), columns=FEATURES)
    train_models(table[:TRAINING_ROWS], labels[:TRAINING_ROWS])
    return list(table[TRAINING_ROWS:].to_dict("records"))


def train_models(table: pd.DataFrame, labels: Any) -> None:
    """Write the scaler and the stack."""
    scaler = StandardScaler().fit(table.to_numpy())
    models = [
        ("forest", RandomForestClassifier(random_state=0)),
        ("svm", SVC()),
        ("neighbors", KNeighborsClassifier()),
        ("bayes", GaussianNB()),
    ]
    stack = StackingClassifier(models, LogisticRegression(), cv=2).fit(scaler.transform(table.to_numpy()), labels)
    joblib.dump(scaler, "scaler.joblib")
    joblib.dump(stack, "stack.joblib")


class Service:
    """Estimates the risk of a disease."""

    def __init__(self) -> None:
        self.scaler = joblib.load("scaler.joblib")
        self.stack = joblib.load("stack.joblib")

    def predict(self, patient: dict[str, Any]) -> dict[str, Any]:
        """Return the probability, and its level."""
        features = self.scaler.transform(np.array([[patient[name] for name in FEATURES]]))
        risk = float(self.stack.predict_proba(features)[0, 1])
        return {"risk": risk, "level": "high" if risk > 0.6 else "low"}


def load_service() -> Service:
    """Load the models."""
    return Service()
