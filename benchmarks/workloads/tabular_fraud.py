"""A project of tabular_unseen.py: an isolation forest and two classifiers, loaded on their first use."""

from __future__ import annotations

from functools import cache
from typing import Any

import joblib
from lightgbm import LGBMClassifier
from sklearn.datasets import make_classification
from sklearn.ensemble import IsolationForest, RandomForestClassifier
from sklearn.preprocessing import RobustScaler

TRAINING_ROWS = 2000
FEATURES = [f"v{index}" for index in range(28)]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    values, labels = make_classification(TRAINING_ROWS + 560, len(FEATURES), weights=[0.9], random_state=1)
    scaler = RobustScaler().fit(values[:TRAINING_ROWS])
    joblib.dump(scaler, "scaler.joblib")
    models = {
        "isolation": IsolationForest(random_state=0),
        "forest": RandomForestClassifier(200, class_weight="balanced", random_state=0),
        "lightgbm": LGBMClassifier(verbose=-1),
    }
    for name, model in models.items():
        joblib.dump(model.fit(scaler.transform(values[:TRAINING_ROWS]), labels[:TRAINING_ROWS]), f"{name}.joblib")
    return [dict(zip(FEATURES, row, strict=True)) for row in values[TRAINING_ROWS:].round(3).tolist()]


@cache
def load_model(name: str) -> Any:
    """Return a model from its file."""
    return joblib.load(f"{name}.joblib")


class Service:
    """Scores a card payment."""

    def predict(self, payment: dict[str, Any]) -> dict[str, Any]:
        """Return the probability of fraud, and how ordinary the payment is."""
        features = load_model("scaler").transform([[payment[name] for name in FEATURES]])
        probabilities = [load_model(name).predict_proba(features)[0, 1] for name in ("forest", "lightgbm")]
        normality = load_model("isolation").decision_function(features)[0]
        return {"fraud": float(sum(probabilities) / 2), "normality": float(normality)}


def load_service() -> Service:
    """Load the models."""
    return Service()
