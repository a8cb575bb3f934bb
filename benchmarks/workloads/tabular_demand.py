"""A project of unseen_projects.py: calendar features and lags for a forecast with quantiles."""

from __future__ import annotations

import pickle
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.ensemble import ExtraTreesRegressor, GradientBoostingRegressor, HistGradientBoostingRegressor

TRAINING_ROWS = 2000
LAGS = 24


def compute_features(record: dict[str, Any]) -> list[float]:
    """Return the row of a record."""
    time = datetime.fromisoformat(record["time"])
    history = np.array(record["history"])
    calendar = [np.sin(time.hour / 24 * 2 * np.pi), np.cos(time.hour / 24 * 2 * np.pi), time.weekday(), time.month]
    return [*calendar, record["temperature"], history[-1], history[0], history.mean(), history.std()]


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    random = np.random.default_rng(3)
    hours = np.arange(LAGS + TRAINING_ROWS + 560)
    temperatures = 10 + 8 * np.sin(hours / 700) + random.normal(0, 2, len(hours))
    demand = 5 + np.sin(hours / 24 * 2 * np.pi) - 0.1 * temperatures + random.normal(0, 0.2, len(hours))
    records = []
    for hour in hours[LAGS:].tolist():
        time = datetime(2025, 1, 1) + timedelta(hours=hour)
        history = demand[hour - LAGS : hour].round(3).tolist()
        records.append({"time": time.isoformat(), "temperature": round(temperatures[hour], 1), "history": history})

    rows = list(map(compute_features, records[:TRAINING_ROWS]))
    models = {
        "boosting": HistGradientBoostingRegressor(),
        "trees": ExtraTreesRegressor(60, min_samples_leaf=5, random_state=0),
        "low": GradientBoostingRegressor(loss="quantile", alpha=0.1, random_state=0),
        "high": GradientBoostingRegressor(loss="quantile", alpha=0.9, random_state=0),
    }
    for name, model in models.items():
        Path(f"{name}.pkl").write_bytes(pickle.dumps(model.fit(rows, demand[LAGS : LAGS + TRAINING_ROWS])))
    return records[TRAINING_ROWS:]


class Service:
    """Forecasts the demand of the next hour."""

    def __init__(self) -> None:
        self.models = {file.stem: pickle.loads(file.read_bytes()) for file in sorted(Path().glob("*.pkl"))}

    def predict(self, record: dict[str, Any]) -> dict[str, Any]:
        """Return the mean of two models, and an interval."""
        row = [compute_features(record)]
        values = {name: float(model.predict(row)[0]) for name, model in self.models.items()}
        return {"demand": (values["boosting"] + values["trees"]) / 2, "interval": [values["low"], values["high"]]}


def load_service() -> Service:
    """Load the models."""
    return Service()
