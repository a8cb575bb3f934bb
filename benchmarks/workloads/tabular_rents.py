"""A project of tabular_unseen.py: a blend of pipelines with a logarithmic target."""

from __future__ import annotations

from typing import Any

import joblib
import numpy as np
import pandas as pd
from sklearn.compose import TransformedTargetRegressor, make_column_transformer
from sklearn.ensemble import ExtraTreesRegressor, HistGradientBoostingRegressor
from sklearn.linear_model import ElasticNet
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, PowerTransformer
from sklearn.svm import SVR

TRAINING_ROWS = 2000
NUMBERS = ["area", "rooms", "floor", "age", "distance"]
CATEGORIES = ["district", "heating"]
WEIGHTS = [0.2, 0.2, 0.3, 0.3]


def write_models() -> list[dict[str, Any]]:
    """Train the pipelines, and return further records."""
    random = np.random.default_rng(1)
    table = pd.DataFrame(random.gamma(3, size=(TRAINING_ROWS + 560, len(NUMBERS))).round(1), columns=NUMBERS)
    table["district"] = random.choice(["center", "harbor", "north", "south", "west"], len(table))
    table["heating"] = random.choice(["gas", "oil", "pump"], len(table))
    rents = (5 + table["area"] + 2 * (table["district"] == "center")) * random.lognormal(0, 0.1, len(table))
    regressors = [
        ElasticNet(0.001),
        SVR(),
        ExtraTreesRegressor(min_samples_leaf=3, random_state=0),
        HistGradientBoostingRegressor(),
    ]
    models = []
    for regressor in regressors:
        encoder = OneHotEncoder(handle_unknown="ignore", sparse_output=False)
        columns = make_column_transformer((PowerTransformer(), NUMBERS), (encoder, CATEGORIES))
        model = TransformedTargetRegressor(make_pipeline(columns, regressor), func=np.log1p, inverse_func=np.expm1)
        models.append(model.fit(table[:TRAINING_ROWS], rents[:TRAINING_ROWS]))
    joblib.dump(models, "models.joblib")
    return list(table[TRAINING_ROWS:].to_dict("records"))


class Service:
    """Estimates the rent of a flat."""

    def __init__(self) -> None:
        self.models = joblib.load("models.joblib")

    def predict(self, flat: dict[str, Any]) -> dict[str, Any]:
        """Return the weighted mean."""
        table = pd.DataFrame([flat])
        return {"rent": float(np.dot(WEIGHTS, [model.predict(table)[0] for model in self.models]))}


def load_service() -> Service:
    """Load the models."""
    return Service()
