"""A project of web_apps.py without any model library: a scorecard in NumPy, which takes some microseconds."""

from __future__ import annotations

from typing import Any

import numpy as np

FEATURES = [f"feature_{index}" for index in range(16)]


def write_models() -> list[dict[str, Any]]:
    """Write the weights of five folds, and return records."""
    random = np.random.default_rng(0)
    np.save("weights.npy", random.normal(size=(5, len(FEATURES))))
    return [dict(zip(FEATURES, row, strict=True)) for row in random.normal(size=(560, len(FEATURES))).round(3).tolist()]


class Service:
    """Estimates a risk."""

    def __init__(self) -> None:
        self.weights = np.load("weights.npy")

    def predict(self, record: dict[str, Any]) -> dict[str, Any]:
        """Return the mean probability of the folds."""
        logits = self.weights @ np.array([record[name] for name in FEATURES])
        return {"risk": float(np.mean(1 / (1 + np.exp(-logits))))}


def load_service() -> Service:
    """Load the weights."""
    return Service()
