"""The churn ensemble of breadth.py: a weighted blend of scikit-learn pipelines and boosters."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
from catboost import CatBoostClassifier
from lightgbm import LGBMClassifier
from numpy.typing import NDArray
from sklearn.compose import ColumnTransformer
from sklearn.ensemble import RandomForestClassifier
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from xgboost import XGBClassifier

SERVICES = ["online_security", "online_backup", "tech_support", "streaming"]
NUMBERS = ["tenure", "monthly_charges", "total_charges", "average_charges", "services"]
CATEGORIES = ["contract", "internet", "payment", "tenure_group", *SERVICES]
WEIGHTS = {"logistic": 0.15, "forest": 0.15, "xgboost": 0.2, "lightgbm": 0.2, "catboost": 0.3}
THRESHOLD = 0.4


def generate_customers(count: int) -> tuple[list[dict[str, Any]], NDArray[Any]]:
    """Return the customers of a telephone company, and whether each has left."""
    random = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "tenure": random.integers(0, 73, count),
            "monthly_charges": random.uniform(18, 120, count).round(2),
            "contract": random.choice(["monthly", "one year", "two years"], count),
            "internet": random.choice(["DSL", "fiber", "none"], count),
            "payment": random.choice(["check", "transfer", "card"], count),
        }
    )
    for service in SERVICES:
        table[service] = random.choice(["Yes", "No"], count)
    total = table.tenure * table.monthly_charges * random.uniform(0.9, 1.1, count)
    table["total_charges"] = total.round(2).where(table.tenure > 0)
    risk = table.monthly_charges / 50 - table.tenure / 30 + (table.contract == "monthly") + random.normal(size=count)
    return json.loads(table.to_json(orient="records")), np.asarray(risk > risk.quantile(0.7), int)


def engineer_features(customers: pd.DataFrame) -> pd.DataFrame:
    """Return the models' columns."""
    frame = customers.copy()
    frame["total_charges"] = pd.to_numeric(frame["total_charges"], errors="coerce").fillna(0)
    frame["average_charges"] = frame["total_charges"] / (frame["tenure"] + 1)
    frame["services"] = (frame[SERVICES] == "Yes").sum(axis=1)
    groups = pd.cut(frame["tenure"], [-1, 12, 24, 48, np.inf], labels=["new", "recent", "settled", "loyal"])
    frame["tenure_group"] = groups.astype(str)
    return frame[NUMBERS + CATEGORIES]


@dataclass(frozen=True)
class ChurnBlend:
    """Four pipelines, and CatBoost with its native categories."""

    members: dict[str, Any]

    def predict(self, customer: dict[str, Any]) -> dict[str, Any]:
        """Return the blended probability that a customer leaves, the decision, and each model's probability."""
        features = engineer_features(pd.DataFrame([customer]))
        probabilities = {}
        for name, model in self.members.items():
            probabilities[name] = float(model.predict_proba(features)[0, 1])
        blended = sum(weight * probabilities[name] for name, weight in WEIGHTS.items())
        return {"probability": blended, "churn": "Yes" if blended >= THRESHOLD else "No", "models": probabilities}


def _build_pipeline(classifier: Any) -> Any:
    numbers = make_pipeline(SimpleImputer(strategy="median"), StandardScaler())
    categories = OneHotEncoder(handle_unknown="ignore")
    columns = ColumnTransformer([("numbers", numbers, NUMBERS), ("categories", categories, CATEGORIES)])
    return make_pipeline(columns, classifier)


def train_blend(customers: Sequence[dict[str, Any]], labels: NDArray[Any]) -> ChurnBlend:
    """Train the five models."""
    features = engineer_features(pd.DataFrame(customers))
    models = {
        "logistic": _build_pipeline(LogisticRegression(max_iter=1000)),
        "forest": _build_pipeline(RandomForestClassifier(max_depth=8, random_state=0)),
        "xgboost": _build_pipeline(XGBClassifier(n_estimators=200, max_depth=4, learning_rate=0.05)),
        "lightgbm": _build_pipeline(LGBMClassifier(n_estimators=200, learning_rate=0.05, verbose=-1)),
        "catboost": CatBoostClassifier(300, cat_features=CATEGORIES, verbose=False, allow_writing_files=False),
    }
    return ChurnBlend({name: model.fit(features, labels) for name, model in models.items()})
