"""A project of tabular_projects.py: two votes, of which the second runs only for positives."""

from __future__ import annotations

from typing import Any

import joblib
import pandas as pd
from sklearn.datasets import make_classification
from sklearn.ensemble import ExtraTreesClassifier, RandomForestClassifier, VotingClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.preprocessing import MinMaxScaler
from sklearn.tree import DecisionTreeClassifier

TRAINING_ROWS = 2000
FEATURES = [f"flow_{index}" for index in range(20)]

ATTACKS = ["none", "flood", "probe", "intrusion"]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    values, labels = make_classification(
        TRAINING_ROWS + 560, len(FEATURES), n_informative=8, random_state=0, n_classes=4, weights=[0.55, 0.15, 0.15]
    )
    table = pd.DataFrame(values.round(3), columns=FEATURES)
    train_models(table[:TRAINING_ROWS], labels[:TRAINING_ROWS])
    return list(table[TRAINING_ROWS:].to_dict("records"))


def train_models(table: pd.DataFrame, labels: Any) -> None:
    """Write the scaler and both votes."""
    scaler = MinMaxScaler().fit(table)
    features = scaler.transform(table)
    is_attack = labels > 0
    detector = build_vote("soft").fit(features, is_attack)
    classifier = build_vote("hard").fit(features[is_attack], labels[is_attack])
    joblib.dump((scaler, detector, classifier), "models.joblib")


def build_vote(voting: str) -> VotingClassifier:
    """Return an untrained vote."""
    models = [
        ("forest", RandomForestClassifier(random_state=0)),
        ("extra", ExtraTreesClassifier(50, random_state=0)),
        ("tree", DecisionTreeClassifier(max_depth=8, random_state=0)),
        ("logistic", LogisticRegression(max_iter=1000)),
    ]
    return VotingClassifier(models, voting=voting)


class Service:
    """Detects an attack in a network flow, and then its kind."""

    def __init__(self) -> None:
        self.scaler, self.detector, self.classifier = joblib.load("models.joblib")

    def predict(self, flow: dict[str, Any]) -> dict[str, Any]:
        """Return the probability of an attack, and its kind."""
        features = self.scaler.transform(pd.DataFrame([flow])[FEATURES])
        probability = float(self.detector.predict_proba(features)[0, 1])
        kind = int(self.classifier.predict(features)[0]) if probability > 0.5 else 0
        return {"probability": probability, "attack": ATTACKS[kind]}


def load_service() -> Service:
    """Load the models."""
    return Service()
