"""A project of tabular_projects.py: five LightGBM boosters that get the same DataFrame."""

from __future__ import annotations

from typing import Any

import lightgbm
import numpy as np
import pandas as pd

TRAINING_ROWS = 2000
NUMBERS = [f"amount_{index}" for index in range(24)]
CATEGORIES = ["product", "channel", "region"]

FOLDS = 5


def generate_table(count: int) -> tuple[pd.DataFrame, Any]:
    """Return numbers and categories, and a score that depends on both."""
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.lognormal(size=(count, len(NUMBERS))).round(2), columns=NUMBERS)
    scores = np.log1p(table.to_numpy()) @ random.normal(size=len(NUMBERS))
    for name in CATEGORIES:
        codes = random.integers(0, 6, count)
        table[name] = [f"{name}_{code}" for code in codes]
        scores += random.normal(size=6)[codes]
    return table, scores


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    table, scores = generate_table(TRAINING_ROWS + 560)
    features = prepare_features(table[:TRAINING_ROWS])
    labels = scores[:TRAINING_ROWS] > np.median(scores)
    for fold in range(FOLDS):
        rows = np.arange(TRAINING_ROWS) % FOLDS != fold
        dataset = lightgbm.Dataset(features[rows], labels[rows])
        lightgbm.train({"objective": "binary", "verbose": -1}, dataset, 300).save_model(f"fold_{fold}.txt")
    return list(table[TRAINING_ROWS:].to_dict("records"))


def prepare_features(table: pd.DataFrame) -> pd.DataFrame:
    """Return the models' columns."""
    table = table.astype(dict.fromkeys(CATEGORIES, "category"))
    table["utilization"] = table["amount_0"] / (table["amount_1"] + 1)
    table["burden"] = np.log1p(table["amount_2"] * table["amount_3"])
    return table


class Service:
    """Scores an application for a loan."""

    def __init__(self) -> None:
        self.folds = [lightgbm.Booster(model_file=f"fold_{fold}.txt") for fold in range(FOLDS)]

    def predict(self, application: dict[str, Any]) -> dict[str, Any]:
        """Return the mean probability of a default."""
        features = prepare_features(pd.DataFrame([application]))
        return {"default": float(np.mean([fold.predict(features)[0] for fold in self.folds]))}


def load_service() -> Service:
    """Load the models."""
    return Service()
