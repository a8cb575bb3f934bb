"""A project of unseen_projects.py: dummy columns for two boosters and a calibrated linear model."""

from __future__ import annotations

from typing import Any

import joblib
import numpy as np
import pandas as pd
from lightgbm import LGBMClassifier
from sklearn.calibration import CalibratedClassifierCV
from sklearn.preprocessing import StandardScaler
from sklearn.svm import LinearSVC
from xgboost import XGBClassifier

TRAINING_ROWS = 3000
NUMBERS = ["income", "amount", "term", "age", "accounts", "inquiries"]
CATEGORIES = {"purpose": ["car", "home", "study", "travel"], "housing": ["own", "rent", "free"]}


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    random = np.random.default_rng(2)
    table = pd.DataFrame(random.gamma(4, size=(TRAINING_ROWS + 560, len(NUMBERS))).round(2), columns=NUMBERS)
    for name, values in CATEGORIES.items():
        table[name] = random.choice(values, len(table))
    risk = table["amount"] / table["income"] + 0.5 * (table["housing"] == "rent") + random.normal(0, 0.4, len(table))
    defaults = (risk > 1.6)[:TRAINING_ROWS].astype(int)

    features = pd.get_dummies(table[:TRAINING_ROWS], dtype=float)
    scaler = StandardScaler().fit(features)
    bundle = {
        "columns": list(features.columns),
        "scaler": scaler,
        "lightgbm": LGBMClassifier(n_estimators=300, verbose=-1).fit(features, defaults),
        "xgboost": XGBClassifier(n_estimators=300, max_depth=5).fit(features, defaults),
        "linear": CalibratedClassifierCV(LinearSVC()).fit(scaler.transform(features), defaults),
    }
    joblib.dump(bundle, "bundle.joblib")
    return list(table[TRAINING_ROWS:].to_dict("records"))


class Service:
    """Estimates the probability that a loan defaults."""

    def __init__(self) -> None:
        self.bundle = joblib.load("bundle.joblib")

    def predict(self, application: dict[str, Any]) -> dict[str, Any]:
        """Return the weighted probability, and the decision."""
        bundle = self.bundle
        dummies = pd.get_dummies(pd.DataFrame([application]), dtype=float)
        features = dummies.reindex(columns=bundle["columns"], fill_value=0.0)
        probability = 0.4 * bundle["lightgbm"].predict_proba(features)[0, 1]
        probability += 0.4 * bundle["xgboost"].predict_proba(features)[0, 1]
        probability += 0.2 * bundle["linear"].predict_proba(bundle["scaler"].transform(features))[0, 1]
        return {"probability": float(probability), "decision": "review" if probability > 0.3 else "accept"}


def load_service() -> Service:
    """Load the models."""
    return Service()
