"""A project of unseen_projects.py: a majority vote of four small classifiers, with a scaler and a label encoder."""

from __future__ import annotations

from collections import Counter
from typing import Any

import joblib
import numpy as np
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from sklearn.naive_bayes import GaussianNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.preprocessing import LabelEncoder, MinMaxScaler
from sklearn.tree import DecisionTreeClassifier

TRAINING_ROWS = 2200
FIELDS = ["nitrogen", "phosphorus", "potassium", "temperature", "humidity", "ph", "rainfall"]
CROPS = ["rice", "maize", "lentil", "banana", "mango", "cotton", "jute", "coffee"]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    random = np.random.default_rng(4)
    crops = random.integers(len(CROPS), size=TRAINING_ROWS + 560)
    centers = random.uniform(20, 100, (len(CROPS), len(FIELDS)))
    values = random.normal(centers[crops], 15).round(2)

    encoder = LabelEncoder()
    labels = encoder.fit_transform(np.take(CROPS, crops[:TRAINING_ROWS]))
    scaler = MinMaxScaler()
    rows = scaler.fit_transform(values[:TRAINING_ROWS])
    models = [
        DecisionTreeClassifier(random_state=0),
        GaussianNB(),
        KNeighborsClassifier(),
        LinearDiscriminantAnalysis(),
    ]
    joblib.dump((scaler, encoder, [model.fit(rows, labels) for model in models]), "crops.joblib")
    return [dict(zip(FIELDS, row, strict=True)) for row in values[TRAINING_ROWS:].tolist()]


class Service:
    """Recommends a crop for a field."""

    def __init__(self) -> None:
        self.scaler, self.encoder, self.models = joblib.load("crops.joblib")

    def predict(self, field: dict[str, Any]) -> dict[str, Any]:
        """Return the most common label, and its votes."""
        row = self.scaler.transform(np.array([field[name] for name in FIELDS]).reshape(1, -1))
        label, votes = Counter(int(model.predict(row)[0]) for model in self.models).most_common(1)[0]
        return {"crop": str(self.encoder.inverse_transform([label])[0]), "votes": votes}


def load_service() -> Service:
    """Load the models."""
    return Service()
